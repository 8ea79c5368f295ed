//! The sharding planner's history of each region: smoothed load, and recent splits, merges and moves.
//!
//! A region's range changes only at its end, which is where the next region begins. A different successor
//! than in the last round therefore reveals a split or merge, whether the planner or an operator made it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::advice::{Planned, Reason, Step, Trigger};
use super::bound::{MAX_SKEW_PERCENT, SplitKeyResult};
use super::sizes::SizeSplits;
use super::view::{Keyspace, Region};
use crate::id::{NodeId, RegionId};
use crate::share::{MILLION, scaled};
use crate::time::BootTime;

/// Half-life of the moving average of a region's load.
const LOAD_HALF_LIFE: Duration = Duration::from_secs(30);

/// Half-life of a region's recorded peak load.
const PEAK_HALF_LIFE: Duration = Duration::from_secs(15 * 60);

/// Time after a move during which the region is not moved again.
const MOVE_COOLDOWN: Duration = Duration::from_secs(5 * 60);

/// Time after a split during which the loads of the two halves are compared. Later, unrelated load may have
/// reached one half.
const SPLIT_COMPARISON_WINDOW: Duration = Duration::from_secs(5 * 60);

/// Delay before a datanode that found no split key is queried again.
const SPLIT_KEY_RETRY_DELAY: Duration = Duration::from_secs(10 * 60);

/// Delay before a region with sequential keys may be split again.
const SEQUENTIAL_KEYS_RETRY_DELAY: Duration = Duration::from_secs(60 * 60);

/// Placeholder for the successor of a keyspace's last region.
const NO_SUCCESSOR: RegionId = RegionId(u64::MAX);

/// The load history of one region. Loads are weighted, in hundredths of a unit per second.
#[derive(Clone, Copy, Debug)]
pub struct RegionLoadHistory {
    /// Id of the region that this history describes.
    pub region: RegionId,
    /// The region whose range begins where this region's range ends.
    next: RegionId,
    /// Id of the datanode that hosts the region.
    pub node: NodeId,
    /// Moving average of the region's load.
    pub heat: u64,
    /// The region's recent peak load.
    pub peak: u64,
    /// When the region's range last changed, or when the region was first observed.
    pub changed: BootTime,
}

/// Returns the history that each region of a keyspace would have if it were first observed at `now`.
fn fresh_histories(keyspace: &Keyspace, now: BootTime) -> impl Iterator<Item = RegionLoadHistory> {
    let nexts = keyspace.regions.iter().skip(1).map(|next| next.region).chain([NO_SUCCESSOR]);
    keyspace.regions.iter().zip(nexts).map(move |(&Region { region, node, load, .. }, next)| {
        let heat = load.saturating_mul(u64::from(keyspace.weight));
        RegionLoadHistory { region, next, node, heat, peak: heat, changed: now }
    })
}

/// A recent move of a region.
#[derive(Clone, Copy, Debug)]
struct RecentMove {
    at: BootTime,
    /// The planned target, until the next round shows whether the move happened.
    planned_target: Option<NodeId>,
    /// Whether the move cost budget, which is refunded if the move does not happen.
    is_charged: bool,
}

/// A recent split, tracked to compare the loads of its halves.
#[derive(Clone, Copy, Debug)]
struct RecentSplit {
    at: BootTime,
    /// The upper half, once it has appeared in a view.
    child: Option<RegionId>,
    /// The lower half's expected percentage of the load.
    left_percent: u64,
}

/// The load history and recent changes of all regions that the sharding planner manages.
#[derive(Clone, Default, Debug)]
pub struct ShardingHistory {
    last: Option<BootTime>,
    /// The history of each region, sorted by region id.
    known: Vec<RegionLoadHistory>,
    moved: BTreeMap<RegionId, RecentMove>,
    halved: BTreeMap<RegionId, RecentSplit>,
    /// Regions that a split would not help, each with the entry's expiry time and the reason.
    unsplittable: BTreeMap<RegionId, (BootTime, Reason)>,
    sizes: SizeSplits,
    undone: u32,
}

impl ShardingHistory {
    /// Returns the time of the last planning round.
    pub fn last_round(&self) -> Option<BootTime> {
        self.last
    }

