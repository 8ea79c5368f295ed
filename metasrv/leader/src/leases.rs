//! Decides for each heartbeat which regions to renew, open and close.
//!
//! A heartbeat carries either the list of the node's regions or a digest of them.

mod datagrams;
mod hold;
mod release;
mod withholding;
mod writers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::grant::{Decision, Reported};
use metasrv_core::id::{Epoch, Incarnation, RegionId};
use metasrv_core::node_regions::SetDecision;
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::RegionSet;
use metasrv_proto::meta::{RegionRole, RegionStat};

use crate::fencing::Fencing;
use crate::nodes::{LeaseKey, LockedNode, Node, NodeTable};
use crate::openings::Opener;
use crate::recovery::Recovery;
use crate::term::TermHandles;
use hold::Allowance;

pub use datagrams::DatagramOutcome;
pub use release::last_grant;

/// The leader's decision for a heartbeat. One with a digest gets it as part of a [`SetRenewal`].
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
    /// The rest of the response. It lists no renewed regions.
    pub grant: ListGrant,
}

/// Grants and withholds region leases. No other part can, because this one has the only [`LeaseKey`].
pub struct Leases {
    key: LeaseKey,
    term: TermHandles,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
    recovery: Arc<Recovery>,
    opener: Arc<Opener>,
}

impl Leases {
    pub(crate) fn new(
        term: &TermHandles,
        key: LeaseKey,
        nodes: &Arc<NodeTable>,
        fencing: &Arc<Fencing>,
        recovery: &Arc<Recovery>,
        opener: &Arc<Opener>,
    ) -> Leases {
        Leases {
            key,
            term: term.clone(),
            nodes: Arc::clone(nodes),
            fencing: Arc::clone(fencing),
            recovery: Arc::clone(recovery),
            opener: Arc::clone(opener),
        }
    }

    /// Compares the regions that a process reports with the routes, and renews the leases of those that
    /// match. Returns `None` if the process is not eligible for leases or the leader has stopped granting.
    pub fn grant(
        &self,
        node: &mut LockedNode<'_>,
        process: Incarnation,
        mut reported: Vec<Reported>,
    ) -> Option<ListGrant> {
        let (node, entry) = node.open();
        let now = self.grant_time(entry, process)?;
        // A process that reports no epochs would get a lease even for a route that a restore has marked.
        let is_marked = |it: &mut Reported| {
            let route = entry.regions.get(&it.region);
            route.is_some_and(|route| route.awaits_recovery() && it.epoch <= route.epoch)
        };
        let marked: Vec<RegionId> = reported.extract_if(.., is_marked).map(|it| it.region).collect();
        let mut decision = entry.regions.grant_list(&self.key, reported, now);
        decision.close.extend(marked.into_iter().filter(|id| self.recovery.is_held(entry, *id)));
        let has_strays = !decision.close.is_empty() || !decision.ahead.is_empty();
        self.recovery.review_strays(node, entry, &decision.close, std::mem::take(&mut decision.ahead));
        match self.allowance((node, entry), (has_strays, !decision.open.is_empty()), now) {
            Allowance::Everything => {}
            Allowance::AllBut(lapsed) => {
                decision.renew.retain(|it| lapsed.binary_search(&it.region).is_err());
                decision.open.clear();
            }
            Allowance::Nothing => (decision.renew, decision.open) = (Vec::new(), Vec::new()),
        }
        if !decision.renew.is_empty() {
            entry.process.record_grant(&self.key, now);
        }
        Some(self.complete(entry, decision, now))
    }

