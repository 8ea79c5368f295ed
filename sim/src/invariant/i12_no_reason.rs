//! I11 and I12: a region fails over only if its own datanode has had a fault. A fault of the leader, of the
//! leader's network links, of etcd, or of the storage of all datanodes must cause no failover of an open region.
//!
//! For each committed `region_failed_over` event, the check requires one of three reasons:
//!
//! - A fault affected the region's old datanode within the last 40 s.
//! - A failing take-over kept the region from opening under the epoch of its old route.
//! - The region failed to open, and the storage hung within the last 40 s.
//!
//! I11 is the special case of a leader that is cut off from all datanodes. That fault counts as the leader's,
//! so the same check covers it.

use metasrv_core::failover::Unserved;

use super::{Invariant, Moment, events, route_changes};

/// Time after the end of a datanode's fault in which a failover is still justified, in nanoseconds. It allows
/// for the datanode's lease, the waits before its successor may write, and the waits of a new leader.
const LATELY: u64 = 40_000_000_000;

/// Checks I11 and I12: no region fails over from a healthy datanode.
pub struct NoReason;

impl Invariant for NoReason {
    fn name(&self) -> &'static str {
        "I12 no failover without a reason"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        for commit in moment.commits {
            let changes = route_changes(commit);
            for event in events(commit).iter().filter(|event| event.kind == "region_failed_over") {
                // The leader tries a region on another node if it failed to open under its present epoch.
                let change = changes.iter().find(|change| change.region == event.region_id);
                let epoch = change.and_then(|change| change.before.as_ref()).map_or(0, |route| route.epoch);
                if moment.world.storage.catalog(|catalog| catalog.has_failed(event.region_id, epoch)) {
                    continue;
                }
                let host = format!("d{}", event.from_node_id);
                let hung = moment.world.hung_until.get(&host);
                if hung.is_some_and(|until| until.saturating_add(LATELY) >= moment.world.now)
                    && event.why.starts_with(&Unserved::NotOpened.to_string())
                {
                    continue;
                }
                let disturbed = moment.world.disturbed.get(&host).copied();
                if disturbed.is_none_or(|until| until + LATELY < moment.world.now) {
                    return Err(format!(
                        "region {} fails over from node {}, which is well: {}",
                        event.region_id, event.from_node_id, event.why
                    ));
                }
            }
        }
        Ok(())
    }
}
