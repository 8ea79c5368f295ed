//! Plans moves that even out load: first off overloaded datanodes, then onto underloaded ones.
//!
//! A datanode's *level* is its load in millionths of its share, which is proportional to its weight. Each
//! region adds a small constant to its load, so an idle keyspace is balanced by count.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::fleet::{Measure, Mobility, Region};
use super::layout::{Layout, Tally, Targets};
use super::moves::MoveReason;
use crate::guard::{Rule, holds};
use crate::share::{MILLION, scaled};

/// Factor between a load in units per second and a weighted load. Equals the default keyspace weight.
pub const LOAD_SCALE: u64 = 100;

/// Mean load of a datanode, in units per second, below which a cluster counts as quiet.
pub const MIN_MEAN_LOAD: u64 = 100;

/// Level above which regions move off a datanode.
pub(crate) const OVERLOAD_LEVEL: u64 = 1_150_000;

/// Level below which the planner begins to fill a datanode.
const UNDERLOAD_LEVEL: u64 = 750_000;

/// Level at which filling ends.
const FILLED_LEVEL: u64 = 950_000;

/// Level that a source should keep when it fills another datanode, so that it does not need filling next.
const DONOR_LEVEL: u64 = 850_000;

/// Load that each region adds to its measured load: six units per second.
const BASE_LOAD: u64 = 6 * LOAD_SCALE;

/// Minimum change of level that justifies a move. The level of an average region applies if that is smaller.
const MIN_GAIN: u64 = 40_000;

/// Number of sources that are tried to fill one datanode, from the busiest on.
const MAX_DONORS: usize = 32;

/// The loads of the datanodes of one storage.
struct Levels<'a> {
    total_load: u64,
    total_weight: u64,
    min_gain: u64,
    /// The datanodes that may still give a region, the busiest last.
    sources: BTreeSet<(u64, Reverse<usize>)>,
    targets: Targets<'a>,
    /// The datanodes that are being filled, with their levels.
    filling: BTreeMap<usize, u64>,
}

/// Plans the moves by load between the datanodes in `pool`.
///
/// `is_shared` is false if the datanodes' storage is unknown. Then only real load moves a region.
pub(super) fn plan(layout: &mut Layout<'_>, pool: &[usize], is_shared: bool) {
    let is_member = |index: &usize| layout.nodes[*index].receives() || layout.nodes[*index].total > 0;
    let members: Vec<usize> = pool.iter().copied().filter(is_member).collect();
    let sum = |of: fn(&Tally<'_>) -> u64| {
        members.iter().fold(0_u64, |sum, index| sum.saturating_add(of(&layout.nodes[*index])))
    };
    let (regions, nodes) = (sum(|tally| tally.weighed as u64), members.len() as u64);
    let is_quiet = scaled(sum(|tally| tally.load), 1, nodes) < MIN_MEAN_LOAD * LOAD_SCALE;
    if regions == 0 || (is_quiet && !is_shared) {
        return;
    }
    let mut levels = Levels {
        total_load: sum(node_load),
        total_weight: sum(|tally| tally.node.weight.into()),
        // Slightly less than an average region, so that rounding does not block equal regions.
        min_gain: MIN_GAIN.min(scaled(MILLION, nodes, regions).saturating_mul(99) / 100),
        sources: BTreeSet::new(),
        targets: Targets::default(),
        filling: BTreeMap::new(),
    };
    for &index in &members {
        let tally = &layout.nodes[index];
        let has_begun = layout.options.progress.filling.contains(&tally.node.id);
        if is_shared && (has_begun || levels.level(tally, node_load(tally)) < UNDERLOAD_LEVEL) {
            levels.filling.insert(index, 0);
        }
        levels.rank(index, tally);
    }
    relieve(layout, &mut levels);
    fill(layout, &mut levels);
    layout.plan.progress.filling.extend(levels.filling.keys().map(|index| layout.fleet.nodes[*index].id));
}

fn node_load(tally: &Tally<'_>) -> u64 {
    tally.load.saturating_add(BASE_LOAD.saturating_mul(tally.weighed as u64))
}

fn region_load(region: &Region) -> u64 {
    region.load.saturating_add(BASE_LOAD)
}

/// Moves regions off overloaded datanodes. Each move is the one that most lowers the higher of the two levels.
fn relieve<'a>(layout: &mut Layout<'a>, levels: &mut Levels<'a>) {
    let mut skipped = Vec::new();
    while let Some(&(level, Reverse(from))) =
        levels.sources.last().filter(|(level, _)| *level > OVERLOAD_LEVEL)
    {
        let best =
            levels.targets.best(from).into_iter().filter(|to| levels.is_affordable(layout, *to)).find_map(
                |to| {
                    let nearest = levels.nearest(layout, from, to, levels.equalizing_load(layout, from, to));
                    let higher = |region: &&Region| levels.after(layout, region, to).into_iter().max();
                    let region = nearest.into_iter().flatten().min_by_key(higher)?;
                    (higher(&region)?.saturating_add(levels.min_gain) <= level).then_some((region, to))
                },
            );
        match best {
            Some((region, to)) if levels.push(layout, region, to) => {}
            Some(_) => break,
            // No move helps this datanode. Skip it, so that it does not block the others.
            None => skipped.extend(levels.sources.pop_last()),
        }
    }
    levels.sources.extend(skipped);
}

