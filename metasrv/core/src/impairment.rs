//! Gray failures: datanodes that send heartbeats, but cannot write or cannot be reached.
//!
//! [`Vitals`] holds the evidence about one datanode. Five failed storage checks in a row make it *impaired*, as
//! do five failed probes of a port that has worked. [`Guards`] decides whether its regions may leave, and
//! [`crate::failover::plan_evacuation`] plans their failovers.
//!
//! Stuck writes are only reported. If a storage is down for all, an idle datanode has none, and would attract
//! every region.

mod guards;

use std::time::Duration;

pub use guards::{Decision, Guards, Hold, Member, Outage};

use crate::guard::{Rule, holds};
use crate::placement::Exclusion;
use crate::time::BootTime;

/// Number of consecutive failures that make a datanode impaired, and of passes that make it a target.
pub const DECISIVE_RUN: u32 = 5;

/// Time for which an impaired datanode must pass its checks before it receives regions again.
pub const PROBATION: Duration = Duration::from_secs(60);

/// Time after the start of a fault from which a pass on another datanode shows that the fault is not shared.
/// Covers the delay of the heartbeats that carry both times.
const FRESHNESS_MARGIN: Duration = Duration::from_secs(1);

/// Whether a datanode may receive regions, judged by its storage checks and its port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
#[non_exhaustive]
pub enum Fitness {
    /// No fault is known.
    #[default]
    Sound,
    /// The datanode was impaired, and has not passed its checks for [`PROBATION`] yet.
    Probation,
    /// The datanode is impaired, because the leader cannot connect to its port any more.
    Unreachable,
    /// The datanode is impaired, because its storage checks fail.
    Impaired,
}

impl Fitness {
    /// Returns the stable name of the state.
    pub fn name(self) -> &'static str {
        match self {
            Fitness::Sound => "sound",
            Fitness::Probation => "probation",
            Fitness::Unreachable | Fitness::Impaired => "impaired",
        }
    }

    /// Returns the placement rule that excludes a datanode in this state.
    pub fn exclusion(self) -> Option<Exclusion> {
        match self {
            Fitness::Sound => None,
            Fitness::Probation => Some(Exclusion::Probation),
            Fitness::Unreachable | Fitness::Impaired => Some(Exclusion::Impaired),
        }
    }
}

/// A run of storage checks or port probes with the same result. Times are on the leader's clock.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Run {
    /// Whether the checks failed.
    pub failed: bool,
    /// Number of checks. 0 before the first one has ended.
    pub count: u32,
    /// When the first check began.
    pub since: BootTime,
    /// When the latest check began.
    pub latest: BootTime,
}

impl Run {
    const NONE: Run = Run { failed: false, count: 0, since: BootTime::ZERO, latest: BootTime::ZERO };

    /// Creates a run of `count` checks.
    pub fn new(failed: bool, count: u32, since: BootTime, latest: BootTime) -> Run {
        Run { failed, count, since, latest }
    }

    fn failures(&self) -> u32 {
        if self.failed { self.count } else { 0 }
    }
}

/// The evidence that makes a datanode impaired.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Fault {
    /// Whether the port is dead. Otherwise the storage checks fail.
    pub is_port: bool,
    /// When the first failed check or probe began.
    pub since: BootTime,
    /// When the latest failed check or probe began.
    pub latest: BootTime,
}

/// The storage checks and port probes of one datanode.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Vitals {
    /// `None` if the datanode's process does not check its storage.
    checks: Option<Run>,
    /// Whether one of the last five checks failed.
    has_failed_check: bool,
    probes: Run,
    /// Whether this leader has connected to the port of the current process.
    port_has_worked: bool,
    /// When the datanode became impaired. Cleared at the end of its probation.
    impaired_at: Option<BootTime>,
    /// When the last failed probe of a port that has worked began.
    port_failed_at: BootTime,
}

impl Vitals {
    /// The state of a datanode about which nothing is known.
    pub const UNKNOWN: Vitals = Vitals {
        checks: None,
        has_failed_check: false,
        probes: Run::NONE,
        port_has_worked: false,
        impaired_at: None,
        port_failed_at: BootTime::ZERO,
    };

