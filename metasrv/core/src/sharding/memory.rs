//! What is remembered of regions: their load over time, and their last changes.
//!
//! A region's range changes only when its end does, and its end is where the next region begins. So a next region that is another one
//! than in the last round tells of a split or a merge, whoever made it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::advice::{Planned, Reason, Step, Why};
use super::bound::{Found, MOST_OF_ONE};
use super::sizes::SizeSplits;
use super::view::Keyspace;
use super::{WHOLE, scaled};
use crate::id::{NodeId, RegionId};
use crate::time::BootTime;

/// In this time a load that ended counts half.
const LOAD_HALF_LIFE: Duration = Duration::from_secs(30);

/// In this time a peak counts half.
const PEAK_HALF_LIFE: Duration = Duration::from_secs(15 * 60);

/// A region that moved stays for so long.
const RESTS: Duration = Duration::from_secs(5 * 60);

/// For so long the halves of a split are compared. Later, other load may have come to one of them.
const HALVES_TELL: Duration = Duration::from_secs(5 * 60);

/// A datanode that found no bound is asked again after this time.
const ASKS_AGAIN: Duration = Duration::from_secs(10 * 60);

/// Where keys ascend, a split is tried again after this time.
const ASCENDS: Duration = Duration::from_secs(60 * 60);

/// The next region of the last one.
const NONE: RegionId = RegionId(u64::MAX);

/// What is known of a region. Loads are in hundredths of a unit a second, weighed.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    /// The region.
    pub region: RegionId,
    /// The one whose range begins where its own ends.
    next: RegionId,
    /// Where it is.
    pub node: NodeId,
    /// Its load.
    pub heat: u64,
    /// Its highest load of late.
    pub peak: u64,
    /// When its range changed, or it was seen first.
    pub changed: BootTime,
}

/// A move of late.
#[derive(Clone, Copy, Debug)]
struct Moved {
    at: BootTime,
    /// Where it was to go, until it is seen whether it did.
    asked: Option<NodeId>,
}

/// A split whose halves are compared.
#[derive(Clone, Copy, Debug)]
struct Halved {
    at: BootTime,
    /// The upper half, once it is there.
    child: Option<RegionId>,
    /// What the lower half was to have of the load.
    left_percent: u64,
}

/// See the module.
#[derive(Clone, Default, Debug)]
pub struct Memory {
    last: Option<BootTime>,
    /// In the order of ids.
    known: Vec<Known>,
    moved: BTreeMap<RegionId, Moved>,
    halved: BTreeMap<RegionId, Halved>,
    /// Regions that no split helps, until when, and why.
    hopeless: BTreeMap<RegionId, (BootTime, Reason)>,
    sizes: SizeSplits,
    undone: u32,
}

impl Memory {
    /// When there was a round last.
    pub fn last_round(&self) -> Option<BootTime> {
        self.last
    }

    /// Takes what is seen now. Returns what is known of each region, in the order in which they are seen.
    pub fn observe(&mut self, keyspaces: &[Keyspace], now: BootTime) -> Vec<Known> {
        let last = self.last.replace(now);
        let elapsed = last.map_or(Duration::ZERO, |last| now.since(last));
        let load_stays = stays(elapsed, LOAD_HALF_LIFE);
        let peak_stays = stays(elapsed, PEAK_HALF_LIFE);
        let mut seen = Vec::with_capacity(keyspaces.iter().map(|keyspace| keyspace.regions.len()).sum());
        for keyspace in keyspaces {
            // The region before, if its range has changed: a new one behind it was a part of it.
            let mut parent: Option<Known> = None;
            let nexts = keyspace.regions.iter().skip(1).map(|next| next.region).chain([NONE]);
            for (region, next) in keyspace.regions.iter().zip(nexts) {
                let heat = region.load.saturating_mul(u64::from(keyspace.weight));
                let fresh =
                    Known { region: region.region, next, node: region.node, heat, peak: heat, changed: now };
                let old = self.get(region.region).copied();
                let known = match old {
                    Some(old) if old.next == next => {
                        let heat = scaled(old.heat, load_stays, WHOLE).saturating_add(scaled(
                            heat,
                            WHOLE.saturating_sub(load_stays),
                            WHOLE,
                        ));
                        let peak = scaled(old.peak, peak_stays, WHOLE).max(heat);
                        Known { heat, peak, changed: old.changed, ..fresh }
                    }
                    // What it had before says nothing of its new range. A split counts from the round that began it.
                    Some(old) if Some(old.changed) >= last => Known { changed: old.changed, ..fresh },
                    Some(_) => fresh,
                    None => {
                        let halved = parent.and_then(|parent| self.halved.get_mut(&parent.region));
                        if let Some(halved) = halved {
                            halved.child.get_or_insert(region.region);
                        }
                        if let Some(parent) = parent {
                            self.sizes.saw_child(parent.region, region.region);
                        }
                        Known { changed: parent.map_or(now, |parent| parent.changed), ..fresh }
                    }
                };
                self.see_move(&known, old.is_some_and(|old| old.node != region.node), now);
                parent = old.is_none_or(|old| old.next != next).then_some(known);
                seen.push(known);
            }
        }
        self.known.clone_from(&seen);
        self.known.sort_unstable_by_key(|known| known.region);
        self.sizes.observe(keyspaces, now);
        self.forget(now);
        seen
    }

