//! Fencing: what a storage and its datanodes have to do so that writers need no lease. One region, whose epochs are given to processes at any
//! moment, while those before them write and read on and know nothing of it.
//!
//! The storage is the reference datanode's (`datanode/reference/src/region.rs`): a log for each epoch; an opening claims its epoch, reads the logs
//! before it to their ends, and seals its own with what it found; a put is acknowledged if no newer epoch is claimed after it was durable.
//! What requests do that come late at a database is in `requests.rs`.
//!
//! A process that stands still is one whose steps are not taken. A wrong suspicion is an epoch that is given to another process, which happens at
//! any moment here: the brake protects regions from moves, and no write from being lost.
//!
//! Ages need no clock. A read says how old it may be by naming an instant; it must show all that was acknowledged before that.

mod property;
mod step;
mod world;

use stateright::Property;

pub use step::Step;
pub use world::World;

use crate::model::{Bounded, Specification};

/// How far a search goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// The highest epoch.
    pub epochs: u8,
    /// Processes that may lead the region.
    pub processes: u8,
    /// Puts under each epoch.
    pub puts: u8,
    /// Who reads, and what a read relies on.
    pub reads: Reads,
}

/// Who reads, and what a read relies on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reads {
    /// Leaders, on the storage's word that no epoch is newer.
    Confirmed,
    /// Followers too, which may lead later.
    Followed,
    /// Leaders, on their lease. Each waits until all leases before its own are over.
    Leased,
}

/// The model of fencing.
pub type Fencing = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Fencing) -> Vec<World> {
        vec![World::default()]
    }

    fn steps(model: &Fencing, _: &World, steps: &mut Vec<Step>) {
        step::all(model, steps);
    }

    fn apply(model: &Fencing, world: &mut World, step: Step) -> Option<()> {
        step::take(model, world, step)
    }

    fn properties(model: &Fencing) -> Vec<Property<Fencing>> {
        property::all(model.bounds.reads)
    }
}
