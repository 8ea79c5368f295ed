//! Tracks the regions that are on their way to or from a node.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::procedure::instruction::{OpenRegion, Report};
use metasrv_core::time::BootTime;

use super::Regions;

impl Regions {
    readers! {
        /// The regions that a procedure needs to stay open, although they are not routed to the node.
        kept_open: &BTreeSet<RegionId>,
        /// The regions that a procedure is watching, each with the node's latest report.
        watched: &BTreeMap<RegionId, Option<Report>>,
        /// The errors that the node returned for instructions about watched regions.
        move_errors: &BTreeMap<RegionId, String>,
        /// The regions that the node received by failover and has not opened yet, each with its previous node.
        taken_over: &BTreeMap<RegionId, NodeKey>,
    }

    /// Returns one region that is opening or moving, and when that was first observed.
    pub fn in_transition(&self) -> Option<(RegionId, BootTime)> {
        self.in_transition.as_deref().copied()
    }

    pub(in crate::nodes) fn keep_open(&mut self, region: RegionId, is_kept: bool) {
        _ = if is_kept { self.kept_open.insert(region) } else { self.kept_open.remove(&region) };
    }

    pub(in crate::nodes) fn defer_opening(&mut self, region: RegionId, is_deferred: bool) {
        _ = if is_deferred { self.deferred.insert(region) } else { self.deferred.remove(&region) };
    }

    pub(in crate::nodes) fn watch(&mut self, region: RegionId) {
        self.watched.entry(region).or_default();
    }

    pub(in crate::nodes) fn unwatch(&mut self, region: RegionId) {
        self.watched.remove(&region);
        self.move_errors.remove(&region);
    }

    pub(in crate::nodes) fn record_move_error(&mut self, region: RegionId, error: &str) {
        if self.watched.contains_key(&region) {
            self.move_errors.entry(region).or_insert_with(|| error.chars().take(512).collect());
        }
    }

    /// Updates the report of each watched region, from `listed` or else from the process's known regions. Returns
    /// whether any report changed.
    pub(crate) fn update_watched(
        &mut self,
        listed: Option<&BTreeMap<u64, OpenRegion>>,
        now: BootTime,
    ) -> bool {
        let mut news = false;
        for (region, known) in self.watched.iter_mut() {
            let held = listed.map_or_else(|| self.routes.holds(*region), |it| it.get(&region.0).copied());
            news |= known.is_none_or(|known| known.held != held);
            *known = Some(Report { at: now, held });
        }
        news
    }

    /// Records that a failover is about to move a region here.
    pub(in crate::nodes) fn expect_failover(&mut self, region: RegionId, from: NodeKey) {
        self.taken_over.insert(region, from);
    }

    /// Ends the wait of a quarantined region. Until it has a lease, it counts as one without a writer.
    pub(crate) fn record_retry(&mut self, region: RegionId, node: NodeKey) {
        self.failures.remove(&region);
        self.taken_over.entry(region).or_insert(node);
    }

    /// Forgets the failovers that have ended, or whose region has been granted.
    pub(crate) fn prune_failovers(&mut self, is_running: impl Fn(RegionId) -> bool) {
        if !self.taken_over.is_empty() {
            let routes = &self.routes;
            self.taken_over.retain(|id, _| {
                is_running(*id) || (routes.contains_key(id) && routes.granted_at(id).is_none())
            });
        }
    }

    /// Records which region is opening or moving now. The time is kept while the region stays the same.
    pub(crate) fn record_transition(&mut self, region: Option<RegionId>, now: BootTime) {
        if self.in_transition().map(|(known, _)| known) != region {
            self.in_transition = region.map(|region| Box::new((region, now)));
        }
    }
}
