//! Compares a node's routes with the regions its process holds, so that a heartbeat can renew all leases
//! without listing the regions.
//!
//! Each request carries the [`Digest`] of everything the process holds. A stream begins with the full list,
//! or with the digest alone, and continues with changes. The leader stores only the *difference* from the
//! routes, which is empty in the steady state. The difference is updated when a route changes and when the
//! process reports opening or closing a region. A lost or misapplied update causes a digest mismatch, and the
//! leader then requests the full list.
//!
//! | the process holds the region | classified as | effect of a heartbeat |
//! | --- | --- | --- |
//! | as leader, under the route's epoch | as routed | renews it, unless withheld |
//! | not at all, although it is routed here | missing | opens it, unless withheld |
//! | under an older epoch | missing and extra | reopens it |
//! | under a higher epoch | missing and extra | raises the route's epoch |
//! | without a route to this node | extra | closes it, unless it is kept open |
//! | as a migration candidate, or downgraded | extra, and also missing if routed here | does not renew it |
//!
//! # Why a response never renews the wrong region
//!
//! 1. *A response refers to one request.* It names the version and digest of the set in that request, and the
//!    node renews only regions it has held unchanged since sending it. A region that was opened, raised,
//!    stopped or closed since then has a later version. The lease counts from the request's send time.
//! 2. *The comparison is atomic.* Held regions, routes and withheld regions are compared under the node's
//!    lock, at the time of the grant, while leadership is valid. A caller that withholds a region takes the
//!    same lock, so either the grant skips the region or the caller sees the grant's time. Each change to the
//!    routes or the withheld set raises the *revision*, which the response carries. Within a term, a node
//!    rejects a response with a lower revision than one it has accepted.
//! 3. *Every grant is recorded.* A grant of the whole set is stored as one timestamp per node
//!    ([`NodeRegions::granted_at`]), which covers exactly the renewed regions. A withheld, missing, new or
//!    raised region is tracked individually, with the time of its own last grant. A node's lease therefore
//!    never outlasts the leader's record of it, and a withheld region's lease expires while the others are
//!    renewed.
//! 4. *The set does not carry over to another leader or process.* A new leader renews nothing until its own
//!    stream has brought a full list, or a digest that equals the digest of its routes. Nodes reject
//!    responses from a lower term. Likewise, a process's reports never apply to its successor.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use crate::digest::Digest;
use crate::grant::{Decision, Reported, decide};
use crate::guard::{Rule, carried, holds};
use crate::id::{Epoch, Incarnation, RegionId};
use crate::procedure::instruction::{HeldAs, OpenRegion};
use crate::region_map::RegionMap;
use crate::time::BootTime;

/// Maximum size of the difference between a process's regions and its routes. Beyond it, the leader requests
/// the full list, which has the same limit.
const MAX_DIFF_REGIONS: usize = 100_000;

/// The per-region route data that [`NodeRegions`] needs.
pub trait Route {
    /// Returns the epoch of the route.
    fn epoch(&self) -> Epoch;
    /// Returns the time of the region's last individual lease grant.
    fn own_grant(&self) -> Option<BootTime>;
    /// Records an individual lease grant for the region at `at`.
    fn grant(&mut self, at: BootTime);
}

/// The routes of one node, together with the regions its process holds and the times of their lease grants.
///
/// Dereferences to the map of routes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct NodeRegions<R> {
    routes: RegionMap<R>,
    /// Incremented on each change to the routes or to the withheld set.
    revision: u64,
    /// Regions whose leases are not renewed, because they are about to be taken from the node.
    withheld: BTreeSet<RegionId>,
    diff: Option<HoldingsDiff>,
    /// Time of the last grant of the whole set, which covers every region not in `individually_leased`.
    set_granted_at: Option<BootTime>,
    /// Regions that the last grant of the whole set did not cover.
    individually_leased: BTreeSet<RegionId>,
}

/// The regions that a process holds, stored as the difference from its node's routes.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct HoldingsDiff {
    process: Incarnation,
    digest: Digest,
    missing: BTreeSet<RegionId>,
    extra: BTreeMap<RegionId, OpenRegion>,
}

