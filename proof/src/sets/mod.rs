//! The model of set renewals, in which one heartbeat response renews the leases on all regions of a datanode. It has
//! one leader, and one datanode with two regions. Responses can be late, lost, duplicated or reordered.
//!
//! The leader runs `metasrv_core::node_regions` as `metasrv/leader/src/leases.rs` does. The datanode is a simplified
//! copy of `common_lease.rs`, `region_lease.rs` and `open_regions.rs` in `datanode/src/lease`. Mutations inject bugs
//! into that copy one at a time, and the SDK's own tests check the same rules in the real code. Once a region has moved
//! away, the model assumes that another datanode writes to it.

mod node;
mod property;
mod step;
mod world;

use stateright::Property;

pub use step::Step;
use world::Report;
pub use world::{Broken, World};

use crate::model::{Bounded, Specification};

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// The highest epoch of each region.
    pub epochs: u8,
    /// The highest version of the datanode's region set. Opening, closing or stopping a region raises the version.
    pub versions: u8,
    /// The revision of the leader's record of the datanode at which the leader stops withholding regions. This bounds
    /// the cycle of withholding a region and releasing it again.
    pub revisions: u8,
    /// Whether the datanode also renews its leases over UDP (the renewal lane).
    pub lane: bool,
}

/// The model of set renewals.
pub type Sets = Bounded<Bounds>;

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Sets) -> Vec<World> {
        [Report::List, Report::Digest].map(World::begin).into()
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
