//! A state of the model: etcd, the replicas, the datanode processes, and the messages in flight.

use metasrv_core_proof::id::Term;
use metasrv_core_proof::older_leases::{TermEnd, TermNumbers};

use super::leader::Leader;
use super::process::Process;
use crate::clock::{Rate, timing};

/// Maximum number of datanode processes. States are copied often, so their arrays have a fixed size.
pub const MOST_PROCESSES: usize = 3;
const MOST_TERMS: usize = 4;
const MOST_EPOCHS: usize = 6;

/// One state of the model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct World {
    /// The contents of etcd.
    pub store: Store,
    /// The metasrv replicas.
    pub replicas: [Replica; 2],
    /// The datanode processes. Those beyond the search's bounds never start.
    pub processes: [Process; MOST_PROCESSES],
    /// The safety violation that a step has caused, if any.
    pub broken: Option<Broken>,
}

/// A safety violation that is detected during a step, because the resulting state alone does not show it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Broken {
    /// etcd applied a replica's transaction after the replica's election key was deleted.
    WithoutFence,
    /// The route changed, but its epoch did not increase.
    EpochNotRaised,
    /// A route change was committed while a process other than the new writer could still write to the region.
    TakenTooSoon,
    /// A process became able to write without a lease renewal for its epoch.
    NotGranted,
    /// A leader renewed a lease or sent an order to open the region after its deadline, or after it began to resign.
    GrantedTooLate,
}

/// The committed contents of etcd.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Store {
    /// The replica whose election key exists, if any.
    pub key: Option<u8>,
    /// The latest term, or 0 before the first election.
    pub term: u8,
    /// For each term, whether its record says that the leader resigned.
    resigned: [bool; MOST_TERMS],
    /// All leases granted in terms below this one have expired, according to the term records.
    pub settled_below: u8,
    /// The route of the region.
    pub route: Route,
    /// The datanode to which each epoch was assigned, starting with epoch 1.
    given: [Option<u8>; MOST_EPOCHS],
    /// The registered process of each datanode.
    pub recorded: [Option<u8>; 2],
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
    /// The transaction in flight that moves the region, or raises its epoch to withdraw an order to stop.
    pub moving: Option<Flight>,
    /// The transaction in flight that is part of registering a process.
    pub recording: Option<Flight>,
}

/// An etcd transaction whose response has not reached its sender.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Flight {
    /// The change that the transaction makes.
    pub change: Change,
    /// The transaction's outcome so far, which the sender does not know yet.
    pub fate: Fate,
}

/// The change that a transaction makes, and its precondition.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Change {
    /// Replaces the route.
    Route {
        /// The new route.
        to: Route,
        /// The revision that the stored route must have.
        before: u8,
        /// The process to register next, if this change raises the epoch for a restarted datanode.
        then: Option<u8>,
    },
    /// Registers a process as its datanode's current one.
    Record {
        /// The datanode.
        node: u8,
        /// The process to register.
        process: u8,
        /// The process that must be registered when the transaction is applied.
        before: Option<u8>,
    },
}

/// The outcome of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Fate {
    /// etcd may still apply the transaction at any time.
    Sent,
    /// etcd has applied the transaction.
    Done,
    /// etcd will never apply the transaction.
    Refused,
}

impl Store {
    /// Creates the contents of etcd before the first term.
    pub fn new(route: Route, recorded: [Option<u8>; 2]) -> Store {
        Store {
            key: None,
            term: 0,
            resigned: [false; MOST_TERMS],
            settled_below: 0,
            given: std::array::from_fn(|at| (at < usize::from(route.epoch)).then_some(route.node)),
            route,
            recorded,
        }
    }

    /// Records that the leader of the latest term resigned.
    pub fn resign(&mut self) {
        let at = usize::from(self.term).checked_sub(1);
        if let Some(resigned) = at.and_then(|at| self.resigned.get_mut(at)) {
            *resigned = true;
        }
    }

    /// Returns whether the leader of `term` resigned.
    pub fn has_resigned(&self, term: u8) -> bool {
        usize::from(term).checked_sub(1).and_then(|at| self.resigned.get(at)) == Some(&true)
    }

    /// Returns the records of all terms, as a new leader reads them.
    pub fn term_records(&self) -> Vec<TermNumbers> {
        let numbers = (1..=self.term).map(|term| TermNumbers {
            term: Term(u64::from(term)),
            election_ttl: timing().election_ttl,
            region_lease: timing().region_lease,
            end: if self.has_resigned(term) { TermEnd::Resigned } else { TermEnd::Unknown },
            settled_below: Term(if term == self.settled_below { u64::from(term) } else { 0 }),
        });
        numbers.collect()
    }

    /// Returns the datanode to which `epoch` was assigned.
    pub fn given_to(&self, epoch: u8) -> Option<u8> {
        *self.given.get(usize::from(epoch).checked_sub(1)?)?
    }

    /// Applies `change` if its precondition holds, and returns the outcome.
    pub fn apply(&mut self, change: Change, compares_revision: bool) -> Fate {
        match change {
            Change::Route { to, before, .. } if self.route.revision == before || !compares_revision => {
                self.route = to;
                if let Some(given) = self.given.get_mut(usize::from(to.epoch).saturating_sub(1)) {
                    // Keep the epoch's first datanode, so that I2 detects a second assignment of the epoch.
                    *given = given.or(Some(to.node));
                }
                Fate::Done
            }
            Change::Record { node, process, before }
                if self.recorded.get(usize::from(node)) == Some(&before) =>
            {
                if let Some(recorded) = self.recorded.get_mut(usize::from(node)) {
                    *recorded = Some(process);
                }
                Fate::Done
            }
            _ => Fate::Refused,
        }
    }
}

impl Replica {
    /// Creates a standby replica.
    pub fn new(rate: Rate) -> Replica {
        Replica { rate, leader: None, moving: None, recording: None }
    }
}
