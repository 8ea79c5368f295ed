//! The recorded operations of one key.

use std::fmt;
use std::time::Duration;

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

/// An operation on a key, with its result. No two puts of a round have the same value.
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

/// One request to a datanode. Times count from the start of the round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Operation {
    /// A time before the request was sent.
    pub start: Duration,
    /// A time after the response arrived, or the client gave up.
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
