//! Migrations: a region moves from one node to the other by the core's own procedure, which is stored step by step and goes on
//! under whoever leads next.
//!
//! What is patience in the core is chance here: each time that a leader looks, its patience has just begun, or it is over; and
//! a node counts as lost, or it does not. Neither may make anything unsafe. The shell is
//! `metasrv/control/src/procedures/migration.rs` and `datanode/src/instructions/`.
//! Processes do not restart here: that is the region model's.

mod node;
mod property;
mod stage;
mod step;
mod world;

use stateright::Property;

pub use step::Step;
pub use world::{Broken, World};

use crate::clock::Rate;
use crate::model::{Bounded, Specification};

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

/// The model of migrations.
pub type Migrations = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Migrations) -> Vec<World> {
        // A leader that is deposed acts longest by a slow clock, and a successor waits shortest by a fast one.
        vec![World::new([Rate::Slow, Rate::Fast])]
    }

    fn steps(model: &Migrations, world: &World, steps: &mut Vec<Step>) {
        step::possible(model, world, steps);
    }

    fn apply(model: &Migrations, world: &mut World, step: Step) -> Option<()> {
        step::take(model, world, step)
    }

    fn properties(model: &Migrations) -> Vec<Property<Migrations>> {
        property::all(model)
    }
}
