//! A state of the model: the leader's account of the node, the node, and what is on its way between them.

use metasrv_core_proof::digest::Digest;
use metasrv_core_proof::id::{Epoch, RegionId};
use metasrv_core_proof::node_regions::{NodeRegions, Route};
use metasrv_core_proof::procedure::instruction::Held;
use metasrv_core_proof::time::BootTime;

use super::node::{Node, STALE};
use crate::clock::{NOW, Rate, Units, ago, timing, units};

/// Regions.
pub const REGIONS: usize = 2;

/// The clock of the leader is as fast as can be: it only ever waits by it.
const RATE: Rate = Rate::Fast;

/// Older than this is as good as never: as long as the wait for a grant.
const OLDEST: Units = 9;

/// A state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// The leader.
    pub leader: Leader,
    /// The node.
    pub node: Node,
    /// A heartbeat on its way.
    pub request: Option<Request>,
    /// A datagram on its way, which may come at any time, and again. Its number is left out: no safety rests on it.
    pub datagram: Option<Request>,
    /// Answers on their way, which may come in any order, and again.
    pub answers: [Option<Answer>; 2],
    /// What was done that must never be done.
    pub broken: Option<Broken>,
}

/// A step that must never be taken.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Broken {
    /// A region was given away, or its epoch raised, while the node could write to it.
    TakenTooSoon,
}

/// The leader, as far as it is about this node.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Leader {
    /// The core's account.
    pub holdings: NodeRegions<Plain>,
    /// When the node was last granted anything.
    pub granted: Option<BootTime>,
    /// The epoch of each region, wherever it is.
    pub epochs: [u8; REGIONS],
    /// Regions that are being taken away.
    pub withheld: [bool; REGIONS],
    /// Regions whose change of hands is on its way to the store.
    pub sent: [bool; REGIONS],
    /// The epoch that the node was last told to open each region under; 0: it was not.
    pub told: [u8; REGIONS],
    /// Regions that the node says it has stopped writing to, under this epoch.
    pub stopped: [u8; REGIONS],
}

/// A route.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Plain {
    epoch: Epoch,
    granted: Option<BootTime>,
}

impl Route for Plain {
    fn epoch(&self) -> Epoch {
        self.epoch
    }

    fn own_grant(&self) -> Option<BootTime> {
        self.granted
    }

    fn grant(&mut self, at: BootTime) {
        self.granted = Some(at);
    }
}

impl Plain {
    /// The node's, under this epoch.
    pub fn new(epoch: u8) -> Plain {
        Plain { epoch: Epoch(epoch.into()), granted: None }
    }
}

/// A heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Request {
    /// Units since it was sent.
    pub age: Units,
    /// Of what the node held then.
    pub version: u8,
    /// The same.
    pub digest: Digest,
    /// It lists all regions.
    pub complete: bool,
    /// What it says of each region: nothing, or how it is held.
    pub says: [Option<Option<Held>>; REGIONS],
}

/// An answer.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Answer {
    /// Units since its request was sent.
    pub age: Units,
    /// Of what the node held then.
    pub version: u8,
    /// Of the routes that it was compared with.
    pub revision: u8,
    /// Regions that are not renewed.
    pub except: [bool; REGIONS],
    /// The node is to list its regions; nothing is renewed.
    pub lists: bool,
}

impl World {
    /// The routes give both regions to the node.
    pub fn begin() -> World {
        let mut holdings = NodeRegions::default();
        for region in 0..REGIONS {
            holdings.insert(id(region), Plain::new(1));
        }
        let leader = Leader {
            holdings,
            granted: None,
            epochs: [1; REGIONS],
            withheld: [false; REGIONS],
            sent: [false; REGIONS],
            told: [0; REGIONS],
            stopped: [0; REGIONS],
        };
        World { leader, node: Node::new(), request: None, datagram: None, answers: [None; 2], broken: None }
    }

    /// A tick of true time passes.
    pub fn tick(&mut self) {
        self.node.tick();
        let passed = units(RATE.tick());
        self.leader.holdings.aged(passed, ago(OLDEST));
        self.leader.granted = self.leader.granted.map(|at| at.before(passed).max(ago(OLDEST)));
        let sent = self.request.iter_mut().chain(&mut self.datagram).map(|request| &mut request.age);
        let answered = self.answers.iter_mut().flatten().map(|answer| &mut answer.age);
        sent.chain(answered).for_each(|age| *age = age.saturating_add(Rate::Slow.tick()));
        // Nothing can come of these any more, but a list that is asked for.
        for slot in &mut self.answers {
            slot.take_if(|answer| answer.age >= STALE && !answer.lists);
        }
        self.datagram.take_if(|datagram| datagram.age >= STALE);
        if let Some(request) = &mut self.request {
            request.age = request.age.min(STALE);
        }
        for answer in self.answers.iter_mut().flatten() {
            answer.age = answer.age.min(STALE);
        }
    }
}

impl Leader {
    /// The region's name.
    pub fn is_here(&self, region: usize) -> bool {
        self.holdings.contains_key(&id(region))
    }

    /// When all that was granted for a region is over: what it was renewed with, or, where its epoch was raised since, the node.
    pub fn free_at(&self, region: usize) -> BootTime {
        let last = self.holdings.granted_at(&id(region)).or(self.granted);
        last.map_or(BootTime::ZERO, |last| last + timing().grant_wait())
    }

    /// Whether it may be taken from the node.
    pub fn is_free(&self, region: usize) -> bool {
        let stopped = self.stopped.get(region).zip(self.epochs.get(region));
        self.free_at(region) <= NOW || stopped.is_some_and(|(stopped, epoch)| stopped == epoch)
    }
}

/// The region's name.
pub fn id(region: usize) -> RegionId {
    RegionId(u64::try_from(region).unwrap_or(u64::MAX))
}
