//! Gray failures: datanodes that send heartbeats, but cannot write or cannot be reached.
//!
//! [`Vitals`] holds the evidence about one datanode, and [`Vitals::can_serve`] judges it for placement, readiness
//! and the verdict. Five failed storage checks in a row make a datanode *impaired*, as do five failed probes of
//! its port, or failing requests in most of its regions. [`Guards`] decides whether its regions may leave, and
//! [`crate::failover::plan_evacuation`] plans their failovers.
//!
//! A sidecar runs no storage checks. Its [`Calls`] take their place.
//!
//! Stuck writes are only reported. If a storage is down for all, an idle datanode has none, and would attract
//! every region.

mod calls;
mod guards;

use std::time::Duration;

pub use calls::Calls;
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

/// Time for which a successful request shows that clients reach a port, although the leader does not.
const SUCCESS_LIFETIME: Duration = Duration::from_secs(10);

/// Whether a datanode's process can serve clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Service {
    /// All evidence that the leader can get is positive.
    Works,
    /// The latest storage check has not passed.
    StorageUnproven,
    /// The latest probe has not reached the port.
    PortUnproven,
    /// The evidence against the datanode is decisive.
    Fails(Fault),
}

/// Summary of the leader's port probes across one cluster. It decides what a failed probe means, because a
/// firewall may block the leader alone.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct PortSurvey {
    /// Whether the latest probe of some live datanode has passed.
    pub reaches_a_port: bool,
    /// Whether this or an earlier leader has reached some port.
    pub has_reached_a_port: bool,
    /// Whether clients' requests succeed on a datanode whose probes fail.
    pub sees_requests: bool,
}

impl PortSurvey {
    /// Adds one datanode. `is_live` means that it sends heartbeats.
    pub fn add(&mut self, vitals: &Vitals, is_live: bool, now: BootTime) {
        let Run { failed, count, since, .. } = vitals.probes;
        // A heartbeat can report a success from just before the port failed.
        let is_current =
            |at: BootTime| at >= since + FRESHNESS_MARGIN * 2 && now.since(at) < SUCCESS_LIFETIME;
        self.reaches_a_port |= is_live && count > 0 && !failed;
        self.has_reached_a_port |= vitals.port_was_reached;
        self.sees_requests |= is_live && failed && vitals.succeeded_at.is_some_and(is_current);
    }

    /// Returns whether the evidence shows a firewall that blocks the leader alone.
    pub fn shows_firewall(&self) -> bool {
        !self.reaches_a_port && self.sees_requests && Rule::RequestsShowFirewall.is_enabled()
    }
}

/// Whether a datanode may receive regions, judged by its storage checks, its port and its requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
#[non_exhaustive]
pub enum Fitness {
    /// No fault is known.
    #[default]
    Sound,
    /// The datanode was impaired, and has not passed its checks for [`PROBATION`] yet.
    Probation,
    /// The datanode is impaired, because the leader cannot connect to its port.
    Unreachable,
    /// The datanode is impaired, because clients' requests fail although its storage checks pass.
    FailsRequests,
    /// The datanode is impaired, because its storage checks fail.
    Impaired,
}

impl Fitness {
    /// Returns the stable name of the state.
    pub fn name(self) -> &'static str {
        match self {
            Fitness::Sound => "sound",
            Fitness::Probation => "probation",
            Fitness::Unreachable | Fitness::FailsRequests | Fitness::Impaired => "impaired",
        }
    }

    /// Returns the placement rule that excludes a datanode in this state.
    pub fn exclusion(self) -> Option<Exclusion> {
        match self {
            Fitness::Sound => None,
            Fitness::Probation => Some(Exclusion::Probation),
            Fitness::Unreachable | Fitness::FailsRequests | Fitness::Impaired => Some(Exclusion::Impaired),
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
    /// Whether the port is dead.
    pub is_port: bool,
    /// Whether clients' requests fail. Without either flag, the storage checks fail.
    pub is_requests: bool,
    /// When the first failed check or probe began.
    pub since: BootTime,
    /// When the latest failed check or probe began.
    pub latest: BootTime,
}

/// The storage checks, port probes and requests of one datanode.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Vitals {
    /// `None` if the datanode's process does not check its storage.
    checks: Option<Run>,
    /// `None` unless the datanode is a sidecar.
    calls: Option<Calls>,
    /// Whether one of the last five checks failed.
    has_failed_check: bool,
    probes: Run,
    /// When the probe before the latest one began.
    previous_probe_at: BootTime,
    /// Whether this leader has connected to the port of the current process.
    port_has_worked: bool,
    /// Whether any leader has connected to the port of any process of this datanode.
    port_was_reached: bool,
    /// Whether the latest probe got no connection. A port whose process hangs still accepts one.
    is_port_closed: bool,
    /// Whether failed probes count against the datanode.
    port_counts: bool,
    /// The failing requests, if they fail in most regions.
    requests: Option<Run>,
    /// When a heartbeat last reported a successful request.
    succeeded_at: Option<BootTime>,
    /// When the datanode became impaired. Cleared at the end of its probation.
    impaired_at: Option<BootTime>,
    /// The latest time at which a probe or the requests counted against the datanode.
    failed_at: BootTime,
}