    /// Records the storage checks in a heartbeat.
    pub fn record_checks(&mut self, checks: Option<Run>, now: BootTime) {
        self.checks = checks;
        self.has_failed_check = checks
            .is_some_and(|run| run.failures() > 0 || (self.has_failed_check && run.count < DECISIVE_RUN));
        self.update_probation(now);
    }

    /// Records the result of a port probe that began at `at`.
    pub fn record_probe(&mut self, failed: bool, at: BootTime) {
        let continues = self.probes.count > 0 && self.probes.failed == failed;
        self.probes = match continues {
            true => Run { count: self.probes.count.saturating_add(1), latest: at, ..self.probes },
            false => Run::new(failed, 1, at, at),
        };
        self.port_has_worked |= !failed;
        if failed && self.port_has_worked {
            self.port_failed_at = at;
        }
        self.update_probation(at);
    }

    /// Forgets the evidence about the previous process. A restart does not end a probation.
    pub fn record_restart(&mut self) {
        let checks = self.checks.map(|_| Run::NONE);
        *self = Vitals { checks, impaired_at: self.impaired_at, ..Vitals::UNKNOWN };
    }

    /// Ends the probation if the datanode became impaired at or after `since`, and is no longer failing. An
    /// outage of the whole storage says nothing against one datanode.
    pub fn excuse(&mut self, since: BootTime) {
        if !self.is_failing() && self.impaired_at >= Some(since) {
            self.impaired_at = None;
        }
    }

    /// Returns the latest run of storage checks, or `None` if the datanode does not check its storage.
    pub fn checks(&self) -> Option<Run> {
        self.checks
    }

    /// Returns the latest run of port probes.
    pub fn probes(&self) -> Run {
        self.probes
    }

    /// Returns whether this leader has connected to the port of the datanode's current process.
    pub fn port_has_worked(&self) -> bool {
        self.port_has_worked
    }

    /// Returns the evidence that clients cannot write to the datanode, if it is decisive.
    pub fn fault(&self) -> Option<Fault> {
        let storage = self.checks.filter(|run| run.failures() >= DECISIVE_RUN);
        let Run { since, latest, .. } =
            storage.or((self.port_failures() >= DECISIVE_RUN).then_some(self.probes))?;
        Some(Fault { is_port: storage.is_none(), since, latest })
    }

    /// Returns whether the datanode may receive regions. A datanode without storage checks always may, so that
    /// programs written for earlier versions behave as before.
    pub fn fitness(&self) -> Fitness {
        match self.fault() {
            _ if self.checks.is_none() => Fitness::Sound,
            Some(Fault { is_port: true, .. }) => Fitness::Unreachable,
            Some(_) => Fitness::Impaired,
            None if holds(Rule::ProbationHolds, self.impaired_at.is_none()) => Fitness::Sound,
            None => Fitness::Probation,
        }
    }

    /// Returns whether one of the last five storage checks failed.
    pub fn has_failed_check(&self) -> bool {
        self.has_failed_check
    }

    /// Returns whether a recent storage check failed, or two probes of a port that has worked. One probe may
    /// fail because the leader is busy.
    pub fn is_failing(&self) -> bool {
        self.has_failed_check || self.port_failures() > 1
    }

    /// Returns whether the datanode has shown, since `fault` began on another datanode, that it does not share
    /// that fault.
    pub fn is_free_of(&self, fault: Fault) -> bool {
        let Some(checks) = self.checks.filter(|run| !run.failed && run.count >= DECISIVE_RUN) else {
            return false;
        };
        let evidence = if fault.is_port { self.probes } else { checks };
        // Ports are probed rarely. A pass after the latest failure may only show that the leader's network is back.
        let is_concurrent = !fault.is_port || evidence.latest <= fault.latest;
        !self.is_failing()
            && !evidence.failed
            && evidence.latest >= fault.since + FRESHNESS_MARGIN
            && is_concurrent
    }

    fn port_failures(&self) -> u32 {
        if self.port_has_worked { self.probes.failures() } else { 0 }
    }

    fn update_probation(&mut self, now: BootTime) {
        let has_passed = |run: Run| {
            !run.failed && run.count > 0 && now.since(run.since.max(self.port_failed_at)) >= PROBATION
        };
        if self.checks.is_some() && self.fault().is_some() {
            self.impaired_at.get_or_insert(now);
        } else if self.checks.is_none_or(has_passed) {
            self.impaired_at = None;
        }
    }
}

#[cfg(test)]
mod tests;
