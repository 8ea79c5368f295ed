//! Counts the nodes and regions for the leader's status. A count walks all nodes, so a large fleet reuses it.

use std::time::Duration;

use metasrv_control::ActiveLeader;
use metasrv_core::id::Term;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::FencingSummary;
use parking_lot::Mutex;

use super::nodes::{as_u64, count_writable};

/// Time for which a count is reused, for every 10,000 nodes after the first.
const REUSE_TIME: Duration = Duration::from_millis(500);

/// Maximum number of storages that a status describes.
const MAX_LISTED_STORAGES: usize = 5;

/// The figures of a status that take a walk over all nodes.
#[derive(Clone, Default)]
pub struct FleetCounts {
    pub nodes: u64,
    pub regions: u64,
    /// Number of writable regions.
    pub writable: u64,
    pub fencing: FencingSummary,
}

/// Keeps the latest count, with its term and its time.
#[derive(Default)]
pub struct FleetCounter(Mutex<Option<(Term, BootTime, FleetCounts)>>);

impl FleetCounter {
    /// Returns the counts. Up to 10,000 nodes, they are always current.
    pub fn count(&self, leader: &ActiveLeader) -> FleetCounts {
        let (term, now) = (leader.leadership().term(), leader.clock().now());
        let reuse_time = leader.nodes().excess_time(REUSE_TIME);
        if let Some((.., counts)) =
            self.0.lock().as_ref().filter(|(of, at, _)| *of == term && now.since(*at) < reuse_time)
        {
            return counts.clone();
        }
        let counts = leader.nodes().run_walk(|| {
            let fencing = leader.fencing().summary(MAX_LISTED_STORAGES);
            let mut counts = FleetCounts { fencing, ..FleetCounts::default() };
            for entry in leader.nodes().iter() {
                counts.nodes += 1;
                counts.regions += as_u64(entry.regions.len());
                counts.writable += as_u64(count_writable(&entry, leader, now));
            }
            counts
        });
        *self.0.lock() = Some((term, now, counts.clone()));
        counts
    }
}