impl Vitals {
    /// The state of a datanode about which nothing is known.
    pub const UNKNOWN: Vitals = Vitals {
        checks: None,
        calls: None,
        has_failed_check: false,
        probes: Run::NONE,
        previous_probe_at: BootTime::ZERO,
        port_has_worked: false,
        is_port_closed: false,
        port_was_reached: false,
        port_counts: false,
        requests: None,
        succeeded_at: None,
        impaired_at: None,
        failed_at: BootTime::ZERO,
    };

    /// Records the storage checks in a heartbeat.
    pub fn record_checks(&mut self, checks: Option<Run>, now: BootTime) {
        self.checks = checks;
        self.has_failed_check = checks
            .is_some_and(|run| run.failures() > 0 || (self.has_failed_check && run.count < DECISIVE_RUN));
        self.update_probation(now);
    }

    /// Records the calls in a sidecar's heartbeat.
    pub fn record_calls(&mut self, calls: Option<Calls>) {
        self.calls = calls;
    }

    /// Returns the calls of a sidecar, or `None` for another datanode.
    pub fn calls(&self) -> Option<Calls> {
        self.calls
    }

    /// Records the result of a port probe that began at `at`.
    pub fn record_probe(&mut self, failed: bool, at: BootTime) {
        let continues = self.probes.count > 0 && self.probes.failed == failed;
        self.previous_probe_at = self.probes.latest;
        self.probes = match continues {
            true => Run { count: self.probes.count.saturating_add(1), latest: at, ..self.probes },
            false => Run::new(failed, 1, at, at),
        };
        if !failed {
            (self.port_has_worked, self.port_was_reached, self.port_counts) = (true, true, true);
        }
        self.update_probation(at);
    }

    /// Records whether the latest probe got a connection.
    pub fn record_connection(&mut self, is_connected: bool) {
        self.is_port_closed = !is_connected;
    }

    /// Decides whether the failed probes count against the datanode. `is_rejected` means that the latest probe got a
    /// connection, but no valid certificate, which no firewall explains.
    ///
    /// A datanode without storage checks need not listen at all, so only its own history counts against it.
    pub fn judge_port(&mut self, survey: PortSurvey, is_rejected: bool, now: BootTime) {
        let is_expected = match Rule::UnreachedPortCounts.is_enabled() {
            true => self.port_was_reached || (survey.has_reached_a_port && self.checks.is_some()),
            false => self.port_has_worked,
        };
        self.port_counts = is_rejected || (is_expected && !survey.shows_firewall());
        self.update_probation(now);
    }

    /// Records the requests in a heartbeat. `failing` is the number of regions in which all reads or all writes have
    /// failed since `since`, out of the datanode's `regions`.
    pub fn record_requests(
        &mut self,
        has_success: bool,
        (failing, regions): (usize, usize),
        since: BootTime,
        now: BootTime,
    ) {
        // One region's failures may be its own.
        let is_fault = failing > 1 && failing > regions / 2 && Rule::FailedRequestsImpair.is_enabled();
        self.requests = is_fault.then(|| Run::new(true, 1, since, now));
        self.succeeded_at = has_success.then_some(now).or(self.succeeded_at);
        self.update_probation(now);
    }

    /// Records that a probe for a crash has connected to the datanode's port.
    pub fn record_reached_port(&mut self) {
        self.port_was_reached = true;
    }

    /// Records that an earlier leader has reached the datanode's port.
    pub fn inherit_port(&mut self) {
        self.port_was_reached = Rule::ReachedPortsAreStored.is_enabled();
    }

