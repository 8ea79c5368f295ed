//! Chooses the key at which a region is split: the one that halves its load, according to sampled keys.
//!
//! Only the datanode knows which keys are accessed, so the leader queries it when a region is about to be
//! split.

use crate::share::scaled;

/// Percentage of a region's load on a single key above which no split helps.
pub(super) const MAX_SKEW_PERCENT: u64 = 90;

/// The result of a datanode's search for a key at which to split a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitKeyResult {
    /// The datanode found a split key.
    Bound {
        /// Percentage of the load (or of the bytes) below the split key.
        left_percent: u64,
    },
    /// A single key has nearly all the load, so no split helps.
    OneKey {
        /// That key's percentage of the region's load.
        percent: u64,
    },
    /// The datanode knows no key at which the region can be split.
    Nothing,
}

/// Finds the split key that divides `sampled` most evenly. Returns its index, if there is one, and the result
/// of the search.
///
/// `sampled` must be sorted, and contain each key once per sample. `start` is the region's first key, which
/// cannot be a split key.
pub fn halve<K: Ord>(start: &K, sampled: &[K]) -> (Option<usize>, SplitKeyResult) {
    let most = sampled.chunk_by(|a, b| a == b).map(<[K]>::len).max().unwrap_or(0);
    let percent = |part: usize| {
        let part = u64::try_from(part).unwrap_or(u64::MAX);
        scaled(100, part, u64::try_from(sampled.len()).unwrap_or(u64::MAX))
    };
    if percent(most) > MAX_SKEW_PERCENT {
        return (None, SplitKeyResult::OneKey { percent: percent(most) });
    }
    let begins = |at: &usize| {
        let key = sampled.get(*at);
        key > Some(start) && key != at.checked_sub(1).and_then(|before| sampled.get(before))
    };
    let distance = |at: &usize| at.abs_diff(sampled.len().saturating_sub(*at));
    match (0..sampled.len()).filter(begins).min_by_key(distance) {
        Some(at) => (Some(at), SplitKeyResult::Bound { left_percent: percent(at) }),
        None => (None, SplitKeyResult::Nothing),
    }
}
