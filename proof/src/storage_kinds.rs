//! The model of a storage that changes between leases and fencing.
//!
//! One region lives in a storage whose datanodes restart with and without fencing. The steps imitate
//! `metasrv/leader/src/fencing/changes.rs`. A lease expires in a step of its own, and the leader knows when it has. A process
//! that does not fence neither raises nor checks the storage's epoch.

use metasrv_core_proof::storage_kind::{Member, Members, bars_older_leaders, is_fenced};
use stateright::Property;

use crate::model::{Bounded, Specification};
use crate::slip::Slip;

const NODES: usize = 2;

/// The limits of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Maximum epoch.
    pub epochs: u8,
}

/// The model of storage kinds.
pub type StorageKinds = Bounded<Bounds>;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub struct World {
    nodes: [Process; NODES],
    /// A process that was replaced while it was running.
    replaced: Option<Process>,
    /// The region's datanode and epoch.
    route: Option<(usize, u8)>,
    /// The storage refuses fencing processes below this epoch.
    fence: u8,
    /// The highest epoch under which a process has been the writer.
    newest: u8,
    /// The stored record of a storage that fences, which tells whether it has a lost writer.
    record: Option<bool>,
    /// Whether the store holds the record that keeps release 0.1.4 from leading.
    bars_older: bool,
    leader: Leader,
    was_restored: bool,
    has_stale_write: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Process {
    fences: bool,
    is_connected: bool,
    has_ended: bool,
    /// The epoch of the last grant.
    epoch: u8,
    has_lease: bool,
    writes_past_lease: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
struct Leader {
    /// Whether the leader is of release 0.1.4, with its switch off.
    is_older: bool,
    /// Whether the leader relies on the storage.
    relies: bool,
    /// Whether the write that changes the storage's kind is in flight.
    is_changing: bool,
}

/// A step of the model. A number is the index of a datanode.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // `apply` defines their effects.
pub enum Step {
    Connects(usize),
    Disconnects(usize),
    Exits(usize),
    Restarts { at: usize, fences: bool },
    Receives(usize),
    IsGranted(usize),
    LeaseExpires(usize),
    Writes,
    BeginsChange,
    CommitsChange,
    Vouches,
    Elects { is_older: bool },
    Restores,
}

impl World {
    fn members(&self) -> Members {
        let mut members = Members::default();
        for (at, &Process { fences, is_connected, has_ended, .. }) in self.nodes.iter().enumerate() {
            let is_in_use = self.route.is_some_and(|(owner, _)| owner == at);
            members.add(Member { fences: Some(fences), is_connected, is_in_use, has_ended });
        }
        members
    }

    fn processes(&self) -> impl Iterator<Item = &Process> {
        self.nodes.iter().chain(&self.replaced)
    }

    fn elect(&mut self, is_older: bool) {
        self.nodes.iter_mut().for_each(|node| node.is_connected = false);
        self.leader = Leader { is_older, relies: self.record.is_some() && !is_older, is_changing: false };
    }
}

impl Specification for Bounds {
    type World = World;
    type Step = Step;

    fn initial_worlds(_: &StorageKinds) -> Vec<World> {
        let world = |fencing: usize| World {
            nodes: std::array::from_fn(|at| Process { fences: at < fencing, ..Process::default() }),
            ..World::default()
        };
        (0..=NODES).map(world).collect()
    }

    fn steps(_: &StorageKinds, _: &World, steps: &mut Vec<Step>) {
        let of_node = [
            Step::Connects,
            Step::Disconnects,
            Step::Exits,
            Step::Receives,
            Step::IsGranted,
            Step::LeaseExpires,
        ];
        for at in 0..NODES {
            steps.extend(of_node.map(|step| step(at)));
            steps.extend([false, true].map(|fences| Step::Restarts { at, fences }));
        }
        steps.extend([Step::Writes, Step::BeginsChange, Step::CommitsChange, Step::Vouches, Step::Restores]);
        steps.extend([false, true].map(|is_older| Step::Elects { is_older }));
    }

    fn apply(model: &StorageKinds, world: &mut World, step: Step) -> Option<()> {
        match step {
            Step::Connects(at) => {
                (!world.nodes[at].has_ended && model.admits(world, world.nodes[at].fences)).then_some(())?;
                world.nodes[at].is_connected = true;
            }
            Step::Disconnects(at) => world.nodes[at].is_connected = false,
            Step::Exits(at) => {
                world.nodes[at] =
                    Process { fences: world.nodes[at].fences, has_ended: true, ..Process::default() }
            }
            Step::Restarts { at, fences } => return model.restart(world, at, fences),
            Step::Receives(at) => {
                let (owner, epoch) = world.route.unzip();
                let is_free = owner.is_none_or(|it| it != at && model.is_free(world, it));
                let epoch = epoch.unwrap_or(0) + 1;
                (is_free && world.nodes[at].is_connected && epoch <= model.bounds.epochs).then_some(())?;
                world.route = Some((at, epoch));
            }
            Step::IsGranted(at) => {
                let (Leader { relies, is_changing, .. }, node) = (world.leader, &mut world.nodes[at]);
                let (_, epoch) = world.route.filter(|(owner, _)| *owner == at && node.is_connected)?;
                let allows = relies && (!is_changing || model.makes(Slip::ChangingStorageAllows));
                (node.epoch, node.has_lease, node.writes_past_lease) = (epoch, true, node.fences && allows);
                world.newest = epoch;
                if node.fences {
                    world.fence = epoch;
                }
            }
            Step::LeaseExpires(at) => world.nodes[at].has_lease = false,
            Step::Writes => {
                let is_stale = |it: &Process| {
                    let is_accepted = !it.fences || it.epoch >= world.fence;
                    is_accepted && (it.has_lease || it.writes_past_lease) && it.epoch < world.newest
                };
                world.processes().any(is_stale).then_some(())?;
                world.has_stale_write = true;
            }
            Step::BeginsChange => {
                let (members, has_lost_writer) = (world.members(), world.record == Some(true));
                let may = if world.leader.relies {
                    members.may_use_leases(has_lost_writer)
                } else {
                    members.may_fence()
                };
                (may && !world.leader.is_older).then_some(())?;
                world.leader.is_changing = true;
            }
            Step::CommitsChange => {
                world.leader.is_changing.then_some(())?;
                world.leader = Leader { relies: !world.leader.relies, ..Leader::default() };
                world.record = (world.leader.relies && !model.makes(Slip::KindIsNotStored)).then_some(false);
                world.bars_older = bars_older_leaders();
            }
            Step::Vouches => {
                let is_true = !world.processes().any(|it| it.writes_past_lease || it.is_connected);
                (is_true && world.leader.relies).then_some(())?;
                // A process that an operator has stopped holds no lease.
                (world.leader.is_changing, world.replaced) = (true, None);
                world.nodes.iter_mut().filter(|it| it.fences).for_each(|it| it.has_lease = false);
            }
            Step::Elects { is_older } => {
                (!(is_older && world.bars_older)).then_some(())?;
                world.elect(is_older);
            }
            Step::Restores => {
                // The restored store says "leases". If there is a lost writer, it records some process that fences.
                let members = world.members();
                (world.replaced.is_none() || members.has_fencer).then_some(())?;
                (world.record, world.was_restored) =
                    (members.must_fence_after_restore().then_some(true), true);
                world.bars_older = bars_older_leaders();
                world.elect(false);
            }
        }
        Some(())
    }

    fn properties(_: &StorageKinds) -> Vec<Property<StorageKinds>> {
        vec![
            Property::always("NoStaleWrite", |_, world: &World| !world.has_stale_write),
            Property::always("NobodyIsShutOut", |_, world: &World| {
                !world.leader.relies || world.nodes.iter().all(|node| node.fences || !node.is_connected)
            }),
            Property::sometimes("a region passes from leases to fencing", |_, world: &World| {
                world.nodes.iter().any(|node| !node.fences && node.epoch > 0)
                    && world.nodes.iter().any(|node| node.writes_past_lease)
            }),
            Property::sometimes("a storage returns to leases", |_, world: &World| {
                world.bars_older
                    && !world.was_restored
                    && world.nodes.iter().any(|it| !it.fences && it.has_lease && world.record.is_none())
            }),
            Property::sometimes("a writer outlasts a restore", |_, world: &World| {
                world.was_restored && world.processes().any(|it| it.writes_past_lease && !it.has_lease)
            }),
        ]
    }
}

impl StorageKinds {
    /// Returns whether the leader may take the region from a datanode, or give it to that datanode's next process.
    fn is_free(&self, world: &World, at: usize) -> bool {
        let (Leader { relies, is_changing, .. }, node) = (world.leader, world.nodes[at]);
        let relies = relies && (!is_changing || self.makes(Slip::ChangingStorageSkipsWaits));
        !node.has_lease || is_fenced(relies, false, Some(node.fences))
    }

    fn admits(&self, world: &World, fences: bool) -> bool {
        let is_closed = world.leader.is_changing && !self.makes(Slip::ChangingStorageAdmits);
        fences || !(world.leader.relies || is_closed)
    }

    /// Records the next process of a datanode. The region stays, under the next epoch.
    fn restart(&self, world: &mut World, at: usize, fences: bool) -> Option<()> {
        let old = world.nodes[at];
        (self.admits(world, fences) && self.is_free(world, at) && !old.is_connected).then_some(())?;
        if let Some((_, epoch)) = world.route.as_mut().filter(|(owner, _)| *owner == at) {
            *epoch += 1;
            (*epoch <= self.bounds.epochs).then_some(())?;
        }
        if old.has_lease || old.writes_past_lease {
            world.replaced.replace(old).is_none().then_some(())?;
        }
        if old.fences && !old.has_ended {
            world.record = world.record.map(|_| true);
        }
        world.nodes[at] = Process { fences, is_connected: true, ..Process::default() };
        Some(())
    }
}
