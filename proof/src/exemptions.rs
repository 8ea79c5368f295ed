//! The model of a storage that is exempt from fencing mode, and of the change between exempt and fenced.
//!
//! One region lives in a storage whose datanodes may or may not fence. Fencing mode is on. The steps imitate
//! `metasrv/leader/src/fencing/exemptions.rs`. A lease expires in a step of its own, and the leader knows when it has.

use metasrv_core_proof::exemption::{Admission, Members, admission, bars_older_leaders};
use stateright::Property;

use crate::model::{Bounded, Specification};
use crate::slip::Slip;

const NODES: usize = 3;

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum epoch.
    pub epochs: u8,
}

/// The model of exemptions.
pub type Exemptions = Bounded<Bounds>;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct World {
    nodes: [Node; NODES],
    /// The region's datanode and epoch.
    route: Option<(usize, u8)>,
    /// The storage refuses fencing datanodes below this epoch.
    fence: u8,
    /// The highest epoch under which a datanode has been the writer.
    newest: u8,
    is_exemption_stored: bool,
    leader: Leader,
    has_stale_write: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Node {
    fences: bool,
    is_connected: bool,
    /// The epoch of the datanode's last grant.
    epoch: u8,
    has_lease: bool,
    writes_past_lease: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Leader {
    /// Whether the leader is of a version without exemptions.
    is_older: bool,
    is_exempt: bool,
    /// Whether the write that ends the exemption is in flight.
    is_ending: bool,
}

/// A step of the model. A number is the index of a datanode.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `apply` defines their effects.
pub enum Step {
    Connects(usize),
    Disconnects(usize),
    Receives(usize),
    IsGranted(usize),
    LeaseExpires(usize),
    Writes(usize),
    BeginsEnd,
    CommitsEnd,
    Elects { is_older: bool },
}

impl World {
    fn members(&self) -> Members {
        let mut members = Members::default();
        for (at, node) in self.nodes.iter().enumerate() {
            members.add(node.is_connected, node.fences, self.route.is_some_and(|(owner, _)| owner == at));
        }
        members
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &Exemptions) -> Vec<World> {
        let world = |fencing: usize| World {
            nodes: std::array::from_fn(|at| Node { fences: at < fencing, ..Node::default() }),
            ..World::default()
        };
        (0..=NODES).map(world).collect()
    }

    fn steps(_: &Exemptions, _: &World, steps: &mut Vec<Step>) {
        let of_node = [
            Step::Connects,
            Step::Disconnects,
            Step::Receives,
            Step::IsGranted,
            Step::LeaseExpires,
            Step::Writes,
        ];
        steps.extend((0..NODES).flat_map(|at| of_node.map(|step| step(at))));
        steps.extend([Step::BeginsEnd, Step::CommitsEnd]);
        steps.extend([false, true].map(|is_older| Step::Elects { is_older }));
    }

    fn apply(model: &Exemptions, world: &mut World, step: Step) -> Option<()> {
        let is_relied_on = !world.leader.is_exempt || model.makes(Slip::ExemptionIsIgnored);
        match step {
            Step::Connects(at) => return model.connect(world, at),
            Step::Disconnects(at) => world.nodes[at].is_connected = false,
            Step::Receives(at) => {
                let (owner, epoch) = world.route.unzip();
                let is_free = owner.is_none_or(|it| it != at && (is_relied_on || !world.nodes[it].has_lease));
                let epoch = epoch.unwrap_or(0) + 1;
                (is_free && world.nodes[at].is_connected && epoch <= model.bounds.epochs).then_some(())?;
                world.route = Some((at, epoch));
            }
            Step::IsGranted(at) => {
                let node = &mut world.nodes[at];
                let (_, epoch) = world.route.filter(|(owner, _)| *owner == at && node.is_connected)?;
                (node.epoch, node.has_lease, node.writes_past_lease) =
                    (epoch, true, node.fences && is_relied_on);
                world.newest = epoch;
                if node.fences {
                    world.fence = epoch;
                }
            }
            Step::LeaseExpires(at) => world.nodes[at].has_lease = false,
            Step::Writes(at) => {
                let node = world.nodes[at];
                let is_accepted = !node.fences || node.epoch >= world.fence;
                (is_accepted && (node.has_lease || node.writes_past_lease)).then_some(())?;
                world.has_stale_write |= node.epoch < world.newest;
            }
            Step::BeginsEnd => {
                world.leader.is_ending |= world.leader.is_exempt && world.members().may_end_exemption()
            }
            Step::CommitsEnd => {
                world.leader.is_ending.then_some(())?;
                (world.leader, world.is_exemption_stored) = (Leader::default(), false);
            }
            Step::Elects { is_older } => {
                (!(is_older && bars_older_leaders(world.is_exemption_stored))).then_some(())?;
                world.nodes.iter_mut().for_each(|node| node.is_connected = false);
                world.leader =
                    Leader { is_older, is_exempt: world.is_exemption_stored && !is_older, is_ending: false };
            }
        }
        Some(())
    }

    fn properties(_: &Exemptions) -> Vec<Property<Exemptions>> {
        vec![
            Property::always("NoStaleWrite", |_, world: &World| !world.has_stale_write),
            Property::sometimes("a region passes from leases to fencing", |_, world: &World| {
                world.nodes.iter().any(|node| !node.fences && node.epoch > 0)
                    && world.nodes.iter().any(|node| node.writes_past_lease)
            }),
        ]
    }
}

impl Exemptions {
    fn connect(&self, world: &mut World, at: usize) -> Option<()> {
        if !world.nodes[at].fences {
            let is_closed = world.leader.is_ending && !self.makes(Slip::EndingExemptionAdmits);
            (!world.leader.is_older && !is_closed).then_some(())?;
            match admission("storage", world.leader.is_exempt, || world.members()) {
                Admission::Admit => {}
                Admission::ExemptFirst => {
                    world.leader.is_exempt = true;
                    world.is_exemption_stored = !self.makes(Slip::ExemptionIsNotStored);
                }
                Admission::Reject => return None,
            }
        }
        world.nodes[at].is_connected = true;
        Some(())
    }
}
