//! Migrations: a region moves from one node to the other by the core's own procedure, which is stored step by step and goes on
//! under whoever leads next.
//!
//! | file | what |
//! | --- | --- |
//! | `world.rs` | a state: the store, the replicas, the nodes, and what is on its way between them |
//! | `stage.rs` | where a migration stands, by value, and as the core has it |
//! | `node.rs` | a node: how it holds the region, what it was told, and until when it may write |
//! | `step.rs` | everything that can happen, each a step |
//! | `property.rs` | what must always be so, and what must be seen to happen |
//!
//! What is patience in the core is chance here: each time that a leader looks, its patience has just begun, or it is over; and
//! a node counts as lost, or it does not. Neither may make anything unsafe. The shell is `control/procedures/migration.rs` of
//! metasrv, and the datanode's `instruction.rs`. Processes do not restart here: that is the region model's.

mod node;
mod property;
mod stage;
mod step;
mod world;

use stateright::{Model, Property};

pub use step::Step;
pub use world::{Broken, World};

use crate::clock::Rate;
use crate::slip::Slip;

/// How far a search goes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Terms that may begin.
    pub terms: u8,
    /// Migrations that may begin.
    pub migrations: u8,
    /// The storage refuses older writers, and nodes write until it does.
    pub fences: bool,
}

/// The model, within bounds.
#[derive(Clone, Debug)]
pub struct Migrations {
    /// How far it goes.
    pub bounds: Bounds,
    /// The mistake of the shell that is in it.
    pub slip: Option<Slip>,
}

impl Model for Migrations {
    type State = World;
    type Action = Step;

    fn init_states(&self) -> Vec<World> {
        // A leader that is deposed acts longest by a slow clock, and a successor waits shortest by a fast one.
        vec![World::new([Rate::Slow, Rate::Fast])]
    }

    fn actions(&self, world: &World, steps: &mut Vec<Step>) {
        step::possible(self, world, steps);
    }

    fn next_state(&self, world: &World, step: Step) -> Option<World> {
        let mut next = world.clone();
        step::take(self, &mut next, step)?;
        (next != *world).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Migrations>> {
        property::all(self)
    }
}
