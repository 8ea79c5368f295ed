//! The model of followers and their reads, while regions are split, merged and failed over on a storage that fences.
//!
//! The model has one key, which splits and merges move between regions. The leader keeps every route that it has
//! committed, and an instruction for any of them can arrive at any time. So instructions are late, repeated and lost,
//! and placement is arbitrary.
//!
//! Copies of a region do not affect each other. Each search therefore starts once for every pair of a process and a
//! region, and tracks only that copy in detail: its memory, its `follow`, and one read. The copy can be a follower, a
//! migration's candidate and the writer, in any order.
//!
//! The core supplies `FollowerClock`, `may_announce`, the grant decision, and the epochs of splits and merges.
//! `copy.rs` imitates the SDK and a storage's `Following`. `writer.rs` is a shorter form of `ranges/`.

mod copy;
mod property;
mod read;
mod step;
mod world;
mod writer;

use stateright::Property;

pub use step::Step;
pub use world::World;

use crate::model::{Bounded, Specification};

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Number of splits, merges and failovers together, at most 3.
    pub changes: u8,
    /// Number of acknowledged puts after the key's first value.
    pub puts: u8,
}

/// The model of followers.
pub type Followers = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Followers) -> Vec<World> {
        World::all_initial()
    }

    fn steps(_: &Followers, world: &World, steps: &mut Vec<Step>) {
        step::all(world, steps);
    }

    fn apply(model: &Followers, world: &mut World, step: Step) -> Option<()> {
        step::take(model, world, step)
    }

    fn properties(_: &Followers) -> Vec<Property<Followers>> {
        property::all()
    }
}
