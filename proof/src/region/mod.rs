//! The model of leases and failover: two replicas, one region, and two datanodes, one of which may restart.
//!
//! The model never assumes that a step happens. A paused process, a late message, a hanging call and a leader that has
//! not noticed its replacement are all steps that the search postpones.
//!
//! An election is a single step here, and `election/` checks its details. A replica that finds no election key in etcd
//! wins, reads its key back and begins a term. The key can disappear at any time, which covers revocation, resignation
//! and expiry by an arbitrarily fast clock.

mod leader;
mod process;
mod property;
mod step;
#[cfg(test)]
mod tests;
mod world;

use metasrv_core_proof::incarnation::Holder;
use stateright::Property;

pub use step::Step;
pub use world::{Broken, World};

use crate::clock::Rate;
use crate::model::{Bounded, Specification};
use leader::Node;
use process::Process;
use world::{Replica, Route, Store};

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum number of terms.
    pub terms: u8,
    /// The highest revision of the region's route. The revision and the epoch both start at 1.
    pub routes: u8,
    /// The datanode of each process, in starting order. The first process of each datanode runs from the beginning.
    pub processes: &'static [u8],
    /// The optional events that the search includes.
    pub happens: Happens,
}

/// Optional events that a search can include.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Happens {
    /// Processes may exit. Proof of an exit may reach the leader late and repeatedly.
    pub deaths: bool,
    /// A leader may tell the writer to stop writing, and may withdraw that order.
    pub stops: bool,
    /// Leaders may resign.
    pub resigns: bool,
    /// A heartbeat may arrive late or repeatedly, at either replica. Otherwise only its response may be late.
    pub late_requests: bool,
}

/// The model of region leases and moves.
pub type Region = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(model: &Region) -> Vec<World> {
        // The replicas differ only in their clocks, so `[Fast, Slow]` is symmetric to `[Slow, Fast]`.
        let pairs = [[Rate::Slow, Rate::Slow], [Rate::Slow, Rate::Fast], [Rate::Fast, Rate::Fast]];
        // With one term only one replica ever leads, so the mixed pair covers both rates.
        let differ = |pair: &[Rate; 2]| model.bounds.terms > 1 || pair.first() != pair.last();
        pairs.into_iter().filter(differ).map(|pair| model.beginning(pair)).collect()
    }

    fn steps(model: &Region, world: &World, steps: &mut Vec<Step>) {
        step::possible(model, world, steps);
    }

    fn apply(model: &Region, world: &mut World, step: Step) -> Option<()> {
        step::take(model, world, step)
    }

    fn properties(model: &Region) -> Vec<Property<Region>> {
        property::all(model)
    }
}

impl Region {
    /// Returns an initial state. No replica leads, and process 0 has the region open, but has no lease.
    fn beginning(&self, rates: [Rate; 2]) -> World {
        let processes = self.bounds.processes;
        let is_first =
            |at: usize| processes.iter().position(|node| Some(node) == processes.get(at)) == Some(at);
        let recorded = [0, 1].map(|node| processes.iter().position(|of| *of == node).map(process::number));
        World {
            store: Store::new(Route { node: 0, epoch: 1, revision: 1 }, recorded),
            replicas: rates.map(Replica::new),
            processes: std::array::from_fn(|at| {
                Process::new(at < processes.len() && is_first(at), if at == 0 { 1 } else { 0 })
            }),
            broken: None,
        }
    }

    /// Returns a new leader's view of a datanode whose registered process in etcd is `recorded`.
    fn inherited(recorded: Option<u8>) -> Node {
        Node {
            holder: recorded.map_or_else(Holder::default, |it| Holder::recorded(process::incarnation(it))),
            certificate: None,
            stopped: None,
            recording: false,
        }
    }
}
