//! The leader's changes of routes, and the steps of each route's writer.

use metasrv_core_proof::grant::{Reported, decide};
use metasrv_core_proof::id::RegionId;
use metasrv_core_proof::keyspace::{merged_epoch, split_epoch};
use metasrv_core_proof::region_map::RegionMap;

use super::world::{MISSING, Put, REGIONS, Role, Route, Stage, TakeOver, World, narrow, widen};
use super::{Followers, copy};
use crate::slip::Slip;

impl Route {
    /// Returns whether the leader must assume that the take-over is incomplete.
    fn is_pending(&self) -> bool {
        self.takes_over.is_some() && self.stage < Stage::Reported
    }
}

/// Splits region 0, and gives the key to a new region of the same process.
pub fn split(model: &Followers, world: &mut World) -> Option<()> {
    let parent = world.current(0).filter(|route| route.has_key && !route.is_pending())?;
    let region = world.all_routes().map(|route| route.region + 1).max().filter(|next| *next < REGIONS)?;
    let epoch = narrow(split_epoch(widen(parent.epoch)));
    let left = Route { epoch, has_key: false, takes_over: None, ..parent };
    let right = Route { region, epoch, takes_over: Some(TakeOver { source: 0, epoch }), ..parent };
    commit(model, world, &[0], &[left, right])
}

/// Merges the key's region into region 0.
pub fn merge(model: &Followers, world: &mut World) -> Option<()> {
    let left = world.current(0)?;
    let right = (1..REGIONS).find_map(|region| world.current(region))?;
    (left.process == right.process && !left.is_pending() && !right.is_pending()).then_some(())?;
    let epoch = narrow(merged_epoch(widen(left.epoch), widen(right.epoch)));
    let takes_over = Some(TakeOver { source: right.region, epoch });
    commit(model, world, &[0, right.region], &[Route { epoch, has_key: true, takes_over, ..left }])
}

/// Gives a region to a process under a higher epoch, as a failover or a migration does. The old writer runs on.
pub fn fail_over(model: &Followers, world: &mut World, region: u8, process: u8) -> Option<()> {
    let old = world.current(region)?;
    let takes_over = old.takes_over.filter(|_| old.is_pending());
    let epoch = narrow(widen(old.epoch).next());
    commit(model, world, &[region], &[Route { process, epoch, takes_over, ..old }])
}

fn commit(model: &Followers, world: &mut World, replaced: &[u8], added: &[Route]) -> Option<()> {
    (world.changes < model.bounds.changes).then_some(())?;
    world.changes += 1;
    for route in world.routes.iter_mut().flatten() {
        route.is_current &= !replaced.contains(&route.region);
    }
    for route in added {
        let slot = world.routes.iter_mut().find(|slot| slot.is_none())?;
        *slot = Some(Route { stage: Stage::Committed, is_current: true, ..*route });
    }
    // Changes of different regions then lead to the same state in either order.
    world.routes.sort_unstable_by_key(|slot| (slot.is_none(), *slot));
    Some(())
}

fn advance(world: &mut World, route: Route, stage: Stage) {
    world.routes.iter_mut().flatten().filter(|it| **it == route).for_each(|it| it.stage = stage);
}

/// Returns whether the process of `route` still acts as its writer. An untracked process may always do so.
fn is_held(world: &World, route: &Route) -> bool {
    !world.is_tracked(route) || world.copy.role == Role::Writer { epoch: route.epoch }
}

/// Delivers `OpenRegions` or `UpgradeRegions`. The writer raises the storage's epoch, and reads to the end.
pub fn open(model: &Followers, world: &mut World, route: Route) -> Option<()> {
    (route.stage == Stage::Committed && world.stored(route.region).epoch <= route.epoch).then_some(())?;
    if world.is_tracked(&route) {
        copy::promote(model, world, route.epoch)?;
    }
    world.stored_mut(route.region).epoch = route.epoch;
    advance(world, route, if route.takes_over.is_some() { Stage::Opened } else { Stage::Leads });
    Some(())
}

