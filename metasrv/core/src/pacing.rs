//! Scales the heartbeat interval and the region lease with the number of nodes.
//!
//! Up to `full_rate_nodes`, every node uses the configured interval. Beyond that the interval grows in
//! proportion, so that the leader never handles more heartbeats per second than it was sized for. The
//! interval grows in quarters of the configured value. It shrinks only once the fleet could grow by a ninth
//! without crossing the step again, so one node that joins and leaves changes nothing.
//!
//! The interval is capped at two fifths of a region lease, so that one of the two heartbeats within a lease
//! may be late. If the fleet needs a longer interval, the [lease grows](crate::lease_length) in multiples of its setting.
//!
//! A leader that [sheds](crate::overload) is evidently too small for its fleet, and counts as sized for 25 nodes. If it
//! is far behind, it wants the longest lease for a fleet of any size.

use std::time::Duration;

use crate::guard::Rule;
use crate::lease_length::{self, MAX_FACTOR};
use crate::overload::FAR_BEHIND;
use crate::suspicion::BASE_SILENCE_TIMEOUT;
use crate::timing::Timing;

/// Number of steps into which the configured heartbeat interval is divided for scaling.
const STEPS_PER_INTERVAL: usize = 4;

/// Maximum heartbeat interval, in percent of a region lease.
const MAX_INTERVAL_PERCENT: u32 = 40;

/// Number of nodes that keep the configured interval while the leader sheds. Fewer heartbeats would save nothing.
const SHEDDING_FULL_RATE_NODES: usize = 25;

/// Number of nodes from which their queries of the standbys, after one late response each, can overload the replicas.
const CROWD: usize = 500;

/// A lag of the region lease divided by this number endangers the leases: a datanode's request and its response each wait.
const DANGEROUS_LAG_DIVISOR: u32 = 5;

/// Returns for how long `nodes` nodes should wait for a response before they query the standbys. Zero leaves that to them.
pub fn response_deadline(nodes: usize, is_shedding: bool, interval: Duration) -> Duration {
    if is_shedding && nodes > SHEDDING_FULL_RATE_NODES {
        interval.max(BASE_SILENCE_TIMEOUT)
    } else if nodes >= CROWD {
        // No standby deposes a leader sooner.
        BASE_SILENCE_TIMEOUT
    } else {
        Duration::ZERO
    }
}

/// Returns the settings from which a leader that sheds computes its heartbeat interval.
pub fn while_shedding(timing: &Timing) -> Timing {
    Timing { full_rate_nodes: timing.full_rate_nodes.min(SHEDDING_FULL_RATE_NODES), ..*timing }
}

/// Returns the heartbeat interval for a fleet of `nodes` nodes that currently uses the interval `present`.
pub fn interval(timing: &Timing, nodes: usize, present: Duration) -> Duration {
    let grown = capped_interval(timing, nodes);
    let shrunk = capped_interval(timing, nodes.saturating_add(nodes / 9));
    if grown > present { grown } else { shrunk.min(present) }
}

/// Returns the region lease that allows the interval for a fleet of `nodes` nodes. `present` is the current lease.
pub fn lease(timing: &Timing, nodes: usize, present: Duration) -> Duration {
    let needed = |nodes| {
        let mut leases = (1..MAX_FACTOR).map(|factor| timing.region_lease.saturating_mul(factor));
        let enough =
            leases.find(|lease| !is_interval_capped(&Timing { region_lease: *lease, ..*timing }, nodes));
        enough.unwrap_or(lease_length::longest(timing.region_lease))
    };
    needed(nodes).max(needed(nodes.saturating_add(nodes / 9)).min(present))
}

/// Returns the region lease for a leader that is behind its input by `lag`.
pub fn lease_under_load(timing: &Timing, nodes: usize, lag: Duration) -> Duration {
    let is_in_danger = lag >= FAR_BEHIND.max(timing.region_lease / DANGEROUS_LAG_DIVISOR);
    if is_in_danger && Rule::LagLengthensLeases.is_enabled() {
        lease_length::longest(timing.region_lease)
    } else {
        lease(&while_shedding(timing), nodes, Duration::ZERO)
    }
}

