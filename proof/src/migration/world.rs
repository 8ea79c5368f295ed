//! A state of the model: the store, the replicas, the nodes, and what is on its way between them.

use metasrv_core_proof::id::Term;
use metasrv_core_proof::lease::LeadershipLease;
use metasrv_core_proof::older_leases::{TermEnd, TermNumbers, takeover_wait};
use metasrv_core_proof::time::BootTime;

use super::node::{Node, Said};
use super::stage::{At, Stage};
use crate::clock::{NOW, Rate, Units, after, ago, left, timing};

/// Older than this is as good as never: as long as the wait for a grant.
const OLDEST: Units = 9;

/// Epochs that a search may reach.
const MOST_EPOCHS: usize = 6;

/// A state.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// etcd.
    pub store: Store,
    /// Of metasrv.
    pub replicas: [Replica; 2],
    /// Each a process.
    pub nodes: [Node; 2],
    /// The highest epoch that the region was opened under, where the storage refuses older writers.
    pub raised: u8,
    /// There, a leader has stopped waiting for a target that had the route: a failover follows, which is another model's.
    pub target_failed: bool,
    /// What was done that must never be done.
    pub broken: Option<Broken>,
}

/// A step that must never be taken.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Broken {
    /// The region was given away while somebody else than its new writer could write to it.
    TakenTooSoon,
    /// A route was written whose epoch is not above the one before.
    EpochNotRaised,
}

/// The store.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Store {
    /// The replica whose election key is there.
    pub key: Option<u8>,
    /// The last term.
    pub term: u8,
    /// The route.
    pub route: Route,
    /// The node that each epoch was given to.
    pub given: [Option<u8>; MOST_EPOCHS],
    /// The migration under way, and the revision of its record.
    pub record: (Option<Stage>, u8),
    /// Migrations that were begun.
    pub begun: u8,
    /// Whether the last one is done, or undone.
    pub ended: Option<bool>,
}

/// The route.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Route {
    /// The node that may be granted leases.
    pub node: u8,
    /// Under this epoch.
    pub epoch: u8,
    /// Counts the changes.
    pub revision: u8,
}

/// A replica.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Replica {
    /// Its clock.
    pub rate: Rate,
    /// What it leads, or believes that it does.
    pub leader: Option<Leader>,
}

/// Whether a node said it since the migration is where it is; and how it holds the region: to lead it or as a candidate, and under
/// which epoch.
pub type Report = (bool, Option<(bool, u8)>);

/// What only a leader has.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Leader {
    /// Its term.
    pub term: u8,
    /// What is left of its leadership.
    until: Units,
    /// What is left until all that earlier terms granted is over.
    settles_in: Units,
    /// The route, as it knows it.
    pub route: Route,
    /// The migration as it works on it, and the revision of its record.
    pub stage: (Option<Stage>, u8),
    /// Units since it last granted the region to each node, under whatever epoch.
    pub granted: [Option<Units>; 2],
    /// What each node said last of the region, and whether that was since the migration is where it is.
    pub reports: [Option<Report>; 2],
    /// What each node replied.
    pub replies: [Option<Said>; 2],
    /// A transaction on its way.
    pub flight: Option<Flight>,
}

/// A transaction.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Flight {
    /// The route that shall be, where it changes.
    pub route: Option<Route>,
    /// The record that shall be.
    pub stage: Option<Stage>,
    /// Revisions that must be found.
    pub before: (u8, u8),
    /// What became of it: nothing yet, done, or refused.
    pub fate: Option<bool>,
}

impl World {
    /// The region is with the first node, opened and without a lease; nobody leads.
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

    /// A tick of true time passes.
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
            // Whoever cannot act any more may as well have noticed.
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

    /// Does what a transaction says, if what it compares is so. Says whether it did.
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
    /// The leader of the next term, from what the store has.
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

    /// Whether it leads now.
    pub fn leads(&self) -> bool {
        self.until > 0
    }

    /// A keep-alive was confirmed, and its key read, at this moment.
    pub fn renew(&mut self) {
        self.until = left(LeadershipLease::new(NOW, timing().election_ttl).until());
    }

    /// Leadership is over.
    pub fn end(&mut self) {
        self.until = 0;
    }

    /// Rule 4 for this node, without its word.
    pub fn free_at(&self, node: u8) -> BootTime {
        let granted = self.granted.get(usize::from(node)).copied().flatten();
        let own = granted.map_or(BootTime::ZERO, |age| ago(age) + timing().grant_wait());
        let old_leases_expired_at =
            if self.settles_in == 0 { BootTime::ZERO } else { after(self.settles_in) };
        own.max(old_leases_expired_at)
    }

    /// The migration is somewhere else: what was said before says nothing of that.
    pub fn enters(&mut self, stage: Option<Stage>) {
        if self.stage.0.map(|before| before.at) != stage.map(|after| after.at) {
            for report in self.reports.iter_mut().flatten() {
                report.0 = false;
            }
        }
        self.stage.0 = stage;
    }
}