    /// Notices a move, whoever made it, and one that was begun and not made.
    fn see_move(&mut self, known: &Known, has_moved: bool, now: BootTime) {
        let asked = self.moved.get_mut(&known.region).and_then(|moved| moved.asked.take());
        if asked == Some(known.node) {
            return;
        }
        if asked.is_some() {
            self.moved.remove(&known.region);
            self.undone = self.undone.saturating_add(1);
        }
        if has_moved {
            self.moved.insert(known.region, Moved { at: now, asked: None });
        }
    }

    fn forget(&mut self, now: BootTime) {
        self.moved.retain(|_, moved| now.since(moved.at) < RESTS);
        self.halved.retain(|_, halved| now.since(halved.at) < HALVES_TELL);
        self.hopeless.retain(|_, (until, _)| now < *until);
    }

    fn get(&self, region: RegionId) -> Option<&Known> {
        let at = self.known.binary_search_by_key(&region, |known| known.region).ok()?;
        self.known.get(at)
    }

    /// How many moves were begun and not done, since this was asked last.
    pub fn take_undone(&mut self) -> u32 {
        std::mem::take(&mut self.undone)
    }

    /// A step is being taken.
    pub fn begin(&mut self, planned: &Planned, now: BootTime) {
        match planned.step {
            Step::Move { region, to } => {
                self.moved.insert(region, Moved { at: now, asked: Some(to) });
            }
            Step::Split { region } => {
                let bytes = if let Why::Large { bytes, .. } = planned.why { Some(bytes) } else { None };
                self.sizes.begin(region, bytes, now);
                let at = self.known.binary_search_by_key(&region, |known| known.region);
                if let Some(known) = at.ok().and_then(|at| self.known.get_mut(at)) {
                    known.changed = now;
                }
            }
            // It is seen in the next round. Until regions are merged or split again, half a minute does not count.
            Step::Merge { .. } => {}
        }
    }

    /// See [`super::Sharding::found_bound`].
    pub fn found_bound(&mut self, region: RegionId, found: Found, now: BootTime) {
        if let Found::Bound { left_percent } = found {
            // A bound that halves the bytes promises nothing about the load.
            if self.sizes.is_pending(region) {
                self.halved.remove(&region);
            } else {
                self.halved.insert(region, Halved { at: now, child: None, left_percent });
            }
        } else {
            let until = now + ASKS_AGAIN;
            self.hopeless.insert(region, (until, Reason::NoBound { found, until }));
        }
    }

    /// Finds out where keys ascend: a bound halved the load that there was, and one half got nearly all that came.
    pub fn compare_halves(&mut self, now: BootTime, is_hot: impl Fn(&Known) -> bool) {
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
            if expected <= MOST_OF_ONE && percent > MOST_OF_ONE && is_hot(half) {
                ascending.push((parent.region, half.region, percent));
            }
        }
        for (parent, half, percent) in ascending {
            let until = now + ASCENDS;
            self.halved.remove(&parent);
            self.hopeless.insert(half, (until, Reason::KeysAscend { percent, until }));
        }
    }

    /// Why no split helps this region, if that is known.
    pub fn hopeless(&self, region: RegionId) -> Option<Reason> {
        self.hopeless.get(&region).map(|(_, reason)| *reason)
    }

    /// Whether the region's last split by size did not make it smaller.
    pub fn is_unreduced(&self, region: RegionId) -> bool {
        self.sizes.is_unreduced(region)
    }

    /// Until when it stays where it is, if it moved lately.
    pub fn rests_until(&self, region: RegionId) -> Option<BootTime> {
        self.moved.get(&region).map(|moved| moved.at + RESTS)
    }
}

/// What is left of something after so long, in millionths: 2^(-elapsed / half life). Between two half lives it is the parabola that
/// meets the curve at both and is nowhere more than 1 % away from it.
fn stays(elapsed: Duration, half_life: Duration) -> u64 {
    let (elapsed, half_life) = (elapsed.as_millis(), half_life.as_millis());
    let millionths = |part: u128| {
        let share = part.saturating_mul(u128::from(WHOLE)).checked_div(half_life).unwrap_or(0);
        u64::try_from(share).unwrap_or(WHOLE)
    };
    let part = millionths(elapsed.checked_rem(half_life).unwrap_or(0));
    let share = WHOLE.saturating_add(scaled(part, scaled(part, 19, 100), WHOLE));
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
        assert_eq!(stays(Duration::ZERO, minute), WHOLE);
        assert_eq!(stays(minute, minute), WHOLE / 2);
        assert_eq!(stays(minute * 3, minute), WHOLE / 8);
        assert_eq!(stays(minute * 100, minute), 0);
        for (seconds, expected) in [(2, 977_160), (15, 840_896), (30, 707_107), (45, 594_604)] {
            let share = stays(Duration::from_secs(seconds), minute);
            assert!(share.abs_diff(expected) < 10_000, "{seconds} s: {share}");
        }
    }
}
