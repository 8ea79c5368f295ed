//! Divides the budget of UDP renewals among the datanodes.
//!
//! UDP renewals shorten a failover only on a storage that fences, and only for a datanode with regions. Any other
//! datanode is merely suspected sooner, which is worth the cost in a small fleet. With the default heartbeat
//! interval:
//!
//! | fleet | datanodes that send | interval |
//! | --- | --- | --- |
//! | up to 250 datanodes | all | 100 ms |
//! | a storage fences, up to 1,000, 2,000 or 3,000 datanodes with regions | those with regions | 100, 200 or 300 ms |
//! | any other, or the leader [sheds](crate::overload) | none | |
//!
//! A longer interval would detect silence no sooner than the heartbeats do. The pace slows down only when
//! the fleet is a tenth above a limit, so one datanode that joins and leaves changes nothing.

use std::time::Duration;

use crate::udp_renewal;

/// Datagrams per second that the leader accepts in any mode.
const SMALL_BUDGET: u128 = 2_500;

/// Datagrams per second that the leader accepts on a storage that fences.
const FENCING_BUDGET: u128 = 10_000;

/// Minimum number of datagrams per heartbeat interval at a reduced pace.
const MIN_RENEWALS_PER_HEARTBEAT: u32 = 3;

/// The facts about the fleet that determine the pace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Fleet {
    /// Number of datanodes that are not lost.
    pub nodes: usize,
    /// Number of those that have regions.
    pub holders: usize,
    /// Whether a silent datanode's regions move before its leases expire.
    pub is_fenced: bool,
}

impl Fleet {
    /// Describes a fleet of `nodes` datanodes, of which `holders` have regions.
    pub fn new(nodes: usize, holders: usize, is_fenced: bool) -> Fleet {
        Fleet { nodes, holders, is_fenced }
    }
}

/// The datanodes that send UDP renewals, and how often. A greater value is a slower pace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
#[non_exhaustive]
pub enum Pace {
    /// All datanodes send at the interval of [`udp_renewal::interval`].
    #[default]
    All,
    /// Datanodes with regions send at this multiple of that interval.
    Holders(u32),
    /// No datanode sends.
    Paused,
}

impl Pace {
    /// Returns the fastest pace that keeps `fleet` within the budget.
    pub fn within_budget(fleet: Fleet, heartbeat_interval: Duration) -> Pace {
        let shortest = udp_renewal::interval(heartbeat_interval);
        let rate = |nodes: usize| (nodes as u128 * 1_000).div_ceil(shortest.as_millis());
        let multiple = u32::try_from(rate(fleet.holders).div_ceil(FENCING_BUDGET)).unwrap_or(u32::MAX);
        let is_useful = multiple <= 1
            || shortest.saturating_mul(multiple) <= heartbeat_interval / MIN_RENEWALS_PER_HEARTBEAT;
        if rate(fleet.nodes) <= SMALL_BUDGET {
            Pace::All
        } else if fleet.is_fenced && is_useful {
            Pace::Holders(multiple.max(1))
        } else {
            Pace::Paused
        }
    }

    /// Returns the pace for a fleet that currently uses `self`.
    #[must_use]
    pub fn adjusted(self, fleet: Fleet, heartbeat_interval: Duration) -> Pace {
        let smaller = |count: usize| count - count / 11;
        let tolerated = Fleet { nodes: smaller(fleet.nodes), holders: smaller(fleet.holders), ..fleet };
        self.max(Pace::within_budget(tolerated, heartbeat_interval))
            .min(Pace::within_budget(fleet, heartbeat_interval))
    }

    /// Returns the interval between a datanode's renewals, or `None` if it sends none.
    pub fn interval(self, heartbeat_interval: Duration, has_regions: bool) -> Option<Duration> {
        let shortest = udp_renewal::interval(heartbeat_interval);
        match self {
            Pace::All => Some(shortest),
            Pace::Holders(multiple) => has_regions.then(|| shortest.saturating_mul(multiple)),
            Pace::Paused => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn intervals_ms(is_fenced: bool, sizes: &[usize]) -> Vec<u128> {
        let mut pace = Pace::default();
        let interval = |nodes: &usize| {
            pace = pace.adjusted(Fleet::new(*nodes, *nodes, is_fenced), SECOND);
            pace.interval(SECOND, true).map_or(0, |interval| interval.as_millis())
        };
        sizes.iter().map(interval).collect()
    }

    #[test]
    fn the_pace_follows_size_and_mode() {
        assert_eq!(intervals_ms(false, &[0, 250, 1_000, 10_000, 250]), [100, 100, 0, 0, 100]);
        let sizes = [250, 1_000, 2_000, 3_000, 10_000, 3_000, 2_000, 1_000];
        assert_eq!(intervals_ms(true, &sizes), [100, 100, 200, 300, 0, 300, 200, 100]);
    }

    #[test]
    fn a_datanode_that_joins_and_leaves_changes_nothing() {
        assert_eq!(
            intervals_ms(true, &[1_000, 1_100, 1_101, 1_100, 1_001, 1_000]),
            [100, 100, 200, 200, 200, 100]
        );
    }

    #[test]
    fn datanodes_without_regions_send_only_in_a_small_fleet() {
        let pace = |nodes| Pace::within_budget(Fleet::new(nodes, 100, true), SECOND);
        assert!(pace(250).interval(SECOND, false).is_some());
        assert_eq!([false, true].map(|it| pace(9_000).interval(SECOND, it)), [None, Some(SECOND / 10)]);
    }

    proptest! {
        #[test]
        fn no_fleet_exceeds_the_budget_by_more_than_a_tenth(
            holders in 0_usize..40_000,
            empty in 0_usize..40_000,
            is_fenced: bool,
            heartbeat_ms in 50_u64..10_000,
        ) {
            let heartbeat = Duration::from_millis(heartbeat_ms);
            let pace = Pace::All.adjusted(Fleet::new(holders + empty, holders, is_fenced), heartbeat);
            let rate = |nodes: usize, has_regions| {
                pace.interval(heartbeat, has_regions).map_or(0.0, |it| nodes as f64 / it.as_secs_f64())
            };
            let budget = if is_fenced { FENCING_BUDGET } else { SMALL_BUDGET };
            prop_assert!(rate(holders, true) + rate(empty, false) <= budget as f64 * 1.101);
        }
    }
}
