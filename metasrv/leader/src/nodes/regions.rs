//! The regions that are routed to a node, and their leases.
//!
//! Only the holder of the [`LeaseKey`] grants, withholds or releases a lease. Three rules hold without a decision of
//! its own: a region whose data is in another storage is withheld, so is one of a held keyspace, and a replaced route starts afresh.

mod failures;
mod holds;
mod moves;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::digest::Digest;
use metasrv_core::follower::may_announce;
use metasrv_core::grant::{Decision, Reported};
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::node_regions::{NodeRegions, SetDecision};
use metasrv_core::opening::Openings;
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion, Report};
use metasrv_core::region_map::RegionMap;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{RegionSet, RegionTarget};
use metasrv_store::schema::region::{Region, RouteAttributes};

use super::lease_key::LeaseKey;
use super::sparse::Sparse;

pub(crate) use failures::{Blame, MAX_SAVED_REGIONS, MAX_TRACKED_FAILURES, RegionFailure, describe_crashes};

/// Decides which regions a node leads, opens and closes. Dereferences to the routes, for reading.
#[derive(Default)]
#[repr(C)]
pub struct Regions {
    routes: NodeRegions<Region>,
    /// Tracks the open instructions sent to the node.
    openings: Openings,
    kept_open: Sparse<BTreeSet<RegionId>>,
    /// Regions that the node must not be instructed to lead yet, because their source node is about to pause writes.
    deferred: Sparse<BTreeSet<RegionId>>,
    watched: Sparse<BTreeMap<RegionId, Option<Report>>>,
    move_errors: Sparse<BTreeMap<RegionId, String>>,
    without_data: Sparse<BTreeSet<RegionId>>,
    /// The regions of held keyspaces, each with whether it stays withheld after the hold.
    held: Sparse<BTreeMap<RegionId, bool>>,
    /// Regions created in this term that had never been granted when last checked.
    unwritten: Sparse<BTreeSet<RegionId>>,
    failures: Sparse<BTreeMap<RegionId, RegionFailure>>,
    taken_over: Sparse<BTreeMap<RegionId, NodeKey>>,
    /// One region stands in for all that are in transition, because a timestamp per region would cost memory.
    in_transition: Option<Box<(RegionId, BootTime)>>,
}

impl Deref for Regions {
    type Target = NodeRegions<Region>;

    fn deref(&self) -> &NodeRegions<Region> {
        &self.routes
    }
}

impl Regions {
    /// Returns whether the region is routed to the node under this epoch.
    pub fn is_routed(&self, region: RegionId, epoch: Epoch) -> bool {
        self.get(&region).is_some_and(|route| route.epoch == epoch)
    }

    /// Returns whether the node has an instruction to open regions that it has not completed.
    pub fn is_opening(&self) -> bool {
        self.openings.any_sent()
    }

    /// Returns the epoch and range of a region that this node leads, if its followers may be told them.
    pub fn follow_target(&self, id: RegionId) -> Option<RegionTarget> {
        let route = self.get(&id)?;
        let held = self.holds(id).filter(|held| held.role != HeldAs::Candidate);
        // A process without region sets reports only through the list for which it is granted leases.
        let reported = self.granted_at(&id).map(|_| route.epoch).or(held.map(|held| held.epoch));
        may_announce(route.epoch, reported).then(|| RegionTarget {
            region_id: id.0,
            epoch: route.epoch.0,
            range: route.range().map(|range| range.unpack()),
            ..RegionTarget::default()
        })
    }

    /// Loads the routes of a new term. `storage` is the node's.
    pub(super) fn inherit(&mut self, routes: RegionMap<Region>, storage: &str) {
        self.routes = NodeRegions::from(routes);
        self.refresh_missing_data(storage);
    }

    /// Forgets what the node's previous process has reported.
    pub(super) fn record_restart(&mut self) {
        (self.failures, self.in_transition) = (Sparse::default(), None);
    }

    /// Adds or replaces a route. Only the node table calls this, because it indexes the routes.
    pub(super) fn insert(&mut self, region: RegionId, route: Region) {
        self.routes.insert(region, route);
    }

    /// Removes a route, and all that was known of its region.
    pub(super) fn remove(&mut self, region: RegionId) {
        self.routes.remove(&region);
        if self.awaits_drop(region) {
            self.held.remove(&region);
        }
        self.start_afresh(region);
    }

    fn start_afresh(&mut self, region: RegionId) {
        self.set_withheld(region, false);
        self.without_data.remove(&region);
        self.unwritten.remove(&region);
        self.failures.remove(&region);
    }

    /// Records that an inserted route is that of a new region, whose instruction the caller sends now.
    pub(crate) fn record_creation(&mut self, region: RegionId, now: BootTime) {
        self.unwritten.insert(region);
        self.openings.announced(now);
    }