/// The outcome of a heartbeat that carries a digest instead of a region list. Every held region is renewed,
/// apart from those in `except`.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct SetDecision {
    /// Number of regions whose leases are renewed.
    pub renewed: usize,
    /// Regions excluded from the renewal. May include a few that the process does not hold.
    pub except: Vec<RegionId>,
    /// Regions that the node must open under the given epoch, as in [`Decision::open`].
    pub open: Vec<Reported>,
    /// Regions that the node must close, as in [`Decision::close`].
    pub close: Vec<RegionId>,
    /// Regions held under a higher epoch than their route has, as in [`Decision::ahead`].
    pub ahead: Vec<Reported>,
    /// Revision of the routes on which this decision is based.
    pub revision: u64,
}

impl<R> Default for NodeRegions<R> {
    fn default() -> NodeRegions<R> {
        NodeRegions::from(RegionMap::new())
    }
}

impl<R> From<RegionMap<R>> for NodeRegions<R> {
    /// Creates the state of a node from its routes, before its process has reported any regions.
    fn from(routes: RegionMap<R>) -> NodeRegions<R> {
        let (withheld, individually_leased) = (BTreeSet::new(), BTreeSet::new());
        NodeRegions { routes, revision: 0, withheld, diff: None, set_granted_at: None, individually_leased }
    }
}

impl<R> Deref for NodeRegions<R> {
    type Target = RegionMap<R>;

    fn deref(&self) -> &RegionMap<R> {
        &self.routes
    }
}

impl<R: Route> NodeRegions<R> {
    /// Returns a counter that is incremented on each change to the routes or to the withheld set.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Adds or replaces the route that assigns `region` to this node.
    pub fn insert(&mut self, region: RegionId, route: R) {
        self.update_routes(region, |routes| {
            routes.insert(region, route);
        });
    }

    /// Removes the route of `region` from this node.
    pub fn remove(&mut self, region: &RegionId) {
        self.update_routes(*region, |routes| {
            routes.remove(region);
        });
        self.individually_leased.remove(region);
        self.withheld.remove(region);
    }

    /// Applies `change` to the route of `region`, if there is one.
    pub fn change(&mut self, region: RegionId, change: impl FnOnce(&mut R)) {
        if carried(Rule::ChangedStandsApart, self.set_granted_at.is_some(), || false) {
            self.lease_individually(region);
        }
        self.update_routes(region, |routes| {
            if let Some(route) = routes.get_mut(&region) {
                change(route);
            }
        });
    }

    fn update_routes(&mut self, region: RegionId, change: impl FnOnce(&mut RegionMap<R>)) {
        let held = self.holds(region);
        change(&mut self.routes);
        if self.set_granted_at.is_some() {
            self.individually_leased.insert(region);
        }
        self.revision = self.revision.saturating_add(1);
        self.classify_region(region, held);
    }

    /// Stops granting leases on `region`, and stops instructing the node to open it.
    pub fn withhold(&mut self, region: RegionId) {
        if carried(Rule::WithheldIsNotGranted, true, || false) && self.withheld.insert(region) {
            self.revision = self.revision.saturating_add(1);
        }
    }

    /// Resumes granting leases on a withheld region.
    pub fn release(&mut self, region: &RegionId) {
        if self.withheld.remove(region) {
            self.revision = self.revision.saturating_add(1);
        }
    }

    /// Returns whether leases on `region` are being withheld.
    pub fn is_withheld(&self, region: &RegionId) -> bool {
        self.withheld.contains(region)
    }

    /// Returns all regions whose leases are being withheld.
    pub fn withheld(&self) -> &BTreeSet<RegionId> {
        &self.withheld
    }

    /// Returns the time of the last grant of the whole set, and the regions that this grant did not cover.
    pub fn granted_together(&self) -> Option<(BootTime, &BTreeSet<RegionId>)> {
        Some((self.set_granted_at?, &self.individually_leased))
    }

    /// Returns the time at which the lease on `region` was last renewed under its current route.
    pub fn granted_at(&self, region: &RegionId) -> Option<BootTime> {
        let own = self.routes.get(region)?.own_grant();
        if self.individually_leased.contains(region) { own } else { own.max(self.set_granted_at) }
    }

    /// Records the full list of regions that `process` holds. Returns whether the list matches the digest
    /// `stated`.
    pub fn listed(
        &mut self,
        process: Incarnation,
        all: impl IntoIterator<Item = (RegionId, OpenRegion), IntoIter: Clone>,
        stated: Digest,
    ) -> bool {
        let all = all.into_iter();
        // Fast path: a process usually holds exactly its routed regions and lists them in order, so one pass
        // over both suffices.
        let mut routes = self.routes.iter();
        let mut is_next = |(region, held): (RegionId, OpenRegion)| {
            let next = routes.next();
            next.is_some_and(|(routed, route)| *routed == region && held == as_writer(route))
        };
        let is_as_routed = all.clone().all(&mut is_next) && routes.next().is_none();
        let mut known =
            HoldingsDiff { process, digest: Digest::EMPTY, missing: BTreeSet::new(), extra: BTreeMap::new() };
        if is_as_routed {
            known.digest = Digest::from_regions(all);
            self.diff = Some(known);
        } else {
            known.missing = self.routes.keys().copied().collect();
            self.diff = Some(known);
            for (region, held) in all {
                self.record_holding(region, Some(held));
            }
        }
        self.verify(process, stated)
    }

