//! The recorded requests of a run. The operations on one key are its *history*.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use metasrv_client::Route;

use crate::workload::Key;

/// The numbers of successful requests.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    /// Acknowledged puts.
    pub puts: u64,
    /// Gets that returned a result.
    pub gets: u64,
    /// Scans that reached their end.
    pub scans: u64,
    /// Gets that a follower served.
    pub follower_gets: u64,
}

/// The requests of all clients.
#[derive(Default)]
pub struct Recording {
    /// The history of each key. A scan page has one operation for each key that it covered.
    pub histories: BTreeMap<Key, Vec<Operation>>,
    /// The numbers of successful requests.
    pub counts: Counts,
    /// Keys that scans returned although no client put them into that keyspace.
    pub foreign_keys: BTreeSet<String>,
    last_value: u64,
}

impl Recording {
    /// Appends an operation to the key's history, and returns its position.
    pub fn push(&mut self, key: &Key, operation: Operation) -> usize {
        let history = self.histories.entry(key.clone()).or_default();
        history.push(operation);
        history.len() - 1
    }

    /// Records a put of a new value, with an unknown outcome. Returns its position in the key's history, and the value.
    pub fn begin_put(&mut self, key: &Key, start: Duration, destination: Destination) -> (usize, u64) {
        self.last_value += 1;
        let action = Action::Put(self.last_value, Outcome::Unknown);
        (self.push(key, Operation { start, end: start, action, destination }), self.last_value)
    }

    /// Sets the outcome and the end of the put at this position.
    pub fn conclude(&mut self, key: &Key, position: usize, outcome: Outcome, at: Duration) {
        let put = self.histories.get_mut(key).and_then(|history| history.get_mut(position));
        if let Some(Operation { action: Action::Put(_, known), end, .. }) = put {
            (*known, *end) = (outcome, at);
            self.counts.puts += u64::from(outcome == Outcome::Acknowledged);
        }
    }
}

/// The result of a put, as its client saw it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The put took effect before its response.
    Acknowledged,
    /// The put must never take effect.
    Refused,
    /// The put may take effect at any time after its start, or never.
    Unknown,
}

/// An operation on a key, with its result. No two puts of a run have the same value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// A put of this value.
    Put(u64, Outcome),
    /// A strict get that returned this value, or no value.
    Get(Option<u64>),
    /// A page of a strict scan that covered the key, and returned this value or no value for it.
    Scan(Option<u64>),
    /// A strict get or scan page that a follower may have served. It can show a put before the leader does.
    AnyCopyRead(Option<u64>),
    /// A get with this `max_age`, above zero, that returned this value or no value.
    BoundedGet(Option<u64>, Duration),
}

/// The destination of a request. It helps to find the request in the logs; the checker ignores it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Destination {
    /// The datanode's id.
    pub node: u64,
    /// The region's id.
    pub region: u64,
    /// The epoch of the route that the client used.
    pub epoch: u64,
}

impl Destination {
    /// Returns the destination of a request on this route.
    pub fn from_route(route: &Route) -> Destination {
        Destination { node: route.node_id, region: route.region_id, epoch: route.epoch }
    }
}

/// One request to a datanode. Times count from the start of the world.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Operation {
    /// A time before the request was sent.
    pub start: Duration,
    /// A time after the response arrived. A put with an unknown outcome has no end, and repeats its start here.
    pub end: Duration,
    /// The request and its result.
    pub action: Action,
    /// The datanode and region that the request was sent to.
    pub destination: Destination,
}

impl Operation {
    /// Returns the result of a strict get or scan, and `None` for any other operation.
    pub fn read(&self) -> Option<Option<u64>> {
        match self.action {
            Action::Get(value) | Action::Scan(value) | Action::AnyCopyRead(value) => Some(value),
            Action::Put(..) | Action::BoundedGet(..) => None,
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.6}..{:.6} ", self.start.as_secs_f64(), self.end.as_secs_f64())?;
        match self.action {
            Action::Put(value, Outcome::Acknowledged) => write!(f, "put {value} acknowledged"),
            Action::Put(value, Outcome::Refused) => write!(f, "put {value} refused"),
            Action::Put(value, Outcome::Unknown) => write!(f, "put {value} unknown"),
            Action::Get(Some(value)) => write!(f, "get {value}"),
            Action::Get(None) => write!(f, "get absent"),
            Action::Scan(Some(value)) => write!(f, "scan {value}"),
            Action::Scan(None) => write!(f, "scan absent"),
            Action::AnyCopyRead(Some(value)) => write!(f, "read {value} at any copy"),
            Action::AnyCopyRead(None) => write!(f, "read absent at any copy"),
            Action::BoundedGet(Some(value), max_age) => write!(f, "get {value} within {max_age:?}"),
            Action::BoundedGet(None, max_age) => write!(f, "get absent within {max_age:?}"),
        }?;
        let Destination { node, region, epoch } = self.destination;
        write!(f, " (datanode {node}, region {region}, epoch {epoch})")
    }
}
