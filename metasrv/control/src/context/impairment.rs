//! The state of impaired datanodes that the monitor, the failover and the diagnosis share.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::id::{ClusterId, Epoch, NodeKey, RegionId};
use metasrv_core::impairment::{Decision, Guards};
use metasrv_core::time::BootTime;

/// The guards' state and decisions, and the progress of evacuations.
#[derive(Default)]
pub struct Impairment {
    pub guards: BTreeMap<ClusterId, Guards>,
    /// The decision about each impaired datanode that has regions.
    pub decisions: BTreeMap<NodeKey, Decision>,
    /// Whether `decisions` was made in this tick. An evacuation never acts on an older decision.
    pub is_fresh: bool,
    /// A description of each storage that is down and affects writes, by cluster and storage id.
    pub outages: BTreeMap<(ClusterId, String), String>,
    /// The regions whose leases an evacuation withholds. No procedure may start on them.
    pub withheld: BTreeMap<RegionId, WithheldLease>,
    /// The impaired datanodes with regions that no other datanode can take.
    pub stranded: BTreeSet<NodeKey>,
}

/// A lease that is not renewed, so that its region can leave an impaired datanode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WithheldLease {
    pub node: NodeKey,
    pub epoch: Epoch,
    pub since: BootTime,
}

impl Impairment {
    /// Returns whether the region is about to fail over from its impaired datanode.
    pub fn is_evacuating(&self, node: &NodeKey, region: RegionId) -> bool {
        let may_leave = self.decisions.get(node).is_some_and(|decision| decision.hold.is_none());
        self.withheld.contains_key(&region) || (may_leave && !self.stranded.contains(node))
    }
}
