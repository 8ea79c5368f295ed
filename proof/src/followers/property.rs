//! The invariants, and the situations that a search must reach.

use stateright::Property;

use super::Followers;
use super::read::served;
use super::world::{Read, Role, Route, Stage, World, narrow};

/// Returns all properties.
pub fn all() -> Vec<Property<Followers>> {
    let mut properties = invariants();
    properties.extend(situations());
    properties
}

fn invariants() -> Vec<Property<Followers>> {
    vec![
        Property::always("FollowerReadIsFresh", |_, world: &World| {
            !matches!(served(world), Some(Read::Fetched { is_stale: true, .. }))
        }),
        Property::always("FollowerShowsNoRefusedWrite", |_, world: &World| {
            !matches!(served(world), Some(Read::Fetched { is_dirty: true, .. }))
        }),
        Property::always("FollowerHasNoLease", |_, world: &World| {
            !(world.copy.role.is_follower() && world.copy.is_leased)
        }),
        Property::always("PromotedStaysWriter", |_, world: &World| {
            let epoch = world.copy.led_under;
            let is_routed = world.current(world.copy.region).is_some_and(|route| route.epoch == epoch);
            !is_routed || world.copy.role == Role::Writer { epoch }
        }),
        Property::always("PromotedHasEveryPut", |_, world: &World| {
            let writes = written_route(world).is_some_and(|route| route.has_key && world.can_write(&route));
            !writes || world.copy.value == world.acknowledged
        }),
    ]
}

fn situations() -> Vec<Property<Followers>> {
    vec![
        Property::sometimes("a follower serves an older value within its bound", |_, world: &World| {
            served(world).is_some() && world.copy.value < world.acknowledged
        }),
        Property::sometimes("a split's new region serves a later put on a follower", |_, world: &World| {
            let is_child = |route: Route| route.region > 0 && route.takes_over.is_some();
            served_route(world).is_some_and(is_child) && world.copy.value > 1
        }),
        Property::sometimes("a merged region serves the key on a follower", |_, world: &World| {
            served_route(world).is_some_and(|route| route.region == 0 && route.takes_over.is_some())
        }),
        Property::sometimes("a follower of a take-over's source serves a read", |_, world: &World| {
            served(world).is_some() && world.key_home != world.copy.region
        }),
        Property::sometimes("a promoted follower is demoted and serves a read", |_, world: &World| {
            // Process 1 starts as the writer of no region, so it must have been promoted.
            served(world).is_some() && world.copy.process == 1 && world.copy.led_under > 0
        }),
        Property::sometimes("a guard refuses a stale result", |_, world: &World| {
            matches!(world.copy.read, Some(Read::Fetched { is_stale: true, .. })) && served(world).is_none()
        }),
        Property::sometimes("a new epoch arrives during a follow", |_, world: &World| {
            let epoch = world.copy.role.epoch();
            world.copy.follow.is_some_and(|follow| follow.is_checked && narrow(follow.attempt.epoch) < epoch)
        }),
        Property::sometimes("a writer with a refused write can be demoted", |_, world: &World| {
            let has_successor = world.current(world.copy.region).is_some_and(|route| {
                route.stage == Stage::Reported && !world.is_tracked(&route) && route.has_key
            });
            has_successor && world.copy.is_dirty && world.copy.put.is_none()
        }),
        Property::sometimes("a promoted copy has a lease", |_, world: &World| {
            world.copy.process == 1 && world.copy.is_leased
        }),
    ]
}

/// Returns the route under which the tracked copy is the writer.
fn written_route(world: &World) -> Option<Route> {
    let Role::Writer { epoch } = world.copy.role else { return None };
    world.route(world.copy.region, epoch)
}

/// Returns the route under which the tracked copy serves a read.
fn served_route(world: &World) -> Option<Route> {
    served(world).and_then(|_| world.route(world.copy.region, world.copy.role.epoch()))
}
