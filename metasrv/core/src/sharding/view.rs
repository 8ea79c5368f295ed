//! The input of a sharding round: the leader's view of datanodes, keyspaces and regions.

use std::collections::{BTreeMap, BTreeSet};

use super::advice::SchedulingPause;
use super::failures::Failures;
use crate::id::{NodeId, RegionId};

/// The cluster state that one sharding round is planned from.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The datanodes that send heartbeats. Regions on other datanodes get no steps.
    pub datanodes: &'a [Datanode<'a>],
    /// The keyspaces that use automatic sharding.
    pub keyspaces: &'a [Keyspace],
    /// The leader's reason to pause planning, if any.
    pub still: Option<SchedulingPause>,
}

/// Restrictions on the steps that a sharding round may plan.
#[derive(Clone, Default, Debug)]
pub struct Constraints {
    /// For each datanode that lists its keyspaces, their ids. Any other datanode serves all keyspaces.
    pub served: BTreeMap<NodeId, BTreeSet<u64>>,
    /// The steps that failed, and must wait before their next attempt.
    pub failures: Failures,
    /// The limits on each datanode's moves. A datanode without an entry takes part, and has no limits.
    pub members: BTreeMap<NodeId, Membership>,
    /// Maximum number of moves to start now. `None` means no limit.
    pub max_moves: Option<usize>,
}

/// A datanode's part in moves by load. [`crate::balance::Node`] describes the fields of the same names.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Membership {
    /// Whether the datanode gives or receives regions now.
    pub takes_part: bool,
    /// Host label of the datanode.
    pub host: String,
    /// Number of all regions on the datanode after the running migrations.
    pub regions: usize,
    /// Maximum number of regions on the datanode. 0 means no limit.
    pub max_regions: usize,
    /// Number of further migrations that the datanode may take part in now.
    pub slots: usize,
    /// Whether the datanode started recently, so that filling it costs no budget.
    pub is_new: bool,
    /// Sorted ids of regions that recently left the datanode.
    pub former_regions: Vec<RegionId>,
    /// Sorted ids of regions whose return would restart a sidecar's application.
    pub remembered_regions: Vec<RegionId>,
    /// Whether the datanode keeps its regions in a bucket.
    pub has_bucket: bool,
}

impl Membership {
    /// The membership of a datanode that takes part, and has no limits.
    pub const DEFAULT: &Membership = &Membership {
        takes_part: true,
        host: String::new(),
        regions: 0,
        max_regions: 0,
        slots: usize::MAX,
        is_new: false,
        former_regions: Vec::new(),
        remembered_regions: Vec::new(),
        has_bucket: false,
    };
}

/// A datanode, as input to the sharding planner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Datanode<'a> {
    /// Id of the datanode.
    pub node: NodeId,
    /// Capacity of the datanode, relative to [`crate::placement::USUAL_WEIGHT`].
    pub weight: u32,
    /// Whether the datanode may receive regions.
    pub takes_regions: bool,
    /// Id of the datanode's storage. Regions move only between datanodes with the same storage.
    pub storage: &'a str,
    /// Zone label of the datanode.
    pub zone: &'a str,
    /// Load of the datanode's regions that automatic sharding does not manage, in units per second.
    pub other_load: u64,
}

/// The automatic sharding mode of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Auto {
    /// Steps are recommended, but not executed.
    Advise,
    /// Steps are executed automatically.
    On,
}

/// A keyspace, as input to the sharding planner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Keyspace {
    /// Id of the keyspace.
    pub id: u64,
    /// Whether planned steps are executed or only recommended.
    pub auto: Auto,
    /// Weight of the keyspace's load, in percent. The default is 100.
    pub weight: u32,
    /// Size in bytes above which a region is split. 0 disables splits by size.
    pub max_bytes: u64,
    /// The zones that the keyspace's regions may move to. Empty allows all zones.
    pub zones: Vec<String>,
    /// The keyspace's regions in key order.
    pub regions: Vec<Region>,
}

/// A region, as input to the sharding planner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Region {
    /// Id of the region.
    pub region: RegionId,
    /// The datanode that hosts the region, or that the region is moving to.
    pub node: NodeId,
    /// The region's reads and writes, in units per second.
    pub load: u64,
    /// The region's size in bytes.
    pub bytes: u64,
    /// Whether an operator set the region's start key. Automatic merges never remove such a boundary.
    pub bound_is_kept: bool,
    /// Whether a procedure or a failover is running on the region.
    pub is_at_work: bool,
}
