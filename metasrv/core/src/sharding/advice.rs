//! The result of a sharding round: the planned steps, their justification, and the reasons why other regions
//! stay unchanged.

use std::collections::BTreeSet;
use std::fmt;

use super::bound::SplitKeyResult;
use crate::id::{NodeId, RegionId};
use crate::time::BootTime;

/// The result of one round of the sharding planner.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Advice {
    /// The reason why planning is paused, if it is. With [`SchedulingPause::Quiet`], oversized regions are
    /// still split, and regions still move.
    pub still: Option<SchedulingPause>,
    /// The steps to execute, in order, for keyspaces in mode `on`.
    pub steps: Vec<Planned>,
    /// The steps that are only recommended, for keyspaces in mode `advise`.
    pub advised: Vec<Planned>,
    /// Each keyspace's hottest regions and a few oversized ones that got no step, with the reasons.
    pub left_alone: Vec<LeftAlone>,
    /// Regions whose split has failed, and that are still hot or large.
    pub still_to_split: BTreeSet<RegionId>,
}

/// A planned split, move or merge, with its justification.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Planned {
    /// Id of the keyspace that the step applies to.
    pub keyspace: u64,
    /// The split, move or merge to execute.
    pub step: Step,
    /// The measurements that justify the step.
    pub why: Trigger,
}

/// A split, move or merge of keyspace regions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Request a split key from the region's datanode, and split the region there.
    Split {
        /// Id of the region to split.
        region: RegionId,
    },
    /// Migrate a region to another datanode.
    Move {
        /// Id of the region to migrate.
        region: RegionId,
        /// Id of the datanode that receives the region.
        to: NodeId,
    },
    /// Merge two adjacent regions that are on the same datanode.
    Merge {
        /// The region with the lower keys, which takes over both ranges.
        left: RegionId,
        /// The region with the higher keys, which is removed.
        right: RegionId,
    },
}

/// The measurements that justify a sharding step. Loads are in weighted units per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trigger {
    /// A split: the region has more than half of a datanode's mean load. The split key should halve the load.
    Hot {
        /// The region's load.
        load: u64,
        /// The mean load of a datanode.
        mean: u64,
    },
    /// A split: the region exceeds its keyspace's size limit. The split key should halve the bytes.
    Large {
        /// The region's size in bytes.
        bytes: u64,
        /// The keyspace's size limit for a region, in bytes.
        max_bytes: u64,
    },
    /// A move: the source is overloaded, or the target underloaded. Percentages are relative to a datanode's fair share of
    /// the load.
    Uneven {
        /// The region's load, in units per second.
        load: u64,
        /// Id of the source datanode.
        from: NodeId,
        /// The source's load before the move, in percent of its fair share.
        from_percent: u64,
        /// The target's load before the move, in percent of its fair share.
        to_percent: u64,
        /// The higher of the two datanodes' loads after the move, in percent of its fair share.
        then_percent: u64,
    },
    /// A merge: both regions have had little load recently.
    Idle {
        /// The sum of the two regions' recent peak loads.
        peak: u64,
        /// The mean load of a datanode.
        mean: u64,
    },
}

/// The reason why the sharding planner is paused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SchedulingPause {
    /// Maintenance mode is on.
    Maintenance,
    /// The failover brake has suspended automatic failovers.
    Brake,
    /// Regions are being failed over.
    Failover,
    /// A datanode is being drained.
    Drain,
    /// The leader is new, and has too little load history.
    NewLeader {
        /// When the leader starts planning.
        until: BootTime,
    },
    /// The cluster has too little load for splits by load and for merges.
    Quiet {
        /// The mean load of a datanode, in units per second.
        mean: u64,
        /// The mean load from which regions are split and merged, in units per second.
        least: u64,
    },
}

/// A hot or oversized region for which no step was planned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeftAlone {
    /// Id of the region's keyspace.
    pub keyspace: u64,
    /// Id of the region that stays unchanged.
    pub region: RegionId,
    /// The region's load, in weighted units per second.
    pub load: u64,
    /// The mean load of a datanode, in weighted units per second.
    pub mean: u64,
    /// The reason why no step was planned.
    pub reason: Reason,
}

