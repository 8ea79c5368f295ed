//! Stops and resumes the grants of single regions.

use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_proto::admin::GivenUpRegion;

use super::Leases;
use crate::nodes::{LockedNode, MAX_TRACKED_FAILURES, Node};

impl Leases {
    /// Stops the grants of a region to a node.
    pub fn withhold(&self, node: &NodeKey, region: RegionId) {
        self.withhold_if(node, region, |_| true);
    }

    /// Stops the grants of a region to a node if `is_expected` accepts the node, and returns whether it did. No grant
    /// can come between the check and the stop.
    pub fn withhold_if(
        &self,
        node: &NodeKey,
        region: RegionId,
        is_expected: impl FnOnce(&Node) -> bool,
    ) -> bool {
        let entry = self.nodes.get_mut(node).filter(|entry| is_expected(entry));
        entry.map(|mut entry| entry.regions.withhold(&self.key, region)).is_some()
    }

    /// Resumes the grants of a region. It stays withheld if the node lacks its data or has given it up.
    pub fn resume(&self, node: &NodeKey, region: RegionId) {
        self.nodes.get_mut(node).into_iter().for_each(|mut entry| entry.regions.release(&self.key, region));
    }

    /// Records that a process has given up regions and stopped writing to them under the reported epochs.
    pub fn record_given_up(
        &self,
        node: &mut LockedNode<'_>,
        process: Incarnation,
        given_up: &[GivenUpRegion],
    ) {
        let ((key, node), now) = (node.open(), self.term.now());
        if !node.process.is(process) {
            return;
        }
        for GivenUpRegion { region_id, epoch, why } in given_up.iter().take(MAX_TRACKED_FAILURES) {
            let region = RegionId(*region_id);
            if node.regions.is_routed(region, Epoch(*epoch)) {
                // Withhold the lease, so that the process cannot resume writing to the region.
                node.regions.withhold(&self.key, region);
                self.opener.record_failure((key, node), region, why, Some(process), now);
            }
        }
        self.nodes.mark_unserved(key);
    }
}
