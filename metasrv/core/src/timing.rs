//! The timing settings, and the lease durations and waits derived from them.
//!
//! Any machine's clock may run fast or slow by a fraction ρ. A process that must stop in time shortens its
//! duration by the factor (1−ρ). A process that waits for another to stop lengthens its wait by (1+ρ).

use std::fmt;
use std::time::Duration;

use crate::guard::{Rule, carried, drift_percent};

/// The assumed maximum clock drift ρ, in percent: clocks measure durations within ±1 % of true time.
const DRIFT_PERCENT: u32 = 1;

/// The shortest lease TTL that etcd grants.
const MIN_ELECTION_TTL: Duration = Duration::from_secs(2);

/// Safety margin for the time between the last check of the leadership deadline and the action that the check
/// allowed.
const LEADERSHIP_MARGIN: Duration = Duration::from_millis(100);

/// The timing settings. Each leader publishes its own, and a successor computes its wait from its
/// predecessors' settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timing {
    /// TTL of the etcd lease that holds the leader's key. Must outlast an election among etcd's members.
    pub election_ttl: Duration,
    /// Length of a region lease, L.
    pub region_lease: Duration,
    /// Time between two heartbeats of a node.
    pub heartbeat_interval: Duration,
    /// Number of datanodes up to which `heartbeat_interval` applies. Beyond that, [`crate::pacing`] lengthens
    /// the interval.
    pub full_rate_nodes: usize,
}

impl Default for Timing {
    fn default() -> Timing {
        Timing {
            election_ttl: Duration::from_secs(5),
            region_lease: Duration::from_secs(5),
            heartbeat_interval: Duration::from_secs(1),
            full_rate_nodes: 10_000,
        }
    }
}

impl Timing {
    /// Returns how long leadership lasts after a confirmed keep-alive was sent: TTL·(1−ρ)/(1+ρ) − margin. The
    /// factor allows for a fast clock in etcd and a slow local clock.
    pub fn leadership(&self) -> Duration {
        leadership(self.election_ttl)
    }

    /// Returns the interval between keep-alives of the election lease. Five fit into the TTL, so that three
    /// may be lost.
    pub fn keep_alive_interval(&self) -> Duration {
        self.election_ttl / 5
    }

    /// Returns the timeout of one keep-alive call. Calls may overlap.
    pub fn keep_alive_timeout(&self) -> Duration {
        self.election_ttl / 2
    }

    /// Returns how long a new leader waits for the leases of a predecessor with these settings: TTL +
    /// L·(1+ρ). The TTL is included because a deposed leader may have kept granting until its own deadline.
    pub fn takeover_wait(&self) -> Duration {
        takeover_wait(self.election_ttl, self.region_lease)
    }

    /// Returns how long a lease granted with these settings may remain valid: L·(1+ρ).
    pub fn grant_wait(&self) -> Duration {
        grant_wait(self.region_lease)
    }

    /// Validates the settings, and returns all violations.
    pub fn validate(&self) -> Vec<Violation> {
        let mut violations = Vec::new();
        let mut demand = |holds: bool, field: &'static str, rule: String| {
            if !holds {
                violations.push(Violation { field, rule });
            }
        };
        demand(
            self.election_ttl >= MIN_ELECTION_TTL,
            "etcd-lease-ttl",
            format!("must be at least {MIN_ELECTION_TTL:?}: etcd grants no shorter lease"),
        );
        demand(
            self.election_ttl.subsec_nanos() == 0,
            "etcd-lease-ttl",
            "must be whole seconds: etcd counts leases in seconds".to_owned(),
        );
        demand(self.election_ttl <= MAX_LEASE, "etcd-lease-ttl", format!("must be at most {MAX_LEASE:?}"));
        demand(
            self.heartbeat_interval >= Duration::from_millis(50),
            "heartbeat-interval",
            "must be at least 50ms".to_owned(),
        );
        demand(self.full_rate_nodes > 0, "full-rate-nodes", "must be at least 1".to_owned());
        demand(
            self.region_lease >= self.heartbeat_interval.saturating_mul(2),
            "region-lease",
            format!(
                "must be at least twice the heartbeat interval ({:?}), or one late heartbeat makes regions read-only",
                self.heartbeat_interval
            ),
        );
        demand(
            self.region_lease >= Duration::from_secs(1),
            "region-lease",
            "must be at least 1s: the public protocol counts leases in seconds".to_owned(),
        );
        demand(self.region_lease <= MAX_LEASE, "region-lease", format!("must be at most {MAX_LEASE:?}"));
        violations
    }
}