/// Raises the epoch of a take-over's source.
pub fn fence_source(model: &Followers, world: &mut World, route: Route) -> Option<()> {
    let TakeOver { source, epoch } = route.takes_over?;
    (route.stage == Stage::Opened && is_held(world, &route)).then_some(())?;
    let stored = world.stored_mut(source);
    if model.makes(Slip::SourceIsNotFenced) {
        stored.ended_below = epoch;
    } else {
        stored.epoch = stored.epoch.max(epoch);
    }
    advance(world, route, Stage::SourceFenced);
    Some(())
}

/// Copies the key from the source, unless an earlier writer has done so.
pub fn take_over(world: &mut World, route: Route) -> Option<()> {
    let TakeOver { source, epoch } = route.takes_over?;
    let is_accepted = world.stored(route.region).epoch == route.epoch;
    (route.stage == Stage::SourceFenced && is_accepted && is_held(world, &route)).then_some(())?;
    if world.stored(route.region).taken_over < epoch {
        let value = world.stored(source).value;
        let stored = world.stored_mut(route.region);
        (stored.value, stored.taken_over) = (value, epoch);
        world.key_home = route.region;
    }
    if world.is_tracked(&route) {
        world.copy.value = world.stored(route.region).value;
    }
    advance(world, route, Stage::Leads);
    Some(())
}

/// Delivers a heartbeat in which the writer reports its epoch. The leader accepts only that of the current route.
pub fn report(world: &mut World, route: Route) -> Option<()> {
    (route.stage == Stage::Leads && is_held(world, &route)).then_some(())?;
    let region = RegionId(route.region.into());
    let current = world.current(route.region).filter(|current| current.process == route.process);
    let routes: RegionMap<_> = current.iter().map(|current| (region, widen(current.epoch))).collect();
    let decision = decide(&routes, |epoch| *epoch, vec![Reported { region, epoch: widen(route.epoch) }]);
    decision.renew.first()?;
    advance(world, route, Stage::Reported);
    Some(())
}

/// Deletes the key from a region that gave it away, once the take-over is complete.
pub fn delete_given_away(world: &mut World, route: Route) -> Option<()> {
    let is_given_away = !route.has_key && world.key_home != route.region;
    (is_given_away && world.can_write(&route) && is_held(world, &route)).then_some(())?;
    world.stored_mut(route.region).value = MISSING;
    if world.is_tracked(&route) {
        world.copy.value = MISSING;
    }
    Some(())
}

/// Starts a put. An untracked writer also stores and acknowledges it at once, because the earliest acknowledgement is
/// the worst case for followers.
pub fn put(model: &Followers, world: &mut World, route: Route) -> Option<()> {
    (route.has_key && route.stage >= Stage::Leads && is_held(world, &route)).then_some(())?;
    if world.is_tracked(&route) {
        (world.copy.put.is_none() && !world.copy.is_dirty).then_some(())?;
        world.copy.put = Some(Put { epoch: route.epoch, is_in_memory: false });
        return Some(());
    }
    world.can_write(&route).then_some(())?;
    acknowledge(model, world, route.region)
}

/// Takes the next step of the tracked copy's put. A refused put stays in memory.
pub fn continue_put(model: &Followers, world: &mut World) -> Option<()> {
    let put = world.copy.put.take()?;
    if !put.is_in_memory {
        world.copy.is_dirty = true;
        world.copy.put = Some(Put { is_in_memory: true, ..put });
    } else if world.stored(world.copy.region).accepts(put.epoch) {
        acknowledge(model, world, world.copy.region)?;
        (world.copy.value, world.copy.is_dirty) = (world.acknowledged, false);
    }
    Some(())
}

fn acknowledge(model: &Followers, world: &mut World, region: u8) -> Option<()> {
    (world.acknowledged <= model.bounds.puts).then_some(())?;
    world.acknowledged += 1;
    world.stored_mut(region).value = world.acknowledged;
    Some(())
}
