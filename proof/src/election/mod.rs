//! Elections: candidates that are the core's own state machine, an etcd whose leases expire and are revoked, and calls that are
//! late, lost, and answered out of order.
//!
//! As in the other models nothing has to happen: a candidate that stands still is one whose steps are not taken, a process that
//! stops and goes on the same. A lease of etcd may end once its clock has counted the TTL, and may go on for any time, as one does
//! that a change of etcd's leader has extended. etcd's clock is as fast as ρ allows, the worst case, as leases only end by it.
//!
//! The shell is `metasrv/server/src/election/mod.rs`: an effect is a call, an answer an event.

mod property;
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
    /// Leases that etcd grants: as many attempts can stand in the queue, of all candidates together.
    pub leases: u8,
    /// Candidates; with one alone it is about its calls.
    pub candidates: usize,
    /// The first candidate leads already, as soon as it could.
    pub begun: bool,
    /// What may happen beside what always may.
    pub happens: Happens,
}

/// What may happen, where a search includes it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Happens {
    /// Whoever leads is deposed: its lease is revoked by somebody else.
    pub deposed: bool,
    /// Whoever leads is asked to let another one lead.
    pub leaves: bool,
    /// Calls are overtaken by later ones, and their answers come out of order.
    pub overtaken: bool,
    /// The proof that a candidate's own work goes well is missing for a while.
    pub unproved: bool,
}

/// The model of elections.
pub type Elections = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(model: &Elections) -> Vec<World> {
        // Whoever is slow acts as leader for longest, and either of them may win first.
        let mut world = World::new([Rate::Slow, Rate::Fast]);
        if model.bounds.begun {
            for step in step::WINS {
                let _ = step::take(model, &mut world, step);
            }
        }
        vec![world]
    }

    fn steps(model: &Elections, world: &World, steps: &mut Vec<Step>) {
        step::possible(model, world, steps);
    }

    fn apply(model: &Elections, world: &mut World, step: Step) -> Option<()> {
        step::take(model, world, step)
    }

    fn properties(model: &Elections) -> Vec<Property<Elections>> {
        property::all(model)
    }
}
