//! Bounds the cost of work that visits every node, so that it does not grow with the fleet.

use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};

use super::NodeTable;

/// Number of nodes up to which periodic walks keep their intervals.
const FULL_RATE_NODES: u32 = 10_000;

/// Maximum interval of a periodic walk. The conditions that a walk raises must not expire before the next one.
const MAX_INTERVAL: Duration = Duration::from_secs(20);

impl NodeTable {
    /// Returns the cost of a walk, as a multiple of one over 10,000 nodes. The least is 1.
    pub fn walk_weight(&self) -> usize {
        self.len().div_ceil(FULL_RATE_NODES as usize).max(1)
    }

    /// Returns the interval of a periodic walk, given its interval in a small fleet.
    pub fn walk_interval(&self, interval: Duration) -> Duration {
        stretch(interval, u32::try_from(self.len()).unwrap_or(u32::MAX))
    }

    /// Returns `unit` for every 10,000 nodes after the first, as a pause between walks that a small fleet does without.
    pub fn excess_time(&self, unit: Duration) -> Duration {
        unit.saturating_mul(u32::try_from(self.walk_weight() - 1).unwrap_or(u32::MAX))
    }

    /// Runs work that may walk the nodes. In a large fleet, another thread takes over the runtime's tasks and timers
    /// meanwhile. A late timer would count as lag, and make an idle leader shed.
    pub fn run_walk<T>(&self, work: impl FnOnce() -> T) -> T {
        let has_threads = || Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
        if self.walk_weight() > 1 && has_threads() { tokio::task::block_in_place(work) } else { work() }
    }
}

fn stretch(interval: Duration, nodes: u32) -> Duration {
    (interval.saturating_mul(nodes) / FULL_RATE_NODES).min(MAX_INTERVAL).max(interval)
}

#[cfg(test)]
mod tests {
    use metasrv_base::conditions::CONDITION_TTL;

    use super::*;

    #[test]
    fn a_periodic_walk_visits_a_bounded_number_of_nodes_per_second() {
        for nodes in (0..=200_000).step_by(700) {
            for interval in [250, 1_000, 5_000].map(Duration::from_millis) {
                let stretched = stretch(interval, nodes);
                assert_eq!(stretched == interval, nodes <= FULL_RATE_NODES);
                assert!(stretched * FULL_RATE_NODES >= interval * nodes || stretched == MAX_INTERVAL);
                assert!(stretched < CONDITION_TTL);
            }
        }
    }
}
