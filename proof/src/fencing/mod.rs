//! The model of fencing: what a storage and its datanodes must do so that writers need no lease. One region gets a new
//! epoch and writer at arbitrary moments, while earlier writers keep writing and reading unaware.
//!
//! The storage is that of the reference datanode (`datanode/reference/src/region.rs`), with one log per epoch. To open
//! the region, a process claims its epoch, reads the earlier logs to their ends, and seals its own log with the
//! position that it reached. A put is acknowledged only if, once it is durable, no newer epoch has been claimed.
//! `requests.rs` covers writes that reach a database late.
//!
//! A paused process is one whose steps the search postpones. An unnecessary failover is just a new epoch for another
//! process, which can happen at any moment here. So the model omits the failover brake, which prevents needless moves
//! but is not needed to keep writes.
//!
//! A strict read must never be stale. Any other read reports an age, an upper limit on its staleness. Ages need no
//! clock here: an age names an earlier step, and the read must see every put acknowledged before that step.

mod property;
mod step;
mod world;

use stateright::Property;

pub use step::Step;
pub use world::World;

use crate::model::{Bounded, Specification};

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// The highest epoch.
    pub epochs: u8,
    /// Number of processes that may become the region's writer.
    pub processes: u8,
    /// Maximum number of puts under each epoch.
    pub puts: u8,
    /// The kind of reads that the search includes.
    pub reads: Reads,
}

/// Which processes serve reads, and how they ensure that the result is fresh.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reads {
    /// Writers serve reads after they check that the storage has no newer epoch.
    Confirmed,
    /// Followers serve reads, and may become writers later.
    Followed,
    /// Writers serve reads while their lease is valid. Each writer first waits until all earlier leases have expired.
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
