//! Ranges: regions are split and merged under their writers. There are two keys, with a bound between them. The first region has the left one
//! always; the right one changes hands.
//!
//! After a split or a merge, a route says which region had the right key before. Whoever leads the region takes the key over, before it writes: it
//! ends what may be written there under lower epochs, reads, and then writes what it has read, with a mark, in one step of the storage. Where the mark
//! is there already, that step changes nothing.
//!
//! Storages are of two kinds. Some refuse older writers: then processes write until they are refused, and a move waits for nobody. Others accept
//! whatever comes: then a process writes while its lease lasts. Leases end at any moment; what that allows is said by the core's `release`, and how long
//! the wait for it is, is the matter of `region/`.
//!
//! A process that stands still, or has ended, is one whose steps are not taken. One that restarts is another process, and the one before may run on.
//! Clients send any key to any region at any time.

mod property;
mod routes;
mod step;
mod take_over;
mod world;

use stateright::Property;

pub use step::Step;
pub use world::World;

use crate::model::{Bounded, Specification};

/// How far a search goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// The storage refuses older writers.
    pub fences: bool,
    /// Regions at first: one with both keys, or one with each.
    pub begins_with: u8,
    /// Regions that there ever are. A merge ends one, and a split makes a new one.
    pub regions: u8,
    /// Processes that may lead regions.
    pub processes: u8,
    /// How often a region moves.
    pub moves: u8,
    /// Puts of the left key, and of the right one.
    pub puts: [u8; 2],
}

/// The model of splits and merges.
pub type Ranges = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(model: &Ranges) -> Vec<World> {
        vec![World::begin(model.bounds)]
    }

    fn steps(model: &Ranges, _: &World, steps: &mut Vec<Step>) {
        step::all(model, steps);
    }

    fn apply(model: &Ranges, world: &mut World, step: Step) -> Option<()> {
        step::take(model, world, step)
    }

    fn properties(model: &Ranges) -> Vec<Property<Ranges>> {
        property::all(model.bounds)
    }
}
