//! The rules that choose the splits and merges of one sharding round. [`crate::balance`] chooses the moves.
//!
//! | step | condition | priority |
//! | --- | --- | --- |
//! | split | the region exceeds half of a datanode's mean load, or the keyspace's `max-bytes` | the hottest region |
//! | merge | two idle neighbours are on one datanode, and no datanode has more than 1.15 times the mean | the pair with the least load |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::advice::{LeftAlone, Planned, Reason, SchedulingPause, Step, Trigger};
use super::bound::SplitKeyResult;
use super::budget::{Allowance, take};
use super::failures::Kind;
use super::memory::{RegionLoadHistory, ShardingHistory};
use super::node::{Node, compute_node_loads};
use super::periods::ROUND;
use super::view::{Auto, Constraints, Keyspace, Region, View};
use crate::balance::{LOAD_SCALE, MIN_MEAN_LOAD, Progress};
use crate::id::{NodeId, RegionId};
use crate::share::scaled;
use crate::time::BootTime;

/// Two regions may be merged if their combined peak load is below this percentage of a datanode's mean load.
const IDLE_PERCENT: u64 = 12;

/// Time for which a region's range must be unchanged before the region may be merged.
const MIN_AGE_FOR_MERGE: Duration = Duration::from_secs(30 * 60);

/// Number of regions per datanode at which a keyspace gets no more automatic splits.
const MAX_REGIONS_PER_NODE: usize = 64;

/// Number of hot regions, and of oversized regions, per keyspace for which the advice explains why they got
/// no step.
const MAX_EXPLAINED_REGIONS: usize = 3;

pub(super) struct RegionEntry<'a> {
    pub keyspace: &'a Keyspace,
    /// Index of the keyspace in the view.
    pub keyspace_index: usize,
    pub region: &'a Region,
    pub history: RegionLoadHistory,
    /// Index of the region's datanode, or `None` if that datanode sends no heartbeats.
    pub node: Option<usize>,
    /// Whether a step for this region was planned in this round.
    pub is_planned: bool,
}

impl RegionEntry<'_> {
    fn is_large(&self) -> bool {
        self.keyspace.max_bytes > 0 && self.region.bytes > self.keyspace.max_bytes
    }
}

/// The working state of one sharding round.
pub struct Plan<'a> {
    now: BootTime,
    pub(super) view: View<'a>,
    pub(super) memory: &'a ShardingHistory,
    pub(super) constraints: &'a Constraints,
    pub(super) allowance: Allowance,
    pub(super) nodes: Vec<Node>,
    /// All regions, ordered by keyspace and key range.
    pub(super) entries: Vec<RegionEntry<'a>>,
    /// The datanodes that are being filled.
    pub(super) progress: Progress,
    /// Whether the limits on migrations left out a move.
    pub(super) is_limited: bool,
    /// The regions whose planned moves cost budget.
    pub(super) charged: BTreeSet<RegionId>,
    /// Number of regions in each keyspace after all planned steps.
    regions: BTreeMap<u64, usize>,
}

