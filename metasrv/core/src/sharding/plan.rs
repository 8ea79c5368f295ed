//! The rules: what is to be done in a round, and why not more.
//!
//! | step | where | which first |
//! | --- | --- | --- |
//! | split | above half of a datanode's mean load, or above the keyspace's `max-bytes` | the hottest |
//! | move | from the hottest datanode to the coolest, while the hottest has more than 1.15 of the mean | what lowers the higher of the two most |
//! | merge | two idle neighbours on one datanode, while no datanode has more than 1.15 of the mean | the most idle |

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::advice::{LeftAlone, Planned, Reason, Step, Still, Why};
use super::budget::{Allowance, take};
use super::failures::Kind;
use super::memory::{Known, Memory};
use super::node::{Node, Ranks, UNIT, weigh};
use super::view::{Auto, Constraints, Keyspace, Region, View};
use super::{LEAST_LOAD, ROUND, WHOLE, scaled};
use crate::id::{NodeId, RegionId};
use crate::placement::is_allowed;
use crate::time::BootTime;

/// A move lowers the higher of two levels by so much at least, or by what a region has on average, if that is less.
const GAIN: u64 = 40_000;

/// Two regions whose peaks are together below this share (in percent) of the mean are merged.
const IDLE_PERCENT: u64 = 12;

/// Ranges that changed within this time are not merged.
const UNCHANGED: Duration = Duration::from_secs(30 * 60);

/// A keyspace has up to so many regions for each datanode, as far as splits make them.
const MOST_REGIONS: usize = 64;

/// It keeps so many, as far as merges take them away.
const LEAST_REGIONS: usize = 16;

/// So many regions of each keyspace are explained.
const EXPLAINED: usize = 3;

struct Spot<'a> {
    keyspace: &'a Keyspace,
    region: &'a Region,
    known: Known,
    /// Its place among the datanodes, if that one is heard.
    node: Option<usize>,
    /// A step is about it.
    is_planned: bool,
}

impl Spot<'_> {
    fn is_large(&self) -> bool {
        self.keyspace.max_bytes > 0 && self.region.bytes > self.keyspace.max_bytes
    }
}

/// See the module.
pub struct Plan<'a> {
    now: BootTime,
    memory: &'a Memory,
    constraints: &'a Constraints,
    room: Allowance,
    nodes: Vec<Node<'a>>,
    /// In the order of keyspaces and ranges.
    spots: Vec<Spot<'a>>,
    /// How many regions each keyspace has once all steps are taken.
    regions: BTreeMap<u64, usize>,
    quiet: Option<Still>,
    /// No datanode gives regions away when the round begins.
    is_even: bool,
}

