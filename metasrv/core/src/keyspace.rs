//! How the keys of a keyspace are divided among its regions.
//!
//! A *bound* is the first key of a region, whose range ends at the next bound. The first region has no limit below, the last one none above: so
//! ranges have neither gaps nor overlaps, whatever the bounds are. A hash keyspace is divided like any other; its keys are hashes of eight bytes.

use std::fmt;

use crate::guard::{Rule, carried};
use crate::id::Epoch;

/// Bytes of a bound.
pub const BOUND_BYTES: usize = 256;

/// Bytes of a bound in a hash keyspace.
pub const HASH_BYTES: usize = 8;

/// Regions that a keyspace may begin with.
pub const MOST_REGIONS: usize = 10_000;

/// Bytes of a name.
const NAME_BYTES: usize = 63;

/// Why a keyspace cannot be as it was asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Unfit {
    /// Its name is none.
    Name(String),
    /// So many regions are too many.
    Regions(usize),
    /// This bound is empty, or too long.
    Length {
        /// Which one, counted from 1.
        place: usize,
        /// Its bytes.
        bytes: usize,
    },
    /// This bound is not above the one before.
    Order {
        /// Which one, counted from 1.
        place: usize,
    },
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unfit::Name(name) => write!(
                f,
                "{name:?} is no name of a keyspace: up to {NAME_BYTES} letters (a to z), digits and hyphens, a letter first"
            ),
            Unfit::Regions(regions) => {
                write!(f, "{regions} regions are too many: a keyspace begins with {MOST_REGIONS} at most")
            }
            Unfit::Length { place, bytes } => {
                write!(f, "bound {place} has {bytes} bytes: it must have 1 to {BOUND_BYTES}")
            }
            Unfit::Order { place } => write!(f, "bound {place} is not above the one before it"),
        }
    }
}

/// Checks a name: `[a-z][a-z0-9-]{0,62}`.
///
/// # Errors
/// [`Unfit::Name`].
pub fn check_name(name: &str) -> Result<(), Unfit> {
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_fit = name.len() <= NAME_BYTES
        && name.bytes().next().is_some_and(|first| first.is_ascii_lowercase())
        && name.bytes().all(fits);
    if is_fit { Ok(()) } else { Err(Unfit::Name(name.chars().take(NAME_BYTES + 1).collect())) }
}

/// Checks bounds: each within its length, and above the one before.
///
/// # Errors
/// [`Unfit`], of the first that is wrong.
pub fn check_bounds(bounds: &[Vec<u8>]) -> Result<(), Unfit> {
    if bounds.len() >= MOST_REGIONS {
        return Err(Unfit::Regions(bounds.len().saturating_add(1)));
    }
    let mut before: &[u8] = &[];
    for (place, bound) in (1..).zip(bounds) {
        if bound.is_empty() || bound.len() > BOUND_BYTES {
            return Err(Unfit::Length { place, bytes: bound.len() });
        }
        if bound.as_slice() <= before {
            return Err(Unfit::Order { place });
        }
        before = bound;
    }
    Ok(())
}

/// Checks one bound.
///
/// # Errors
/// [`Unfit::Length`].
pub fn check_bound(bound: &[u8], hashed: bool) -> Result<(), Unfit> {
    match bound.len() {
        HASH_BYTES if hashed => Ok(()),
        1..=BOUND_BYTES if !hashed => Ok(()),
        bytes => Err(Unfit::Length { place: 1, bytes }),
    }
}

/// The bounds that divide all hashes evenly among so many regions.
///
/// # Errors
/// [`Unfit::Regions`].
pub fn even_bounds(regions: usize) -> Result<Vec<Vec<u8>>, Unfit> {
    let all = u128::from(u64::MAX) + 1;
    let count = u128::try_from(regions).ok().filter(|_| (1..=MOST_REGIONS).contains(&regions));
    let count = count.ok_or(Unfit::Regions(regions))?;
    let bound = |place: u128| u64::try_from(place * all / count).unwrap_or(u64::MAX).to_be_bytes().to_vec();
    Ok((1..count).map(bound).collect())
}

/// The ranges between these bounds, each with its start and its end. Empty: there is no limit.
pub fn ranges(bounds: &[Vec<u8>]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let none = std::iter::once(Vec::new());
    let starts = none.clone().chain(bounds.iter().cloned());
    let ends = bounds.iter().cloned().chain(none);
    starts.zip(ends).collect()
}