    /// Updates the history from the current view, in place.
    pub fn observe(&mut self, keyspaces: &[Keyspace], now: BootTime) {
        let last = self.last.replace(now);
        let elapsed = last.map_or(Duration::ZERO, |last| now.since(last));
        let load_stays = decay_factor(elapsed, LOAD_HALF_LIFE);
        let peak_stays = decay_factor(elapsed, PEAK_HALF_LIFE);
        // New regions are appended behind the `sorted` entries of the last round.
        let sorted = self.known.len();
        let regions: usize = keyspaces.iter().map(|keyspace| keyspace.regions.len()).sum();
        self.known.reserve(regions.saturating_sub(sorted));
        let mut is_in_view = vec![false; sorted];
        for keyspace in keyspaces {
            // The previous region, if its range has changed. A new region that follows was split off from it.
            let mut parent: Option<RegionLoadHistory> = None;
            for fresh in fresh_histories(keyspace, now) {
                let RegionLoadHistory { region, next, node, heat, .. } = fresh;
                let at = self.known.get(..sorted).and_then(|known| position(known, region));
                let old = at.and_then(|at| self.known.get(at)).copied();
                let known = match old {
                    Some(old) if old.next == next => {
                        let heat = scaled(old.heat, load_stays, MILLION).saturating_add(scaled(
                            heat,
                            MILLION.saturating_sub(load_stays),
                            MILLION,
                        ));
                        let peak = scaled(old.peak, peak_stays, MILLION).max(heat);
                        RegionLoadHistory { heat, peak, changed: old.changed, ..fresh }
                    }
                    // The old load does not apply to the new range. A planned split is dated to the round
                    // that started it.
                    Some(old) if Some(old.changed) >= last => {
                        RegionLoadHistory { changed: old.changed, ..fresh }
                    }
                    Some(_) => fresh,
                    None => {
                        let halved = parent.and_then(|parent| self.halved.get_mut(&parent.region));
                        if let Some(halved) = halved {
                            halved.child.get_or_insert(region);
                        }
                        if let Some(parent) = parent {
                            self.sizes.record_child(parent.region, region);
                        }
                        RegionLoadHistory { changed: parent.map_or(now, |parent| parent.changed), ..fresh }
                    }
                };
                self.observe_move(&known, old.is_some_and(|old| old.node != node), now);
                parent = old.is_none_or(|old| old.next != next).then_some(known);
                match at.and_then(|at| self.known.get_mut(at).zip(is_in_view.get_mut(at))) {
                    Some((entry, is_in_view)) => (*entry, *is_in_view) = (known, true),
                    None => self.known.push(known),
                }
            }
        }
        let mut is_in_view = is_in_view.into_iter();
        self.known.retain(|_| is_in_view.next().unwrap_or(true));
        self.known.sort_unstable_by_key(|known| known.region);
        self.sizes.observe(keyspaces, now);
        self.expire_entries(now);
    }

    /// Returns the history of a keyspace's regions as of the last round, in key order. A region whose range has
    /// changed since then has its current load.
    pub fn recall(&self, keyspace: &Keyspace, now: BootTime) -> impl Iterator<Item = RegionLoadHistory> {
        fresh_histories(keyspace, now).map(|fresh| {
            let old = self.get(fresh.region).filter(|old| old.next == fresh.next);
            old.map_or(fresh, |old| RegionLoadHistory { node: fresh.node, ..*old })
        })
    }

    /// Records a move by the planner or an operator, and counts a planned move that did not happen.
    fn observe_move(&mut self, known: &RegionLoadHistory, has_moved: bool, now: BootTime) {
        let asked = self.moved.get_mut(&known.region).and_then(|moved| moved.planned_target.take());
        if asked == Some(known.node) {
            return;
        }
        if asked.is_some() && self.moved.remove(&known.region).is_some_and(|moved| moved.is_charged) {
            self.undone = self.undone.saturating_add(1);
        }
        if has_moved {
            self.moved.insert(known.region, RecentMove { at: now, planned_target: None, is_charged: false });
        }
    }

    fn expire_entries(&mut self, now: BootTime) {
        self.moved.retain(|_, moved| now.since(moved.at) < MOVE_COOLDOWN);
        self.halved.retain(|_, halved| now.since(halved.at) < SPLIT_COMPARISON_WINDOW);
        self.unsplittable.retain(|_, (until, _)| now < *until);
    }

    fn get(&self, region: RegionId) -> Option<&RegionLoadHistory> {
        self.known.get(position(&self.known, region)?)
    }

    /// Returns and resets the number of planned moves that did not happen.
    pub fn take_undone(&mut self) -> u32 {
        std::mem::take(&mut self.undone)
    }

    /// Records that a planned step has started. `is_charged` is true for a move that cost budget.
    pub fn begin(&mut self, planned: &Planned, is_charged: bool, now: BootTime) {
        match planned.step {
            Step::Move { region, to } => {
                self.moved.insert(region, RecentMove { at: now, planned_target: Some(to), is_charged });
            }
            Step::Split { region } => {
                let bytes = if let Trigger::Large { bytes, .. } = planned.why { Some(bytes) } else { None };
                self.sizes.begin(region, bytes, now);
                if let Some(known) = position(&self.known, region).and_then(|at| self.known.get_mut(at)) {
                    known.changed = now;
                }
            }
            // The next round detects the merge. That 30 s delay is negligible for the timing of later splits
            // and merges.
            Step::Merge { .. } => {}
        }
    }