/// The reason why the sharding planner leaves a region unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// A procedure or a failover is running on the region.
    AtWork,
    /// The region's datanode sends no heartbeats.
    Unheard,
    /// The region's datanode found no useful split key.
    NoBound {
        /// The datanode's answer to the request for a split key.
        found: SplitKeyResult,
        /// When a split key may be requested again.
        until: BootTime,
    },
    /// The region has had nearly all the load since its last split, which indicates sequential keys.
    KeysAscend {
        /// The region's percentage of the load of both halves.
        percent: u64,
        /// When the region may be split again.
        until: BootTime,
    },
    /// The region is oversized, but its last split did not make it smaller.
    Unreduced {
        /// The region's size in bytes.
        bytes: u64,
    },
    /// The region's last split or move failed.
    Failed {
        /// When the step may be retried.
        until: BootTime,
    },
    /// The region's key range changed less than a round ago.
    Changed,
    /// The region's keyspace has reached its maximum number of regions.
    Full {
        /// Number of regions in the keyspace.
        regions: usize,
    },
    /// The region moved recently, and is in its cooldown.
    Rests {
        /// When the region may move again.
        until: BootTime,
    },
    /// The budget for splits or moves is used up.
    Budget,
    /// Moving the region would hardly improve the balance.
    NoGain,
    /// The region needs no split, and its datanode is not overloaded.
    Fits,
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.step {
            Step::Split { region } => write!(f, "split region {region}: ")?,
            Step::Move { region, to } => write!(f, "move region {region} to datanode {to}: ")?,
            Step::Merge { left, right } => write!(f, "merge region {right} into {left}: ")?,
        }
        write!(f, "{}", self.why)
    }
}

impl fmt::Display for Trigger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Trigger::Hot { load, mean } => {
                write!(
                    f,
                    "the region's load of {load}/s is more than half of a datanode's average of {mean}/s"
                )
            }
            Trigger::Large { bytes, max_bytes } => {
                write!(f, "the region has {bytes} bytes, and the keyspace's limit is {max_bytes}")
            }
            Trigger::Uneven { load, from, from_percent, to_percent, then_percent } => write!(
                f,
                "datanode {from} has {from_percent} % of the average load, and the target has {to_percent} %. After moving a \
                 load of {load}/s, neither has more than {then_percent} %"
            ),
            Trigger::Idle { peak, mean } => write!(
                f,
                "the two regions together had a recent peak load of only {peak}/s, and a datanode averages {mean}/s"
            ),
        }
    }
}

impl SchedulingPause {
    /// Returns a human-readable reason for the pause, as a clause. Remaining times are relative to `now`.
    pub fn describe(&self, now: BootTime) -> String {
        match self {
            SchedulingPause::Maintenance => "maintenance mode is on".to_owned(),
            SchedulingPause::Brake => "automatic failovers are paused or on hold".to_owned(),
            SchedulingPause::Failover => "regions are being failed over".to_owned(),
            SchedulingPause::Drain => "a datanode is being drained".to_owned(),
            SchedulingPause::NewLeader { until } => {
                format!(
                    "the new leader is still measuring load, and starts in {} s",
                    until.since(now).as_secs()
                )
            }
            SchedulingPause::Quiet { mean, least } => {
                format!(
                    "a datanode's average load is {mean}/s, and splits by load and merges need at least {least}/s"
                )
            }
        }
    }
}

impl LeftAlone {
    /// Returns sentences that explain why the region stays unchanged. Remaining times are relative to `now`.
    pub fn describe(&self, now: BootTime) -> String {
        let LeftAlone { region, load, mean, reason, .. } = self;
        let why = reason.describe(now);
        if let Reason::Unreduced { .. } = reason {
            return format!("Region {region} exceeds max-bytes. {why}");
        }
        let stays = if load > mean { " Sharding moves other regions off its datanode instead." } else { "" };
        format!("Region {region} has a load of {load}/s, and a datanode averages {mean}/s. {why}{stays}")
    }
}

impl Reason {
    fn describe(&self, now: BootTime) -> String {
        let left = |until: &BootTime| until.since(now).as_secs().div_ceil(60);
        match self {
            Reason::AtWork => "A procedure or a failover is running on the region.".to_owned(),
            Reason::Unheard => "The region's datanode sends no heartbeats.".to_owned(),
            Reason::NoBound { found: SplitKeyResult::OneKey { percent }, until } => format!(
                "At the last attempt to split the region, one key had {percent} % of its load. Sharding retries in {} min.",
                left(until)
            ),
            Reason::NoBound { until, .. } => {
                format!("The region's datanode found no split key. Sharding retries in {} min.", left(until))
            }
            Reason::KeysAscend { percent, until } => format!(
                "This half got {percent} % of the load after the last split, so the keys ascend. Only a hash keyspace spreads \
                 such keys. Sharding retries in {} min.",
                left(until)
            ),
            Reason::Unreduced { bytes } => format!(
                "The last split did not help and left the region at {bytes} bytes, probably because of one large value. The \
                 region is not split again until its size changes."
            ),
            Reason::Failed { until } => {
                format!("The region's last split or move failed. Sharding retries in {} min.", left(until))
            }
            Reason::Changed => {
                "The region's range has just changed, so its load is being measured again.".to_owned()
            }
            Reason::Full { regions } => {
                format!("The keyspace has {regions} regions, which is the limit for automatic splits.")
            }
            Reason::Rests { until } => {
                format!("The region moved recently, and may move again in {} min.", left(until))
            }
            Reason::Budget => "Sharding has reached its rate limit for splits or moves.".to_owned(),
            Reason::NoGain => "Moving the region would hardly improve the balance.".to_owned(),
            Reason::Fits => "No split or move is needed.".to_owned(),
        }
    }
}
