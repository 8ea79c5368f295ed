//! What a heartbeat changes: which process the node is, that it lives, how loaded it is; and what the answer renews, opens and closes.
//!
//! A heartbeat carries either the list of the node's regions, or a digest of all of them.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::detector::{Heartbeats, Listening};
use metasrv_core::digest::Digest;
use metasrv_core::failover::{Certificate, Proof};
use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Incarnation, NodeId, NodeKey, RegionId, Role, Term};
use metasrv_core::incarnation::{Directory, Holds, Standing};
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::procedure::instruction::{Held, Report};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{DirectoryLock, RegionSet};
use metasrv_proto::lane::{Datagram, Kind};
use metasrv_proto::meta::{NodeInfo, RegionStat};
use tokio::sync::oneshot;

use super::Leader;
use super::duplicate_node::directory;
use super::node::{Node, Port, held};
use super::registrar::Request;
use crate::schema::region::Region;
use crate::schema::{event, record};

/// Where a process that names itself stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Identity {
    /// It is the recorded process of its node.
    Current,
    /// It waits: for the store, or for what its predecessor was granted.
    Waiting,
    /// A newer one is known, of this epoch.
    Stale(u64),
}

/// What a process of a datanode says of itself when it comes.
#[derive(Clone, Copy, Default, Debug)]
pub struct Handshake<'a> {
    /// What it holds in the kernel.
    pub lock: Option<&'a DirectoryLock>,
    /// Id of the storage that its regions are in. Empty: it does not say.
    pub storage: &'a str,
    /// The boot id and device of that storage, if it is a local file system.
    pub instance: &'a str,
    /// Whether the process can write past its leases. `None`: an older version.
    pub writes_until_refused: Option<bool>,
    /// That storage refuses older writers.
    pub fences: bool,
    /// It checks the key of each write.
    pub takes_ranges: bool,
    /// The process can decline a split or merge.
    pub checks_take_overs: bool,
    /// The process can list the regions in its storage.
    pub lists_stored_regions: bool,
}

impl Handshake<'_> {
    /// Copies the abilities of the node's current process to its entry.
    fn apply_to(&self, node: &mut Node) {
        node.fences = self.fences;
        node.past_lease.declare(self.writes_until_refused);
        if node.storage_instance().is_empty() {
            // An older leader has recorded the process without it.
            node.set_storage_instance(self.instance);
        }
        node.takes_ranges = self.takes_ranges;
        node.checks_take_overs = self.checks_take_overs;
        node.lists_stored_regions = self.lists_stored_regions;
    }
}

/// The end of a process could not be recorded now.
#[derive(thiserror::Error, Clone, Copy, PartialEq, Eq, Debug)]
#[error("the end of the process could not be recorded now; say it again")]
pub struct NotStored;

