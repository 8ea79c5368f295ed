//! What a leader is told in a round: steps, the figures that speak for them, and why there are not more.

use std::collections::BTreeSet;
use std::fmt;

use super::bound::Found;
use crate::id::{NodeId, RegionId};
use crate::time::BootTime;

/// The outcome of a round.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Advice {
    /// Why nothing is done. With [`Still::Quiet`], regions that are too large are split all the same.
    pub still: Option<Still>,
    /// What to do, in this order, in keyspaces that are `on`.
    pub steps: Vec<Planned>,
    /// What would be done besides in those that are on `advise`.
    pub advised: Vec<Planned>,
    /// The hottest regions of each keyspace that no step is about, a few that are too large, and why they stay as they are.
    pub left_alone: Vec<LeftAlone>,
    /// Regions whose split has failed, and that are still hot or large.
    pub still_to_split: BTreeSet<RegionId>,
}

/// A step with its reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Planned {
    /// The keyspace.
    pub keyspace: u64,
    /// What to do.
    pub step: Step,
    /// Why.
    pub why: Why,
}

/// Something to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// To ask the region's datanode for a bound, and to set it.
    Split {
        /// The region.
        region: RegionId,
    },
    /// To migrate a region.
    Move {
        /// The region.
        region: RegionId,
        /// The datanode that gets it.
        to: NodeId,
    },
    /// To remove the bound between two neighbours. Both are on one datanode.
    Merge {
        /// It gets the range of both.
        left: RegionId,
        /// It goes.
        right: RegionId,
    },
}

/// The figures that speak for a step. Loads are in units a second, weighed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Why {
    /// A split: one region has more than half of what a datanode has on average. The bound is to halve its load.
    Hot {
        /// The region's.
        load: u64,
        /// A datanode's.
        mean: u64,
    },
    /// A split: the region is larger than its keyspace wants. The bound is to halve its bytes.
    Large {
        /// The region's size.
        bytes: u64,
        /// The most wanted.
        max_bytes: u64,
    },
    /// A move: its datanode has more load than others. All in percent of what a datanode has if loads are even.
    Uneven {
        /// The region's load, in units a second.
        load: u64,
        /// The datanode that has it.
        from: NodeId,
        /// What that one has.
        from_percent: u64,
        /// What the other one has.
        to_percent: u64,
        /// What the one of both with more has afterwards.
        then_percent: u64,
    },
    /// A merge: both have little, and had little.
    Idle {
        /// Their highest loads of late, together.
        peak: u64,
        /// A datanode's load.
        mean: u64,
    },
}

/// Why nothing is done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Still {
    /// Maintenance is on.
    Maintenance,
    /// The brake holds failovers back.
    Brake,
    /// Regions are being failed over.
    Failover,
    /// A datanode is being drained.
    Drain,
    /// The leader is new.
    NewLeader {
        /// When it has seen enough.
        until: BootTime,
    },
    /// There is too little load.
    Quiet {
        /// Of a datanode on average, in units a second.
        mean: u64,
        /// From which on loads are evened out, in the same unit.
        least: u64,
    },
}

/// A hot or large region that no step is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeftAlone {
    /// The keyspace.
    pub keyspace: u64,
    /// The region.
    pub region: RegionId,
    /// Its load in units a second, weighed.
    pub load: u64,
    /// That of a datanode on average.
    pub mean: u64,
    /// Why.
    pub reason: Reason,
}

/// Why a region is left alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// A procedure or a failover is at work on it.
    AtWork,
    /// Its datanode is not heard.
    Unheard,
    /// Its datanode found no bound that would help.
    NoBound {
        /// What it found.
        found: Found,
        /// When it is asked again.
        until: BootTime,
    },
    /// It was split, and one half has nearly all the load since: keys ascend.
    KeysAscend {
        /// The share of this half.
        percent: u64,
        /// When it may be split again.
        until: BootTime,
    },
    /// It is too large, and its last split did not make it smaller.
    Unreduced {
        /// Its size.
        bytes: u64,
    },
    /// Its last split or move failed.
    Failed {
        /// When the step may be retried.
        until: BootTime,
    },
    /// Its range has just changed.
    Changed,
    /// Its keyspace has the most regions that it may have.
    Full {
        /// So many.
        regions: usize,
    },
    /// It moved lately.
    Rests {
        /// When it may move again.
        until: BootTime,
    },
    /// The budget of splits or moves is spent.
    Budget,
    /// To move it would hardly help.
    NoGain,
    /// It is no larger than others, and its datanode has no more than others.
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

