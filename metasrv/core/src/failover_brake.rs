//! The failover brake, a circuit breaker that pauses automatic failovers.
//!
//! If many nodes appear dead at once, the leader or its network is the more likely fault, and moving all
//! their regions is worse than waiting. The brake engages when too many nodes are silent, after a stall of
//! the leader, or on an operator's command. It releases after few nodes have been silent for a while,
//! or on command. The brake affects only availability: [`crate::failover`] decides when a failover is safe.
//!
//! | first matching condition | decision |
//! | --- | --- |
//! | an operator's pause is in effect | pause: [`PauseReason::Operator`] |
//! | an operator's resume is in effect | proceed, ignoring the rows below |
//! | the share of silent nodes exceeds the limit | pause: [`PauseReason::TooManySilent`] |
//! | that share has dropped again, but only recently | pause: [`PauseReason::CalmingDown`] |
//! | the leader stalled, or was behind its input, recently | proceed only for nodes proved dead: [`PauseReason::Stalled`] |
//! | the same, a little earlier, and nodes whose leases expired are still returning | as above |
//! | otherwise | proceed, up to the concurrency limit |

use std::fmt;
use std::time::Duration;

use crate::detector::{Health, Stall};
use crate::guard::Rule;
use crate::incarnation::Holds;
use crate::time::BootTime;

/// Time for which the pause after a stall lasts beyond the return of an absent node.
const RETURN_HOLD: Duration = Duration::from_secs(3);

/// Time after a stall at which returning nodes no longer prolong the pause.
const MAX_STALL_HOLD: Duration = Duration::from_secs(30);

/// Thresholds of the failover brake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Failovers pause when more than this percentage of nodes is silent. A single silent node never pauses
    /// them, and 100 disables the check.
    pub stop_percent: u32,
    /// Failovers resume once at most this percentage of nodes (or a single node) has been silent for `calm`.
    /// Capped at `stop_percent`.
    pub resume_percent: u32,
    /// Time for which the silent share must stay within `resume_percent` before failovers resume.
    pub calm: Duration,
    /// Minimum length of a control loop stall that pauses failovers.
    pub stall: Duration,
    /// Time for which failovers stay paused after a stall ends, so that every node can send a heartbeat
    /// again.
    pub stall_hold: Duration,
    /// Maximum number of regions that are failed over concurrently.
    pub at_once: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            // Two silent nodes of six (a host or a rack) are still failed over. Two of five, or half of a
            // larger cluster, are not.
            stop_percent: 35,
            resume_percent: 25,
            // Two leases, so that a node that returns and drops out again is counted both times. On a flaky
            // network, this prevents failovers in a brief moment when few nodes are silent.
            calm: Duration::from_secs(10),
            stall: Duration::from_millis(500),
            // One lease: heartbeats sent during the stall must still be read, and nodes that disconnected
            // need time to reconnect.
            stall_hold: Duration::from_secs(5),
            // Enough for all regions of a typical node. That is four etcd transactions of 128 operations,
            // which take a few milliseconds.
            at_once: 512,
        }
    }
}

/// Counts of all datanodes and of the silent ones, as input to the failover brake.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct FleetHealth {
    /// Number of datanodes, excluding silent ones without regions.
    pub nodes: usize,
    /// Number of counted datanodes that are suspect or lost.
    pub silent: usize,
}

impl FleetHealth {
    /// Adds one node to the counts.
    ///
    /// A silent node without regions, such as one drained for a restart, is skipped. It has nothing to fail
    /// over, so pausing because of it would protect nothing.
    pub fn count(&mut self, health: &Health, holds: Holds) {
        let silent = match (health, holds) {
            (Health::Alive, _) => 0,
            (Health::Suspect { .. } | Health::Lost { .. }, Holds::Nothing) => return,
            (Health::Suspect { .. } | Health::Lost { .. }, Holds::Regions) => 1,
        };
        self.nodes = self.nodes.saturating_add(1);
        self.silent = self.silent.saturating_add(silent);
    }

    /// Returns `percent` of the node count, rounded down, but at least one.
    fn allowed(&self, percent: u32) -> usize {
        let percent = usize::try_from(percent).unwrap_or(usize::MAX);
        (self.nodes.saturating_mul(percent) / 100).max(1)
    }
}