    /// Records that `process` holds exactly the routed regions, if `stated` is their digest. Otherwise changes
    /// nothing. Call this for a handshake without a list, before [`NodeRegions::changed`].
    pub fn resume(&mut self, process: Incarnation, stated: Digest) {
        let routed =
            Digest::from_regions(self.routes.iter().map(|(region, route)| (*region, as_writer(route))));
        if routed == stated || !Rule::DigestMatchesRoutes.is_enabled() {
            let (missing, extra) = (BTreeSet::new(), BTreeMap::new());
            self.diff = Some(HoldingsDiff { process, digest: stated, missing, extra });
        }
    }

    /// Applies the changes that `process` reports since its last request, and verifies the result against the
    /// digest `stated`. Returns `false` if the full list is needed.
    pub fn changed(
        &mut self,
        process: Incarnation,
        changes: impl IntoIterator<Item = (RegionId, Option<OpenRegion>)>,
        stated: Digest,
    ) -> bool {
        for (region, held) in changes {
            self.record_holding(region, held);
        }
        self.verify(process, stated)
    }

    fn verify(&mut self, process: Incarnation, stated: Digest) -> bool {
        let fits = |known: &HoldingsDiff| {
            let different = known.missing.len().saturating_add(known.extra.len());
            known.process == process && known.digest == stated && different <= MAX_DIFF_REGIONS
        };
        let holds = self.diff.as_ref().is_some_and(fits);
        if !holds {
            self.diff = None;
        }
        holds
    }

    /// Returns the number of routed regions that the process has not opened yet, or 0 if its regions are
    /// unknown.
    pub fn unopened(&self) -> usize {
        self.diff.as_ref().map_or(0, |known| known.missing.len())
    }

    /// Returns the role and epoch with which the process holds `region`. Returns `None` if it does not hold
    /// the region, or if its regions are unknown.
    pub fn holds(&self, region: RegionId) -> Option<OpenRegion> {
        let known = self.diff.as_ref()?;
        if let Some(held) = known.extra.get(&region) {
            return Some(*held);
        }
        let route = self.routes.get(&region).filter(|_| !known.missing.contains(&region))?;
        Some(as_writer(route))
    }

    /// Records the reported role and epoch of a region, and updates the digest. `None` means that the process
    /// closed the region.
    fn record_holding(&mut self, region: RegionId, held: Option<OpenRegion>) {
        let before = self.holds(region);
        // Most regions are listed only for their statistics.
        let Some(known) = self.diff.as_mut().filter(|_| before != held) else { return };
        if let Some(before) = before {
            known.digest.remove(region, before);
        }
        if let Some(held) = held {
            known.digest.insert(region, held);
        }
        self.classify_region(region, held);
    }

    /// Updates the `missing` and `extra` sets for a region by comparing `held` with its route.
    fn classify_region(&mut self, region: RegionId, held: Option<OpenRegion>) {
        let Some(known) = &mut self.diff else { return };
        let routed = self.routes.get(&region).map(Route::epoch);
        let as_routed = |held: OpenRegion| held.role == HeldAs::Writer && routed == Some(held.epoch);
        match held {
            Some(held) if !as_routed(held) => known.extra.insert(region, held),
            Some(_) | None => known.extra.remove(&region),
        };
        if routed.is_some() && !held.is_some_and(as_routed) {
            known.missing.insert(region);
        } else {
            known.missing.remove(&region);
        }
    }

