//! Processes heartbeats: identifies the sending process, updates the node's liveness, and decides which
//! regions to renew, open and close.
//!
//! A heartbeat carries either the list of the node's regions or a digest of them.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::detector::Heartbeats;
use metasrv_core::digest::Digest;
use metasrv_core::failover::{ExitProof, Proof};
use metasrv_core::grant::Reported;
use metasrv_core::id::{Incarnation, NodeKey, RegionId, Role};
use metasrv_core::incarnation::{AdmissionStatus, Directory, Holds};
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::procedure::instruction::{OpenRegion, Report};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{DirectoryLock, RegionSet};
use metasrv_proto::meta::{NodeInfo, RegionStat};
use metasrv_store::schema::event;
use metasrv_store::schema::region::Region;
use tokio::sync::oneshot;

use super::duplicate_node::compare_directory;
use super::leader::Leader;
use super::node::reported_state;
use super::node_state::{Node, ProbeState};
use super::registrar_request::RegistrarRequest;
use super::storage_index::StorageIndex;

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

impl Leader {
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
            let now = self.clock.now();
            if lock_proves_exit(&entry, process, lock) {
                let ended = entry.holder.current().unwrap_or_default();
                // A successor that waits for the store repeats this call with each heartbeat. Report the exit
                // only once.
                let is_news = entry.exit_proof.as_ref().is_none_or(|known| known.ended != ended);
                if is_news {
                    self.record_event(event::process_ended(
                        node,
                        "a new process holds the lock on its data directory",
                    ));
                }
                entry.holder.certify_end(ended);
                entry.exit_proof =
                    Some(Box::new(ExitProof { ended, proof: Proof::LockTaken { by: process } }));
                if is_news {
                    tracing::info!(
                        term = %self.leadership.term, %node, node_epoch = process.epoch, ended = ended.epoch,
                        "restarted datanode holds the data directory lock, so its previous process has exited"
                    );
                }
            }
            // There is no need to wait for the predecessor's leases if the storage rejects its writes.
            let is_free = entry.regions.is_empty() || self.is_storage_fenced(&entry);
            let holds = if is_free { Holds::Nothing } else { Holds::Regions };
            let (old_leases, grant_wait) =
                (self.leadership.old_leases_expired_at(), self.leadership.timing.grant_wait());
            let is_new = entry.holder.newest() != Some(process);
            let standing = entry.holder.offer(process, holds, old_leases, grant_wait, now);
            if let (AdmissionStatus::Waits(_) | AdmissionStatus::Admissible, Some(instances)) =
                (standing, &mut entry.instances)
            {
                handshake.instance.clone_into(&mut instances.successor);
            }
            match standing {
                AdmissionStatus::Current => {
                    handshake.apply_to(node, &mut entry, &self.nodes.storages);
                    return ProcessStatus::Current;
                }
                AdmissionStatus::Stale(known) => return ProcessStatus::Stale(known),
                AdmissionStatus::Waits(until) => {
                    if is_new {
                        tracing::info!(
                            term = %self.leadership.term, %node, node_epoch = process.epoch, wait = ?until.since(now),
                            "restarted datanode waits for the leases of its previous process to expire"
                        );
                    }
                    return ProcessStatus::Waiting;
                }
                AdmissionStatus::Admissible if entry.recording => return ProcessStatus::Waiting,
                AdmissionStatus::Admissible => {
                    self.record_death((node, &mut entry), now);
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
                    if self.writer.registrar.try_send(request).is_err() {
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
                    handshake.apply_to(node, &mut entry, &self.nodes.storages);
                }
                ProcessStatus::Current
            }
            Ok(Err(_)) | Err(_) => ProcessStatus::Waiting,
        }
    }

    /// Updates a node's address, labels and liveness from a heartbeat, and queues its lease record for
    /// writing when due.
    pub fn on_heartbeat(
        &self,
        node: &NodeKey,
        process: Option<Incarnation>,
        addr: &str,
        info: Option<&NodeInfo>,
        now: BootTime,
        wall_ms: u64,
    ) {
        let mut entry = self.nodes.entry(*node).or_default();
        entry.last_activity_ms = wall_ms;
        entry.heartbeat_count = entry.heartbeat_count.saturating_add(1);
        let changed = entry.addr != addr
            || (process.is_some() && entry.process != process)
            || info.is_some_and(|info| info.port_has_tls != entry.port_has_tls);
        if changed {
            if entry.addr != addr {
                entry.port = ProbeState::Unknown;
                entry.port_evidence = Default::default();
            }
            entry.addr = addr.to_owned();
            entry.process = process.or(entry.process);
        }
        if let Some(info) = info {
            entry.version = info.version.as_str().into();
            entry.commit.assign(&info.git_commit);
            entry.hostname = info.hostname.as_str().into();
            entry.zone.clone_from(&info.zone);
            entry.host.clone_from(&info.host);
            (entry.weight, entry.max_regions) = (info.weight, info.max_regions);
            entry.keyspaces.assign(&info.keyspaces);
            entry.port_has_tls = info.port_has_tls;
            self.writer.sidecar_names.insert(node, entry.sidecar_name());
        }
        if node.role == Role::Datanode {
            let listening = self.nodes.silence_clock();
            let interval = self.nodes.heartbeat_interval();
            let known = entry.heartbeats.get_or_insert_with(|| Heartbeats::new(interval, &listening));
            known.arrived(interval, &listening, now);
            entry.port = match entry.port {
                // The heartbeat proves that the process is alive, so discard the refused probe.
                ProbeState::Refusing(_) => ProbeState::Unknown,
                ProbeState::Unresponsive(_) => ProbeState::Responsive,
                port => port,
            };
        }
        self.store_lease(node, &mut entry, changed, now);
    }

    /// Handles the end of a node's heartbeat stream.
    ///
    /// A frontend is removed from the table and the store. Nothing is lost, because a returning frontend
    /// reuses its id or gets a new one. Keeping it would leak one record per frontend start.
    pub fn on_disconnect(&self, node: &NodeKey) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            // The stream of a process that hangs closes much later, which says nothing about its last activity.
            let (now, clock) = (self.clock.now(), self.nodes.silence_clock());
            let is_on_time =
                entry.heartbeats.is_some_and(|it| it.has_stream() && !it.is_overdue(&clock, now));
            if is_on_time && entry.process == entry.holder.current() {
                entry.write_health.disconnected_at = now;
            }
            entry.udp_session = None;
            entry.heartbeats.iter_mut().for_each(Heartbeats::stream_ended);
            self.save_states(node, &mut entry);
        }
        if self.leadership.fencing.is_relied_on() {
            // Wake the control loop so that it probes the node's port immediately.
            self.control.wake();
        }
        // Keep the frontend if the stream closed because the term ended. The next leader needs its record.
        if node.role == Role::Frontend && self.leadership.leads(self.clock.now()) {
            self.remove_node(node);
        }
    }

    pub(super) fn remove_node(&self, node: &NodeKey) {
        if self.writer.write_behind.remove(self.writer.keys.lease(node)).is_ok() {
            self.nodes.remove(node);
        }
    }

    /// Removes frontends that were connected to an earlier leader and have not reconnected in this term.
    pub(super) fn remove_lost_frontends(&self) {
        let lost = |node: &Node| !node.seen_in_term;
        let nodes = self.nodes.iter().filter(|entry| entry.key().role == Role::Frontend && lost(entry));
        let nodes: Vec<NodeKey> = nodes.map(|entry| *entry.key()).collect();
        for node in nodes {
            self.remove_node(&node);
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
            self.save_states(node, &mut entry);
            ended
        };
        tracing::info!(
            term = %self.leadership.term, %node, node_epoch = ended.epoch, how, "datanode process exited"
        );
        let (done, stored) = oneshot::channel();
        let request = RegistrarRequest::Ended { node: *node, ended, how: how.to_owned(), done };
        self.writer.registrar.try_send(request).map_err(|_| ExitNotStored)?;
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

/// The leader's decision for a heartbeat that lists its regions.
pub struct ListGrant {
    /// Regions whose leases are renewed, with their epochs.
    pub renewed: Vec<Reported>,
    /// Regions that the node must close, because they are not routed to it.
    pub closeable: Vec<RegionId>,
    /// Regions that the node must open, with their epochs.
    pub to_open: Vec<Reported>,
    /// Duration of the granted leases.
    pub lease: Duration,
    /// Whether the process may keep writing after the leases expire.
    pub until_refused: bool,
    /// Whether the node came back with another storage.
    pub storage_changed: bool,
}

/// The leader's decision for a heartbeat that carries a digest of its regions.
pub enum SetGrant {
    /// Nothing is granted, because the process is not eligible or the leader has stopped granting.
    Denied,
    /// The process must first send the full list of its regions.
    ListRequired,
    /// The full list does not match its own digest, and is handled as a plain list.
    DigestMismatch,
    /// The leases of all regions that the process leads are renewed, apart from the listed exceptions.
    Renewed(SetRenewal),
}

/// A lease renewal for the set of regions identified by a digest.
pub struct SetRenewal {
    /// Number of renewed regions.
    pub count: usize,
    /// Regions in the set whose leases are not renewed.
    pub except: Vec<RegionId>,
    /// Revision of the node's routes that the digest was compared with.
    pub revision: u64,
    /// Regions that the node must close, because they are not routed to it.
    pub closeable: Vec<RegionId>,
    /// Regions that the node must open, with their epochs.
    pub to_open: Vec<Reported>,
    /// Duration of the granted leases.
    pub lease: Duration,
    /// Whether the process may keep writing after the leases expire.
    pub until_refused: bool,
    /// Whether the node came back with another storage.
    pub storage_changed: bool,
}

impl Leader {
    /// Compares the regions that a process reports with the routes, and renews the leases of those that
    /// match. Returns `None` if the process is not eligible for leases or the leader has stopped granting.
    pub fn grant(&self, node: &NodeKey, process: Incarnation, reported: Vec<Reported>) -> Option<ListGrant> {
        let mut entry = self.nodes.get_mut(node)?;
        let entry = &mut *entry;
        let now = self.grant_time(entry, process)?;
        let decision = entry.regions.grant_list(reported, &entry.kept_open, now);
        if !decision.renew.is_empty() {
            entry.holder.granted(now);
        }
        let to_open = self.plan_openings(node, entry, decision.open, decision.ahead, now);
        Some(ListGrant {
            renewed: decision.renew,
            closeable: decision.close,
            to_open,
            lease: self.leadership.timing.region_lease,
            until_refused: self.allows_past_lease(entry),
            storage_changed: entry.storage_info.is_changed,
        })
    }

    /// Renews leases for a process that reports a digest of its regions. `stats` covers either all its
    /// regions or only those that changed. The cost is proportional to the length of `stats`, not to the
    /// number of regions.
    pub fn grant_set(
        &self,
        node: &NodeKey,
        process: Incarnation,
        set: &RegionSet,
        stats: &[RegionStat],
        now: BootTime,
    ) -> SetGrant {
        let Some(mut entry) = self.nodes.get_mut(node) else { return SetGrant::Denied };
        let entry = &mut *entry;
        let is_known = apply_region_report(&mut entry.regions, process, set, stats);
        if entry.holder.current() == Some(process) {
            entry.writes_past_lease = set.until_refused;
        }
        if is_known && !entry.watched.is_empty() && entry.holder.current() == Some(process) {
            let regions = &entry.regions;
            if update_watched(&mut entry.watched, |region| regions.holds(region), now) {
                self.control.wake_procedures();
            }
        }
        let Some(now) = self.grant_time(entry, process) else { return SetGrant::Denied };
        let Some(decision) = entry.regions.grant_set(&entry.kept_open, now) else {
            return if set.complete { SetGrant::DigestMismatch } else { SetGrant::ListRequired };
        };
        if decision.renewed > 0 {
            entry.holder.granted(now);
        }
        SetGrant::Renewed(SetRenewal {
            count: decision.renewed,
            except: decision.except,
            revision: decision.revision,
            closeable: decision.close,
            to_open: self.plan_openings(node, entry, decision.open, decision.ahead, now),
            lease: self.leadership.timing.region_lease,
            until_refused: self.allows_past_lease(entry),
            storage_changed: entry.storage_info.is_changed,
        })
    }

    /// Handles a handshake that has a digest instead of the list of regions. Call this before
    /// [`Leader::grant_set`], which asks for the list unless the digest matches the routes.
    pub fn resume_set(&self, node: &NodeKey, process: Incarnation, set: &RegionSet) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            entry.regions.resume(process, Digest { sum: set.digest, count: set.count });
        }
    }

    /// Returns the grant time if the process may be granted leases now. Leadership must be checked against
    /// the clock here, at the moment of the grant, and no earlier.
    pub(super) fn grant_time(&self, entry: &Node, process: Incarnation) -> Option<BootTime> {
        let now = self.clock.now();
        (self.leadership.leads(now) && !entry.recording && entry.holder.may_be_granted(process))
            .then_some(now)
    }

    /// Returns whether a response lets the process write past its lease. Runs under the node's lock, so that `fencing off` sees every such response.
    fn allows_past_lease(&self, entry: &mut Node) -> bool {
        let allowed = self.leadership.fencing.allows_writes_past_lease(&entry.storage);
        entry.past_lease.record_heartbeat(entry.writes_past_lease, allowed);
        allowed
    }

    /// Returns the regions that the node should open now. Also requests an epoch raise for regions that the
    /// node holds under a higher epoch than their routes.
    fn plan_openings(
        &self,
        node: &NodeKey,
        entry: &mut Node,
        mut open: Vec<Reported>,
        ahead: Vec<Reported>,
        now: BootTime,
    ) -> Vec<Reported> {
        let timeout = self.nodes.heartbeat_interval().saturating_mul(3);
        open.retain(|wanted| !entry.deferred.contains(&wanted.region));
        let to_open = entry.openings.next(open, timeout, now);
        if !ahead.is_empty() {
            self.catch_up(node, entry, ahead);
        }
        to_open
    }

    /// Returns whether a region is writable as far as the leader knows: it has a lease and its node is alive.
    /// A dead or hung process keeps its leases until they expire, but writes nothing.
    pub fn is_writable(&self, node: &Node, region: RegionId, now: BootTime) -> bool {
        self.is_leased(node, region, now) && self.nodes.is_alive(node, now)
    }

    /// Returns whether the node holds an unexpired lease for the region from this leader.
    pub fn is_leased(&self, node: &Node, region: RegionId, now: BootTime) -> bool {
        node.regions
            .granted_at(&region)
            .is_some_and(|granted| now.since(granted) < self.leadership.timing.region_lease)
    }
}

/// Applies a process's full or incremental report of its regions. Returns `false` if the leader does not know
/// the process's full region set afterwards.
fn apply_region_report(
    regions: &mut NodeRegions<Region>,
    process: Incarnation,
    set: &RegionSet,
    stats: &[RegionStat],
) -> bool {
    let stated = Digest { sum: set.digest, count: set.count };
    if set.complete {
        let all = stats.iter().map(|stat| (RegionId(stat.region_id), reported_state(stat)));
        return regions.listed(process, all, stated);
    }
    let changed = stats.iter().map(|stat| (RegionId(stat.region_id), Some(reported_state(stat))));
    let closed = set.closed_region_ids.iter().map(|region| (RegionId(*region), None));
    regions.changed(process, closed.chain(changed), stated)
}

/// Updates the latest report of each watched region. Returns whether any report changed.
pub(super) fn update_watched(
    watched: &mut BTreeMap<RegionId, Option<Report>>,
    held: impl Fn(RegionId) -> Option<OpenRegion>,
    now: BootTime,
) -> bool {
    let mut news = false;
    for (region, known) in watched {
        let held = held(*region);
        news |= known.is_none_or(|known| known.held != held);
        *known = Some(Report { at: now, held });
    }
    news
}