/// Returns whether a fleet of this size needs a longer heartbeat interval than the region lease allows.
pub fn is_interval_capped(timing: &Timing, nodes: usize) -> bool {
    uncapped_interval(timing, nodes) > max_interval(timing)
}

fn capped_interval(timing: &Timing, nodes: usize) -> Duration {
    uncapped_interval(timing, nodes).min(max_interval(timing))
}

fn uncapped_interval(timing: &Timing, nodes: usize) -> Duration {
    let size = timing.full_rate_nodes.max(1);
    if nodes <= size {
        return timing.heartbeat_interval;
    }
    let quarters = nodes.saturating_mul(STEPS_PER_INTERVAL).div_ceil(size);
    let quarter = timing.heartbeat_interval / u32::try_from(STEPS_PER_INTERVAL).unwrap_or(1);
    quarter.saturating_mul(u32::try_from(quarters).unwrap_or(u32::MAX))
}

/// Returns the longest heartbeat interval for a node whose leases have the length `timing.region_lease`.
pub fn max_interval(timing: &Timing) -> Duration {
    (timing.region_lease.saturating_mul(MAX_INTERVAL_PERCENT) / 100).max(timing.heartbeat_interval)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn timing() -> Timing {
        Timing { full_rate_nodes: 1_000, ..Timing::default() }
    }

    fn intervals_ms(counts: &[usize]) -> Vec<u128> {
        let mut present = timing().heartbeat_interval;
        let told = counts.iter().map(|nodes| {
            present = interval(&timing(), *nodes, present);
            present.as_millis()
        });
        told.collect()
    }

    #[test]
    fn nothing_grows_up_to_the_stated_size_and_then_in_quarters_up_to_the_longest() {
        assert_eq!(intervals_ms(&[0, 1, 999, 1_000]), [1_000; 4]);
        assert_eq!(intervals_ms(&[1_001, 1_250, 1_251, 1_999]), [1_250, 1_250, 1_500, 2_000]);
        assert_eq!(intervals_ms(&[2_000, 9_000]), [2_000, 2_000], "two fifths of five seconds");
        assert!(!is_interval_capped(&timing(), 2_000) && is_interval_capped(&timing(), 2_001));
    }

    #[test]
    fn a_node_that_comes_and_goes_changes_nothing() {
        assert_eq!(
            intervals_ms(&[1_001, 1_000, 1_001, 950, 901, 900]),
            [1_250, 1_250, 1_250, 1_250, 1_250, 1_000]
        );
    }

    #[test]
    fn a_lease_that_is_just_long_enough_leaves_no_room() {
        let timing = Timing { region_lease: Duration::from_secs(2), ..timing() };
        assert_eq!(interval(&timing, 5_000, timing.heartbeat_interval), timing.heartbeat_interval);
    }

    #[test]
    fn the_lease_grows_with_the_interval_and_shrinks_a_ninth_later() {
        let mut present = timing().region_lease;
        let seconds = [2_000, 2_001, 2_000, 1_800, 4_001, 6_001, 90_000, 5_400, 0].map(|nodes| {
            present = lease(&timing(), nodes, present);
            present.as_secs()
        });
        assert_eq!(seconds, [5, 10, 10, 5, 15, 20, 20, 15, 5]);
    }

    #[test]
    fn a_small_fleet_gets_long_leases_only_from_a_leader_that_is_far_behind() {
        let seconds =
            |nodes, lag_ms| lease_under_load(&timing(), nodes, Duration::from_millis(lag_ms)).as_secs();
        assert_eq!([seconds(50, 999), seconds(51, 0), seconds(151, 0), seconds(1, 1_000)], [5, 10, 20, 20]);
    }

    proptest! {
        #[test]
        fn more_nodes_never_beat_more_often(nodes in 0_usize..10_000, more in 0_usize..10_000, present in 1_000_u64..3_000) {
            let present = Duration::from_millis(present);
            prop_assert!(interval(&timing(), nodes, present) <= interval(&timing(), nodes + more, present));
            let told = interval(&timing(), nodes, present);
            prop_assert_eq!(interval(&timing(), nodes, told), told, "settled");
        }
    }
}
