//! Counts the nodes and regions for the leader's status. A count walks all nodes, so a large fleet reuses it.

use std::time::Duration;

use metasrv_control::ActiveLeader;
use metasrv_core::id::Term;
use metasrv_core::time::BootTime;
use metasrv_leader::FencingMode;
use metasrv_leader::mailbox::Pushers;
use parking_lot::Mutex;

use super::nodes::{as_u64, count_writable};

/// Time for which a count is reused, for every 10,000 nodes after the first.
const REUSE_TIME: Duration = Duration::from_millis(500);

/// The figures of a status that take a walk over all nodes.
#[derive(Clone, Copy, Default)]
pub struct FleetCounts {
    pub nodes: u64,
    pub regions: u64,
    /// Number of writable regions.
    pub writable: u64,
    /// Whether fencing mode is off, and could be switched on.
    pub can_fence: bool,
}

/// Keeps the latest count, with its term and its time.
#[derive(Default)]
pub struct FleetCounter(Mutex<Option<(Term, BootTime, FleetCounts)>>);

impl FleetCounter {
    /// Returns the counts. Up to 10,000 nodes, they are always current.
    pub fn count(&self, leader: &ActiveLeader, pushers: &Pushers) -> FleetCounts {
        let (term, now) = (leader.leadership().term(), leader.clock().now());
        let reuse_time = leader.nodes().excess_time(REUSE_TIME);
        if let Some((.., counts)) =
            self.0.lock().filter(|(of, at, _)| *of == term && now.since(*at) < reuse_time)
        {
            return counts;
        }
        let counts = leader.nodes().run_walk(|| {
            let can_fence =
                leader.fencing().state() == FencingMode::Off && can_switch_fencing_on(leader, pushers);
            let mut counts = FleetCounts { can_fence, ..FleetCounts::default() };
            for entry in leader.nodes().iter() {
                counts.nodes += 1;
                counts.regions += as_u64(entry.regions.len());
                counts.writable += as_u64(count_writable(&entry, leader, now));
            }
            counts
        });
        *self.0.lock() = Some((term, now, counts));
        counts
    }
}

/// Returns whether a datanode fences, and `metactl fencing on` would accept all datanodes. A disconnected datanode
/// counts only if it has regions.
fn can_switch_fencing_on(leader: &ActiveLeader, pushers: &Pushers) -> bool {
    let plan = leader.fencing().plan_fencing();
    plan.has_fencing
        && leader.nodes().datanodes().all(|node| match pushers.is_connected(node.key()) {
            _ if plan.exempts(node.storage.reported_id()) => true,
            true => node.process.abilities().fences,
            false => node.regions.is_empty(),
        })
}
