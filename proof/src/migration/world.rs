//! A state of the model: etcd, the replicas, the datanodes, and the messages in flight.

use metasrv_core_proof::id::Term;
use metasrv_core_proof::lease::LeadershipLease;
use metasrv_core_proof::older_leases::{TermEnd, TermNumbers, takeover_wait};
use metasrv_core_proof::time::BootTime;

use super::node::{Node, Said};
use super::stage::{At, Stage};
use crate::clock::{NOW, Rate, Units, after, ago, left, timing};

/// Cap on the age of a lease grant. It equals the wait for a lease to expire, so older grants no longer matter.
const OLDEST: Units = 9;

/// The highest epoch that a state can record.
const MOST_EPOCHS: usize = 6;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// The contents of etcd.
    pub store: Store,
    /// The metasrv replicas.
    pub replicas: [Replica; 2],
    /// The datanodes, each with one process.
    pub nodes: [Node; 2],
    /// On a storage that fences, the highest epoch under which the region was opened. The storage rejects lower ones.
    pub raised: u8,
    /// On a storage that fences, whether a leader gave up on the target after the new route was committed. A failover would
    /// follow, which this model does not include.
    pub target_failed: bool,
    /// The safety violation that a step has caused, if any.
    pub broken: Option<Broken>,
}

/// A safety violation that is detected during a step, because the resulting state alone does not show it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Broken {
    /// A route change was committed while a process other than the new writer could still write to the region.
    TakenTooSoon,
    /// The route changed, but its epoch did not increase.
    EpochNotRaised,
    /// A migration was rolled back because its source was slow, although the source had replied.
    SlowStopUndone,
    /// A migration went on just after its source had replied that it is still stopping.
    SlowStopOvertaken,
    /// A migration ended its source's lease just after a reply that the source is still flushing.
    SlowFlushCut,
}

/// The committed contents of etcd.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Store {
    /// The replica whose election key exists, if any.
    pub key: Option<u8>,
    /// The latest term, or 0 before the first election.
    pub term: u8,
    /// The route of the region.
    pub route: Route,
    /// The datanode to which each epoch was assigned, starting with epoch 1.
    pub given: [Option<u8>; MOST_EPOCHS],
    /// The migration in progress, and the revision of its record.
    pub record: (Option<Stage>, u8),
    /// Number of migrations begun so far.
    pub begun: u8,
    /// Whether the last finished migration completed (true) or was rolled back (false).
    pub ended: Option<bool>,
}

/// The route of the region.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Route {
    /// The datanode that may get leases on the region.
    pub node: u8,
    /// The epoch under which that datanode holds the region.
    pub epoch: u8,
    /// The route's revision in etcd, which increases with each change.
    pub revision: u8,
}

/// A replica of metasrv.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Replica {
    /// The rate of the replica's clock.
    pub rate: Rate,
    /// The replica's state as leader. It may outlast the replica's election key.
    pub leader: Option<Leader>,
}

/// A datanode's heartbeat report. The first field tells whether it arrived after the migration entered its current
/// state. The second is set if the region is open: whether as the writer rather than a candidate, and under which
/// epoch.
pub type Report = (bool, Option<(bool, u8)>);

/// The state that a replica has only while it is the leader.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Leader {
    /// The leader's term.
    pub term: u8,
    /// Time until the leadership deadline.
    until: Units,
    /// Time until all leases granted in earlier terms have expired.
    settles_in: Units,
    /// The leader's view of the route, which may be behind etcd.
    pub route: Route,
    /// The migration in the leader's memory, and the revision of its record.
    pub stage: (Option<Stage>, u8),
    /// Time since this leader last granted each datanode a lease, under any epoch.
    pub granted: [Option<Units>; 2],
    /// Each datanode's last heartbeat report.
    pub reports: [Option<Report>; 2],
    /// Each datanode's last reply to an instruction.
    pub replies: [Option<Said>; 2],
    /// The leader's transaction in flight.
    pub flight: Option<Flight>,
}

/// An etcd transaction whose response has not reached its sender.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Flight {
    /// The new route, if the transaction changes it.
    pub route: Option<Route>,
    /// The migration's new record. `None` deletes the record.
    pub stage: Option<Stage>,
    /// The revisions that the route and the record must have. The route's is checked only if the route changes.
    pub before: (u8, u8),
    /// Whether etcd applied (true) or rejected (false) the transaction. `None` while it may still be applied.
    pub fate: Option<bool>,
}