/// Maximum election TTL and region lease. A longer value is almost certainly a mistake in units.
pub const MAX_LEASE: Duration = Duration::from_secs(3600);

/// A timing setting that failed validation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Name of the command-line flag, without the leading dashes.
    pub field: &'static str,
    /// The requirement that the value violates, with its reason.
    pub rule: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.rule)
    }
}

/// Returns how long leadership lasts after a confirmed keep-alive was sent, for a TTL that etcd chose. See
/// [`Timing::leadership`].
pub fn leadership(election_ttl: Duration) -> Duration {
    let share = election_ttl.saturating_mul(slowest_clock_percent()) / fastest_clock_percent();
    carried(Rule::LeadershipIsShort, share, || election_ttl).saturating_sub(LEADERSHIP_MARGIN)
}

/// Returns how long a new leader waits for the leases of a predecessor that published these values. See
/// [`Timing::takeover_wait`].
pub fn takeover_wait(election_ttl: Duration, region_lease: Duration) -> Duration {
    election_ttl.saturating_add(grant_wait(region_lease))
}

/// Returns how long a granted lease of length `region_lease` may remain valid, allowing for clock drift:
/// L·(1+ρ).
pub fn grant_wait(region_lease: Duration) -> Duration {
    carried(Rule::GrantWaitIsLong, region_lease.saturating_mul(fastest_clock_percent()) / 100, || {
        region_lease
    })
}

/// Returns how long a datanode may use a lease of this length, counted from when it sent its request:
/// L·(1−ρ).
pub fn usable_lease(region_lease: Duration) -> Duration {
    carried(Rule::LeaseIsShort, region_lease.saturating_mul(slowest_clock_percent()) / 100, || region_lease)
}

/// Returns the rate of the slowest clock, in percent of true time: 100·(1−ρ).
fn slowest_clock_percent() -> u32 {
    100_u32.saturating_sub(drift_percent(DRIFT_PERCENT))
}

/// Returns the rate of the fastest clock, in percent of true time: 100·(1+ρ).
fn fastest_clock_percent() -> u32 {
    100_u32.saturating_add(drift_percent(DRIFT_PERCENT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_stops_counts_short_and_who_waits_counts_long() {
        let timing = Timing::default();
        assert!(usable_lease(timing.region_lease) < timing.region_lease);
        assert!(timing.grant_wait() > timing.region_lease);
        assert!(timing.leadership() < timing.election_ttl);
        assert_eq!(timing.takeover_wait(), timing.election_ttl + timing.grant_wait());
    }

    #[test]
    fn the_defaults_are_valid() {
        assert_eq!(Timing::default().validate(), vec![]);
    }

    #[test]
    fn every_violation_is_reported_at_once() {
        let timing = Timing {
            election_ttl: Duration::from_millis(1500),
            region_lease: Duration::from_millis(500),
            heartbeat_interval: Duration::from_millis(10),
            full_rate_nodes: 0,
        };
        let fields: Vec<_> = timing.validate().into_iter().map(|violation| violation.field).collect();
        assert_eq!(
            fields,
            ["etcd-lease-ttl", "etcd-lease-ttl", "heartbeat-interval", "full-rate-nodes", "region-lease"]
        );
    }

    /// Checks the durations derived from the default settings against precomputed values.
    #[test]
    fn the_derived_durations_of_the_defaults() {
        let timing = Timing::default();
        assert_eq!(timing.leadership(), Duration::from_secs(5) * 99 / 101 - LEADERSHIP_MARGIN);
        assert_eq!(timing.keep_alive_interval(), Duration::from_secs(1));
        assert_eq!(timing.keep_alive_timeout(), Duration::from_millis(2_500));
        assert_eq!(timing.grant_wait(), Duration::from_millis(5_050));
        assert_eq!(timing.takeover_wait(), Duration::from_millis(10_050));
        assert_eq!(usable_lease(timing.region_lease), Duration::from_millis(4_950));
    }
}
