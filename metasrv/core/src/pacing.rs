//! Scales the heartbeat interval with the number of nodes.
//!
//! Up to `full_rate_nodes`, every node uses the configured interval. Beyond that the interval grows in
//! proportion, so that the leader never handles more heartbeats per second than it was sized for. The
//! interval grows in quarters of the configured value. It shrinks only once the fleet could grow by a ninth
//! without crossing the step again, so one node that joins and leaves changes nothing.
//!
//! The interval is capped at two fifths of a region lease, so that one of the two heartbeats within a lease
//! may be late. A larger fleet needs a longer lease, or a second installation.
//!
//! A leader that [sheds](crate::overload) is evidently too small for its fleet, and counts as sized for 25 nodes.

use std::time::Duration;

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

/// Returns for how long `nodes` nodes should wait for a response before they query the standbys. Zero leaves that to them.
#[doc(hidden)]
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
#[doc(hidden)]
pub fn while_shedding(timing: &Timing) -> Timing {
    Timing { full_rate_nodes: timing.full_rate_nodes.min(SHEDDING_FULL_RATE_NODES), ..*timing }
}

/// Returns the heartbeat interval for a fleet of `nodes` nodes that currently uses the interval `present`.
pub fn interval(timing: &Timing, nodes: usize, present: Duration) -> Duration {
    let grown = capped_interval(timing, nodes);
    let shrunk = capped_interval(timing, nodes.saturating_add(nodes / 9));
    if grown > present { grown } else { shrunk.min(present) }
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

fn max_interval(timing: &Timing) -> Duration {
    (timing.region_lease.saturating_mul(MAX_INTERVAL_PERCENT) / 100).max(timing.heartbeat_interval)
}

// Names in released versions.
#[doc(hidden)]
pub use is_interval_capped as is_at_its_end;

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
