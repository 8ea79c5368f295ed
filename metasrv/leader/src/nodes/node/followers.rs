//! A node's followers, and the regions that others may follow.

use metasrv_core::follower::may_announce;
use metasrv_core::id::RegionId;
use metasrv_core::procedure::instruction::HeldAs;
use metasrv_proto::admin::RegionTarget;

use super::Node;
use crate::nodes::follower_reports::FollowerReports;
use crate::nodes::sparse::Empty as _;

impl Node {
    /// Returns the followers that the node's recorded process has reported.
    pub fn follower_reports(&self) -> &FollowerReports {
        if self.followers.process == self.holder.current() { &self.followers } else { FollowerReports::EMPTY }
    }

    /// Returns the epoch and range of a region that this node leads, if its followers may be told them.
    pub fn follow_target(&self, id: RegionId) -> Option<RegionTarget> {
        let route = self.regions.get(&id)?;
        let held = self.regions.holds(id).filter(|held| held.role != HeldAs::Candidate);
        // A process without region sets reports only through the list for which it is granted leases.
        let reported = self.regions.granted_at(&id).map(|_| route.epoch).or(held.map(|held| held.epoch));
        may_announce(route.epoch, reported).then(|| RegionTarget {
            region_id: id.0,
            epoch: route.epoch.0,
            range: route.range().map(|range| range.unpack()),
            ..RegionTarget::default()
        })
    }
}
