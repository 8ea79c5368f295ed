//! A state of the model: the leader's record of the datanode, the datanode itself, and the messages in flight.

use metasrv_core_proof::digest::Digest;
use metasrv_core_proof::id::{Epoch, RegionId};
use metasrv_core_proof::node_regions::{NodeRegions, Route};
use metasrv_core_proof::procedure::instruction::OpenRegion;
use metasrv_core_proof::time::BootTime;

use super::node::{Node, STALE};
use crate::clock::{NOW, Rate, Units, ago, timing, units};

/// Number of regions.
pub const REGIONS: usize = 2;

/// The leader's clock runs as fast as allowed. That is the worst case, because it makes the leader's waits shortest.
const RATE: Rate = Rate::Fast;

/// Cap on the age of a lease grant. It equals the wait for a lease to expire, so older grants no longer matter.
const OLDEST: Units = 9;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// The leader.
    pub leader: Leader,
    /// The datanode.
    pub node: Node,
    /// The heartbeat in flight.
    pub request: Option<Request>,
    /// The datagram in flight, which may arrive at any time and repeatedly. Its sequence number is omitted, because
    /// safety does not depend on it.
    pub datagram: Option<Request>,
    /// The responses in flight, which may arrive in any order and repeatedly.
    pub answers: [Option<Answer>; 2],
    /// The safety violation that a step has caused, if any.
    pub broken: Option<Broken>,
}

/// A safety violation that is detected during a step, because the resulting state alone does not show it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Broken {
    /// A region was moved, or its epoch was raised, while the datanode could still write to it.
    TakenTooSoon,
}

/// The part of the leader's state that concerns the datanode.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Leader {
    /// The core's record of the datanode's regions and leases.
    pub holdings: NodeRegions<Plain>,
    /// When the leader last granted the datanode any lease.
    pub granted: Option<BootTime>,
    /// The current epoch of each region, even if another datanode holds it.
    pub epochs: [u8; REGIONS],
    /// For each region, whether the leader has stopped renewing its lease.
    pub withheld: [bool; REGIONS],
    /// For each region, whether a route change is in flight to etcd.
    pub sent: [bool; REGIONS],
    /// For each region, the epoch under which the datanode was last told to open it, or 0.
    pub told: [u8; REGIONS],
    /// For each region, the epoch under which the datanode last reported that it stopped writing, or 0.
    pub stopped: [u8; REGIONS],
}

/// A minimal route: an epoch, and the time of the region's last individual lease renewal.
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
    /// Creates a route under `epoch`, with no lease granted yet.
    pub fn new(epoch: u8) -> Plain {
        Plain { epoch: Epoch(epoch.into()), granted: None }
    }
}

/// The regions that a heartbeat lists beside its digest.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Report {
    /// All regions.
    List,
    /// No region. The heartbeat is a handshake with a leader that has not heard from the datanode.
    Digest,
    /// The regions that have changed since the previous heartbeat.
    Changes,
}

/// A heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Request {
    /// Time since the heartbeat was sent.
    pub age: Units,
    /// The version of the datanode's region set when the heartbeat was sent.
    pub version: u8,
    /// The digest of that region set.
    pub digest: Digest,
    /// How the heartbeat describes the region set.
    pub report: Report,
    /// The report on each region: `None` if it is not mentioned, and `Some(None)` if it is closed.
    pub says: [Option<Option<OpenRegion>>; REGIONS],
}

/// The response to a heartbeat or datagram.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Answer {
    /// Time since the request was sent.
    pub age: Units,
    /// The version of the datanode's region set when the request was sent.
    pub version: u8,
    /// The revision of the routes with which the leader compared the region set.
    pub revision: u8,
    /// For each region, whether the renewal excludes it.
    pub except: [bool; REGIONS],
    /// Whether the leader asks for a full list of regions. Such a response renews nothing.
    pub lists: bool,
}

impl World {
    /// Creates the initial state, in which both regions are routed to the datanode. `handshake` is the kind of its
    /// first heartbeat.
    pub fn begin(handshake: Report) -> World {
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
        World {
            leader,
            node: Node::new(handshake),
            request: None,
            datagram: None,
            answers: [None; 2],
            broken: None,
        }
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.node.tick();
        let passed = units(RATE.tick());
        self.leader.holdings.aged(passed, ago(OLDEST));
        self.leader.granted = self.leader.granted.map(|at| at.before(passed).max(ago(OLDEST)));
        let sent = self.request.iter_mut().chain(&mut self.datagram).map(|request| &mut request.age);
        let answered = self.answers.iter_mut().flatten().map(|answer| &mut answer.age);
        sent.chain(answered).for_each(|age| *age = age.saturating_add(Rate::Slow.tick()));
        // Drop messages too old to give a valid lease, except responses that ask for a full list.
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
    /// Returns whether `region` is routed to the datanode.
    pub fn is_here(&self, region: usize) -> bool {
        self.holdings.contains_key(&id(region))
    }

    /// Returns when all leases on `region` have expired. If it was not renewed under its current route, counts from the
    /// datanode's last lease of any kind.
    pub fn free_at(&self, region: usize) -> BootTime {
        let last = self.holdings.granted_at(&id(region)).or(self.granted);
        last.map_or(BootTime::ZERO, |last| last + timing().grant_wait())
    }

    /// Returns whether `region` may be taken away: its leases have expired, or the datanode reported that it stopped
    /// writing under the current epoch.
    pub fn is_free(&self, region: usize) -> bool {
        let stopped = self.stopped.get(region).zip(self.epochs.get(region));
        self.free_at(region) <= NOW || stopped.is_some_and(|(stopped, epoch)| stopped == epoch)
    }
}

/// Returns the core's id of `region`.
pub fn id(region: usize) -> RegionId {
    RegionId(u64::try_from(region).unwrap_or(u64::MAX))
}