impl Leader {
    /// Where this process of a datanode stands; has it recorded if its time has come, and waits for that up to
    /// `patience`. Frontends and flownodes hold nothing that two could write to: they are always current.
    pub async fn identify(
        &self,
        node: &NodeKey,
        process: Incarnation,
        addr: &str,
        said: Handshake<'_>,
        patience: Duration,
    ) -> Identity {
        let lock = said.lock;
        if node.role != Role::Datanode {
            return Identity::Current;
        }
        let recorded = {
            let mut entry = self.nodes.entry(*node).or_default();
            let now = self.clock.now();
            if lock_proves_end(&entry, process, lock) {
                let ended = entry.holder.current().unwrap_or_default();
                // A successor that has to wait for the store asks again with each heartbeat.
                let is_news = entry.certificate.as_ref().is_none_or(|known| known.ended != ended);
                if is_news {
                    self.record_event(event::process_ended(
                        node,
                        "its successor holds the lock of its data directory",
                    ));
                }
                entry.holder.certify_end(ended);
                entry.certificate =
                    Some(Box::new(Certificate { ended, proof: Proof::LockTaken { by: process } }));
                if is_news {
                    tracing::info!(
                        term = %self.leadership.term, %node, node_epoch = process.epoch, ended = ended.epoch,
                        "a restarted process holds the lock of its predecessor, which has ended: it does not wait"
                    );
                }
            }
            // What the storage refuses to the earlier process is nothing to wait for.
            let is_free = entry.regions.is_empty() || self.storage_refuses(&entry);
            let holds = if is_free { Holds::Nothing } else { Holds::Regions };
            let (old_leases, grant_wait) =
                (self.leadership.old_leases_expired_at(), self.leadership.timing.grant_wait());
            let is_new = entry.holder.newest() != Some(process);
            let standing = entry.holder.offer(process, holds, old_leases, grant_wait, now);
            if let (Standing::Waits(_) | Standing::Admissible, Some(instances)) =
                (standing, &mut entry.instances)
            {
                said.instance.clone_into(&mut instances.successor);
            }
            match standing {
                Standing::Current => {
                    said.apply_to(&mut entry);
                    return Identity::Current;
                }
                Standing::Stale(known) => return Identity::Stale(known),
                Standing::Waits(until) => {
                    if is_new {
                        tracing::info!(
                            term = %self.leadership.term, %node, node_epoch = process.epoch, wait = ?until.since(now),
                            "a restarted process waits until what its predecessor was granted is over"
                        );
                    }
                    return Identity::Waiting;
                }
                Standing::Admissible if entry.recording => return Identity::Waiting,
                Standing::Admissible => {
                    let (done, recorded) = oneshot::channel();
                    let (addr, lock, storage) = (addr.to_owned(), lock.cloned(), said.storage.into());
                    let instance = said.instance.to_owned();
                    let request =
                        Request::Record { node: *node, process, addr, lock, storage, instance, done };
                    if self.writer.registrar.try_send(request).is_err() {
                        return Identity::Waiting;
                    }
                    entry.recording = true;
                    recorded
                }
            }
        };
        match tokio::time::timeout(patience, recorded).await {
            Ok(Ok(())) => {
                if let Some(mut entry) = self.nodes.get_mut(node) {
                    said.apply_to(&mut entry);
                }
                Identity::Current
            }
            Ok(Err(_)) | Err(_) => Identity::Waiting,
        }
    }

