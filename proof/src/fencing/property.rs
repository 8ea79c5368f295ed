//! The invariants, and the situations that a search must reach.

use stateright::Property;

use super::world::{At, Broken, World};
use super::{Fencing, Reads};

/// Returns the properties of a search with this kind of reads.
pub fn all(reads: Reads) -> Vec<Property<Fencing>> {
    let mut properties = vec![
        Property::always("what was acknowledged is found by every later leader", |_, world: &World| {
            world.is_found(world.acknowledged())
        }),
        Property::always("what was read is found by every later leader", |_, world: &World| {
            world.is_found(world.shown)
        }),
        Property::always(
            "a strict read shows what was acknowledged or read before it",
            |_, world: &World| world.broken != Some(Broken::Strict),
        ),
        Property::always("a read is no older than it says", |_, world: &World| {
            world.broken != Some(Broken::Aged)
        }),
        Property::sometimes("a later leader knows puts of an earlier one", |_, world: &World| {
            world.processes.iter().any(|process| {
                process.at == At::Leads && (1..process.epoch).any(|epoch| world.log(epoch).acknowledged > 0)
            })
        }),
    ];
    properties.push(if reads == Reads::Followed {
        Property::sometimes("a follower shows puts, and leads later", |_, world: &World| {
            let is_told = |at| matches!(at, At::Told | At::Claimed);
            let mut processes = world.processes.iter();
            processes.any(|process| is_told(process.at) && process.memory.iter().any(|count| *count > 0))
        })
    } else {
        Property::sometimes("a strict read shows puts of a later leader", |_, world: &World| {
            world.shown_strictly.iter().skip(2).any(|count| *count > 0)
        })
    });
    properties
}
