//! The rules that choose the splits, moves and merges of one sharding round.
//!
//! | step | condition | priority |
//! | --- | --- | --- |
//! | split | the region exceeds half of a datanode's mean load, or the keyspace's `max-bytes` | the hottest region |
//! | move | from the hottest datanode to the coolest, while the hottest has more than 1.15 times the mean | the move that most lowers the higher of the two loads |
//! | merge | two idle neighbours are on one datanode, and no datanode has more than 1.15 times the mean | the pair with the least load |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::advice::{LeftAlone, Planned, Reason, SchedulingPause, Step, Trigger};
use super::bound::SplitKeyResult;
use super::budget::{Allowance, take};
use super::failures::Kind;
use super::memory::{RegionLoadHistory, ShardingHistory};
use super::node::{LOAD_SCALE, Node, NodeRanking, compute_node_loads};
use super::periods::ROUND;
use super::share::{MILLION, scaled};
use super::view::{Auto, Constraints, Keyspace, Region, View};
use crate::id::{NodeId, RegionId};
use crate::placement::is_allowed;
use crate::time::BootTime;

/// Mean datanode load, in units per second, below which loads are not balanced.
const MIN_MEAN_LOAD: u64 = 100;

/// Minimum amount by which a move must lower the higher of the two datanodes' loads, in millionths of the
/// fair share. The load of an average region applies instead if it is smaller.
const MIN_MOVE_GAIN: u64 = 40_000;

/// Two regions may be merged if their combined peak load is below this percentage of a datanode's mean load.
const IDLE_PERCENT: u64 = 12;

/// Time for which a region's range must be unchanged before the region may be merged.
const MIN_AGE_FOR_MERGE: Duration = Duration::from_secs(30 * 60);

/// Number of regions per datanode at which a keyspace gets no more automatic splits.
const MAX_REGIONS_PER_NODE: usize = 64;

/// Number of regions per datanode at which a keyspace gets no more automatic merges.
const MIN_REGIONS_PER_NODE: usize = 16;

/// Number of hot regions, and of oversized regions, per keyspace for which the advice explains why they got
/// no step.
const MAX_EXPLAINED_REGIONS: usize = 3;

struct RegionEntry<'a> {
    keyspace: &'a Keyspace,
    region: &'a Region,
    history: RegionLoadHistory,
    /// Index of the region's datanode, or `None` if that datanode sends no heartbeats.
    node: Option<usize>,
    /// Whether a step for this region was planned in this round.
    is_planned: bool,
}

impl RegionEntry<'_> {
    fn is_large(&self) -> bool {
        self.keyspace.max_bytes > 0 && self.region.bytes > self.keyspace.max_bytes
    }
}

/// The working state of one sharding round.
pub struct Plan<'a> {
    now: BootTime,
    memory: &'a ShardingHistory,
    constraints: &'a Constraints,
    allowance: Allowance,
    nodes: Vec<Node<'a>>,
    /// All regions, ordered by keyspace and key range.
    entries: Vec<RegionEntry<'a>>,
    /// Number of regions in each keyspace after all planned steps.
    regions: BTreeMap<u64, usize>,
    quiet: Option<SchedulingPause>,
    /// Whether no datanode was overloaded at the start of the round.
    is_even: bool,
}

