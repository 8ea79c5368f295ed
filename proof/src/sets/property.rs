//! The invariants, and the situations that a search must reach. `proof/README.md` defines the invariants I1, I2
//! and so on.

use stateright::Property;

use super::Sets;
use super::world::{Broken, REGIONS, Report, World};
use crate::clock::NOW;

/// Returns all properties.
pub fn all() -> Vec<Property<Sets>> {
    vec![
        Property::always("I1 nobody writes to what is another one's", |_, world: &World| {
            (0..REGIONS).all(|region| world.leader.is_here(region) || world.node.writes(region).is_none())
        }),
        Property::always("I7 no right outlives what the leader waits for", |_, world: &World| {
            world.broken != Some(Broken::TakenTooSoon)
        }),
        Property::always("I7 every right is accounted for", |_, world: &World| {
            (0..REGIONS).all(|region| match world.node.writes(region) {
                Some(epoch) => {
                    world.leader.epochs.get(region) == Some(&epoch) && NOW < world.leader.free_at(region)
                }
                None => true,
            })
        }),
        Property::sometimes("both regions are written", |_, world: &World| {
            (0..REGIONS).all(|region| world.node.writes(region).is_some())
        }),
        Property::sometimes("one is written, and the other is free", |_, world: &World| {
            world.node.writes(0).is_some() && world.leader.is_here(1) && world.leader.is_free(1)
        }),
        Property::sometimes("one is given away while the other is written", |_, world: &World| {
            world.node.writes(0).is_some() && !world.leader.is_here(1)
        }),
        Property::sometimes("a region is written under a raised epoch", |_, world: &World| {
            world.node.writes(1).is_some_and(|epoch| epoch > 1)
        }),
        Property::sometimes("a handshake has no list", |_, world: &World| {
            world.request.is_some_and(|request| request.report == Report::Digest)
        }),
        Property::sometimes("the node is asked for a list", |_, world: &World| {
            world.answers.iter().flatten().any(|answer| answer.lists)
        }),
    ]
}
