//! The key at which a region is split: the one that halves its load, as far as sampled keys tell.
//!
//! Only the datanode knows which keys are asked for, so it is asked, and only when a region is to be split.

/// If one key has a larger share (in percent) of a region's load, no split helps.
pub(super) const MOST_OF_ONE: u64 = 90;

/// What a datanode says of a region's halves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    /// A bound.
    Bound {
        /// The share of the load (or of the bytes) below it.
        left_percent: u64,
    },
    /// One key has nearly all the load.
    OneKey {
        /// Its share.
        percent: u64,
    },
    /// It knows no key between the first and the last.
    Nothing,
}

/// The place among these sorted keys, each as often as it was sampled, whose key halves them as a bound, and what that is worth. The
/// region begins with the key `start`, which cannot be a bound.
pub fn halve<K: Ord>(start: &K, sampled: &[K]) -> (Option<usize>, Found) {
    let most = sampled.chunk_by(|a, b| a == b).map(<[K]>::len).max().unwrap_or(0);
    let percent = |part: usize| {
        let part = u64::try_from(part).unwrap_or(u64::MAX);
        super::scaled(100, part, u64::try_from(sampled.len()).unwrap_or(u64::MAX))
    };
    if percent(most) > MOST_OF_ONE {
        return (None, Found::OneKey { percent: percent(most) });
    }
    let begins = |at: &usize| {
        let key = sampled.get(*at);
        key > Some(start) && key != at.checked_sub(1).and_then(|before| sampled.get(before))
    };
    let distance = |at: &usize| at.abs_diff(sampled.len().saturating_sub(*at));
    match (0..sampled.len()).filter(begins).min_by_key(distance) {
        Some(at) => (Some(at), Found::Bound { left_percent: percent(at) }),
        None => (None, Found::Nothing),
    }
}
