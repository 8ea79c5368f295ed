//! Identifies the process that sends a heartbeat, and confirms the exit of a process.

use std::time::Duration;

use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_core::incarnation::{AdmissionStatus, Directory, Holds};
use metasrv_proto::admin::{DirectoryLock, NodeRecord};
use metasrv_store::schema::event;
use tokio::sync::oneshot;

use super::Registrar;
use super::storage_index::StorageIndex;
use crate::channels::{PendingProcess, RegistrarRequest};
use crate::fencing::NotAdmitted;
use crate::nodes::{Abilities, Node};

/// The admission status of a process that identifies itself to the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProcessStatus {
    /// The process is the recorded process of its node.
    Current,
    /// The process must wait for a store write, or for its predecessor's leases to expire.
    Waiting,
    /// A newer process with this node epoch has replaced the process.
    Stale(u64),
}

/// The properties that a datanode process reports when it connects.
#[derive(Clone, Copy, Default, Debug)]
pub struct Handshake<'a> {
    /// The lock that the process holds on its data directory.
    pub lock: Option<&'a DirectoryLock>,
    /// Id of the storage that holds the process's regions. Empty if not reported.
    pub storage: &'a str,
    /// Boot id and device of the storage, if it is a local file system.
    pub instance: &'a str,
    /// Whether the process can write past its leases. `None` if its handshake does not say.
    pub writes_until_refused: Option<bool>,
    /// The abilities of the process.
    pub abilities: Abilities,
    /// Whether the process can report a region's hottest key.
    pub reports_hot_keys: bool,
    /// The storage's URL or path. Empty if not reported.
    pub location: &'a str,
    /// Id of the storage that this one was copied from. Empty if it is no copy.
    pub copy_of: &'a str,
    /// Whether the storage is a bucket.
    pub is_bucket: bool,
    /// Whether the process can use the catalog of its storage.
    pub has_catalog: bool,
    /// The process's display name if it is a sidecar.
    pub sidecar_name: Option<&'a str>,
}

impl Handshake<'_> {
    /// Returns whether the process declares that its storage rejects older epochs, and that its reads are confirmed.
    pub fn fences(&self) -> bool {
        self.abilities.fences && self.writes_until_refused == Some(true)
    }

    /// Copies the capabilities of the node's current process to the node's entry.
    fn apply_to(&self, key: &NodeKey, node: &mut Node, storages: &StorageIndex) {
        node.process.declare(self.abilities, self.fences());
        if node.storage.instance().is_empty() && !self.instance.is_empty() {
            // An earlier release has recorded the process without a storage instance.
            node.storage.record_instance(self.instance);
            storages.update(key, node);
        }
        node.storage.describe((self.location, self.copy_of), self.is_bucket, self.has_catalog);
        node.load.declare_hot_keys(self.reports_hot_keys);
    }
}

/// The exit of a process could not be written to the store. The caller should retry.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
#[error("failed to store the exit of the process; report it again")]
pub struct ExitNotStored;

impl Registrar {
    /// Returns the admission status of a process. If the process can be admitted, has the registrar record it
    /// and waits up to `timeout` for that write.
    ///
    /// Frontends and flownodes own no data that two processes could write to, so they are always current.
    pub async fn identify(
        &self,
        node: &NodeKey,
        process: Incarnation,
        addr: &str,
        handshake: Handshake<'_>,
        timeout: Duration,
    ) -> ProcessStatus {
        let lock = handshake.lock;
        if node.role != Role::Datanode {
            return ProcessStatus::Current;
        }
        let recorded = {
            let mut entry = self.nodes.get_or_add(node);
            if entry.process.current().is_none() {
                // The event of the join can be written before the process's first report is applied.
                self.term.writer.sidecar_names().insert(node, handshake.sidecar_name.map(str::to_owned));
            }
            let now = self.term.now();
            self.note_lock((node, &mut entry), process, lock);
            // There is no need to wait for the predecessor's leases if the storage rejects its writes.
            let is_free = entry.regions.is_empty() || self.fencing.is_storage_fenced(&entry);
            let holds = if is_free { Holds::Nothing } else { Holds::Regions };
            let waits = (
                self.term.leadership.old_leases_expired_at(),
                self.term.leadership.lease_lengths().grant_wait(),
            );
            let is_new = entry.process.holder().newest() != Some(process);
            let standing = entry.process.offer(process, holds, waits, now);
            if matches!(standing, AdmissionStatus::Waits(_) | AdmissionStatus::Admissible) {
                entry.storage.record_successor(handshake.instance);
            }
            match standing {
                AdmissionStatus::Current => {
                    handshake.apply_to(node, &mut entry, &self.storages);
                    return ProcessStatus::Current;
                }
                AdmissionStatus::Stale(known) => return ProcessStatus::Stale(known),
                AdmissionStatus::Waits(until) => {
                    if is_new {
                        tracing::info!(
                            term = %self.term.number(), %node, node_epoch = process.epoch, wait = ?until.since(now),
                            "restarted datanode waits for the leases of its previous process to expire"
                        );
                    }
                    return ProcessStatus::Waiting;
                }
                AdmissionStatus::Admissible if entry.process.is_recording() => return ProcessStatus::Waiting,
                AdmissionStatus::Admissible => {
                    self.quarantine.record_death((node, &mut entry), now);
                    let (done, recorded) = oneshot::channel();
                    let record = NodeRecord {
                        addr: addr.to_owned(),
                        directory_lock: lock.cloned(),
                        storage: handshake.storage.to_owned(),
                        storage_instance: handshake.instance.to_owned(),
                        storage_location: handshake.location.to_owned(),
                        fences: Some(handshake.fences()),
                        ..self.new_record(process)
                    };
                    let pending = Box::new(PendingProcess { node: *node, process, record, done });
                    if self.term.registrar.try_send(RegistrarRequest::Record(pending)).is_err() {
                        return ProcessStatus::Waiting;
                    }
                    entry.process.begin_recording();
                    recorded
                }
            }
        };
        match tokio::time::timeout(timeout, recorded).await {
            Ok(Ok(())) => {
                if let Some(mut entry) = self.nodes.get_mut(node) {
                    handshake.apply_to(node, &mut entry, &self.storages);
                }
                ProcessStatus::Current
            }
            Ok(Err(_)) | Err(_) => ProcessStatus::Waiting,
        }
    }

