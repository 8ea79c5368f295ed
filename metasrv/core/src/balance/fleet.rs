//! The planner's input: datanodes, regions, and the classes of regions that have the same requirements.

use std::fmt;

use crate::id::{NodeId, RegionId};
use crate::placement::{Candidate, Exclusion, USUAL_WEIGHT};

/// The datanodes and regions of one cluster, as they will be after all running migrations.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct Fleet<'a> {
    /// All datanodes. Those that do not take part still count for the spread of groups.
    pub nodes: &'a [Node<'a>],
    /// The classes that [`Region::class`] refers to.
    pub classes: &'a [Class<'a>],
    /// All regions.
    pub regions: &'a [Region],
    /// Returns whether the datanode with the first index may hold regions of the class with the second index.
    pub accepts: &'a dyn Fn(usize, usize) -> bool,
}

impl<'a> Fleet<'a> {
    /// Creates the planner's input. Regions with an invalid datanode or class index are ignored.
    pub fn new(
        nodes: &'a [Node<'a>],
        classes: &'a [Class<'a>],
        regions: &'a [Region],
        accepts: &'a dyn Fn(usize, usize) -> bool,
    ) -> Fleet<'a> {
        Fleet { nodes, classes, regions, accepts }
    }
}

impl fmt::Debug for Fleet<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fleet").field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

/// A datanode, as input to the planner.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Node<'a> {
    /// Id of the datanode.
    pub id: NodeId,
    /// Capacity of the datanode, relative to [`USUAL_WEIGHT`].
    pub weight: u32,
    /// Id of the datanode's storage. Empty if it names none.
    pub storage: &'a str,
    /// Zone label of the datanode.
    pub zone: &'a str,
    /// Host label of the datanode. A datanode without one counts as a separate host.
    pub host: &'a str,
    /// Datanodes of one kind and zone accept the same classes, so the planner tries only a few of each.
    pub kind: usize,
    /// Whether the datanode gives and receives regions.
    pub participation: Participation,
    /// Maximum number of regions on the datanode. 0 means no limit.
    pub max_regions: usize,
    /// Number of further migrations that the datanode may take part in now.
    pub slots: usize,
    /// Whether the datanode started recently, so that filling it by load costs no budget.
    pub is_new: bool,
    /// Load that belongs to no region of the input, in hundredths of a unit per second.
    pub other_load: u64,
    /// Number of regions on the datanode that the input omits. They count only towards `max_regions`.
    pub other_regions: usize,
    /// Sorted ids of regions that recently left the datanode, whose cache may still be there.
    pub former_regions: &'a [RegionId],
    /// Sorted ids of regions whose return would restart a sidecar's application.
    pub remembered_regions: &'a [RegionId],
    /// Ids of the regions that the datanode follows. A move of one of them there loads nothing.
    pub followed_regions: &'a [RegionId],
}

impl<'a> Node<'a> {
    /// Creates a datanode that takes part, with the default weight and without labels or limits.
    pub fn new(id: NodeId, storage: &'a str) -> Node<'a> {
        Node {
            id,
            weight: USUAL_WEIGHT,
            storage,
            zone: "",
            host: "",
            kind: 0,
            participation: Participation::Full,
            max_regions: 0,
            slots: usize::MAX,
            is_new: false,
            other_load: 0,
            other_regions: 0,
            former_regions: &[],
            remembered_regions: &[],
            followed_regions: &[],
        }
    }

    /// Creates a datanode with the labels, limit and state of a placement candidate.
    pub fn from_candidate(candidate: &'a Candidate) -> Node<'a> {
        Node {
            weight: candidate.weight,
            zone: &candidate.zone,
            host: &candidate.host,
            max_regions: candidate.max_regions,
            participation: Participation::from_candidate(candidate),
            ..Node::new(candidate.node, &candidate.storage)
        }
    }
}

/// The part that a datanode takes in balancing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Participation {
    /// The datanode gives and receives regions.
    Full,
    /// The datanode receives no regions, and counts in a mean only while it has more than its share.
    SourceOnly,
    /// The datanode neither gives nor receives regions, and counts in no mean.
    None,
}

impl Participation {
    /// Returns the part of a datanode in this state. Failover handles silent and impaired datanodes, and a drain
    /// handles draining ones.
    pub fn from_candidate(candidate: &Candidate) -> Participation {
        let is_steady = !candidate.is_restarting && candidate.fitness.exclusion().is_none();
        match candidate.exclusion(None) {
            None | Some(Exclusion::Full) => Participation::Full,
            Some(Exclusion::Cordoned | Exclusion::FailsToOpen | Exclusion::NoCapacity) if is_steady => {
                Participation::SourceOnly
            }
            Some(_) => Participation::None,
        }
    }
}

/// The properties that regions with the same requirements share.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Class<'a> {
    /// A number that identifies the regions' group, or `None` if they have none.
    pub group: Option<usize>,
    /// The quantity by which the regions are balanced.
    pub measure: Measure,
    /// The zones that the regions' keyspace allows. Empty allows all zones.
    pub zones: &'a [String],
}

impl<'a> Class<'a> {
    /// Creates a class of regions.
    pub fn new(group: Option<usize>, measure: Measure, zones: &'a [String]) -> Class<'a> {
        Class { group, measure, zones }
    }
}

/// The quantity by which a region is balanced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Measure {
    /// The number of regions per unit of weight.
    Count,
    /// The load per unit of weight. Applies to keyspaces with `--auto on`.
    Load,
}

/// A region, as input to the planner.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Region {
    /// Id of the region.
    pub id: RegionId,
    /// Index of the datanode that has the region, or that the region is moving to.
    pub node: usize,
    /// Index of the region's class.
    pub class: usize,
    /// The region's weighted load, in hundredths of a unit per second.
    pub load: u64,
    /// The region's size in bytes. 0 if unknown.
    pub bytes: u64,
    /// Which rules may move the region.
    pub mobility: Mobility,
}

impl Region {
    /// Creates an idle, empty region that may move.
    pub fn new(id: RegionId, node: usize, class: usize) -> Region {
        Region { id, node, class, load: 0, bytes: 0, mobility: Mobility::Free }
    }
}

/// Restricts the rules that may move a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Mobility {
    /// Every rule may move the region.
    Free,
    /// The region was placed by name. No automatic move by count takes it.
    Pinned,
    /// The region moved recently. A move by load takes it only to fill a new datanode.
    Cooling,
    /// The region cannot move now, for example because a procedure has claimed it.
    Fixed,
}
