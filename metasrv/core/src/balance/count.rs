//! Plans moves that even out the number of regions per unit of weight.
//!
//! A move goes from the datanode with the highest (count − ½) / weight to the one with the lowest
//! (count + ½) / weight, while the first value is higher. Each move lowers the sum of count² / weight, so
//! planning ends and never reverses a move.
//!
//! Moves to a region's follower come first, even between other datanodes than these two, because they load no
//! data.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::fleet::{Measure, Region};
use super::layout::{Layout, Tally, Targets};
use super::moves::{MoveReason, Shortfall};
use crate::id::RegionId;
use crate::placement::Load;

/// Maximum number of shortfalls per storage in a plan.
const MAX_SHORTFALLS: usize = 8;

/// Maximum number of obstacles in one shortfall.
const MAX_OBSTACLES: usize = 8;

/// Returns (regions + ½) / weight, which ranks the targets for a region.
pub(super) fn gain_key(regions: usize, weight: u32) -> u64 {
    Load::halfway_to_next(regions, weight).0
}

/// Returns (regions − ½) / weight, which ranks the sources. 0 for a datanode without regions.
fn loss_key(tally: &Tally<'_>) -> u64 {
    tally.counted.checked_sub(1).map_or(0, |fewer| gain_key(fewer, tally.node.weight))
}

fn improves(from: &Tally<'_>, to: &Tally<'_>) -> bool {
    loss_key(from) > gain_key(to.counted, to.node.weight)
}

/// Plans the moves by count between the datanodes in `pool`, which share `storage`.
pub(super) fn plan(layout: &mut Layout<'_>, storage: &str, pool: &[usize]) {
    let (members, shares) = members(layout, pool);
    let has_begun = layout.options.progress.levelling.contains(storage);
    if !has_begun && !members.iter().any(|index| shares.is_off(&layout.nodes[*index])) {
        return;
    }
    let planned_before = layout.plan.moves.len();
    plan_promotions(layout, &members);
    let (mut sources, mut targets) = (BTreeSet::new(), Targets::default());
    for &index in &members {
        let tally = &layout.nodes[index];
        sources.insert((loss_key(tally), Reverse(index)));
        targets.update(index, tally, gain_key(tally.counted, tally.node.weight));
    }
    // A source without a possible move is dropped, so that it does not block the others.
    while let Some((_, Reverse(from))) = sources.pop_last() {
        let better = targets.best(from).into_iter();
        let mut better = better.take_while(|to| improves(&layout.nodes[from], &layout.nodes[*to]));
        let Some((region, to)) = better.find_map(|to| Some((choose_region(layout, from, to)?, to))) else {
            continue;
        };
        let (from_regions, to_regions) = (layout.nodes[from].counted, layout.nodes[to].counted);
        sources.remove(&(loss_key(&layout.nodes[to]), Reverse(to)));
        if !layout.push(region, to, MoveReason::Count { from_regions, to_regions }) {
            break;
        }
        for index in [from, to] {
            let tally = &layout.nodes[index];
            sources.insert((loss_key(tally), Reverse(index)));
            targets.update(index, tally, gain_key(tally.counted, tally.node.weight));
        }
    }
    if layout.is_stopped || layout.plan.moves.len() > planned_before {
        layout.plan.progress.levelling.insert(storage.to_owned());
    }
    if !layout.is_stopped {
        let shortfalls = shortfalls(layout, &members, &shares);
        layout.plan.shortfalls.extend(shortfalls);
    }
}

/// Plans the moves that even out the counts by promoting a follower.
fn plan_promotions(layout: &mut Layout<'_>, members: &[usize]) {
    let mut followers: BTreeMap<RegionId, Vec<usize>> = BTreeMap::new();
    for &index in members {
        for region in layout.nodes[index].node.followed_regions {
            followers.entry(*region).or_default().push(index);
        }
    }
    if followers.is_empty() {
        return;
    }
    let entry = |layout: &Layout<'_>, index: usize| (loss_key(&layout.nodes[index]), Reverse(index));
    let mut sources: BTreeSet<_> = members.iter().map(|index| entry(layout, *index)).collect();
    while let Some((_, Reverse(from))) = sources.pop_last() {
        let promotions = counted_regions(layout, from)
            .flat_map(|region| followers.get(&region.id).into_iter().flatten().map(move |to| (region, *to)));
        let useful = promotions.filter(|(region, to)| {
            let target = &layout.nodes[*to];
            target.receives()
                && improves(&layout.nodes[from], target)
                && layout.obstacle(region, *to).is_none()
        });
        let best = useful.min_by_key(|(region, to)| {
            (gain_key(layout.nodes[*to].counted, layout.nodes[*to].node.weight), region.id)
        });
        let Some((region, to)) = best else { continue };
        let (from_regions, to_regions) = (layout.nodes[from].counted, layout.nodes[to].counted);
        sources.remove(&entry(layout, to));
        if !layout.push(region, to, MoveReason::Count { from_regions, to_regions }) {
            return;
        }
        sources.extend([entry(layout, from), entry(layout, to)]);
    }
}