/// What is wrong with the ranges of a whole keyspace, in the order of their starts: the first gap or overlap.
pub fn flaw<'a>(ranges: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Option<String> {
    let mut end: Option<&[u8]> = None;
    for (start, next) in ranges {
        match end {
            None if !start.is_empty() => {
                return Some(format!("no region has the keys below {}", start.escape_ascii()));
            }
            Some([]) => return Some(format!("two regions have the keys from {} on", start.escape_ascii())),
            Some(end) if end < start => {
                return Some(format!(
                    "no region has the keys from {} to {}",
                    end.escape_ascii(),
                    start.escape_ascii()
                ));
            }
            Some(end) if end > start => {
                return Some(format!(
                    "two regions have the keys from {} to {}",
                    start.escape_ascii(),
                    end.escape_ascii()
                ));
            }
            None | Some(_) => {}
        }
        end = Some(next);
    }
    match end {
        None => Some("it has no regions".to_owned()),
        Some([]) => None,
        Some(end) => Some(format!("no region has the keys from {} on", end.escape_ascii())),
    }
}

/// The epoch of both parts of a region that is split. Whoever still writes to the whole of it does so under a lower one.
pub fn split_epoch(parent: Epoch) -> Epoch {
    carried(Rule::SplitRaisesEpoch, parent.next(), || parent)
}

/// The epoch of the region that two others become. Whoever still writes to either of them does so under a lower one.
pub fn merged_epoch(left: Epoch, right: Epoch) -> Epoch {
    carried(Rule::MergeExceedsBothEpochs, left.max(right).next(), || left.next())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn flaw_of(ranges: &[(Vec<u8>, Vec<u8>)]) -> Option<String> {
        flaw(ranges.iter().map(|(start, end)| (start.as_slice(), end.as_slice())))
    }

    proptest! {
        /// Goal: each key is in one range, whatever the bounds are. Method: any bounds that pass the check, and any key.
        #[test]
        fn each_key_is_in_one_range(mut bounds in proptest::collection::btree_set(proptest::collection::vec(any::<u8>(), 1..4), 0..20), key in proptest::collection::vec(any::<u8>(), 0..5)) {
            let bounds: Vec<Vec<u8>> = std::mem::take(&mut bounds).into_iter().collect();
            prop_assert_eq!(check_bounds(&bounds), Ok(()));
            let ranges = ranges(&bounds);
            prop_assert_eq!(ranges.len(), bounds.len() + 1);
            prop_assert_eq!(flaw_of(&ranges), None);
            let has = |range: &&(Vec<u8>, Vec<u8>)| range.0 <= key && (range.1.is_empty() || key < range.1);
            prop_assert_eq!(ranges.iter().filter(has).count(), 1);
            for missing in 0..ranges.len() {
                let mut others = ranges.clone();
                others.remove(missing);
                prop_assert!(flaw_of(&others).is_some());
            }
            let twice = [&ranges[..1], &ranges].concat();
            prop_assert!(flaw_of(&twice).is_some());
        }

        /// Goal: a key's epoch rises with each change of its region. Method: any epochs.
        #[test]
        fn epochs_rise(left in 0..u64::MAX, right in 0..u64::MAX) {
            let (left, right) = (Epoch(left), Epoch(right));
            prop_assert!(split_epoch(left) > left);
            prop_assert!(merged_epoch(left, right) > left && merged_epoch(left, right) > right);
        }

        #[test]
        fn hashes_are_divided_evenly(regions in 1_usize..3_000) {
            let bounds = even_bounds(regions).unwrap();
            prop_assert_eq!(check_bounds(&bounds), Ok(()));
            let number = |bound: &[u8]| u64::from_be_bytes(bound.try_into().unwrap());
            let share = u64::MAX / u64::try_from(regions).unwrap();
            for two in bounds.windows(2) {
                prop_assert!(number(&two[1]) - number(&two[0]) - share <= 1);
            }
        }
    }

    #[test]
    fn what_is_wrong_is_named() {
        for name in ["", "Orders", "-a", "7", "a_b", "ä", &"a".repeat(64)] {
            assert!(check_name(name).is_err(), "{name:?}");
        }
        assert_eq!(check_name(&format!("a{}-9", "b".repeat(60))), Ok(()));
        let bounds = |texts: &[&str]| texts.iter().map(|text| text.as_bytes().to_vec()).collect::<Vec<_>>();
        assert_eq!(check_bounds(&bounds(&["a", "a"])), Err(Unfit::Order { place: 2 }));
        assert_eq!(check_bounds(&bounds(&["b", "a"])), Err(Unfit::Order { place: 2 }));
        assert_eq!(check_bounds(&bounds(&["a", ""])), Err(Unfit::Length { place: 2, bytes: 0 }));
        assert_eq!(check_bounds(&[vec![1; 257]]), Err(Unfit::Length { place: 1, bytes: 257 }));
        assert_eq!(even_bounds(0), Err(Unfit::Regions(0)));
        assert_eq!(even_bounds(10_001), Err(Unfit::Regions(10_001)));
    }
}
