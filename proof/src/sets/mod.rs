//! Sets: the lease of all regions of a node at once. One node with two regions, one leader that keeps the core's account of what
//! the node holds, and heartbeats whose answers are late, lost, repeated, and out of order.
//!
//! | file | what |
//! | --- | --- |
//! | `world.rs` | a state: the leader's account, the node, and what is on its way between them |
//! | `node.rs` | the node: what it holds, and until when it may write to it |
//! | `step.rs` | everything that can happen, each a step |
//! | `property.rs` | what must always be so, and what must be seen to happen |
//!
//! The leader is `metasrv_core::node_regions`, as `leader/granting.rs` and `leader/holding.rs` use it. The node is a copy of the
//! datanode's shell (`common_lease.rs`, `region_lease.rs`, `open_regions.rs`); the mistakes that it could make are tried one by one,
//! and the datanode's own tests miss the same rules there. A region that is given away is written to by others from then on.

mod node;
mod property;
mod step;
mod world;

use stateright::{Model, Property};

pub use step::Step;
pub use world::{Broken, World};

use crate::slip::Slip;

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

/// The model, within bounds.
#[derive(Clone, Debug)]
pub struct Sets {
    /// How far it goes.
    pub bounds: Bounds,
    /// The mistake of the shell that is in it.
    pub slip: Option<Slip>,
}

impl Model for Sets {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        vec![World::begin()]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        step::possible(self, world, steps);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        step::take(self, &mut next, step)?;
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Sets>> {
        property::all()
    }
}
