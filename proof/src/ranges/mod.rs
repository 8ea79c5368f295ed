//! The model of splits and merges, which happen while the regions are being written. There are two keys with a bound
//! between them. Region 0 always has the left key, and the right key moves between regions.
//!
//! After a split or merge, the receiving region's route names the source: the region that had the right key before. The
//! new writer must take the key over before it accepts writes. It fences the source against lower epochs, reads the key
//! there, and writes the value and a marker in one atomic step. If the marker already exists, that step changes
//! nothing.
//!
//! With a storage that fences, a process writes until the storage rejects it, and a move needs no wait. With any other
//! storage, a process writes while its lease is valid. Leases expire at arbitrary moments, and the core's `release`
//! decides whether a region may move. `region/` checks the length of the wait.
//!
//! The search may postpone a process's steps for any time, which models both a pause and an exit. A restart creates
//! another process, and the old one may keep running. Clients may send any key to any region at any time.

mod property;
mod routes;
mod step;
mod take_over;
mod world;

use stateright::Property;

pub use step::Step;
pub use world::World;

use crate::model::{Bounded, Specification};

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Whether the storage rejects writes with an outdated epoch.
    pub fences: bool,
    /// Initial number of regions: one with both keys, or two with one key each.
    pub begins_with: u8,
    /// Maximum number of regions ever created, including the initial ones. Each split creates a new one.
    pub regions: u8,
    /// Number of processes that may become writers.
    pub processes: u8,
    /// Maximum number of moves, of all regions together.
    pub moves: u8,
    /// Maximum numbers of puts of the left key and of the right key.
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