/// The totals from which a datanode's share follows.
struct Shares {
    regions: u128,
    weight: u128,
    tolerance_percent: u128,
}

impl Shares {
    fn new(layout: &Layout<'_>, members: &[usize]) -> Shares {
        let tallies = || members.iter().map(|index| &layout.nodes[*index]);
        Shares {
            regions: tallies().map(|tally| tally.counted as u128).sum(),
            weight: tallies().map(|tally| u128::from(tally.node.weight)).sum(),
            tolerance_percent: layout.options.tolerance_percent.into(),
        }
    }

    /// Returns a datanode's count and its share, both multiplied by the total weight.
    fn count_and_share(&self, tally: &Tally<'_>) -> (u128, u128) {
        (tally.counted as u128 * self.weight, self.regions * u128::from(tally.node.weight))
    }

    /// Returns whether a datanode is off its share by more than the tolerance, and by at least one region.
    fn is_off(&self, tally: &Tally<'_>) -> bool {
        let (count, share) = self.count_and_share(tally);
        let deviation = count.abs_diff(share);
        deviation >= self.weight
            && deviation.saturating_mul(100) > share.saturating_mul(self.tolerance_percent)
    }
}

/// Returns the datanodes that count in the mean. One that is below its share and cannot receive regions would
/// make all others appear too full.
fn members(layout: &Layout<'_>, pool: &[usize]) -> (Vec<usize>, Shares) {
    let mut members = pool.to_vec();
    loop {
        let (shares, before) = (Shares::new(layout, &members), members.len());
        members.retain(|index| {
            let (count, share) = shares.count_and_share(&layout.nodes[*index]);
            layout.nodes[*index].receives() || count >= share
        });
        if members.len() == before {
            return (members, shares);
        }
    }
}

fn counted_regions<'a>(layout: &Layout<'a>, node: usize) -> impl Iterator<Item = &'a Region> {
    layout.nodes[node].regions.iter().copied().filter(|region| layout.class(region).measure == Measure::Count)
}

/// Chooses the region for a move: one that was on the target before, then one of the group that is most
/// uneven between the two datanodes, then the smallest.
fn choose_region<'a>(layout: &Layout<'a>, from: usize, to: usize) -> Option<&'a Region> {
    let (source, target) = (layout.nodes[from].node, layout.nodes[to].node);
    let movable = counted_regions(layout, from).filter(|region| layout.obstacle(region, to).is_none());
    movable.min_by_key(|region| {
        let surplus = layout.group_count(region, from) as i128 * i128::from(target.weight)
            - layout.group_count(region, to) as i128 * i128::from(source.weight);
        (target.former_regions.binary_search(&region.id).is_err(), Reverse(surplus), region.bytes, region.id)
    })
}

/// Returns the emptiest datanodes that stay uneven with the fullest one, with the reasons.
fn shortfalls(layout: &Layout<'_>, members: &[usize], shares: &Shares) -> Vec<Shortfall> {
    let fullest =
        members.iter().copied().max_by_key(|index| (loss_key(&layout.nodes[*index]), Reverse(*index)));
    let Some(fullest) = fullest else { return Vec::new() };
    let source = &layout.nodes[fullest];
    let is_short = |index: &usize| {
        let tally = &layout.nodes[*index];
        tally.receives() && improves(source, tally) && (shares.is_off(tally) || shares.is_off(source))
    };
    let mut short: Vec<usize> = members.iter().copied().filter(is_short).collect();
    short.sort_by_key(|index| gain_key(layout.nodes[*index].counted, layout.nodes[*index].node.weight));
    let explain = |index: usize| {
        let obstacles: BTreeSet<_> =
            counted_regions(layout, fullest).filter_map(|region| layout.obstacle(region, index)).collect();
        Shortfall {
            node: layout.nodes[index].node.id,
            regions: layout.nodes[index].counted,
            fullest: source.node.id,
            fullest_regions: source.counted,
            obstacles: obstacles.into_iter().rev().take(MAX_OBSTACLES).collect(),
        }
    };
    short.into_iter().take(MAX_SHORTFALLS).map(explain).collect()
}