impl fmt::Display for Why {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Why::Hot { load, mean } => {
                write!(f, "it has {load} units a second, and a datanode {mean} on average")
            }
            Why::Large { bytes, max_bytes } => write!(f, "it has {bytes} bytes, and {max_bytes} are wanted"),
            Why::Uneven { load, from, from_percent, to_percent, then_percent } => write!(
                f,
                "datanode {from} has {from_percent} % of the mean load and the other {to_percent} %; with these {load} units a \
                 second there, neither has more than {then_percent} %"
            ),
            Why::Idle { peak, mean } => write!(
                f,
                "together they had {peak} units a second of late, and a datanode has {mean} on average"
            ),
        }
    }
}

impl Still {
    /// The reason as a sentence, at this instant.
    pub fn describe(&self, now: BootTime) -> String {
        match self {
            Still::Maintenance => "maintenance is on".to_owned(),
            Still::Brake => "automatic failovers are held back".to_owned(),
            Still::Failover => "regions are being failed over".to_owned(),
            Still::Drain => "a datanode is being drained".to_owned(),
            Still::NewLeader { until } => {
                format!("the leader is new, and looks on for another {} s", until.since(now).as_secs())
            }
            Still::Quiet { mean, least } => {
                format!(
                    "a datanode has {mean} units a second on average: below {least}, loads are left alone"
                )
            }
        }
    }
}

impl LeftAlone {
    /// The reason as a sentence, at this instant.
    pub fn describe(&self, now: BootTime) -> String {
        let LeftAlone { region, load, mean, reason, .. } = self;
        if let Reason::Unreduced { .. } = reason {
            return format!("region {region} exceeds max-bytes: {}", reason.describe(now));
        }
        let stays = if load > mean { "; it stays where it is, and its neighbours leave" } else { "" };
        let why = reason.describe(now);
        format!("region {region} has {load} units a second, and a datanode {mean} on average: {why}{stays}")
    }
}

impl Reason {
    fn describe(&self, now: BootTime) -> String {
        let left = |until: &BootTime| until.since(now).as_secs().div_ceil(60);
        match self {
            Reason::AtWork => "something is at work on it".to_owned(),
            Reason::Unheard => "its datanode is not heard".to_owned(),
            Reason::NoBound { found: Found::OneKey { percent }, until } => format!(
                "one key has {percent} % of its load, and no split helps; looked at again in {} min",
                left(until)
            ),
            Reason::NoBound { until, .. } => {
                format!("its datanode knows no key to split it at; asked again in {} min", left(until))
            }
            Reason::KeysAscend { percent, until } => format!(
                "{percent} % of the load went to this half of the last split: keys ascend, and only a hash keyspace spreads them; \
                 looked at again in {} min",
                left(until)
            ),
            Reason::Unreduced { bytes } => format!(
                "its last split did not help and left it at {bytes} bytes, as when one value fills a region; it is not split again \
                 until its size changes"
            ),
            Reason::Failed { until } => {
                format!("its last step failed, and is not retried for {} min", left(until))
            }
            Reason::Changed => "its range has just changed".to_owned(),
            Reason::Full { regions } => format!("its keyspace has {regions} regions, and may have no more"),
            Reason::Rests { until } => format!("it moved lately, and stays for another {} min", left(until)),
            Reason::Budget => "the budget is spent for now".to_owned(),
            Reason::NoGain => "to move it would hardly help".to_owned(),
            Reason::Fits => "neither it nor its datanode has too much".to_owned(),
        }
    }
}
