//! Decides when a region may be taken from its datanode.

use std::sync::Arc;

use metasrv_core::failover::{Evidence, Release, release};
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::time::BootTime;

use super::Leases;
use crate::nodes::Node;

impl Leases {
    /// Returns the earliest time at which a region may be taken from its node, or [`BootTime::ZERO`] for
    /// immediately. The caller must already have stopped lease grants for the region.
    ///
    /// `opens` means that the new owner opens the region on the storage that holds its data, which then
    /// rejects the old node's writes.
    pub fn earliest_release(
        &self,
        node: &NodeKey,
        region: RegionId,
        epoch: Epoch,
        opens: bool,
        now: BootTime,
    ) -> BootTime {
        let Some(entry) = self.nodes.get(node) else { return BootTime::MAX };
        let refuses = opens && self.fencing.is_storage_fenced(&entry) && !entry.storage_of(region).is_empty();
        let evidence = Evidence { storage_refuses: refuses, ..self.release_evidence(&entry, region) };
        match release(entry.process.current(), region, epoch, &evidence, now) {
            Release::Allowed { .. } => BootTime::ZERO,
            Release::NotBefore { at, .. } => at,
        }
    }

    /// Collects the facts that decide whether a node may still be writing to a region.
    pub fn release_evidence(&self, node: &Node, region: RegionId) -> Evidence {
        let unrecorded = self.term.leadership.hold().leased_until(node.storage.id(), self.term.now());
        Evidence {
            last_grant: last_grant(node, region),
            grant_wait: self.term.leadership.lease_lengths().grant_wait(),
            old_leases_expired_at: self.term.leadership.old_leases_expired_at().max(unrecorded),
            certificate: node.process.exit_proof(),
            stopped: node.regions.given_up(region),
            fenced: None,
            storage_refuses: false,
        }
    }

    /// Returns whether a region may move while its source node is still writing. This requires that both
    /// nodes fence, and that the target uses the storage that holds the region's data.
    pub fn can_move_by_fencing(&self, from: &NodeKey, to: &NodeKey, region: RegionId) -> bool {
        let target = self.nodes.get(to).filter(|entry| self.fencing.allows_writes_past_lease(entry));
        let Some(storage) = target.map(|entry| Arc::clone(entry.storage.id())) else { return false };
        let source = self.nodes.get(from).filter(|entry| self.fencing.is_storage_fenced(entry));
        source.is_some_and(|entry| *entry.storage_of(region) == *storage)
    }
}

/// Returns when a lease for the region was last granted to the node's recorded process.
///
/// After an epoch raise there is no per-region time, so the last grant of any region to the process counts.
/// There are two exceptions. A region whose data the process lacks has been withheld since the process was
/// recorded. A region that failed to open under its current epoch was last granted before the failure was
/// reported.
pub fn last_grant(node: &Node, region: RegionId) -> Option<BootTime> {
    if node.regions.lacks_data_of(region) {
        return None;
    }
    if let Some(failure) = node.regions.failure(region) {
        return Some(failure.since);
    }
    node.regions.granted_at(&region).or_else(|| node.process.holder().last_grant())
}
