//! The leader's steps: changing routes, granting leases, and deciding when a region may move.
//!
//! Each change is one transaction that compares the revisions of all its routes, so it is one step here. `region/`
//! covers transactions of a deposed leader, and late responses from etcd.

use metasrv_core_proof::failover::{Evidence, Release, Tenure, release};
use metasrv_core_proof::id::{Epoch, Incarnation, RegionId};
use metasrv_core_proof::keyspace::{merged_epoch, split_epoch};
use metasrv_core_proof::time::BootTime;

use super::Ranges;
use super::world::{At, LEFT, Part, REGIONS, RIGHT, Route, World, at, has};
use crate::clock::{NOW, timing};
use crate::slip::Slip;

impl Route {
    /// Returns whether the leader must assume that the take-over is incomplete.
    fn is_pending(&self) -> bool {
        self.part.is_some() && !self.is_granted
    }
}

/// Splits the region that has both keys. Both parts stay with the same process.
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

/// Notes the epochs from which a later merge is computed. Only the mutation `MergeComparesOne` takes this step.
pub fn see(model: &Ranges, world: &mut World) -> Option<()> {
    let (left, (_, right)) = (world.routes[0]?, right(world)?);
    let may = left.process == right.process && is_ready(model, &[left, right]);
    world.seen = may.then_some([left.epoch, right.epoch]);
    Some(())
}

/// Merges two regions that the same process holds.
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

/// Returns the region that has only the right key, and its route.
fn right(world: &World) -> Option<(u8, Route)> {
    (0..).zip(world.routes).find_map(|(region, route)| Some((region, route.filter(|it| it.keys == RIGHT)?)))
}

/// Returns whether `routes` may be split or merged. A region with a pending take-over may not, because it lacks keys
/// that the next take-over would copy.
fn is_ready(model: &Ranges, routes: &[Route]) -> bool {
    !routes.iter().any(Route::is_pending) || model.makes(Slip::ChangesPending)
}

/// Assigns `region` to the process `to` under a higher epoch. That process may already be its writer.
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

/// Handles a heartbeat that reports `region` as writable under its current route, and renews the lease.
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

/// Returns whether `region` may move: its writer can no longer write, or the storage will fence that writer.
fn is_free(model: &Ranges, world: &World, region: u8, route: Route) -> bool {
    let process = &world.processes[at(route.process)];
    let held = process.held[at(region)];
    // Until the first lease under this route, a lease on any region of the process may still cover these keys.
    let counts_alone = route.is_granted || model.makes(Slip::ChildForgetsParent);
    let is_leased = held.lease > 0 || !counts_alone && process.held.iter().any(|held| held.lease > 0);
    let incarnation = Incarnation { epoch: u64::from(route.process) + 1, nonce: 0 };
    let (id, epoch) = (RegionId(region.into()), Epoch(route.epoch.into()));
    let has_stopped = held.at == At::Stopped && held.epoch == route.epoch;
    // During a pending take-over, a report that this region stopped says nothing about writes to the source.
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
