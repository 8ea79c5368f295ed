//! Follows regions after a failover, and records the event `regions_writable` once they can be written again.
//!
//! A failover's transaction only changes the routes. The new datanodes may need much longer to open the
//! regions, and that time is part of the outage. The list is kept in memory, so the event is missing if the
//! leader changes first.

use std::collections::BTreeMap;

use metasrv_base::event_kind::EventKind;
use metasrv_base::format::{format_count, format_duration};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::StoredEvent;
use metasrv_store::schema::event::{RouteChange, new_event};

use metasrv_leader::Leader;

/// Regions that were failed over and are not writable yet, by the datanode that they left.
#[derive(Default)]
pub struct ReopenTracker(BTreeMap<NodeKey, OpeningRegions>);

struct OpeningRegions {
    /// Id of the `node_lost` event, or 0 if there is none.
    cause_id: u64,
    /// When the first of the routes was committed.
    since: BootTime,
    /// The last known datanode of each region that is not writable yet.
    pending: BTreeMap<RegionId, NodeKey>,
    writable: usize,
}

impl ReopenTracker {
    /// Adds the routes that a failover has committed.
    pub fn track(&mut self, leader: &Leader, changes: &[RouteChange]) {
        for change in changes {
            let opening = self.0.entry(change.from).or_insert_with(|| OpeningRegions {
                cause_id: leader.nodes().lost_event(&change.from),
                since: leader.clock().now(),
                pending: BTreeMap::new(),
                writable: 0,
            });
            opening.pending.insert(change.region, change.to);
        }
    }

    /// Records an event for each datanode whose former regions are all writable.
    pub fn report_writable(&mut self, leader: &Leader, now: BootTime) {
        self.0.retain(|from, opening| {
            opening.advance(leader);
            if opening.pending.is_empty() && opening.writable > 0 {
                let (regions, took) =
                    (format_count(opening.writable, "region"), format_duration(now.since(opening.since)));
                leader.writer().queue_event(StoredEvent {
                    cluster_id: from.cluster.0,
                    from_node_id: from.id.0,
                    cause_id: opening.cause_id,
                    ..new_event(
                        EventKind::RegionsWritable,
                        &format!("{regions} of datanode {} opened in {took}", from.id),
                    )
                });
            }
            !opening.pending.is_empty()
        });
    }
}

impl OpeningRegions {
    /// Removes regions that are writable or gone. Stops at the first pending region, so the cost of a call
    /// does not depend on the number that remain.
    fn advance(&mut self, leader: &Leader) {
        while let Some(mut first) = self.pending.first_entry() {
            let region = *first.key();
            let is_granted = leader.nodes().get(first.get()).and_then(|node| {
                node.regions.contains_key(&region).then(|| node.regions.granted_at(&region).is_some())
            });
            match is_granted {
                Some(false) => return,
                Some(true) => self.writable = self.writable.saturating_add(1),
                None => {
                    if let Some((node, _)) = leader.nodes().route_of(region) {
                        first.insert(node);
                        return;
                    }
                }
            }
            first.remove();
        }
    }
}