impl<'a> Plan<'a> {
    /// Prepares a round for `view`. `known` has the history of the view's regions, in the same order.
    pub fn new(
        view: &View<'a>,
        constraints: &'a Constraints,
        memory: &'a mut ShardingHistory,
        known: Vec<RegionLoadHistory>,
        room: Allowance,
        now: BootTime,
    ) -> Plan<'a> {
        let places: BTreeMap<NodeId, usize> =
            view.datanodes.iter().enumerate().map(|(place, datanode)| (datanode.node, place)).collect();
        let regions = view
            .keyspaces
            .iter()
            .flat_map(|keyspace| keyspace.regions.iter().map(move |region| (keyspace, region)));
        let spots: Vec<RegionEntry<'a>> = regions
            .zip(known)
            .map(|((keyspace, region), known)| RegionEntry {
                keyspace,
                region,
                history: known,
                node: places.get(&region.node).copied(),
                is_planned: false,
            })
            .collect();
        let nodes = compute_node_loads(
            view.datanodes,
            spots.iter().filter_map(|spot| Some((spot.node?, spot.history.heat))),
        );
        memory.compare_halves(now, |known| {
            let at = places.get(&known.node).and_then(|place| nodes.get(*place));
            at.is_some_and(|node| is_hot(known.heat, node.mean))
        });
        let heat = nodes.iter().fold(0_u64, |sum, node| sum.saturating_add(node.heat));
        let mean = scaled(heat, 1, u64::try_from(nodes.len()).unwrap_or(u64::MAX)) / LOAD_SCALE;
        let quiet = (mean < MIN_MEAN_LOAD).then_some(SchedulingPause::Quiet { mean, least: MIN_MEAN_LOAD });
        let is_even = !nodes.iter().any(Node::is_overloaded);
        let regions = view.keyspaces.iter().map(|keyspace| (keyspace.id, keyspace.regions.len())).collect();
        Plan { now, memory, constraints, allowance: room, nodes, entries: spots, regions, quiet, is_even }
    }

    /// Returns a pause reason if the cluster has too little load to be worth balancing.
    pub fn quiet(&self) -> Option<SchedulingPause> {
        self.quiet
    }

    /// Plans the steps for the keyspaces in mode `auto`. Steps from earlier calls count as executed.
    pub fn steps(&mut self, auto: Auto) -> Vec<Planned> {
        let mut steps = Vec::new();
        if self.entries.iter().any(|spot| spot.keyspace.auto == auto) {
            self.split(auto, &mut steps);
            if self.quiet.is_none() {
                self.even_out(auto, &mut steps);
                self.merge(auto, &mut steps);
            }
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
        let mean = self.nodes.get(spot.node?)?.mean;
        let Keyspace { max_bytes, .. } = *spot.keyspace;
        let is_hot = self.quiet.is_none() && is_hot(spot.history.heat, mean);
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

    fn paused_until(&self, kind: Kind, spot: &RegionEntry<'_>) -> Option<BootTime> {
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

    fn even_out(&mut self, auto: Auto, steps: &mut Vec<Planned>) {
        if self.is_even {
            return;
        }
        let movable = self.movable(auto);
        let mut ranks = NodeRanking::default();
        self.nodes.iter().enumerate().for_each(|(at, node)| ranks.insert(at, node));
        // The coolest datanode may be in the wrong zone, or serve other keyspaces. Then try the coolest one
        // of each other zone and keyspace set.
        let is_zoned = self.entries.iter().any(|spot| !spot.keyspace.zones.is_empty());
        let kinds = if is_zoned || !self.constraints.served.is_empty() { usize::MAX } else { 1 };
        while let Some(&(level, Reverse(from))) = ranks.high.last() {
            let best =
                self.coolest(&ranks, from).take(kinds).find_map(|to| self.best_move(&movable, from, to));
            let Some((at, to, target, why)) = best else {
                // No move helps this datanode. Skip it, so that it does not block the others.
                ranks.high.remove(&(level, Reverse(from)));
                continue;
            };
            if !take(&mut self.allowance.moves) {
                return;
            }
            let Some(spot) = self.entries.get_mut(at) else { return };
            spot.is_planned = true;
            let (heat, region) = (spot.history.heat, spot.history.region);
            steps.push(Planned { keyspace: spot.keyspace.id, step: Step::Move { region, to: target }, why });
            for (at, change) in
                [(from, u64::saturating_sub as fn(u64, u64) -> u64), (to, u64::saturating_add)]
            {
                if let Some(node) = self.nodes.get_mut(at) {
                    ranks.remove(at, node);
                    node.heat = change(node.heat, heat);
                    ranks.insert(at, node);
                }
            }
        }
    }

    /// Returns the regions that may move, as sorted (datanode index, load, region index) tuples.
    fn movable(&self, auto: Auto) -> Vec<(usize, u64, usize)> {
        let may_leave = |(at, spot): (usize, &RegionEntry<'_>)| {
            let node = self.nodes.get(spot.node?)?;
            let may = spot.keyspace.auto == auto
                && self.is_free(spot)
                && spot.history.heat <= node.mean
                && self.paused_until(Kind::Move, spot).is_none()
                && self.memory.cooldown_end(spot.history.region).is_none();
            may.then_some((spot.node?, spot.history.heat, at))
        };
        let mut movable: Vec<_> = self.entries.iter().enumerate().filter_map(may_leave).collect();
        movable.sort_unstable();
        movable
    }

    /// Returns the least loaded target for datanode `from` in each combination of zone and served keyspaces,
    /// ordered by load.
    fn coolest(&self, ranks: &NodeRanking<'_>, from: usize) -> impl Iterator<Item = usize> {
        let open = self.nodes.get(from).and_then(|source| ranks.open.get(source.storage));
        let mut kinds = BTreeSet::new();
        let is_first = move |at: &usize| {
            let kind = self.nodes.get(*at).map(|node| (node.zone, self.constraints.served.get(&node.id)));
            *at != from && kind.is_some_and(|kind| kinds.insert(kind))
        };
        open.into_iter().flatten().map(|(_, at)| *at).filter(is_first)
    }

    /// Returns the move from datanode `from` to datanode `to` that most lowers the higher of their relative
    /// loads, if it gains enough.
    fn best_move(
        &self,
        movable: &[(usize, u64, usize)],
        from: usize,
        to: usize,
    ) -> Option<(usize, usize, NodeId, Trigger)> {
        let source = self.nodes.get(from)?;
        let target = self.nodes.get(to)?;
        // Moving a load of `ideal` would equalize the relative loads of both datanodes.
        let whole = source.fair.saturating_add(target.fair);
        let ideal =
            scaled(source.heat, target.fair, whole).saturating_sub(scaled(target.heat, source.fair, whole));
        let begin = movable.partition_point(|(node, ..)| *node < from);
        let middle = movable.partition_point(|(node, heat, _)| (*node, *heat) <= (from, ideal));
        let end = movable.partition_point(|(node, ..)| *node <= from);
        let served = self.constraints.served.get(&target.id);
        let is_there = |(_, _, at): &&(usize, u64, usize)| {
            self.entries.get(*at).is_some_and(|spot| {
                !spot.is_planned
                    && is_allowed(&spot.keyspace.zones, target.zone)
                    && served.is_none_or(|served| served.contains(&spot.keyspace.id))
            })
        };
        let below = movable.get(begin..middle)?.iter().rev().find(is_there);
        let above = movable.get(middle..end)?.iter().find(is_there);
        let higher = |heat: u64| {
            let left = source.level(source.heat.saturating_sub(heat));
            left.max(target.level(target.heat.saturating_add(heat)))
        };
        let (then, heat, at) =
            below.into_iter().chain(above).map(|(_, heat, at)| (higher(*heat), *heat, *at)).min()?;
        let percent = |level: u64| level / (MILLION / 100);
        let why = Trigger::Uneven {
            load: heat / LOAD_SCALE,
            from: source.id,
            from_percent: percent(source.level(source.heat)),
            to_percent: percent(target.level(target.heat)),
            then_percent: percent(then),
        };
        (then.saturating_add(self.min_gain()) <= source.level(source.heat))
            .then_some((at, to, target.id, why))
    }

    fn min_gain(&self) -> u64 {
        let count = |it: usize| u64::try_from(it).unwrap_or(u64::MAX);
        MIN_MOVE_GAIN.min(scaled(MILLION, count(self.nodes.len()), count(self.entries.len())))
    }

    fn merge(&mut self, auto: Auto, steps: &mut Vec<Planned>) {
        if !self.is_even {
            return;
        }
        let pairs = self.entries.windows(2).enumerate();
        let idle = pairs.filter_map(|(at, pair)| match pair {
            [left, right] if left.keyspace.auto == auto => Some((self.mergeable_peak(left, right)?, at)),
            _ => None,
        });
        let mut idle: Vec<(u64, usize)> = idle.collect();
        idle.sort_unstable();
        let least = self.nodes.len().saturating_mul(MIN_REGIONS_PER_NODE);
        for (peak, at) in idle {
            let Some([left, right]) = self.entries.get_mut(at..at.saturating_add(2)) else { continue };
            let Some(regions) = self.regions.get_mut(&left.keyspace.id) else { continue };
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
        let mean = self.nodes.get(left.node?)?.mean;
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

    fn is_free(&self, spot: &RegionEntry<'_>) -> bool {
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
            None if self.quiet.is_some() || !node.is_overloaded() => Reason::Fits,
            None => {
                match (self.paused_until(Kind::Move, spot), self.memory.cooldown_end(spot.history.region)) {
                    (Some(until), _) => Reason::Failed { until },
                    (None, Some(until)) => Reason::Rests { until },
                    (None, None) if self.allowance.moves == 0 => Reason::Budget,
                    (None, None) => Reason::NoGain,
                }
            }
        }
    }
}

fn is_hot(heat: u64, mean: u64) -> bool {
    heat > mean / 2
}