    /// Records a datanode's answer to the request for a key at which to split `region`.
    pub fn found_bound(&mut self, region: RegionId, found: SplitKeyResult, now: BootTime) {
        if let SplitKeyResult::Bound { left_percent } = found {
            // A split key that halves the bytes predicts nothing about the load.
            if self.sizes.is_pending(region) {
                self.halved.remove(&region);
            } else {
                self.halved.insert(region, RecentSplit { at: now, child: None, left_percent });
            }
        } else {
            let until = now + SPLIT_KEY_RETRY_DELAY;
            self.unsplittable.insert(region, (until, Reason::NoBound { found, until }));
        }
    }

    /// Detects sequential keys: a split key halved the past load, but one half received nearly all the new
    /// load.
    pub fn compare_halves(&mut self, now: BootTime, is_hot: impl Fn(&RegionLoadHistory) -> bool) {
        let mut ascending = Vec::new();
        for (parent, halved) in &self.halved {
            let Some(child) = halved.child.and_then(|child| self.get(child)) else { continue };
            let Some(parent) = self.get(*parent) else { continue };
            let (half, expected) = if child.heat > parent.heat {
                (child, 100_u64.saturating_sub(halved.left_percent))
            } else {
                (parent, halved.left_percent)
            };
            let percent = scaled(100, half.heat, parent.heat.saturating_add(child.heat));
            if expected <= MAX_SKEW_PERCENT && percent > MAX_SKEW_PERCENT && is_hot(half) {
                ascending.push((parent.region, half.region, percent));
            }
        }
        for (parent, half, percent) in ascending {
            let until = now + SEQUENTIAL_KEYS_RETRY_DELAY;
            self.halved.remove(&parent);
            self.unsplittable.insert(half, (until, Reason::KeysAscend { percent, until }));
        }
    }

    /// Returns the reason why a split would not help `region`, if one is known.
    pub fn unsplittable(&self, region: RegionId) -> Option<Reason> {
        self.unsplittable.get(&region).map(|(_, reason)| *reason)
    }

    /// Returns whether the region's last split by size failed to make it smaller.
    pub fn is_unreduced(&self, region: RegionId) -> bool {
        self.sizes.is_unreduced(region)
    }

    /// Returns the end of the region's cooldown, if it moved recently.
    pub fn cooldown_end(&self, region: RegionId) -> Option<BootTime> {
        self.moved.get(&region).map(|moved| moved.at + MOVE_COOLDOWN)
    }
}

/// Returns the index of a region in histories that are sorted by region id.
fn position(sorted: &[RegionLoadHistory], region: RegionId) -> Option<usize> {
    sorted.binary_search_by_key(&region, |known| known.region).ok()
}

/// Returns the decay factor 2^(-elapsed / half_life), in millionths. Between whole half-lives it is
/// approximated by a parabola that is exact at both ends, and off by at most 1 %.
fn decay_factor(elapsed: Duration, half_life: Duration) -> u64 {
    let (elapsed, half_life) = (elapsed.as_millis(), half_life.as_millis());
    let millionths = |part: u128| {
        let share = part.saturating_mul(u128::from(MILLION)).checked_div(half_life).unwrap_or(0);
        u64::try_from(share).unwrap_or(MILLION)
    };
    let part = millionths(elapsed.checked_rem(half_life).unwrap_or(0));
    let share = MILLION.saturating_add(scaled(part, scaled(part, 19, 100), MILLION));
    let halvings = elapsed.checked_div(half_life).and_then(|it| u32::try_from(it).ok());
    let share = share.saturating_sub(scaled(part, 69, 100));
    halvings.and_then(|halvings| share.checked_shr(halvings)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_stays_halves_with_each_half_life() {
        let minute = Duration::from_secs(60);
        assert_eq!(decay_factor(Duration::ZERO, minute), MILLION);
        assert_eq!(decay_factor(minute, minute), MILLION / 2);
        assert_eq!(decay_factor(minute * 3, minute), MILLION / 8);
        assert_eq!(decay_factor(minute * 100, minute), 0);
        for (seconds, expected) in [(2, 977_160), (15, 840_896), (30, 707_107), (45, 594_604)] {
            let share = decay_factor(Duration::from_secs(seconds), minute);
            assert!(share.abs_diff(expected) < 10_000, "{seconds} s: {share}");
        }
    }
}
