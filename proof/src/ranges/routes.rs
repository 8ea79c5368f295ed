//! The leader: what it commits, what it knows of grants, and what it waits for.
//!
//! A change is one transaction that compares the revisions of all routes in it, so that it is a step. What comes of transactions whose fence is gone, or
//! whose answer is late, is in `region/`.

use metasrv_core_proof::failover::{Evidence, Release, Tenure, release};
use metasrv_core_proof::id::{Epoch, Incarnation, RegionId};
use metasrv_core_proof::keyspace::{merged_epoch, split_epoch};
use metasrv_core_proof::time::BootTime;

use super::Ranges;
use super::world::{At, LEFT, Part, REGIONS, RIGHT, Route, World, at, has};
use crate::clock::{NOW, timing};
use crate::slip::Slip;

impl Route {
    /// Perhaps it has not taken over what it should.
    fn is_pending(&self) -> bool {
        self.part.is_some() && !self.is_granted
    }
}

/// The region that has both keys becomes two, of the same process.
pub fn split(model: &Ranges, world: &mut World) -> Option<()> {
    let route = world.routes[0].filter(|route| route.keys == LEFT | RIGHT)?;
    let may = world.regions < model.bounds.regions && is_ready(model, &[route]);
    may.then_some(())?;
    let epoch = number(split_epoch(Epoch(route.epoch.into())));
    let mut routes = world.routes;
    routes[0] = Some(Route { epoch, keys: LEFT, part: None, is_granted: false, ..route });
    if !model.makes(Slip::SplitsInPieces) {
        let part = Some(Part { from: 0, epoch });
        routes[at(world.regions)] = Some(Route { epoch, keys: RIGHT, part, is_granted: false, ..route });
    }
    world.regions += 1;
    commit(world, routes);
    Some(())
}

/// What a merge goes by that compares the revision of one region only.
pub fn see(model: &Ranges, world: &mut World) -> Option<()> {
    let (left, (_, right)) = (world.routes[0]?, right(world)?);
    let may = left.process == right.process && is_ready(model, &[left, right]);
    world.seen = may.then_some([left.epoch, right.epoch]);
    Some(())
}

/// Two regions of one process become one.
pub fn merge(model: &Ranges, world: &mut World) -> Option<()> {
    let (left, (from, mut right)) = (world.routes[0]?, right(world)?);
    if model.makes(Slip::MergeComparesOne) {
        let [seen, epoch] = world.seen.take()?;
        (seen == left.epoch).then_some(())?;
        right.epoch = epoch;
    } else {
        let may = left.process == right.process && is_ready(model, &[left, right]);
        may.then_some(())?;
    }
    let epoch = number(merged_epoch(Epoch(left.epoch.into()), Epoch(right.epoch.into())));
    let part = Some(Part { from, epoch });
    let mut routes = [None; REGIONS];
    routes[0] = Some(Route { epoch, keys: LEFT | RIGHT, part, is_granted: false, ..left });
    commit(world, routes);
    Some(())
}

/// The region that has the right key alone.
fn right(world: &World) -> Option<(u8, Route)> {
    (0..).zip(world.routes).find_map(|(region, route)| Some((region, route.filter(|it| it.keys == RIGHT)?)))
}

/// What would be read of a region that has not taken over its keys yet is not all of them.
fn is_ready(model: &Ranges, routes: &[Route]) -> bool {
    !routes.iter().any(Route::is_pending) || model.makes(Slip::ChangesPending)
}

/// A region goes to another process, or to its own under a higher epoch.
pub fn relocate(model: &Ranges, world: &mut World, region: u8, to: u8) -> Option<()> {
    let route = world.routes[at(region)]?;
    let may = world.moves < model.bounds.moves && to < world.known && is_free(model, world, region, route);
    may.then_some(())?;
    world.moves += 1;
    world.known = world.known.max(to + 2);
    let keeps = route.is_pending() && !model.makes(Slip::TakeOverForgotten);
    let epoch = number(Epoch(route.epoch.into()).next());
    let part = route.part.filter(|_| keeps);
    let mut routes = world.routes;
    routes[at(region)] = Some(Route { process: to, epoch, part, is_granted: false, ..route });
    commit(world, routes);
    Some(())
}

/// The leader hears that a region is led under its route, and renews its lease.
pub fn grant(model: &Ranges, world: &mut World, region: u8) -> Option<()> {
    let route = world.routes[at(region)]?;
    let held = world.held(route.process, region);
    (held.epoch == route.epoch && held.leads(model)).then_some(())?;
    if !model.bounds.fences {
        held.lease = held.epoch;
    }
    world.routes[at(region)] = Some(Route { is_granted: true, ..route });
    Some(())
}

/// Whether nobody writes to the region any more, or its storage refuses them as soon as the next one opens it.
fn is_free(model: &Ranges, world: &World, region: u8, route: Route) -> bool {
    let process = &world.processes[at(route.process)];
    let held = process.held[at(region)];
    // Until it was granted under its route, whatever its process was granted may be a right to write its keys.
    let counts_alone = route.is_granted || model.makes(Slip::ChildForgetsParent);
    let is_leased = held.lease > 0 || !counts_alone && process.held.iter().any(|held| held.lease > 0);
    let incarnation = Incarnation { epoch: u64::from(route.process) + 1, nonce: 0 };
    let (id, epoch) = (RegionId(region.into()), Epoch(route.epoch.into()));
    let has_stopped = held.at == At::Stopped && held.epoch == route.epoch;
    // That word says nothing of the region that has the key still to be taken over.
    let counts = !route.is_pending() || model.makes(Slip::WordOfChildCounts);
    let evidence = Evidence {
        last_grant: is_leased.then_some(NOW),
        grant_wait: timing().grant_wait(),
        old_leases_expired_at: BootTime::ZERO,
        certificate: None,
        stopped: (has_stopped && counts).then_some(Tenure { incarnation, region: id, epoch }),
        fenced: None,
        storage_refuses: model.bounds.fences,
    };
    matches!(release(Some(incarnation), id, epoch, &evidence, NOW), Release::Allowed { .. })
}

fn commit(world: &mut World, routes: [Option<Route>; REGIONS]) {
    let epoch = |routes: &[Option<Route>; REGIONS], key| {
        routes.iter().flatten().filter(|route| has(route.keys, key)).map(|route| route.epoch).max()
    };
    let falls = |key| epoch(&routes, key).is_some_and(|now| Some(now) < epoch(&world.routes, key));
    world.fell = falls(0) || falls(1);
    world.routes = routes;
}

fn number(epoch: Epoch) -> u8 {
    u8::try_from(epoch.0).unwrap_or(u8::MAX)
}
