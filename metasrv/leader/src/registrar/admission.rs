//! Identifies the process that sends a heartbeat, and confirms the exit of a process.

use std::time::Duration;

use metasrv_core::failover::{ExitProof, Proof};
use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_core::incarnation::{AdmissionStatus, Directory, Holds};
use metasrv_proto::admin::DirectoryLock;
use metasrv_store::schema::event;
use tokio::sync::oneshot;

use super::Registrar;
use super::duplicate_node::compare_directory;
use super::storage_index::StorageIndex;
use crate::channels::RegistrarRequest;
use crate::nodes::Node;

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
    /// Whether the process can write past its leases. `None` for older versions, which do not report this.
    pub writes_until_refused: Option<bool>,
    /// Whether the process's storage rejects writes with an older epoch.
    pub fences: bool,
    /// Whether the process checks the key of each write against the region's range.
    pub supports_ranges: bool,
    /// Whether the process can decline a split or merge.
    pub checks_take_overs: bool,
    /// Whether the process can list the regions in its storage.
    pub lists_stored_regions: bool,
    /// Whether the process supports followers.
    pub takes_followers: bool,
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
    /// Copies the capabilities of the node's current process to the node's entry.
    fn apply_to(&self, key: &NodeKey, node: &mut Node, storages: &StorageIndex) {
        node.fences = self.fences;
        node.past_lease.declare(self.writes_until_refused);
        if node.storage_instance().is_empty() && !self.instance.is_empty() {
            // A leader of an older version recorded the process without a storage instance.
            node.set_storage_instance(self.instance);
            storages.update(key, node);
        }
        node.supports_ranges = self.supports_ranges;
        node.checks_take_overs = self.checks_take_overs;
        node.lists_stored_regions = self.lists_stored_regions;
        node.takes_followers = Some(self.takes_followers);
        let known = &*node.storage_info;
        if (&*known.location, &*known.copy_of, known.is_bucket, known.has_catalog)
            != (self.location, self.copy_of, self.is_bucket, self.has_catalog)
        {
            let info = &mut *node.storage_info;
            (info.location, info.copy_of) = (self.location.to_owned(), self.copy_of.to_owned());
            (info.is_bucket, info.has_catalog) = (self.is_bucket, self.has_catalog);
        }
        if node.hot_keys.is_some() != self.reports_hot_keys {
            node.hot_keys = self.reports_hot_keys.then(Default::default);
        }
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
            let mut entry = self.nodes.entry(*node).or_default();
            if entry.holder.current().is_none() {
                // The event of the join can be written before the process's first report is applied.
                self.writer.sidecar_names().insert(node, handshake.sidecar_name.map(str::to_owned));
            }
            let now = self.clock.now();
            if lock_proves_exit(&entry, process, lock) {
                let ended = entry.holder.current().unwrap_or_default();
                // A successor that waits for the store repeats this call with each heartbeat. Report the exit
                // only once.
                let is_news = entry.exit_proof.as_ref().is_none_or(|known| known.ended != ended);
                if is_news {
                    self.writer.record_event(event::process_ended(
                        node,
                        "a new process holds the lock on its data directory",
                    ));
                }
                entry.holder.certify_end(ended);
                entry.exit_proof =
                    Some(Box::new(ExitProof { ended, proof: Proof::LockTaken { by: process } }));
                if is_news {
                    tracing::info!(
                        term = %self.leadership.term(), %node, node_epoch = process.epoch, ended = ended.epoch,
                        "restarted datanode holds the data directory lock, so its previous process has exited"
                    );
                }
            }
            // There is no need to wait for the predecessor's leases if the storage rejects its writes.
            let is_free = entry.regions.is_empty() || self.fencing.is_storage_fenced(&entry);
            let holds = if is_free { Holds::Nothing } else { Holds::Regions };
            let (old_leases, grant_wait) =
                (self.leadership.old_leases_expired_at(), self.leadership.lease_lengths().grant_wait());
            let is_new = entry.holder.newest() != Some(process);
            let standing = entry.holder.offer(process, holds, old_leases, grant_wait, now);
            if let (AdmissionStatus::Waits(_) | AdmissionStatus::Admissible, Some(instances)) =
                (standing, &mut entry.instances)
            {
                handshake.instance.clone_into(&mut instances.successor);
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
                            term = %self.leadership.term(), %node, node_epoch = process.epoch, wait = ?until.since(now),
                            "restarted datanode waits for the leases of its previous process to expire"
                        );
                    }
                    return ProcessStatus::Waiting;
                }
                AdmissionStatus::Admissible if entry.recording => return ProcessStatus::Waiting,
                AdmissionStatus::Admissible => {
                    self.quarantine.record_death((node, &mut entry), now);
                    let (done, recorded) = oneshot::channel();
                    let (addr, lock, storage) = (addr.to_owned(), lock.cloned(), handshake.storage.into());
                    let (instance, location) = (handshake.instance.to_owned(), handshake.location.to_owned());
                    let request = RegistrarRequest::Record {
                        node: *node,
                        process,
                        addr,
                        lock,
                        storage,
                        instance,
                        location,
                        done,
                    };
                    if self.requests.try_send(request).is_err() {
                        return ProcessStatus::Waiting;
                    }
                    entry.recording = true;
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
            // Match by nonce. After a backward clock step, a process has a different epoch than its
            // supervisor assigned.
            let recorded = entry.holder.current().filter(|recorded| nonce != 0 && recorded.nonce == nonce);
            let Some(ended) = recorded else { return Ok(None) };
            entry.holder.certify_end(ended);
            self.nodes.save_states(node, &mut entry);
            ended
        };
        tracing::info!(
            term = %self.leadership.term(), %node, node_epoch = ended.epoch, how, "datanode process exited"
        );
        let (done, stored) = oneshot::channel();
        let request = RegistrarRequest::Ended { node: *node, ended, how: how.to_owned(), done };
        self.requests.try_send(request).map_err(|_| ExitNotStored)?;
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
    let is_newer = node.holder.current().is_some_and(|recorded| process > recorded);
    let has_stream = node.heartbeats.is_some_and(|heard| heard.has_stream());
    is_newer && !has_stream && compare_directory(node, lock) == Directory::Same
}