    /// A node was heard of.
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
        entry.heard_count = entry.heard_count.saturating_add(1);
        let changed = entry.addr != addr || (process.is_some() && entry.process != process);
        if changed {
            if entry.addr != addr {
                entry.port = Port::Unknown;
            }
            entry.addr = addr.to_owned();
            entry.process = process.or(entry.process);
        }
        if let Some(info) = info {
            entry.version.clone_from(&info.version);
            entry.hostname.clone_from(&info.hostname);
            entry.zone.clone_from(&info.zone);
            entry.host.clone_from(&info.host);
            entry.weight = info.weight;
            entry.keyspaces.clone_from(&info.keyspaces);
        }
        if node.role == Role::Datanode {
            let listening = self.nodes.listening();
            let interval = self.nodes.heartbeat_interval();
            let known = entry.heartbeats.get_or_insert_with(|| Heartbeats::none_yet(interval, &listening));
            known.arrived(interval, &listening, now);
            entry.port = match entry.port {
                // The process is alive, so the refusal was wrong.
                Port::Refuses(_) => Port::Unknown,
                Port::Silent(_) => Port::Speaks,
                port => port,
            };
        }
        let first = !std::mem::replace(&mut entry.heard, true);
        if first && entry.offered_term > Term(0) {
            entry.lease_due_at = now + share(*node, self.leadership.timing.region_lease);
        }
        if changed || now >= entry.lease_due_at {
            let value = record::encode(&entry.lease_record(self.leadership.term));
            if self.writer.write_behind.offer(self.writer.keys.lease(node), value).is_ok() {
                entry.lease_due_at = now + self.leadership.timing.region_lease;
                entry.offered_term = self.leadership.term;
            }
        }
    }

    /// A node's stream has ended. A frontend that comes back brings its id, or gets another: nothing is lost with what
    /// is known of it, and kept for ever it would be one more record for each time that a frontend was started.
    pub fn left(&self, node: &NodeKey) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            entry.lane = None;
            entry.heartbeats.iter_mut().for_each(Heartbeats::stream_ended);
        }
        if self.leadership.fencing.is_relied_on() {
            // Its port is asked at once.
            self.control.wake();
        }
        // Not where the term ended: the next leader shall know who was there.
        if node.role == Role::Frontend && self.leadership.leads(self.clock.now()) {
            self.forget(node);
        }
    }

    pub(super) fn forget(&self, node: &NodeKey) {
        if self.writer.write_behind.remove(self.writer.keys.lease(node)).is_ok() {
            self.nodes.remove(node);
        }
    }

    /// Forgets the frontends that were there under an earlier leader and have not come back under this one.
    pub(super) fn forget_lost_frontends(&self) {
        let lost = |node: &Node| !node.heard;
        let nodes = self.nodes.iter().filter(|entry| entry.key().role == Role::Frontend && lost(entry));
        let nodes: Vec<NodeKey> = nodes.map(|entry| *entry.key()).collect();
        for node in nodes {
            self.forget(&node);
        }
    }

    /// The process with this nonce writes nothing any more: its supervisor has reaped it, or it says so itself at its end. Says which process that was, where it is the recorded one of
    /// its node: it is granted nothing any more, and that it has ended is stored.
    ///
    /// # Errors
    /// [`NotStored`]: the supervisor shall say it again.
    pub async fn certify_end(
        &self,
        node: &NodeKey,
        nonce: u64,
        how: &str,
    ) -> Result<Option<Incarnation>, NotStored> {
        let ended = {
            let Some(mut entry) = self.nodes.get_mut(node) else { return Ok(None) };
            // A process whose clock stepped back has another epoch than its supervisor gave it: the nonce tells it.
            let recorded = entry.holder.current().filter(|recorded| nonce != 0 && recorded.nonce == nonce);
            let Some(ended) = recorded else { return Ok(None) };
            entry.holder.certify_end(ended);
            ended
        };
        tracing::info!(
            term = %self.leadership.term, %node, node_epoch = ended.epoch, how, "a process has ended"
        );
        let (done, stored) = oneshot::channel();
        let request = Request::Ended { node: *node, ended, how: how.to_owned(), done };
        self.writer.registrar.try_send(request).map_err(|_| NotStored)?;
        stored.await.map_err(|_| NotStored)?;
        Ok(Some(ended))
    }
}

/// The part of a period that is this node's: a thousand nodes come to a new leader within a second, and their leases are
/// not all written again in that second.
fn share(node: NodeKey, period: Duration) -> Duration {
    // Ids that follow each other come far apart: multiplied by the golden ratio of a whole turn (Knuth, 6.4).
    let turned = node.id.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    period.mul_f64(f64::from(u32::try_from(turned).unwrap_or(u32::MAX)) / f64::from(u32::MAX))
}

/// Whether the lock that a newer process holds proves that the recorded one has ended (`EndOfTheRecorded`): the same lock, on
/// the same machine, not started again since. It does not while the recorded one has a stream: a clone of a running virtual machine has
/// all of this in common with the original, which still serves.
fn lock_proves_end(node: &Node, process: Incarnation, lock: Option<&DirectoryLock>) -> bool {
    let is_newer = node.holder.current().is_some_and(|recorded| process > recorded);
    let has_stream = node.heartbeats.is_some_and(|heard| heard.has_stream());
    is_newer && !has_stream && directory(node, lock) == Directory::Same
}

/// What one heartbeat grants.
pub struct Granted {
    /// Renewed, under these epochs.
    pub renewed: Vec<Reported>,
    /// To be closed: no route names them.
    pub closeable: Vec<RegionId>,
    /// To be opened under these epochs.
    pub to_open: Vec<Reported>,
    /// Length of the lease.
    pub lease: Duration,
    /// The process may write past the lease.
    pub until_refused: bool,
}

/// What one heartbeat grants that states the digest of all regions.
pub enum GrantedSet {
    /// Nothing now: the process may be granted nothing, or this leader may grant nothing any more.
    Nothing,
    /// The process has to say first what it holds.
    ListWanted,
    /// A list that does not fit to its own digest: it is taken for itself.
    Misstated,
    /// All that it holds to lead, with few exceptions.
    Renewed(SetRenewal),
}