impl World {
    /// Creates the initial state. No replica leads, and datanode 0 has the region open, but has no lease.
    pub fn new(rates: [Rate; 2]) -> World {
        let route = Route { node: 0, epoch: 1, revision: 1 };
        let mut given = [None; MOST_EPOCHS];
        if let Some(first) = given.first_mut() {
            *first = Some(0);
        }
        let store = Store { key: None, term: 0, route, given, record: (None, 0), begun: 0, ended: None };
        let replicas = rates.map(|rate| Replica { rate, leader: None });
        World {
            store,
            replicas,
            nodes: [Node::new(Some(1)), Node::new(None)],
            raised: 1,
            target_failed: false,
            broken: None,
        }
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.nodes.iter_mut().for_each(Node::tick);
        for replica in &mut self.replicas {
            let passed = replica.rate.tick();
            if let Some(leader) = &mut replica.leader {
                leader.until = leader.until.saturating_sub(passed);
                leader.settles_in = leader.settles_in.saturating_sub(passed);
                for age in leader.granted.iter_mut().flatten() {
                    *age = age.saturating_add(passed).min(OLDEST);
                }
            }
            // A leader past its deadline cannot act, so dropping it at once loses no behaviour.
            replica.leader.take_if(|leader| leader.until == 0);
        }
    }
}

impl Store {
    fn records(&self) -> Vec<TermNumbers> {
        let numbers = (1..=self.term).map(|term| TermNumbers {
            term: Term(term.into()),
            election_ttl: timing().election_ttl,
            region_lease: timing().region_lease,
            end: TermEnd::Unknown,
            settled_below: Term(0),
        });
        numbers.collect()
    }

    /// Applies the transaction if the revisions match. Returns whether it was applied.
    pub fn apply(&mut self, flight: &Flight) -> bool {
        let (route, record) = flight.before;
        if self.record.1 != record || (flight.route.is_some() && self.route.revision != route) {
            return false;
        }
        let (before, _) = self.record;
        self.record = (flight.stage.map(Stage::recorded), record.saturating_add(1));
        match (before, flight.stage) {
            (None, Some(_)) => self.begun = self.begun.saturating_add(1),
            (Some(stage), None) => self.ended = Some(stage.at == At::Upgrading),
            _ => {}
        }
        if let Some(route) = flight.route {
            self.route = route;
            if let Some(given) = self.given.get_mut(usize::from(route.epoch).saturating_sub(1)) {
                *given = given.or(Some(route.node));
            }
        }
        true
    }
}

impl Leader {
    /// Creates the leader of the next term from the contents of etcd.
    pub fn begin(store: &Store) -> Leader {
        let wait = takeover_wait(&store.records(), Term(store.term.into()), &timing());
        Leader {
            term: store.term.saturating_add(1),
            until: left(LeadershipLease::new(NOW, timing().election_ttl).until()),
            settles_in: left(NOW + wait),
            route: store.route,
            stage: store.record,
            granted: [None; 2],
            reports: [None; 2],
            replies: [None; 2],
            flight: None,
        }
    }

    /// Returns whether the leadership deadline is still ahead.
    pub fn leads(&self) -> bool {
        self.until > 0
    }

    /// Extends the leadership deadline, as after a keep-alive and a read of the election key that both succeed now.
    pub fn renew(&mut self) {
        self.until = left(LeadershipLease::new(NOW, timing().election_ttl).until());
    }

    /// Ends the leadership at once.
    pub fn end(&mut self) {
        self.until = 0;
    }

    /// Returns when every lease of `node` has expired, including those of earlier terms. From then on, the region can
    /// move without the datanode's confirmation (see the table in `metasrv/core/src/failover.rs`).
    pub fn free_at(&self, node: u8) -> BootTime {
        let granted = self.granted.get(usize::from(node)).copied().flatten();
        let own = granted.map_or(BootTime::ZERO, |age| ago(age) + timing().grant_wait());
        let old_leases_expired_at =
            if self.settles_in == 0 { BootTime::ZERO } else { after(self.settles_in) };
        own.max(old_leases_expired_at)
    }

    /// Sets the migration's stage. If its state changes, marks the datanodes' earlier reports as outdated.
    pub fn enters(&mut self, stage: Option<Stage>) {
        if self.stage.0.map(|before| before.at) != stage.map(|after| after.at) {
            for report in self.reports.iter_mut().flatten() {
                report.0 = false;
            }
        }
        self.stage.0 = stage;
    }
}