    /// Renews leases for a process that reports a digest of its regions. `stats` covers either all its
    /// regions or only those that changed. The cost is proportional to the length of `stats`, not to the number of regions.
    pub fn grant_set(
        &self,
        node: &mut LockedNode<'_>,
        process: Incarnation,
        set: &RegionSet,
        stats: &[RegionStat],
        now: BootTime,
    ) -> SetGrant {
        let (node, entry) = node.open();
        let held = stats.iter().map(|stat| (RegionId(stat.region_id), reported_state(stat)));
        let is_known = entry.regions.record_holdings(process, set, held);
        if entry.process.is(process) {
            entry.process.report_past_lease(set.until_refused);
            if is_known && !entry.regions.watched().is_empty() && entry.regions.update_watched(None, now) {
                self.term.control.wake_procedures();
            }
        }
        let Some(now) = self.grant_time(entry, process) else { return SetGrant::Denied };
        let Some(mut decision) = entry.regions.grant_set(&self.key, now) else {
            return if set.complete { SetGrant::DigestMismatch } else { SetGrant::ListRequired };
        };
        let has_strays = !decision.close.is_empty() || !decision.ahead.is_empty();
        self.recovery.review_strays(node, entry, &decision.close, std::mem::take(&mut decision.ahead));
        match self.allowance((node, entry), (has_strays, !decision.open.is_empty()), now) {
            Allowance::Everything => {}
            Allowance::AllBut(lapsed) => {
                decision.except.extend(lapsed);
                decision.except.sort_unstable();
                decision.except.dedup();
                decision.open.clear();
            }
            Allowance::Nothing => return SetGrant::Denied,
        }
        if decision.renewed > 0 {
            entry.process.record_grant(&self.key, now);
        }
        let SetDecision { renewed: count, except, open, mut close, ahead, revision } = decision;
        let held = open.iter().map(|it| it.region).filter(|id| self.recovery.is_held(entry, *id));
        close.extend(held.filter(|id| entry.regions.holds(*id).is_some()));
        let grant = self.complete(entry, Decision { renew: Vec::new(), open, close, ahead }, now);
        SetGrant::Renewed(SetRenewal { count, except, revision, grant })
    }

    /// Handles a handshake that has a digest instead of the list of regions. Call this before
    /// [`Leases::grant_set`], which asks for the list unless the digest matches the routes.
    pub fn resume_set(&self, node: &mut LockedNode<'_>, process: Incarnation, set: &RegionSet) {
        node.open().1.regions.resume(process, set);
    }

    /// Returns the grant time if the process may be granted leases now. Leadership must be checked against
    /// the clock here, at the moment of the grant, and no earlier.
    fn grant_time(&self, entry: &Node, process: Incarnation) -> Option<BootTime> {
        let now = self.term.now();
        let is_eligible = entry.process.is_eligible(process);
        (self.term.leadership.leads(now) && is_eligible).then_some(now)
    }

    /// Completes a decision with the regions that the node should open now, and the terms of its leases.
    fn complete(&self, entry: &mut Node, decision: Decision, now: BootTime) -> ListGrant {
        let Decision { renew: renewed, open, close: closeable, .. } = decision;
        let to_open =
            entry.regions.plan_openings(open, self.nodes.heartbeat_interval().saturating_mul(3), now);
        // This runs under the node's lock, so that a return to leases sees every response that allows such writes.
        let until_refused = self.fencing.allows_writes_past_lease(entry);
        let (lease, storage_changed) =
            (self.term.leadership.lease_lengths().granted(), entry.storage.info().is_changed);
        ListGrant { renewed, closeable, to_open, lease, until_refused, storage_changed }
    }

    /// Records what a process reports about watched regions, and wakes procedures if anything changed.
    pub fn record_watched_reports(
        &self,
        node: &mut LockedNode<'_>,
        process: Incarnation,
        stats: &[RegionStat],
        now: BootTime,
    ) {
        let entry = node.open().1;
        if entry.regions.watched().is_empty() || !entry.process.is(process) {
            return;
        }
        // Scan the reported regions only once, however many are watched.
        let watched =
            stats.iter().filter(|stat| entry.regions.watched().contains_key(&RegionId(stat.region_id)));
        let reported: BTreeMap<u64, OpenRegion> =
            watched.rev().map(|stat| (stat.region_id, reported_state(stat))).collect();
        if entry.regions.update_watched(Some(&reported), now) {
            self.term.control.wake_procedures();
        }
    }
}

/// Extracts the role and epoch under which a node reports that it holds a region.
fn reported_state(stat: &RegionStat) -> OpenRegion {
    let role = match (stat.candidate, RegionRole::try_from(stat.role)) {
        (true, _) => HeldAs::Candidate,
        (false, Ok(RegionRole::DowngradingLeader)) => HeldAs::Downgraded,
        // A region's writer reports the follower role until its first lease arrives.
        (false, _) => HeldAs::Writer,
    };
    OpenRegion { role, epoch: Epoch(stat.epoch) }
}