/// What is renewed by a digest.
pub struct SetRenewal {
    /// How many regions.
    pub count: usize,
    /// These are not.
    pub except: Vec<RegionId>,
    /// Of the routes that it was compared with.
    pub revision: u64,
    /// To be closed: no route names them.
    pub closeable: Vec<RegionId>,
    /// To be opened under these epochs.
    pub to_open: Vec<Reported>,
    /// Length of the lease.
    pub lease: Duration,
    /// The process may write past the lease.
    pub until_refused: bool,
}

impl Leader {
    /// Compares what a process holds with the routes and renews what matches. `None` where the process may be
    /// granted nothing now, or this leader may grant nothing any more.
    pub fn grant(&self, node: &NodeKey, process: Incarnation, reported: Vec<Reported>) -> Option<Granted> {
        let mut entry = self.nodes.get_mut(node)?;
        let entry = &mut *entry;
        let now = self.may_grant(entry, process)?;
        let decision = entry.regions.grant_list(reported, &entry.kept_open, now);
        if !decision.renew.is_empty() {
            entry.holder.granted(now);
        }
        let to_open = self.follow_up(node, entry, decision.open, decision.ahead, now);
        Some(Granted {
            renewed: decision.renew,
            closeable: decision.close,
            to_open,
            lease: self.leadership.timing.region_lease,
            until_refused: self.allows_past_lease(entry),
        })
    }

    /// The same for a process that states the digest of all that it holds. `stats` are those of all its regions, or of those
    /// that have changed; each costs something, and beside them nothing does.
    pub fn grant_set(
        &self,
        node: &NodeKey,
        process: Incarnation,
        set: &RegionSet,
        stats: &[RegionStat],
        now: BootTime,
    ) -> GrantedSet {
        let Some(mut entry) = self.nodes.get_mut(node) else { return GrantedSet::Nothing };
        let entry = &mut *entry;
        let is_known = take_note(&mut entry.regions, process, set, stats);
        if entry.holder.current() == Some(process) {
            entry.writes_on = set.until_refused;
        }
        if is_known && !entry.watched.is_empty() && entry.holder.current() == Some(process) {
            let regions = &entry.regions;
            if note(&mut entry.watched, |region| regions.holds(region), now) {
                self.control.wake_procedures();
            }
        }
        let Some(now) = self.may_grant(entry, process) else { return GrantedSet::Nothing };
        let Some(decision) = entry.regions.grant_set(&entry.kept_open, now) else {
            return if set.complete { GrantedSet::Misstated } else { GrantedSet::ListWanted };
        };
        if decision.renewed > 0 {
            entry.holder.granted(now);
        }
        GrantedSet::Renewed(SetRenewal {
            count: decision.renewed,
            except: decision.except,
            revision: decision.revision,
            closeable: decision.close,
            to_open: self.follow_up(node, entry, decision.open, decision.ahead, now),
            lease: self.leadership.timing.region_lease,
            until_refused: self.allows_past_lease(entry),
        })
    }

    /// The same for a datagram with the right checksum. Returns its answer; `None`: it is a repetition.
    ///
    /// It takes the node's lock, as every grant does. That is what lets whoever withholds a region find all grants in the accounts.
    pub fn grant_datagram(&self, request: &Datagram, listening: &Listening) -> Option<Datagram> {
        let declined = Datagram { kind: Kind::Answer, lease_ms: 0, ..*request };
        let node = NodeKey::datanode(ClusterId(request.cluster), NodeId(request.node));
        let Some(mut entry) = self.nodes.get_mut(&node) else { return Some(declined) };
        let Some(lane) = entry.lane.as_mut().filter(|lane| lane.id == request.session) else {
            return Some(declined);
        };
        let lane = lane.accepts(request.sequence).then_some(*lane)?;
        let granted_at = self.may_grant(&entry, lane.process);
        let now = granted_at.unwrap_or_else(|| self.clock.now());
        if let Some(heartbeats) = &mut entry.heartbeats {
            heartbeats.renewed((request.kind == Kind::Renewal).then_some(lane.interval), listening, now);
        }
        let stated = Digest { sum: request.digest, count: request.count };
        if granted_at.is_none() || !entry.regions.grant_steady(lane.process, stated, now) {
            return Some(declined);
        }
        if stated.count > 0 {
            entry.holder.granted(now);
        }
        let lease_ms = u64::try_from(self.leadership.timing.region_lease.as_millis()).unwrap_or(0);
        Some(Datagram { revision: entry.regions.revision(), lease_ms, ..declined })
    }