    /// Renews every region that the process holds as routed. Returns `None` if its regions are unknown.
    ///
    /// Call this directly after [`NodeRegions::listed`] or [`NodeRegions::changed`]. The cost is proportional
    /// to the difference from the routes, not to the number of regions.
    pub fn grant_set(&mut self, kept_open: &BTreeSet<RegionId>, now: BootTime) -> Option<SetDecision> {
        let known = self.diff.as_ref()?;
        let mut decision = SetDecision { revision: self.revision, ..SetDecision::default() };
        let epoch_of = |region: &RegionId| self.routes.get(region).map(Route::epoch);
        for (region, held) in &known.extra {
            if carried(Rule::StrayIsNotRenewed, true, || false) {
                decision.except.push(*region);
            }
            match epoch_of(region) {
                None if !kept_open.contains(region) => decision.close.push(*region),
                Some(epoch) if held.epoch > epoch => {
                    decision.ahead.push(Reported { region: *region, epoch: held.epoch });
                }
                _ => {}
            }
        }
        for region in &known.missing {
            let stays = |held: &OpenRegion| Some(held.epoch) >= epoch_of(region);
            if self.withheld.contains(region) || known.extra.get(region).is_some_and(stays) {
                continue;
            }
            decision.open.extend(epoch_of(region).map(|epoch| Reported { region: *region, epoch }));
        }
        let is_held =
            |region: &&RegionId| self.routes.contains_key(region) && !known.missing.contains(region);
        decision.except.extend(self.withheld.iter().filter(is_held));
        let left_out = known.missing.len().saturating_add(self.withheld.iter().filter(is_held).count());
        decision.renewed = self.routes.len().saturating_sub(left_out);
        let uncovered: Vec<RegionId> = self.withheld.iter().chain(&known.missing).copied().collect();
        for region in &uncovered {
            self.lease_individually(*region);
        }
        let (withheld, missing) = (&self.withheld, self.diff.as_ref().map(|known| &known.missing));
        self.individually_leased.retain(|region| {
            withheld.contains(region) || missing.is_some_and(|missing| missing.contains(region))
        });
        self.set_granted_at = Some(now);
        Some(decision)
    }

    /// Repeats the last [`NodeRegions::grant_set`] if that had no exceptions and nothing has changed since.
    /// Returns whether the leases were renewed.
    ///
    /// This serves UDP renewals, which may be reordered relative to the stream. It therefore only compares
    /// `stated` and never updates the held set. It does not allocate.
    pub fn grant_steady(&mut self, process: Incarnation, stated: Digest, now: BootTime) -> bool {
        let (Some(known), Some(before)) = (&self.diff, self.set_granted_at) else { return false };
        let is_steady = known.missing.is_empty()
            && known.extra.is_empty()
            && self.withheld.is_empty()
            && self.individually_leased.is_empty();
        let renews = holds(Rule::LaneStatesKnownSet, known.process == process && known.digest == stated)
            && holds(Rule::LaneOnlyWhenSteady, is_steady);
        if renews {
            self.set_granted_at = Some(carried(Rule::LaneGrantIsAccounted, now.max(before), || before));
        }
        renews
    }

    /// Excludes a region from later grants of the whole set, while keeping the time of its last grant.
    fn lease_individually(&mut self, region: RegionId) {
        let granted = self.granted_at(&region);
        if self.individually_leased.insert(region)
            && let (Some(route), Some(granted)) = (self.routes.get_mut(&region), granted)
        {
            route.grant(granted);
        }
    }

    /// Simulates the passing of `by`, by moving timestamps back, but not before `oldest`. Used by the model
    /// checker, which keeps `now` constant.
    #[cfg(feature = "mutations")]
    pub fn aged(&mut self, by: std::time::Duration, oldest: BootTime) {
        let aged = |at: BootTime| at.before(by).max(oldest);
        self.set_granted_at = self.set_granted_at.map(aged);
        for (_, route) in self.routes.iter_mut() {
            if let Some(at) = route.own_grant() {
                route.grant(aged(at));
            }
        }
    }

    /// Individually renews each reported region that is held as routed. Used for peers that send no digest.
    pub fn grant_list(
        &mut self,
        reported: Vec<Reported>,
        kept_open: &BTreeSet<RegionId>,
        now: BootTime,
    ) -> Decision {
        let mut decision = decide(&self.routes, Route::epoch, reported);
        if !self.withheld.is_empty() {
            decision.renew.retain(|region| !self.withheld.contains(&region.region));
            decision.open.retain(|region| !self.withheld.contains(&region.region));
        }
        decision.close.retain(|region| !kept_open.contains(region));
        for region in &decision.renew {
            if let Some(route) = self.routes.get_mut(&region.region) {
                route.grant(now);
            }
        }
        decision
    }
}

/// Returns the role and epoch of a region that is held exactly as routed.
fn as_writer(route: &impl Route) -> OpenRegion {
    OpenRegion { role: HeldAs::Writer, epoch: route.epoch() }
}

#[cfg(test)]
mod tests;