impl<'a> Plan<'a> {
    /// Prepares a round for `view`.
    pub fn new(
        view: &View<'a>,
        constraints: &'a Constraints,
        memory: &'a mut ShardingHistory,
        room: Allowance,
        progress: Progress,
        now: BootTime,
    ) -> Plan<'a> {
        let places: BTreeMap<NodeId, usize> =
            view.datanodes.iter().enumerate().map(|(place, datanode)| (datanode.node, place)).collect();
        let mut spots =
            Vec::with_capacity(view.keyspaces.iter().map(|keyspace| keyspace.regions.len()).sum());
        for (keyspace_index, keyspace) in view.keyspaces.iter().enumerate() {
            spots.extend(keyspace.regions.iter().zip(memory.recall(keyspace, now)).map(
                |(region, history)| {
                    let node = places.get(&region.node).copied();
                    RegionEntry { keyspace, keyspace_index, region, history, node, is_planned: false }
                },
            ));
        }
        let nodes = compute_node_loads(
            view.datanodes,
            spots.iter().filter_map(|spot| Some((spot.node?, spot.history.heat))),
        );
        memory.compare_halves(now, |known| {
            let at = places.get(&known.node).and_then(|place| nodes.get(*place));
            at.is_some_and(|node| is_hot(known.heat, node.mean))
        });
        let regions = view.keyspaces.iter().map(|keyspace| (keyspace.id, keyspace.regions.len())).collect();
        Plan {
            now,
            view: *view,
            progress,
            is_limited: false,
            charged: BTreeSet::new(),
            memory,
            constraints,
            allowance: room,
            nodes,
            entries: spots,
            regions,
        }
    }

    /// Returns the pause of each keyspace whose storage has too little load for splits by load and for merges.
    pub fn quiet(&self) -> BTreeMap<u64, SchedulingPause> {
        let mut means: BTreeMap<u64, u64> = self.view.keyspaces.iter().map(|it| (it.id, 0)).collect();
        for spot in &self.entries {
            let mean = spot.node.and_then(|node| self.nodes.get(node)).map_or(0, |it| it.mean / LOAD_SCALE);
            means.entry(spot.keyspace.id).and_modify(|highest| *highest = mean.max(*highest));
        }
        let quiet = means.into_iter().filter(|(_, mean)| *mean < MIN_MEAN_LOAD);
        quiet.map(|(id, mean)| (id, SchedulingPause::Quiet { mean, least: MIN_MEAN_LOAD })).collect()
    }

    /// Plans the steps for the keyspaces in mode `auto`. Steps from earlier calls count as executed.
    pub fn steps(&mut self, auto: Auto) -> Vec<Planned> {
        let mut steps = Vec::new();
        if self.entries.iter().any(|spot| spot.keyspace.auto == auto) {
            self.split(auto, &mut steps);
            self.plan_moves(auto, &mut steps);
            self.merge(auto, &mut steps);
        }
        steps
    }

    fn split(&mut self, auto: Auto, steps: &mut Vec<Planned>) {
        let wanted = |(at, spot): (usize, &RegionEntry<'_>)| {
            let why = self.split_decision(spot)?.ok()?;
            (spot.keyspace.auto == auto && self.is_free(spot)).then_some((
                Reverse(spot.history.heat),
                at,
                why,
            ))
        };
        let mut wanted: Vec<_> = self.entries.iter().enumerate().filter_map(wanted).collect();
        wanted.sort_unstable_by_key(|(heat, at, _)| (*heat, *at));
        let most = self.nodes.len().saturating_mul(MAX_REGIONS_PER_NODE);
        for (_, at, why) in wanted {
            let Some(spot) = self.entries.get_mut(at) else { continue };
            let Some(regions) = self.regions.get_mut(&spot.keyspace.id).filter(|regions| **regions < most)
            else {
                continue;
            };
            if !take(&mut self.allowance.splits) {
                break;
            }
            *regions = regions.saturating_add(1);
            spot.is_planned = true;
            let step = Step::Split { region: spot.history.region };
            steps.push(Planned { keyspace: spot.keyspace.id, step, why });
        }
    }

    /// Returns `None` if the region needs no split. Otherwise returns the trigger for the split, or the
    /// reason that blocks it.
    fn split_decision(&self, spot: &RegionEntry<'_>) -> Option<Result<Trigger, Reason>> {
        let node @ &Node { mean, .. } = self.nodes.get(spot.node?)?;
        let Keyspace { max_bytes, .. } = *spot.keyspace;
        let is_hot = !node.is_quiet() && is_hot(spot.history.heat, mean);
        if !is_hot && !spot.is_large() {
            return None;
        }
        let is_large = spot.is_large() && !self.memory.is_unreduced(spot.history.region);
        if !is_hot && !is_large {
            return Some(Err(Reason::Unreduced { bytes: spot.region.bytes }));
        }
        if self.now.since(spot.history.changed) < ROUND {
            return Some(Err(Reason::Changed));
        }
        let regions = self.regions.get(&spot.keyspace.id).copied().unwrap_or(0);
        if regions >= self.nodes.len().saturating_mul(MAX_REGIONS_PER_NODE) {
            return Some(Err(Reason::Full { regions }));
        }
        let large = Trigger::Large { bytes: spot.region.bytes, max_bytes };
        let why = match self.memory.unsplittable(spot.history.region) {
            None if is_hot => {
                Ok(Trigger::Hot { load: spot.history.heat / LOAD_SCALE, mean: mean / LOAD_SCALE })
            }
            None => Ok(large),
            // A hot key or sequential keys prevent halving the load, but not halving the bytes.
            Some(
                Reason::NoBound { found: SplitKeyResult::OneKey { .. }, .. } | Reason::KeysAscend { .. },
            ) if is_large => Ok(large),
            Some(reason) => Err(reason),
        };
        let paused = self.paused_until(Kind::Split, spot);
        Some(why.and_then(|why| paused.map_or(Ok(why), |until| Err(Reason::Failed { until }))))
    }

    pub(super) fn paused_until(&self, kind: Kind, spot: &RegionEntry<'_>) -> Option<BootTime> {
        self.constraints.failures.paused_until(kind, spot.history.region, self.now)
    }

    /// Returns the regions whose split has failed, and that are still hot or large.
    pub fn still_to_split(&self) -> BTreeSet<RegionId> {
        let has_failed = |spot: &&RegionEntry<'_>| {
            self.constraints.failures.contains(Step::Split { region: spot.history.region })
        };
        let wanted =
            self.entries.iter().filter(has_failed).filter(|spot| self.split_decision(spot).is_some());
        wanted.map(|spot| spot.history.region).collect()
    }

    fn merge(&mut self, auto: Auto, steps: &mut Vec<Planned>) {
        let pairs = self.entries.windows(2).enumerate();
        let idle = pairs.filter_map(|(at, pair)| match pair {
            [left, right] if left.keyspace.auto == auto => Some((self.mergeable_peak(left, right)?, at)),
            _ => None,
        });
        let mut idle: Vec<(u64, usize)> = idle.collect();
        idle.sort_unstable();
        let mut floors: BTreeMap<u64, usize> = BTreeMap::new();
        for (peak, at) in idle {
            let Some([left, right]) = self.entries.get_mut(at..at.saturating_add(2)) else { continue };
            let Some(regions) = self.regions.get_mut(&left.keyspace.id) else { continue };
            let floor = || merge_floor(left.keyspace, &self.view, self.constraints);
            let least = *floors.entry(left.keyspace.id).or_insert_with(floor);
            if left.is_planned || right.is_planned || *regions <= least {
                continue;
            }
            if !take(&mut self.allowance.merges) {
                return;
            }
            *regions = regions.saturating_sub(1);
            (left.is_planned, right.is_planned) = (true, true);
            let mean = left.node.and_then(|node| self.nodes.get(node)).map_or(0, |node| node.mean);
            let step = Step::Merge { left: left.history.region, right: right.history.region };
            let why = Trigger::Idle { peak: peak / LOAD_SCALE, mean: mean / LOAD_SCALE };
            steps.push(Planned { keyspace: left.keyspace.id, step, why });
        }
    }

    /// Returns the combined peak load of two adjacent regions, if they may be merged.
    fn mergeable_peak(&self, left: &RegionEntry<'_>, right: &RegionEntry<'_>) -> Option<u64> {
        let mean = self.nodes.get(left.node?).filter(|node| node.is_even && !node.is_quiet())?.mean;
        let peak = left.history.peak.saturating_add(right.history.peak);
        let bytes = left.region.bytes.saturating_add(right.region.bytes);
        let is_unchanged = |spot: &RegionEntry<'_>| self.now.since(spot.history.changed) >= MIN_AGE_FOR_MERGE;
        let may = left.keyspace.id == right.keyspace.id
            && left.node == right.node
            && !right.region.bound_is_kept
            && self.paused_until(Kind::Merge, right).is_none()
            && peak < scaled(mean, IDLE_PERCENT, 100)
            && [left, right].into_iter().all(|spot| self.is_free(spot) && is_unchanged(spot))
            // A merged region above half of the size limit would soon be split again.
            && (left.keyspace.max_bytes == 0 || bytes <= left.keyspace.max_bytes / 2);
        may.then_some(peak)
    }

    pub(super) fn is_free(&self, spot: &RegionEntry<'_>) -> bool {
        !spot.is_planned && !spot.region.is_at_work
    }

    /// Returns each keyspace's hottest regions and a few oversized ones that got no step, with the reasons.
    pub fn left_alone(&self) -> Vec<LeftAlone> {
        let mut left = Vec::new();
        for spots in self.entries.chunk_by(|a, b| a.keyspace.id == b.keyspace.id) {
            let mut hottest: Vec<&RegionEntry<'_>> = Vec::new();
            for spot in spots.iter().filter(|spot| !spot.is_planned && spot.history.heat > 0) {
                let place = hottest.partition_point(|hotter| hotter.history.heat >= spot.history.heat);
                if place < MAX_EXPLAINED_REGIONS {
                    hottest.insert(place, spot);
                    hottest.truncate(MAX_EXPLAINED_REGIONS);
                }
            }
            let is_listed =
                |spot: &RegionEntry<'_>| hottest.iter().any(|hot| hot.history.region == spot.history.region);
            let large = spots.iter().filter(|spot| !spot.is_planned && spot.is_large() && !is_listed(spot));
            left.extend(hottest.iter().copied().chain(large.take(MAX_EXPLAINED_REGIONS)).map(|spot| {
                LeftAlone {
                    keyspace: spot.keyspace.id,
                    region: spot.history.region,
                    load: spot.history.heat / LOAD_SCALE,
                    mean: spot
                        .node
                        .and_then(|node| self.nodes.get(node))
                        .map_or(0, |node| node.mean / LOAD_SCALE),
                    reason: self.reason(spot),
                }
            }));
        }
        left
    }

    fn reason(&self, spot: &RegionEntry<'_>) -> Reason {
        let Some(node) = spot.node.and_then(|node| self.nodes.get(node)) else { return Reason::Unheard };
        match self.split_decision(spot) {
            _ if spot.region.is_at_work => Reason::AtWork,
            Some(Err(reason)) => reason,
            Some(Ok(_)) => Reason::Budget,
            None if node.is_quiet() || !node.is_overloaded() => Reason::Fits,
            None => {
                match (self.paused_until(Kind::Move, spot), self.memory.cooldown_end(spot.history.region)) {
                    (Some(until), _) => Reason::Failed { until },
                    (None, Some(until)) => Reason::Rests { until },
                    (None, None) if self.allowance.moves == 0 || self.is_limited => Reason::Budget,
                    (None, None) => Reason::NoGain,
                }
            }
        }
    }
}

fn is_hot(heat: u64, mean: u64) -> bool {
    heat > mean / 2
}

/// Returns the number of regions at which a keyspace gets no more automatic merges.
fn merge_floor(keyspace: &Keyspace, view: &View<'_>, constraints: &Constraints) -> usize {
    let serves =
        |node: &NodeId| constraints.served.get(node).is_none_or(|served| served.contains(&keyspace.id));
    let has_bucket = |node: &NodeId| constraints.members.get(node).is_some_and(|member| member.has_bucket);
    let own: Vec<_> = view.datanodes.iter().filter(|datanode| serves(&datanode.node)).collect();
    let all_have_buckets = !own.is_empty() && own.iter().all(|datanode| has_bucket(&datanode.node));
    let storages: BTreeSet<&str> = own.iter().map(|datanode| datanode.storage).collect();
    let in_pool = view.datanodes.iter().filter(|datanode| storages.contains(datanode.storage));
    let nodes = if all_have_buckets { own.len() } else { in_pool.count() };
    nodes.saturating_mul(crate::keyspace::regions_per_node(all_have_buckets))
}
