//! Snapshots of the election state machine for the model checker, which copies, compares and ages them.
//!
//! The model keeps `now` constant, and advances time by moving all timestamps back. Snapshots omit the
//! back-off: safety does not depend on it, and the model may delay any step.

use std::sync::Arc;
use std::time::Duration;

use super::back_off::BackOff;
use super::events::{Attempt, LeaseId, Leave, Vitals};
use super::fitness::Fitness;
use super::phase::{Evidence, Phase, Serving};
use super::{Election, LeadershipLease, Timing, timing};
use crate::id::Fence;
use crate::time::BootTime;

/// The state of an [`Election`] as a plain value. Elections with equal snapshots behave identically, apart
/// from back-off.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ElectionSnapshot {
    /// Sequence number of the current election attempt.
    pub attempt: u64,
    /// Current phase of the election.
    pub stands: PhaseSnapshot,
    ttl: Duration,
    next_call_at: BootTime,
    proved_at: Option<BootTime>,
    unproved_since: BootTime,
    rivals: Option<bool>,
}

/// An election phase as a plain value. A fence is represented by its create revision.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[allow(missing_docs)] // The variants and fields mirror `Phase`, which documents them.
pub enum PhaseSnapshot {
    Idle {
        retry_at: BootTime,
    },
    Granting {
        asked_at: BootTime,
    },
    Campaigning {
        lease: i64,
        kept_alive: BootTime,
    },
    ReadingBack {
        lease: i64,
        fence: i64,
        kept_alive: BootTime,
    },
    Serving {
        lease: i64,
        fence: i64,
        /// The leadership deadline, or zero once leadership has ended.
        until: BootTime,
        kept_alive: BootTime,
        read: BootTime,
        /// Whether the term has been raised, so that the replica acts as leader.
        leads: bool,
        hands_over: bool,
    },
    Stopped,
}

impl ElectionSnapshot {
    /// Returns the snapshot after `by` has elapsed, by moving all timestamps back. Past events are clamped to
    /// `oldest`, and deadlines to `now`.
    pub fn aged(self, by: Duration, oldest: BootTime, now: BootTime) -> ElectionSnapshot {
        let past = |at: BootTime| at.before(by).max(oldest);
        let due = |at: BootTime| if at == BootTime::MAX { at } else { at.before(by).max(now) };
        let stands = match self.stands {
            PhaseSnapshot::Idle { retry_at } => PhaseSnapshot::Idle { retry_at: due(retry_at) },
            PhaseSnapshot::Granting { asked_at } => PhaseSnapshot::Granting { asked_at: past(asked_at) },
            PhaseSnapshot::Campaigning { lease, kept_alive } => {
                PhaseSnapshot::Campaigning { lease, kept_alive: past(kept_alive) }
            }
            PhaseSnapshot::ReadingBack { lease, fence, kept_alive } => {
                PhaseSnapshot::ReadingBack { lease, fence, kept_alive: past(kept_alive) }
            }
            PhaseSnapshot::Serving { lease, fence, until, kept_alive, read, leads, hands_over } => {
                PhaseSnapshot::Serving {
                    lease,
                    fence,
                    until: if until == BootTime::ZERO { until } else { due(until) },
                    kept_alive: past(kept_alive),
                    read: past(read),
                    leads,
                    hands_over,
                }
            }
            PhaseSnapshot::Stopped => PhaseSnapshot::Stopped,
        };
        let (proved_at, unproved_since) = (self.proved_at.map(past), past(self.unproved_since));
        ElectionSnapshot { stands, next_call_at: due(self.next_call_at), proved_at, unproved_since, ..self }
    }

    /// Returns whether the replica acts as leader at `now`.
    pub fn leads(&self, now: BootTime) -> bool {
        matches!(self.stands, PhaseSnapshot::Serving { until, leads: true, .. } if now < until)
    }
}

impl Election {
    /// Returns a snapshot of the election's current state.
    pub fn snapshot(&self) -> ElectionSnapshot {
        let stands = match &self.phase {
            Phase::Idle { retry_at } => PhaseSnapshot::Idle { retry_at: *retry_at },
            Phase::Granting { asked_at } => PhaseSnapshot::Granting { asked_at: *asked_at },
            Phase::Campaigning { lease, kept_alive } => {
                PhaseSnapshot::Campaigning { lease: lease.0, kept_alive: *kept_alive }
            }
            Phase::ReadingBack { lease, fence, kept_alive } => PhaseSnapshot::ReadingBack {
                lease: lease.0,
                fence: fence.create_revision,
                kept_alive: *kept_alive,
            },
            Phase::Serving { lease, fence, leadership, evidence, serving } => PhaseSnapshot::Serving {
                lease: lease.0,
                fence: fence.create_revision,
                until: leadership.until(),
                kept_alive: evidence.kept_alive,
                read: evidence.read,
                leads: *serving != Serving::Raising,
                hands_over: matches!(serving, Serving::HandingOver(_)),
            },
            Phase::Stopped => PhaseSnapshot::Stopped,
        };
        let Vitals { proved_at, rivals } = self.fitness.vitals();
        let (attempt, ttl, next_call_at) = (self.attempt.0, self.ttl, self.next_call_at);
        let unproved_since = self.fitness.unproved_since();
        ElectionSnapshot { attempt, stands, ttl, next_call_at, proved_at, unproved_since, rivals }
    }

    /// Rebuilds an election from a snapshot. A hand-over in progress is restored as [`Leave::Transfer`].
    pub fn from_snapshot(seen: &ElectionSnapshot, timing: Timing) -> Election {
        let phase = match seen.stands {
            PhaseSnapshot::Idle { retry_at } => Phase::Idle { retry_at },
            PhaseSnapshot::Granting { asked_at } => Phase::Granting { asked_at },
            PhaseSnapshot::Campaigning { lease, kept_alive } => {
                Phase::Campaigning { lease: LeaseId(lease), kept_alive }
            }
            PhaseSnapshot::ReadingBack { lease, fence, kept_alive } => {
                Phase::ReadingBack { lease: LeaseId(lease), fence: fence_of(fence), kept_alive }
            }
            PhaseSnapshot::Serving { lease, fence, until, kept_alive, read, leads, hands_over } => {
                Phase::Serving {
                    lease: LeaseId(lease),
                    fence: fence_of(fence),
                    leadership: Arc::new(leadership_until(until, seen.ttl)),
                    evidence: Evidence { kept_alive, read },
                    serving: match (leads, hands_over) {
                        (_, true) => Serving::HandingOver(Leave::Transfer),
                        (true, false) => Serving::Leading,
                        (false, false) => Serving::Raising,
                    },
                }
            }
            PhaseSnapshot::Stopped => Phase::Stopped,
        };
        let mut fitness = Fitness::new(timing.keep_alive_interval(), seen.unproved_since);
        fitness.update(Vitals { proved_at: seen.proved_at, rivals: seen.rivals });
        Election {
            timing,
            attempt: Attempt(seen.attempt),
            ttl: seen.ttl,
            phase,
            next_call_at: seen.next_call_at,
            back_off: BackOff::new(0),
            fitness,
        }
    }
}

fn fence_of(create_revision: i64) -> Fence {
    Fence { key: String::new(), create_revision }
}

fn leadership_until(until: BootTime, ttl: Duration) -> LeadershipLease {
    let lease = LeadershipLease::new(until.before(timing::leadership(ttl)), ttl);
    if until == BootTime::ZERO {
        lease.end();
    }
    lease
}
