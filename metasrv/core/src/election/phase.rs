//! The phases of the election state machine. Each phase owns its data, which is dropped when the phase ends.

use std::sync::Arc;

use super::events::{LeaseId, Leave};
use crate::id::Fence;
use crate::lease::LeadershipLease;
use crate::time::BootTime;

/// The latest confirmations that the election lease and key still exist, dated by the send time of each
/// request.
#[derive(Clone, Copy, Debug)]
pub struct Evidence {
    /// Send time of the last keep-alive that was confirmed.
    pub kept_alive: BootTime,
    /// Send time of the last linearizable read that returned the election key with the expected create
    /// revision.
    pub read: BootTime,
}

/// The phase of an election attempt. Raising, Leading and HandingOver hold the same data, and are
/// distinguished by [`Serving`].
#[derive(Debug)]
pub enum Phase {
    /// Waiting between two election attempts.
    Idle {
        /// Time at which the next attempt starts.
        retry_at: BootTime,
    },
    /// Waiting for etcd to grant a lease.
    Granting {
        /// Send time of the lease request. The TTL counts from this time.
        asked_at: BootTime,
    },
    /// Waiting in the election queue.
    Campaigning {
        /// The etcd lease of this election attempt.
        lease: LeaseId,
        /// Send time of the last confirmed keep-alive.
        kept_alive: BootTime,
    },
    /// etcd reported a win, which a read of the election key must still confirm.
    ReadingBack {
        /// The etcd lease of this election attempt.
        lease: LeaseId,
        /// The election key that won, and its create revision.
        fence: Fence,
        /// Send time of the last confirmed keep-alive.
        kept_alive: BootTime,
    },
    /// The election was won, and a read of the election key confirmed the win.
    Serving {
        /// The etcd lease of this election attempt.
        lease: LeaseId,
        /// The election key that won, and its create revision.
        fence: Fence,
        /// The leadership deadline, shared with every task that acts as leader.
        leadership: Arc<LeadershipLease>,
        /// The confirmations from which the leadership deadline is computed.
        evidence: Evidence,
        /// Whether the replica is raising the term, leading or handing over.
        serving: Serving,
    },
    /// The replica has left the election permanently.
    Stopped,
}

/// The stage of a replica that has won the election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Serving {
    /// The transaction that raises the term is in flight.
    Raising,
    /// The replica is serving as leader.
    Leading,
    /// The leader was requested to leave and is handing over.
    HandingOver(Leave),
}