    /// Forgets the evidence about the previous process. A restart does not end a probation.
    pub fn record_restart(&mut self) {
        let Vitals { impaired_at, port_was_reached, .. } = *self;
        *self = Vitals {
            checks: self.checks.map(|_| Run::NONE),
            impaired_at,
            port_was_reached,
            ..Vitals::UNKNOWN
        };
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

    /// Returns whether any leader has connected to the port of any process of this datanode.
    pub fn port_was_reached(&self) -> bool {
        self.port_was_reached
    }

    /// Judges whether the datanode can serve clients. A new process is ready only with [`Service::Works`]. Placement
    /// and the verdict act only on [`Service::Fails`], because one failed check or probe may be chance.
    pub fn can_serve(&self) -> Service {
        let fails = |Run { since, latest, .. }, is_port, is_requests| {
            Service::Fails(Fault { is_port, is_requests, since, latest })
        };
        if let Some(calls) = self.calls.filter(Calls::keep_failing) {
            return fails(calls.run, false, true);
        }
        match (self.checks, self.requests) {
            (Some(checks), _) if checks.failures() >= DECISIVE_RUN => fails(checks, false, false),
            _ if self.port_failures() >= DECISIVE_RUN => fails(self.probes, true, false),
            (_, Some(requests)) => fails(requests, false, true),
            (Some(checks), _) if checks.failed || checks.count == 0 => Service::StorageUnproven,
            _ if self.probes.count == 0 || self.port_failures() > 0 => Service::PortUnproven,
            _ => Service::Works,
        }
    }

    /// Returns the evidence that clients cannot write to the datanode, if it is decisive.
    pub fn fault(&self) -> Option<Fault> {
        if let Service::Fails(fault) = self.can_serve() { Some(fault) } else { None }
    }

    /// Returns whether the datanode may receive regions. One that reports neither checks nor calls always may,
    /// because both are optional.
    pub fn fitness(&self) -> Fitness {
        match self.fault() {
            _ if self.calls.is_some_and(|calls| calls.keep_failing()) => Fitness::FailsRequests,
            _ if self.checks.is_none() => Fitness::Sound,
            Some(Fault { is_port: true, .. }) => Fitness::Unreachable,
            Some(Fault { is_requests: true, .. }) => Fitness::FailsRequests,
            Some(_) => Fitness::Impaired,
            None if holds(Rule::ProbationHolds, self.impaired_at.is_none()) => Fitness::Sound,
            None => Fitness::Probation,
        }
    }

    /// Returns whether the latest storage check failed.
    pub fn has_failed_last_check(&self) -> bool {
        self.checks.is_some_and(|checks| checks.failed)
    }

    /// Returns whether one of the last five storage checks failed.
    pub fn has_failed_check(&self) -> bool {
        self.has_failed_check
    }

    /// Returns whether a recent storage check failed, or two probes that count, or the requests or calls. One
    /// probe may fail because the leader is busy.
    pub fn is_failing(&self) -> bool {
        self.has_failed_check
            || self.calls.is_some_and(|calls| calls.run.failed)
            || self.port_failures() > 1
            || self.requests.is_some()
    }

    /// Returns whether the datanode has shown, since `fault` began on another datanode, that it does not share
    /// that fault.
    pub fn is_free_of(&self, fault: Fault) -> bool {
        let Some(checks) = self.checks.filter(|run| !run.failed && run.count >= DECISIVE_RUN) else {
            return false;
        };
        let evidence = if fault.is_port { self.probes } else { checks };
        // Ports are probed rarely. A pass after the latest failure may only show that the leader's network is back.
        let is_concurrent =
            |at: BootTime| at >= fault.since + FRESHNESS_MARGIN && (!fault.is_port || at <= fault.latest);
        // The earlier pass still counts until the next failure, or a withheld lease would be renewed in between.
        let has_earlier_pass = fault.is_port && evidence.count > 1 && is_concurrent(self.previous_probe_at);
        !self.is_failing() && !evidence.failed && (is_concurrent(evidence.latest) || has_earlier_pass)
    }

    fn port_failures(&self) -> u32 {
        if self.port_counts { self.probes.failures() } else { 0 }
    }

    fn update_probation(&mut self, now: BootTime) {
        let failing = self.requests.or((self.port_failures() > 0).then_some(self.probes));
        self.failed_at = failing.map_or(self.failed_at, |run| run.latest.max(self.failed_at));
        let has_passed =
            |run: Run| !run.failed && run.count > 0 && now.since(run.since.max(self.failed_at)) >= PROBATION;
        if self.checks.is_some() && self.fault().is_some() {
            self.impaired_at.get_or_insert(now);
        } else if self.checks.is_none_or(has_passed) {
            self.impaired_at = None;
        }
    }
}

#[cfg(test)]
mod tests;
