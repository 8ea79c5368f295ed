//! The model of elections. The candidates run the core's state machine against an etcd whose leases expire or are
//! revoked. Calls to etcd can be late or lost, and their responses can be reordered.
//!
//! As in the other models, a paused candidate is one whose steps the search postpones. An etcd lease may expire at any
//! time after etcd's clock has counted the TTL, which also covers leases extended by a change of etcd's own leader.
//! etcd's clock runs as fast as allowed. That is the worst case, because it makes leases expire earliest.
//!
//! The model imitates `metasrv/server/src/election/mod.rs`, which turns each effect of the state machine into a call to
//! etcd, and each response into an event.

mod property;
mod step;
mod world;

use metasrv_core_proof::time::BootTime;
use stateright::Property;

pub use step::Step;
use world::Candidate;
pub use world::{Broken, World};

use crate::clock::{NOW, Rate};
use crate::model::{Bounded, Specification};
use crate::slip::Slip;

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of etcd leases. Each election attempt needs one, so this limits the attempts of all candidates
    /// together.
    pub leases: u8,
    /// Number of candidates. A search with one candidate checks how it handles its calls to etcd.
    pub candidates: usize,
    /// Whether the search starts with the first candidate already elected.
    pub begun: bool,
    /// The optional events that the search includes.
    pub happens: Happens,
}

/// Optional events that a search can include.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Happens {
    /// A third party may revoke the leader's etcd lease.
    pub deposed: bool,
    /// The leader may be asked to hand over its leadership.
    pub leaves: bool,
    /// Responses to keep-alives and to reads of the election key may arrive out of order.
    pub overtaken: bool,
    /// A candidate's self-checks (heartbeats to its own port) may fail for a while, or not have succeeded yet.
    pub unproved: bool,
}

/// The model of elections.
pub type Elections = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(model: &Elections) -> Vec<World> {
        // The candidate with the slow clock acts as leader for longest. Either candidate may win first.
        let mut world = World::new([Rate::Slow, Rate::Fast]);
        if model.bounds.begun {
            for step in step::WINS {
                let _ = step::take(model, &mut world, step);
            }
        }
        let mut worlds = vec![world.clone()];
        if model.bounds.happens.unproved {
            let started_at = if model.makes(Slip::CountsFromBoot) { BootTime::ZERO } else { NOW };
            let [first, _] = &mut world.candidates;
            *first = Candidate::alone(first.rate, started_at);
            worlds.push(world);
        }
        worlds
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