/// A circuit breaker that pauses automatic failovers when too many nodes are silent, after a leader stall, or
/// on an operator's command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailoverBrake {
    limits: Limits,
    engaged: Option<Engaged>,
    stalled: Option<Stalled>,
    /// The latest number passed to [`FailoverBrake::observe_absent`].
    absent: usize,
    operator_override: Option<OperatorOverride>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Engaged {
    since: BootTime,
    health: FleetHealth,
    /// Time since which the number of silent nodes has stayed within the resume threshold.
    calm_since: Option<BootTime>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Stalled {
    late: Duration,
    ended_at: BootTime,
    until: BootTime,
}

/// An operator's latest pause or resume command. The command has no effect after `until`.
#[derive(Clone, PartialEq, Eq, Debug)]
enum OperatorOverride {
    Pause { until: BootTime, reason: String },
    Resume { until: BootTime },
}

/// The failover brake's decision whether automatic failovers may start.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BrakeDecision {
    /// Automatic failovers may start.
    Proceed {
        /// Maximum number of additional region failovers that may start.
        at_most: usize,
    },
    /// Failovers may start only for nodes reaped by their supervisor and for regions a node cannot serve. A
    /// leader stall can hide heartbeats, but does not affect that evidence.
    ReapedOnly {
        /// Maximum number of additional region failovers that may start.
        at_most: usize,
        /// The reason all other failovers are paused.
        why: PauseReason,
    },
    /// No automatic failover may start.
    Paused {
        /// The reason failovers are paused.
        why: PauseReason,
    },
}

/// The reason automatic failovers are paused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PauseReason {
    /// An operator paused failovers.
    Operator {
        /// Time at which the pause expires.
        until: BootTime,
        /// The explanation that the operator gave for the pause.
        reason: String,
    },
    /// The leader stalled or was behind its input, so missing heartbeats are not evidence of a failure.
    Stalled {
        /// Length of the control loop's stall.
        late: Duration,
        /// Time at which the pause expires.
        until: BootTime,
    },
    /// More nodes are silent than could plausibly have failed at once.
    TooManySilent {
        /// Latest counts of all and of silent datanodes.
        health: FleetHealth,
        /// Maximum number of silent nodes at which failovers can resume.
        allowed: usize,
        /// Time at which the brake engaged.
        since: BootTime,
    },
    /// The number of silent nodes has dropped below the threshold, but too recently for failovers to resume.
    CalmingDown {
        /// Latest counts of all and of silent datanodes.
        health: FleetHealth,
        /// Time at which failovers resume, unless more nodes fall silent.
        until: BootTime,
    },
}

impl FailoverBrake {
    /// Creates a brake that is not engaged.
    pub fn new(limits: Limits) -> FailoverBrake {
        FailoverBrake { limits, engaged: None, stalled: None, absent: 0, operator_override: None }
    }

    /// Returns whether these counts engage the brake.
    pub fn is_engaged_by(&self, health: FleetHealth) -> bool {
        health.silent > health.allowed(self.limits.stop_percent)
    }

    /// Updates the brake with the latest node counts. Call this on every tick of the control loop.
    pub fn observe(&mut self, health: FleetHealth, now: BootTime) {
        if self.is_engaged_by(health) {
            let since = self.engaged.map_or(now, |engaged| engaged.since);
            self.engaged = Some(Engaged { since, health, calm_since: None });
            return;
        }
        let Some(mut engaged) = self.engaged else { return };
        engaged.health = health;
        engaged.calm_since =
            if self.is_calm(health) { Some(engaged.calm_since.unwrap_or(now)) } else { None };
        let calm = engaged.calm_since.is_some_and(|since| now.since(since) >= self.limits.calm);
        self.engaged = (!calm).then_some(engaged);
    }

    /// Records a stall of the control loop. Stalls shorter than [`Limits::stall`] are ignored.
    pub fn stalled(&mut self, stall: Stall) {
        if stall.late < self.limits.stall {
            return;
        }
        let Stall { late, ended_at } = stall;
        self.stalled = Some(Stalled { late, ended_at, until: ended_at + self.limits.stall_hold });
    }

    /// Records the number of [absent](crate::detector::Heartbeats::is_absent) nodes. While it falls, the pause after
    /// a stall goes on: the nodes may lack CPU time too, and reconnect one after another.
    pub fn observe_absent(&mut self, absent: usize, now: BootTime) {
        let has_fallen = absent < std::mem::replace(&mut self.absent, absent);
        let Some(stalled) = self.stalled.as_mut().filter(|stalled| now < stalled.until) else { return };
        if has_fallen && Rule::ReturnsProlongPause.is_enabled() {
            stalled.until = stalled.until.max((now + RETURN_HOLD).min(stalled.ended_at + MAX_STALL_HOLD));
        }
    }

