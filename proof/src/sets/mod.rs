//! Sets: the lease of all regions of a node at once. One node with two regions, one leader that keeps the core's account of what
//! the node holds, and heartbeats whose answers are late, lost, repeated, and out of order.
//!
//! The leader is `metasrv_core::node_regions`, as `metasrv/leader/src/heartbeat.rs` uses it. The node is a copy of the
//! datanode's shell (`common_lease.rs`, `region_lease.rs`, `open_regions.rs`); the mistakes that it could make are tried one by one,
//! and the datanode's own tests miss the same rules there. A region that is given away is written to by others from then on.

mod node;
mod property;
mod step;
mod world;

use stateright::Property;

pub use step::Step;
pub use world::{Broken, World};

use crate::model::{Bounded, Specification};

/// How far a search goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// The highest epoch of each region.
    pub epochs: u8,
    /// How often the node changes how it holds regions.
    pub versions: u8,
    /// A region may be withheld, and released again, so that its account's revision rises so far.
    pub revisions: u8,
    /// The node also renews by datagrams.
    pub lane: bool,
}

/// The model of the lease that covers all regions of a node.
pub type Sets = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Sets) -> Vec<World> {
        vec![World::begin()]
    }

    fn steps(model: &Sets, world: &World, steps: &mut Vec<Step>) {
        step::possible(model, world, steps);
    }

    fn apply(model: &Sets, world: &mut World, step: Step) -> Option<()> {
        step::take(model, world, step)
    }

    fn properties(_: &Sets) -> Vec<Property<Sets>> {
        property::all()
    }
}
