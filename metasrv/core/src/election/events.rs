//! The inputs and outputs of the election state machine.

use std::sync::Arc;
use std::time::Duration;

use crate::id::{Fence, Term};
use crate::lease::LeadershipLease;
use crate::time::BootTime;

/// Sequence number of an attempt to become leader. Replies that belong to an earlier attempt are ignored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Attempt(pub u64);

/// The id of an etcd lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseId(pub i64);

/// An input to the election state machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// Time has passed, and timers may be due.
    Tick,
    /// The latest self-probe result and state of the election queue.
    Vitals(Vitals),
    /// etcd granted the lease for this attempt, with the given TTL.
    Granted(Attempt, LeaseId, Duration),
    /// The lease request failed or its outcome is unknown. A lease granted anyway has no key, and expires by
    /// itself.
    GrantFailed(Attempt),
    /// etcd answered the keep-alive that was sent at the given time.
    KeptAlive(Attempt, BootTime, LeaseSeen),
    /// The campaign was won. The evidence is the campaign's reply, a read of the queue, or a term that the
    /// predecessor wrote into this replica's election key.
    Campaigned(Attempt, Fence),
    /// The campaign call ended without reporting a win. The campaign may still have been won.
    CampaignFailed(Attempt),
    /// The result of a linearizable read of this replica's election key, sent at the given time.
    Read(Attempt, BootTime, KeySeen),
    /// The first fenced transaction of the new term has committed.
    TermRaised(Attempt, Term),
    /// The transaction that raises the term failed, or its outcome is unknown.
    TermNotRaised(Attempt),
    /// The store rejected a fenced write because the election key is gone.
    FenceLost(Attempt),
    /// A background task that the leader depends on has died.
    TaskDied(Attempt),
    /// The replica is requested to give up leadership or its place in the election queue.
    Leave(Leave),
    /// The caller has completed the hand-over: it stopped granting leases, drained and resigned.
    HandedOver(Attempt),
}

/// The health inputs that decide whether a replica may keep its election lease alive.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Vitals {
    /// Time of the last reply to a probe heartbeat sent through this replica's own listener. While the
    /// replica leads, only a reply given as leader counts. Under a backlog, progress through it counts too.
    pub proved_at: Option<BootTime>,
    /// Whether other candidates are in the election queue. `None` if the queue has not been read yet.
    pub rivals: Option<bool>,
}

/// The state of the election lease according to a keep-alive reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseSeen {
    /// The lease was extended by another TTL.
    Alive,
    /// The lease has expired or was revoked.
    Gone,
}

/// The result of reading this replica's election key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeySeen {
    /// The key exists with the expected create revision.
    Ours,
    /// The key is missing or has a different create revision.
    NotOurs,
}

impl KeySeen {
    /// Compares the create revision that was read with the one in `fence`. `None` means that the key is
    /// missing.
    pub fn from_revision(fence: &Fence, create_revision: Option<i64>) -> KeySeen {
        if create_revision == Some(fence.create_revision) { KeySeen::Ours } else { KeySeen::NotOurs }
    }
}

/// The kind of request to give up leadership or candidacy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Leave {
    /// Hand leadership to another replica, then rejoin the election queue.
    Transfer,
    /// Move to the end of the election queue, so that another candidate comes first. A leader ignores this
    /// request.
    Yield,
    /// Leave the election permanently, because the replica is shutting down.
    Shutdown,
}

/// An action that the election state machine requires its caller to perform.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Request an etcd lease, and report `Granted` or `GrantFailed`.
    Grant(Attempt),
    /// Send one keep-alive, with its own timeout. Report no event if there is no reply.
    KeepAlive(Attempt, LeaseId),
    /// Report that a keep-alive was skipped because the self-probe is failing. The lease expires if this
    /// continues.
    SkipKeepAlive(Attempt),
    /// Campaign until the attempt is released, and report `Campaigned` or `CampaignFailed`.
    Campaign(Attempt, LeaseId),
    /// Read the election queue linearizably, and report `Campaigned` only if this replica's key is the
    /// oldest. The read is needed because a campaign waiting on a partitioned etcd member is never notified
    /// of its win.
    ReadQueue(Attempt, LeaseId),
    /// Read this replica's election key linearizably. Report no event if there is no reply.
    Read(Attempt, Fence),
    /// Run the first fenced transaction of the term, and report `TermRaised` or `TermNotRaised`.
    RaiseTerm(Attempt, Fence, Arc<LeadershipLease>),
    /// Start serving as leader of the given term. Waits for older leases count from the given time, at which
    /// the election key was read back.
    Lead(Attempt, Term, BootTime),
    /// Drop all leader-only state. Leadership has ended, and no lease has been granted since.
    StepDown(Attempt, StepDown),
    /// Stop granting leases, drain and resign, then report `HandedOver`.
    HandOver(Attempt),
    /// Cancel the attempt's campaign and revoke its lease, retrying until etcd confirms that the lease is
    /// gone.
    Release(Attempt, LeaseId),
    /// The election has stopped, and this replica will not lead again.
    Stopped,
}

/// The reason a leader stepped down involuntarily.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepDown {
    /// The leadership deadline passed without a renewal.
    DeadlinePassed,
    /// etcd reported that the election lease no longer exists.
    LeaseGone,
    /// The election key is gone, or the store rejected a fenced write.
    FenceLost,
    /// The transaction that raises the term did not succeed.
    TermNotRaised,
    /// A background task that the leader depends on has died.
    TaskDied,
    /// The leader's self-probe has failed for too long, and other candidates are available.
    Unproved,
}

impl StepDown {
    /// Returns the name of the reason, as used in logs and metrics.
    pub fn name(self) -> &'static str {
        match self {
            StepDown::DeadlinePassed => "deadline_passed",
            StepDown::LeaseGone => "lease_gone",
            StepDown::FenceLost => "fence_lost",
            StepDown::TermNotRaised => "term_not_raised",
            StepDown::TaskDied => "task_died",
            StepDown::Unproved => "unproved",
        }
    }
}