    /// The instant of a grant. Leadership is compared with the clock here, at that moment, and not before.
    fn may_grant(&self, entry: &Node, process: Incarnation) -> Option<BootTime> {
        let now = self.clock.now();
        (self.leadership.leads(now) && !entry.recording && entry.holder.may_be_granted(process))
            .then_some(now)
    }

    /// Returns whether a response lets the process write past its lease. Runs under the node's lock, so that `fencing off` sees every such response.
    fn allows_past_lease(&self, entry: &mut Node) -> bool {
        let allowed = self.leadership.fencing.lets_write_on();
        entry.past_lease.exchange(entry.writes_on, allowed);
        allowed
    }

    /// What is to be opened now; and what the node holds under higher epochs is raised.
    fn follow_up(
        &self,
        node: &NodeKey,
        entry: &mut Node,
        mut open: Vec<Reported>,
        ahead: Vec<Reported>,
        now: BootTime,
    ) -> Vec<Reported> {
        let patience = self.nodes.heartbeat_interval().saturating_mul(3);
        open.retain(|wanted| !entry.deferred.contains(&wanted.region));
        let to_open = entry.openings.next(open, patience, now);
        if !ahead.is_empty() && !entry.recording {
            self.ask_to_raise(node, entry, ahead);
        }
        to_open
    }

    /// Whether a region can be written to, as far as its leader can tell. A process that has ended, or hangs, keeps its leases until
    /// they are over, and writes nothing.
    pub fn is_writable(&self, node: &Node, region: RegionId, now: BootTime) -> bool {
        self.is_leased(node, region, now) && self.nodes.is_heard(node, now)
    }

    /// Whether a node holds a lease for a region that this leader granted.
    pub fn is_leased(&self, node: &Node, region: RegionId, now: BootTime) -> bool {
        node.regions
            .granted_at(&region)
            .is_some_and(|granted| now.since(granted) < self.leadership.timing.region_lease)
    }

    /// A node holds regions under higher epochs than the routes have: the store was set back.
    fn ask_to_raise(&self, node: &NodeKey, entry: &mut Node, ahead: Vec<Reported>) {
        tracing::warn!(
            term = %self.leadership.term, %node, regions = ahead.len(),
            "the node holds regions under higher epochs than their routes: the store was set back; raising the routes'"
        );
        if self.writer.registrar.try_send(Request::RaiseAbove { node: *node, held: ahead }).is_ok() {
            entry.recording = true;
        }
    }
}

/// What a process says of its set. `false`: it is not known what it holds.
fn take_note(
    regions: &mut NodeRegions<Region>,
    process: Incarnation,
    set: &RegionSet,
    stats: &[RegionStat],
) -> bool {
    let stated = Digest { sum: set.digest, count: set.count };
    if set.complete {
        let all = stats.iter().map(|stat| (RegionId(stat.region_id), held(stat)));
        return regions.listed(process, all, stated);
    }
    let changed = stats.iter().map(|stat| (RegionId(stat.region_id), Some(held(stat))));
    let closed = set.closed_region_ids.iter().map(|region| (RegionId(*region), None));
    regions.changed(process, closed.chain(changed), stated)
}

/// Remembers how the regions are held that somebody wants to hear of. Whether anything of it is news.
pub(super) fn note(
    watched: &mut BTreeMap<RegionId, Option<Report>>,
    held: impl Fn(RegionId) -> Option<Held>,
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