/// Moves regions from the busiest datanodes to those that are being filled.
fn fill<'a>(layout: &mut Layout<'a>, levels: &mut Levels<'a>) {
    levels.sources.retain(|(_, Reverse(index))| layout.nodes[*index].weighed > 0);
    let mut waiting: BTreeSet<(u64, usize)> =
        levels.filling.iter().map(|(index, level)| (*level, *index)).collect();
    while let Some((level, to)) = waiting.pop_first() {
        if !levels.is_affordable(layout, to) {
            continue;
        }
        let donors = levels.sources.iter().rev().take(MAX_DONORS);
        let best = donors.take_while(|(source, _)| *source > level).find_map(|&(source, Reverse(from))| {
            let tally = &layout.nodes[from];
            let spare = node_load(tally).saturating_sub(scaled(levels.share(tally), DONOR_LEVEL, MILLION));
            let ideal = levels.equalizing_load(layout, from, to).min(spare);
            levels.nearest(layout, from, to, ideal).into_iter().flatten().find(|region| {
                let [left, reached] = levels.after(layout, region, to);
                left.min(reached) >= level.saturating_add(levels.min_gain / 2).saturating_add(1)
                    && reached <= source
            })
        });
        match best {
            Some(region) if levels.push(layout, region, to) => {
                waiting.extend(levels.filling.get(&to).map(|level| (*level, to)));
            }
            Some(_) => return,
            None => drop(levels.filling.remove(&to)),
        }
    }
}

impl<'a> Levels<'a> {
    fn share(&self, tally: &Tally<'_>) -> u64 {
        scaled(self.total_load, tally.node.weight.into(), self.total_weight)
    }

    fn level(&self, tally: &Tally<'_>, load: u64) -> u64 {
        scaled(MILLION, load, self.share(tally))
    }

    /// Ranks a datanode by its current level.
    fn rank(&mut self, index: usize, tally: &Tally<'a>) {
        let level = self.level(tally, node_load(tally));
        self.sources.insert((level, Reverse(index)));
        self.targets.update(index, tally, level);
        if self.filling.remove(&index).is_some() && level < FILLED_LEVEL && tally.receives() {
            self.filling.insert(index, level);
        }
    }

    /// Returns whether a move to this datanode fills a new one, which costs no budget.
    fn is_free(&self, layout: &Layout<'_>, to: usize) -> bool {
        layout.nodes[to].node.is_new && self.filling.contains_key(&to)
    }

    fn is_affordable(&self, layout: &Layout<'_>, to: usize) -> bool {
        self.is_free(layout, to) || holds(Rule::BudgetHolds, layout.load_budget > 0)
    }

    /// Returns the load whose move would give both datanodes the same level.
    fn equalizing_load(&self, layout: &Layout<'_>, from: usize, to: usize) -> u64 {
        let (source, target) = (&layout.nodes[from], &layout.nodes[to]);
        let whole = self.share(source).saturating_add(self.share(target));
        scaled(node_load(source), self.share(target), whole).saturating_sub(scaled(
            node_load(target),
            self.share(source),
            whole,
        ))
    }

    /// Returns the movable regions whose loads are nearest to `ideal`: the one below, and the one above.
    fn nearest(&self, layout: &Layout<'a>, from: usize, to: usize, ideal: u64) -> [Option<&'a Region>; 2] {
        // A region with more load than the target's share would overload the target alone.
        let share = self.share(&layout.nodes[to]);
        let may_move = |region: &&Region| {
            let is_mobile = match region.mobility {
                Mobility::Free | Mobility::Pinned => true,
                Mobility::Cooling => self.is_free(layout, to),
                Mobility::Fixed => false,
            };
            is_mobile
                && layout.class(region).measure == Measure::Load
                && region.load <= share
                && layout.accepts(to, region)
                && !layout.restarts(to, region)
                && layout.keeps_spread(region, to)
        };
        let (below, above): (Vec<&Region>, Vec<&Region>) = layout.nodes[from]
            .regions
            .iter()
            .copied()
            .filter(may_move)
            .partition(|it| region_load(it) <= ideal);
        let former = layout.nodes[to].node.former_regions;
        let tie_break = |region: &Region| (former.binary_search(&region.id).is_err(), region.bytes);
        [
            below
                .into_iter()
                .min_by_key(|region| (Reverse(region.load), tie_break(region), Reverse(region.id))),
            above.into_iter().min_by_key(|region| (region.load, tie_break(region), region.id)),
        ]
    }

    /// Returns the levels of the source and the target after a move.
    fn after(&self, layout: &Layout<'_>, region: &Region, to: usize) -> [u64; 2] {
        let (source, target) = (&layout.nodes[region.node], &layout.nodes[to]);
        [
            self.level(source, node_load(source).saturating_sub(region_load(region))),
            self.level(target, node_load(target).saturating_add(region_load(region))),
        ]
    }

    /// Plans a move, and ranks both datanodes again. Returns false if a limit forbids the move.
    fn push(&mut self, layout: &mut Layout<'a>, region: &Region, to: usize) -> bool {
        let both = [region.node, to];
        let before = both.map(|index| self.level(&layout.nodes[index], node_load(&layout.nodes[index])));
        let [from_percent, to_percent] = before.map(|level| level / (MILLION / 100));
        let then_percent = self.after(layout, region, to).into_iter().max().unwrap_or(0) / (MILLION / 100);
        let (load, is_free) = (region.load / LOAD_SCALE, self.is_free(layout, to));
        if !layout.push(
            region,
            to,
            MoveReason::Load { load, from_percent, to_percent, then_percent, is_free },
        ) {
            return false;
        }
        layout.load_budget = layout.load_budget.saturating_sub(u32::from(!is_free));
        for (index, level) in both.into_iter().zip(before) {
            self.sources.remove(&(level, Reverse(index)));
            self.rank(index, &layout.nodes[index]);
        }
        true
    }
}