    /// Records the exit of a node's process if a newer one holds its directory lock.
    fn note_lock(
        &self,
        (node, entry): (&NodeKey, &mut Node),
        process: Incarnation,
        lock: Option<&DirectoryLock>,
    ) {
        // A successor that waits for the store repeats this call with each heartbeat. Report the exit only once.
        if lock_proves_exit(entry, process, lock)
            && let Some(ended) = entry.process.record_lock_taken(process)
        {
            self.term.leadership.hold().record_exit(*node, ended, self.term.now());
            let how = "a new process holds the lock on its data directory";
            self.term.writer.record_event(event::process_ended(node, how));
            tracing::info!(
                term = %self.term.number(), %node, node_epoch = process.epoch, ended = ended.epoch,
                "restarted datanode holds the data directory lock, so its previous process has exited"
            );
        }
    }

    /// Checks that a datanode's storage admits its process. Changes nothing.
    ///
    /// # Errors
    /// The process does not fence, and its storage does.
    pub fn check_kind(&self, node: &NodeKey, handshake: Handshake<'_>) -> Result<(), NotAdmitted> {
        if node.role != Role::Datanode || handshake.fences() {
            return Ok(());
        }
        match handshake.storage {
            "" if self.fencing.admits_all() => Ok(()),
            "" => self.fencing.check_unfenced(&self.nodes.storage_id(node, ""), false),
            storage => self.fencing.check_unfenced(storage, handshake.abilities.fences),
        }
    }

    /// Like [`Registrar::check_kind`], but returns the storage to leases first if that is safe.
    ///
    /// # Errors
    /// The process does not fence, and another one may still write past its lease.
    pub async fn admit_kind(
        &self,
        node: &NodeKey,
        process: Incarnation,
        handshake: Handshake<'_>,
    ) -> Result<(), NotAdmitted> {
        if self.check_kind(node, handshake).is_ok() {
            return Ok(());
        }
        if let Some(mut entry) = self.nodes.get_mut(node) {
            self.note_lock((node, &mut entry), process, handshake.lock);
        }
        let storage = self.nodes.storage_id(node, handshake.storage);
        Box::pin(self.fencing.admit_unfenced(&storage, handshake.abilities.fences)).await
    }

    /// Records that the process with this nonce is shutting down, if it is the node's recorded process.
    pub fn announce_leave(&self, node: &NodeKey, nonce: u64) {
        self.nodes.get_mut(node).into_iter().for_each(|mut entry| entry.process.announce_leave(nonce));
    }

    /// Records that the process with this nonce has stopped writing, as reported by its supervisor or by the
    /// process itself on exit.
    ///
    /// If it is the node's recorded process, it gets no more leases, its exit is stored, and the process is
    /// returned. Otherwise returns `None`.
    ///
    /// # Errors
    /// [`ExitNotStored`] if the exit could not be stored. The supervisor should report it again.
    pub async fn confirm_exit(
        &self,
        node: &NodeKey,
        nonce: u64,
        how: &str,
    ) -> Result<Option<Incarnation>, ExitNotStored> {
        let ended = {
            let Some(mut entry) = self.nodes.get_mut(node) else { return Ok(None) };
            let Some(ended) = entry.process.certify_end(nonce) else { return Ok(None) };
            self.nodes.save_states(node, &mut entry);
            self.term.leadership.hold().record_exit(*node, ended, self.term.now());
            ended
        };
        tracing::info!(
            term = %self.term.number(), %node, node_epoch = ended.epoch, how, "datanode process exited"
        );
        let (done, stored) = oneshot::channel();
        let request = RegistrarRequest::Ended { node: *node, ended, how: how.to_owned(), done };
        self.term.registrar.try_send(request).map_err(|_| ExitNotStored)?;
        stored.await.map_err(|_| ExitNotStored)?;
        Ok(Some(ended))
    }
}

/// Returns whether a newer process's directory lock proves that the recorded process has exited (rule
/// `EndOfTheRecorded`). It must be the same lock on the same machine, with no reboot in between.
///
/// The lock proves nothing while the recorded process has a stream: a clone of a running virtual machine has
/// an identical lock while the original still serves.
fn lock_proves_exit(node: &Node, process: Incarnation, lock: Option<&DirectoryLock>) -> bool {
    let is_newer = node.process.current().is_some_and(|recorded| process > recorded);
    is_newer && !node.liveness.has_stream() && node.process.compare_directory(lock) == Directory::Same
}