impl<'a> Plan<'a> {
    /// For what is seen now, and what is known of its regions in the same order.
    pub fn new(
        view: &View<'a>,
        constraints: &'a Constraints,
        memory: &'a mut Memory,
        known: Vec<Known>,
        room: Allowance,
        now: BootTime,
    ) -> Plan<'a> {
        let places: BTreeMap<NodeId, usize> =
            view.datanodes.iter().enumerate().map(|(place, datanode)| (datanode.node, place)).collect();
        let regions = view
            .keyspaces
            .iter()
            .flat_map(|keyspace| keyspace.regions.iter().map(move |region| (keyspace, region)));
        let spots: Vec<Spot<'a>> = regions
            .zip(known)
            .map(|((keyspace, region), known)| Spot {
                keyspace,
                region,
                known,
                node: places.get(&region.node).copied(),
                is_planned: false,
            })
            .collect();
        let nodes =
            weigh(view.datanodes, spots.iter().filter_map(|spot| Some((spot.node?, spot.known.heat))));
        memory.compare_halves(now, |known| {
            let at = places.get(&known.node).and_then(|place| nodes.get(*place));
            at.is_some_and(|node| is_hot(known.heat, node.mean))
        });
        let heat = nodes.iter().fold(0_u64, |sum, node| sum.saturating_add(node.heat));
        let mean = scaled(heat, 1, u64::try_from(nodes.len()).unwrap_or(u64::MAX)) / UNIT;
        let quiet = (mean < LEAST_LOAD).then_some(Still::Quiet { mean, least: LEAST_LOAD });
        let is_even = !nodes.iter().any(Node::is_high);
        let regions = view.keyspaces.iter().map(|keyspace| (keyspace.id, keyspace.regions.len())).collect();
        Plan { now, memory, constraints, room, nodes, spots, regions, quiet, is_even }
    }

    /// Whether there is too little load to be evened out.
    pub fn quiet(&self) -> Option<Still> {
        self.quiet
    }

    /// The steps in keyspaces of one kind. Those that were found before count as taken.
    pub fn steps(&mut self, auto: Auto) -> Vec<Planned> {
        let mut steps = Vec::new();
        if self.spots.iter().any(|spot| spot.keyspace.auto == auto) {
            self.split(auto, &mut steps);
            if self.quiet.is_none() {
                self.even_out(auto, &mut steps);
                self.merge(auto, &mut steps);
            }
        }
        steps
    }

    fn split(&mut self, auto: Auto, steps: &mut Vec<Planned>) {
        let wanted = |(at, spot): (usize, &Spot<'_>)| {
            let why = self.splits(spot)?.ok()?;
            (spot.keyspace.auto == auto && self.is_free(spot)).then_some((Reverse(spot.known.heat), at, why))
        };
        let mut wanted: Vec<_> = self.spots.iter().enumerate().filter_map(wanted).collect();
        wanted.sort_unstable_by_key(|(heat, at, _)| (*heat, *at));
        let most = self.nodes.len().saturating_mul(MOST_REGIONS);
        for (_, at, why) in wanted {
            let Some(spot) = self.spots.get_mut(at) else { continue };
            let Some(regions) = self.regions.get_mut(&spot.keyspace.id).filter(|regions| **regions < most)
            else {
                continue;
            };
            if !take(&mut self.room.splits) {
                break;
            }
            *regions = regions.saturating_add(1);
            spot.is_planned = true;
            let step = Step::Split { region: spot.known.region };
            steps.push(Planned { keyspace: spot.keyspace.id, step, why });
        }
    }

    /// Whether a region should be split, and whether it may be.
    fn splits(&self, spot: &Spot<'_>) -> Option<Result<Why, Reason>> {
        let mean = self.nodes.get(spot.node?)?.mean;
        let Keyspace { max_bytes, .. } = *spot.keyspace;
        let is_hot = self.quiet.is_none() && is_hot(spot.known.heat, mean);
        if !is_hot && !spot.is_large() {
            return None;
        }
        let is_large = spot.is_large() && !self.memory.is_unreduced(spot.known.region);
        if !is_hot && !is_large {
            return Some(Err(Reason::Unreduced { bytes: spot.region.bytes }));
        }
        if self.now.since(spot.known.changed) < ROUND {
            return Some(Err(Reason::Changed));
        }
        let regions = self.regions.get(&spot.keyspace.id).copied().unwrap_or(0);
        if regions >= self.nodes.len().saturating_mul(MOST_REGIONS) {
            return Some(Err(Reason::Full { regions }));
        }
        let large = Why::Large { bytes: spot.region.bytes, max_bytes };
        let why =
            match self.memory.hopeless(spot.known.region) {
                None if is_hot => Ok(Why::Hot { load: spot.known.heat / UNIT, mean: mean / UNIT }),
                None => Ok(large),
                // What is in the way of halving the load is not in the way of halving the bytes.
                Some(
                    Reason::NoBound { found: super::Found::OneKey { .. }, .. } | Reason::KeysAscend { .. },
                ) if is_large => Ok(large),
                Some(reason) => Err(reason),
            };
        let paused = self.paused_until(Kind::Split, spot);
        Some(why.and_then(|why| paused.map_or(Ok(why), |until| Err(Reason::Failed { until }))))
    }

    fn paused_until(&self, kind: Kind, spot: &Spot<'_>) -> Option<BootTime> {
        self.constraints.failures.paused_until(kind, spot.known.region, self.now)
    }

    /// Returns the regions whose split has failed, and that are still hot or large.
    pub fn still_to_split(&self) -> BTreeSet<RegionId> {
        let has_failed =
            |spot: &&Spot<'_>| self.constraints.failures.contains(Step::Split { region: spot.known.region });
        let wanted = self.spots.iter().filter(has_failed).filter(|spot| self.splits(spot).is_some());
        wanted.map(|spot| spot.known.region).collect()
    }

    fn even_out(&mut self, auto: Auto, steps: &mut Vec<Planned>) {
        if self.is_even {
            return;
        }
        let movable = self.movable(auto);
        let mut ranks = Ranks::default();
        self.nodes.iter().enumerate().for_each(|(at, node)| ranks.insert(at, node));
        // The coolest datanode may be in the wrong zone, or serve other keyspaces. The coolest one of another kind may help then.
        let is_zoned = self.spots.iter().any(|spot| !spot.keyspace.zones.is_empty());
        let kinds = if is_zoned || !self.constraints.served.is_empty() { usize::MAX } else { 1 };
        while let Some(&(level, Reverse(from))) = ranks.high.last() {
            let best =
                self.coolest(&ranks, from).take(kinds).find_map(|to| self.best_move(&movable, from, to));
            let Some((at, to, target, why)) = best else {
                // The others are not to wait for one that nothing helps.
                ranks.high.remove(&(level, Reverse(from)));
                continue;
            };
            if !take(&mut self.room.moves) {
                return;
            }
            let Some(spot) = self.spots.get_mut(at) else { return };
            spot.is_planned = true;
            let (heat, region) = (spot.known.heat, spot.known.region);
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

    /// What may leave its datanode: by datanode, the coolest first.
    fn movable(&self, auto: Auto) -> Vec<(usize, u64, usize)> {
        let may_leave = |(at, spot): (usize, &Spot<'_>)| {
            let node = self.nodes.get(spot.node?)?;
            let may = spot.keyspace.auto == auto
                && self.is_free(spot)
                && spot.known.heat <= node.mean
                && self.paused_until(Kind::Move, spot).is_none()
                && self.memory.rests_until(spot.known.region).is_none();
            may.then_some((spot.node?, spot.known.heat, at))
        };
        let mut movable: Vec<_> = self.spots.iter().enumerate().filter_map(may_leave).collect();
        movable.sort_unstable();
        movable
    }

    /// For each zone and set of keyspaces, the coolest datanode that may get regions of this one; the coolest of all first.
    fn coolest(&self, ranks: &Ranks<'_>, from: usize) -> impl Iterator<Item = usize> {
        let open = self.nodes.get(from).and_then(|source| ranks.open.get(source.storage));
        let mut kinds = BTreeSet::new();
        let is_first = move |at: &usize| {
            let kind = self.nodes.get(*at).map(|node| (node.zone, self.constraints.served.get(&node.id)));
            *at != from && kind.is_some_and(|kind| kinds.insert(kind))
        };
        open.into_iter().flatten().map(|(_, at)| *at).filter(is_first)
    }

    /// The region of a datanode that lowers the higher of two levels most when it goes to this other one.
    fn best_move(
        &self,
        movable: &[(usize, u64, usize)],
        from: usize,
        to: usize,
    ) -> Option<(usize, usize, NodeId, Why)> {
        let source = self.nodes.get(from)?;
        let target = self.nodes.get(to)?;
        // With this much, both would be at one level.
        let whole = source.fair.saturating_add(target.fair);
        let ideal =
            scaled(source.heat, target.fair, whole).saturating_sub(scaled(target.heat, source.fair, whole));
        let begin = movable.partition_point(|(node, ..)| *node < from);
        let middle = movable.partition_point(|(node, heat, _)| (*node, *heat) <= (from, ideal));
        let end = movable.partition_point(|(node, ..)| *node <= from);
        let served = self.constraints.served.get(&target.id);
        let is_there = |(_, _, at): &&(usize, u64, usize)| {
            self.spots.get(*at).is_some_and(|spot| {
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
        let percent = |level: u64| level / (WHOLE / 100);
        let why = Why::Uneven {
            load: heat / UNIT,
            from: source.id,
            from_percent: percent(source.level(source.heat)),
            to_percent: percent(target.level(target.heat)),
            then_percent: percent(then),
        };
        (then.saturating_add(self.least_gain()) <= source.level(source.heat))
            .then_some((at, to, target.id, why))
    }

    fn least_gain(&self) -> u64 {
        let count = |it: usize| u64::try_from(it).unwrap_or(u64::MAX);
        GAIN.min(scaled(WHOLE, count(self.nodes.len()), count(self.spots.len())))
    }

    fn merge(&mut self, auto: Auto, steps: &mut Vec<Planned>) {
        if !self.is_even {
            return;
        }
        let pairs = self.spots.windows(2).enumerate();
        let idle = pairs.filter_map(|(at, pair)| match pair {
            [left, right] if left.keyspace.auto == auto => Some((self.idle(left, right)?, at)),
            _ => None,
        });
        let mut idle: Vec<(u64, usize)> = idle.collect();
        idle.sort_unstable();
        let least = self.nodes.len().saturating_mul(LEAST_REGIONS);
        for (peak, at) in idle {
            let Some([left, right]) = self.spots.get_mut(at..at.saturating_add(2)) else { continue };
            let Some(regions) = self.regions.get_mut(&left.keyspace.id) else { continue };
            if left.is_planned || right.is_planned || *regions <= least {
                continue;
            }
            if !take(&mut self.room.merges) {
                return;
            }
            *regions = regions.saturating_sub(1);
            (left.is_planned, right.is_planned) = (true, true);
            let mean = left.node.and_then(|node| self.nodes.get(node)).map_or(0, |node| node.mean);
            let step = Step::Merge { left: left.known.region, right: right.known.region };
            let why = Why::Idle { peak: peak / UNIT, mean: mean / UNIT };
            steps.push(Planned { keyspace: left.keyspace.id, step, why });
        }
    }

    /// The peaks of two neighbours together, if they may be merged.
    fn idle(&self, left: &Spot<'_>, right: &Spot<'_>) -> Option<u64> {
        let mean = self.nodes.get(left.node?)?.mean;
        let peak = left.known.peak.saturating_add(right.known.peak);
        let bytes = left.region.bytes.saturating_add(right.region.bytes);
        let is_unchanged = |spot: &Spot<'_>| self.now.since(spot.known.changed) >= UNCHANGED;
        let may = left.keyspace.id == right.keyspace.id
            && left.node == right.node
            && !right.region.bound_is_kept
            && self.paused_until(Kind::Merge, right).is_none()
            && peak < scaled(mean, IDLE_PERCENT, 100)
            && [left, right].into_iter().all(|spot| self.is_free(spot) && is_unchanged(spot))
            // Or it would soon be split again.
            && (left.keyspace.max_bytes == 0 || bytes <= left.keyspace.max_bytes / 2);
        may.then_some(peak)
    }

    fn is_free(&self, spot: &Spot<'_>) -> bool {
        !spot.is_planned && !spot.region.is_at_work
    }

    /// The hottest regions of each keyspace that no step is about, and a few that are too large.
    pub fn left_alone(&self) -> Vec<LeftAlone> {
        let mut left = Vec::new();
        for spots in self.spots.chunk_by(|a, b| a.keyspace.id == b.keyspace.id) {
            let mut hottest: Vec<&Spot<'_>> = Vec::new();
            for spot in spots.iter().filter(|spot| !spot.is_planned && spot.known.heat > 0) {
                let place = hottest.partition_point(|hotter| hotter.known.heat >= spot.known.heat);
                if place < EXPLAINED {
                    hottest.insert(place, spot);
                    hottest.truncate(EXPLAINED);
                }
            }
            let is_listed = |spot: &Spot<'_>| hottest.iter().any(|hot| hot.known.region == spot.known.region);
            let large = spots.iter().filter(|spot| !spot.is_planned && spot.is_large() && !is_listed(spot));
            left.extend(hottest.iter().copied().chain(large.take(EXPLAINED)).map(|spot| LeftAlone {
                keyspace: spot.keyspace.id,
                region: spot.known.region,
                load: spot.known.heat / UNIT,
                mean: spot.node.and_then(|node| self.nodes.get(node)).map_or(0, |node| node.mean / UNIT),
                reason: self.reason(spot),
            }));
        }
        left
    }

    fn reason(&self, spot: &Spot<'_>) -> Reason {
        let Some(node) = spot.node.and_then(|node| self.nodes.get(node)) else { return Reason::Unheard };
        match self.splits(spot) {
            _ if spot.region.is_at_work => Reason::AtWork,
            Some(Err(reason)) => reason,
            Some(Ok(_)) => Reason::Budget,
            None if self.quiet.is_some() || !node.is_high() => Reason::Fits,
            None => match (self.paused_until(Kind::Move, spot), self.memory.rests_until(spot.known.region)) {
                (Some(until), _) => Reason::Failed { until },
                (None, Some(until)) => Reason::Rests { until },
                (None, None) if self.room.moves == 0 => Reason::Budget,
                (None, None) => Reason::NoGain,
            },
        }
    }
}

fn is_hot(heat: u64, mean: u64) -> bool {
    heat > mean / 2
}