    /// Pauses failovers until `until` on an operator's command, replacing any earlier command.
    pub fn pause(&mut self, until: BootTime, reason: String) {
        self.operator_override = Some(OperatorOverride::Pause { until, reason });
    }

    /// Ends an operator's pause, and allows failovers until `until` even if the brake is engaged. If `until`
    /// has passed, this only ends the pause.
    pub fn resume(&mut self, until: BootTime) {
        self.operator_override = Some(OperatorOverride::Resume { until });
    }

    /// Returns whether failovers may start at `now`, given that `in_flight` regions are already being failed
    /// over.
    pub fn verdict(&self, in_flight: usize, now: BootTime) -> BrakeDecision {
        let at_most = self.limits.at_once.saturating_sub(in_flight);
        match self.pause_reason(now) {
            Some(why @ PauseReason::Stalled { .. }) => BrakeDecision::ReapedOnly { at_most, why },
            Some(why) => BrakeDecision::Paused { why },
            None => BrakeDecision::Proceed { at_most },
        }
    }

    fn pause_reason(&self, now: BootTime) -> Option<PauseReason> {
        match &self.operator_override {
            Some(OperatorOverride::Pause { until, reason }) if now < *until => {
                return Some(PauseReason::Operator { until: *until, reason: reason.clone() });
            }
            Some(OperatorOverride::Resume { until }) if now < *until => return None,
            _ => {}
        }
        if let Some(Engaged { since, health, calm_since }) = self.engaged {
            return Some(match calm_since {
                None => PauseReason::TooManySilent { health, allowed: self.resume_threshold(health), since },
                Some(calm_since) => PauseReason::CalmingDown { health, until: calm_since + self.limits.calm },
            });
        }
        let Stalled { late, until, .. } = self.stalled.filter(|stalled| now < stalled.until)?;
        Some(PauseReason::Stalled { late, until })
    }

    /// Returns whether few enough nodes are silent for the brake to release.
    pub(crate) fn is_calm(&self, health: FleetHealth) -> bool {
        health.silent <= self.resume_threshold(health)
    }

    /// Releases the brake without waiting for [`Limits::calm`].
    pub(crate) fn release(&mut self) {
        self.engaged = None;
    }

    pub(crate) fn is_engaged(&self) -> bool {
        self.engaged.is_some()
    }

    /// Returns a brake with the operator's command and the stall of this one, and the counts of `counting`.
    pub(crate) fn with_counts_of(&self, counting: &FailoverBrake) -> FailoverBrake {
        FailoverBrake { engaged: counting.engaged, ..self.clone() }
    }

    fn resume_threshold(&self, health: FleetHealth) -> usize {
        health.allowed(self.limits.resume_percent.min(self.limits.stop_percent))
    }
}

impl PauseReason {
    /// Formats the reason as a sentence, with times relative to `now`.
    pub fn describe(&self, now: BootTime) -> impl fmt::Display + '_ {
        PauseReasonDisplay { hold: self, now }
    }
}

struct PauseReasonDisplay<'a> {
    hold: &'a PauseReason,
    now: BootTime,
}

impl fmt::Display for PauseReasonDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let left = |until: BootTime| until.since(self.now).as_secs_f64();
        match self.hold {
            PauseReason::Operator { until, reason } => {
                let separator = if reason.is_empty() { "" } else { ": " };
                write!(f, "paused by an operator for another {:.1} s{separator}{reason}", left(*until))
            }
            PauseReason::Stalled { late, until } => write!(
                f,
                "the leader stalled for {:.1} s and may have missed heartbeats, so it waits another {:.1} s",
                late.as_secs_f64(),
                left(*until),
            ),
            PauseReason::TooManySilent { health, allowed, .. } => write!(
                f,
                "{} of {} datanodes went silent together, which suggests a network fault. The brake releases when \
                 at most {allowed} {} silent",
                health.silent,
                health.nodes,
                if *allowed == 1 { "is" } else { "are" },
            ),
            PauseReason::CalmingDown { health, until } => {
                f.write_str("many datanodes went silent together. ")?;
                match health.silent {
                    0 => f.write_str("None is")?,
                    1 => f.write_str("Only 1 is")?,
                    silent => write!(f, "Only {silent} of {} are", health.nodes)?,
                }
                write!(f, " silent now, so the brake releases in {:.1} s", left(*until))
            }
        }
    }
}

#[cfg(test)]
mod tests;