    /// Records that an inserted route is the result of a move. `is_empty` means that the region has no data.
    pub(crate) fn record_arrival(&mut self, region: RegionId, is_empty: bool) {
        self.kept_open.remove(&region);
        self.start_afresh(region);
        self.unwritten.extend(is_empty.then_some(region));
        self.openings.rerouted();
    }

    /// Records that a recovery or an undo has replaced or removed a route. `storage` is the node's.
    pub(crate) fn record_edit(&mut self, region: RegionId, storage: &str) {
        self.start_afresh(region);
        if self.get(&region).is_some_and(|route| failures::is_on_other_storage(route, storage)) {
            self.without_data.insert(region);
            self.set_withheld(region, true);
        }
        self.resend_openings();
    }

    /// Applies a committed raise of a region's epoch. `is_empty` means that the region still has no data.
    pub(crate) fn raise_epoch(
        &mut self,
        region: RegionId,
        (epoch, revision): (Epoch, i64),
        about: Arc<RouteAttributes>,
        is_empty: bool,
    ) {
        // If the store replied late, the route may already be newer. Never lower its epoch.
        if self.get(&region).is_some_and(|known| known.epoch < epoch) {
            // The region was given up only under its old epoch.
            if self.given_up(region).is_some() && !self.lacks_data_of(region) {
                self.set_withheld(region, false);
            }
            self.routes.change(region, |it| *it = it.with_attributes(about).with_epoch(epoch, revision));
            self.failures.remove(&region);
            if !is_empty {
                self.unwritten.remove(&region);
            }
        }
        self.resend_openings();
    }

    /// Applies a committed change of a route that keeps its epoch, and therefore its leases.
    pub(crate) fn change_attributes(&mut self, region: RegionId, about: Arc<RouteAttributes>, revision: i64) {
        self.routes.change(region, |route| (route.attributes, route.revision) = (about, revision));
    }

    /// Adopts the epoch and revision of a route that another writer has changed.
    pub(crate) fn adopt_external(&mut self, region: RegionId, (epoch, revision): (Epoch, i64)) {
        self.routes.change(region, |route| (route.epoch, route.revision) = (epoch, revision));
    }

    /// Makes the next heartbeat response carry the instruction to open all missing regions.
    pub(crate) fn resend_openings(&mut self) {
        self.openings.reset();
    }

    /// Records the end of the node's stream, which may have lost an instruction to open regions.
    pub(crate) fn record_disconnect(&mut self) {
        self.openings.rerouted();
    }

    /// Returns those of the `missing` regions that the node is instructed to open now.
    pub(crate) fn plan_openings(
        &mut self,
        mut missing: Vec<Reported>,
        timeout: Duration,
        now: BootTime,
    ) -> Vec<Reported> {
        missing.retain(|wanted| !self.deferred.contains(&wanted.region));
        self.openings.next(missing, timeout, now)
    }

    /// Records that `process` holds exactly the routed regions, if `set` has their digest.
    pub(crate) fn resume(&mut self, process: Incarnation, set: &RegionSet) {
        self.routes.resume(process, Digest { sum: set.digest, count: set.count });
    }

    /// Applies a process's full or incremental report of its regions. Returns `false` if the leader does not know
    /// the process's full region set afterwards.
    pub(crate) fn record_holdings(
        &mut self,
        process: Incarnation,
        set: &RegionSet,
        held: impl Iterator<Item = (RegionId, OpenRegion)> + Clone,
    ) -> bool {
        let stated = Digest { sum: set.digest, count: set.count };
        if set.complete {
            return self.routes.listed(process, held, stated);
        }
        let closed = set.closed_region_ids.iter().map(|region| (RegionId(*region), None));
        self.routes.changed(process, closed.chain(held.map(|(region, held)| (region, Some(held)))), stated)
    }

    /// Renews each reported region that is held as routed.
    pub(crate) fn grant_list(&mut self, _: &LeaseKey, reported: Vec<Reported>, now: BootTime) -> Decision {
        self.routes.grant_list(reported, &self.kept_open, now)
    }

    /// Renews every region that the process holds as routed. Returns `None` if its regions are unknown.
    pub(crate) fn grant_set(&mut self, _: &LeaseKey, now: BootTime) -> Option<SetDecision> {
        self.routes.grant_set(&self.kept_open, now)
    }

    /// Repeats the last grant of the whole set, if nothing has changed since. Returns whether it did.
    pub(crate) fn grant_steady(
        &mut self,
        _: &LeaseKey,
        process: Incarnation,
        stated: Digest,
        now: BootTime,
    ) -> bool {
        self.routes.grant_steady(process, stated, now)
    }

    /// Stops the grants of a region.
    pub(crate) fn withhold(&mut self, _: &LeaseKey, region: RegionId) {
        self.set_withheld(region, true);
    }

    /// Resumes the grants of a region, unless the node lacks its data or has given it up.
    pub(crate) fn release(&mut self, _: &LeaseKey, region: RegionId) {
        if !self.lacks_data_of(region) && self.given_up(region).is_none() {
            self.set_withheld(region, false);
        }
    }
}
