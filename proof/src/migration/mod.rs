//! The model of migrations. The core's procedure moves a region from one datanode (the source) to the other (the
//! target). The procedure stores its progress in etcd so that a later leader can continue it, but the current scopes
//! have only one term.
//!
//! Timeouts and failure detection are nondeterministic. Each time the leader evaluates the migration, its timeouts have
//! either just started or all expired, and either datanode may count as lost. No such choice may violate safety.
//!
//! The model imitates `metasrv/control/src/procedures/migration.rs` and `datanode/src/instructions/`. Processes do not
//! restart here, because `region/` covers restarts.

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

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of terms.
    pub terms: u8,
    /// Maximum number of migrations.
    pub migrations: u8,
    /// Whether the storage fences: datanodes write until the storage rejects their epoch.
    pub fences: bool,
}

/// The model of migrations.
pub type Migrations = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Migrations) -> Vec<World> {
        // The worst case: a deposed leader acts longest with a slow clock, and its successor waits least with a fast
        // one.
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
