//! Decides for each heartbeat which regions to renew, open and close.
//!
//! A heartbeat carries either the list of the node's regions or a digest of them.

mod datagrams;
mod release;
mod writers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::digest::Digest;
use metasrv_core::grant::Reported;
use metasrv_core::guard::Safeguard;
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::node_regions::NodeRegions;
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion, Report};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::RegionSet;
use metasrv_proto::meta::{RegionRole, RegionStat};
use metasrv_store::schema::region::Region;

use crate::channels::LoopHandle;
use crate::fencing::Fencing;
use crate::nodes::{Node, NodeTable};
use crate::recovery::Recovery;
use crate::term::{Leadership, TermHandles};

pub use datagrams::DatagramOutcome;
pub use release::last_grant;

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

/// Grants region leases.
pub struct Leases {
    leadership: Arc<Leadership>,
    clock: Arc<dyn Clock>,
    control: LoopHandle,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
    recovery: Arc<Recovery>,
}

impl Leases {
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        fencing: &Arc<Fencing>,
        recovery: &Arc<Recovery>,
    ) -> Leases {
        Leases {
            leadership: Arc::clone(&term.leadership),
            clock: Arc::clone(&term.clock),
            control: term.control.clone(),
            nodes: Arc::clone(nodes),
            fencing: Arc::clone(fencing),
            recovery: Arc::clone(recovery),
        }
    }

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
            lease: self.leadership.lease_lengths().granted(),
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
            lease: self.leadership.lease_lengths().granted(),
            until_refused: self.allows_past_lease(entry),
            storage_changed: entry.storage_info.is_changed,
        })
    }

    /// Handles a handshake that has a digest instead of the list of regions. Call this before
    /// [`Leases::grant_set`], which asks for the list unless the digest matches the routes.
    pub fn resume_set(&self, node: &NodeKey, process: Incarnation, set: &RegionSet) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            entry.regions.resume(process, Digest { sum: set.digest, count: set.count });
        }
    }

    /// Returns the grant time if the process may be granted leases now. Leadership must be checked against
    /// the clock here, at the moment of the grant, and no earlier.
    fn grant_time(&self, entry: &Node, process: Incarnation) -> Option<BootTime> {
        let now = self.clock.now();
        let is_eligible = !entry.recording && entry.holder.may_be_granted(process);
        (self.leadership.leads(now) && is_eligible && !self.is_on_hold(entry, now)).then_some(now)
    }

    /// Returns whether a datanode gets no leases, because another one may hold its regions under routes that the store has lost.
    pub fn is_on_hold(&self, node: &Node, now: BootTime) -> bool {
        !self.leadership.unrecorded_leases_remaining(now).is_zero()
            && !self.fencing.is_storage_fenced(node)
            && Safeguard::LostTermsHoldGrants.is_enabled()
    }

    /// Returns whether a response lets the process write past its lease. Runs under the node's lock, so that `fencing off` sees every such response.
    fn allows_past_lease(&self, entry: &mut Node) -> bool {
        let allowed = self.fencing.allows_writes_past_lease(&entry.storage);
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
            self.recovery.catch_up(node, entry, ahead);
        }
        to_open
    }

    /// Records what a process reports about watched regions, and wakes procedures if anything changed.
    pub fn record_watched_reports(
        &self,
        node: &NodeKey,
        process: Incarnation,
        stats: &[RegionStat],
        now: BootTime,
    ) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.watched.is_empty() || entry.holder.current() != Some(process) {
            return;
        }
        // Scan the reported regions only once, however many are watched.
        let watched = stats.iter().filter(|stat| entry.watched.contains_key(&RegionId(stat.region_id)));
        let reported: BTreeMap<u64, OpenRegion> =
            watched.rev().map(|stat| (stat.region_id, reported_state(stat))).collect();
        let news = update_watched(&mut entry.watched, |region| reported.get(&region.0).copied(), now);
        drop(entry);
        if news {
            self.control.wake_procedures();
        }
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
fn update_watched(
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

/// Extracts the role and epoch under which a node reports that it holds a region.
fn reported_state(stat: &RegionStat) -> OpenRegion {
    let role = match (stat.candidate, RegionRole::try_from(stat.role)) {
        (true, _) => HeldAs::Candidate,
        (false, Ok(RegionRole::DowngradingLeader)) => HeldAs::Downgraded,
        // A region leader reports the follower role until its first lease arrives.
        (false, _) => HeldAs::Leader,
    };
    OpenRegion { role, epoch: Epoch(stat.epoch) }
}
