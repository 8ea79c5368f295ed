//! Divides the keys of a keyspace among its regions.
//!
//! A *bound* is the first key of a region, whose range ends at the next bound. The first region has no lower
//! limit and the last has no upper limit, so valid bounds leave neither gaps nor overlaps. A hash keyspace is
//! divided in the same way, with eight-byte hashes as keys.

use std::fmt;

use crate::guard::{Rule, carried};
use crate::id::Epoch;

/// Maximum length of a region's boundary key, in bytes.
pub const BOUND_BYTES: usize = 256;

/// Exact length of a boundary key in a hash keyspace, in bytes.
pub const HASH_BYTES: usize = 8;

/// Maximum number of regions with which a keyspace can be created.
pub const MAX_INITIAL_REGIONS: usize = 10_000;

/// Maximum number of regions with which a sidecar's certificate creates its keyspace.
pub const MAX_SIDECAR_REGIONS: usize = 1_024;

/// Maximum number of key rules, and of remembered regions, that a sidecar reports.
pub const MAX_SIDECAR_ENTRIES: usize = 1_024;

/// Maximum length of a sidecar's `--route` or `--key`, together with the name of the flag.
pub const MAX_KEY_RULE_BYTES: usize = 1_024;

/// Maximum length of a keyspace name, in bytes.
const MAX_NAME_BYTES: usize = 63;

/// The reason a keyspace definition is invalid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum InvalidKeyspace {
    /// The keyspace name does not match `[a-z][a-z0-9-]{0,62}`.
    Name(String),
    /// The requested number of regions is zero or exceeds [`MAX_INITIAL_REGIONS`].
    Regions(usize),
    /// A boundary key is empty or has an invalid length.
    Length {
        /// Position of the invalid boundary key, counted from 1.
        place: usize,
        /// Length of the invalid boundary key, in bytes.
        bytes: usize,
    },
    /// A boundary key is not greater than the previous one.
    Order {
        /// Position of the out-of-order boundary key, counted from 1.
        place: usize,
    },
}

impl fmt::Display for InvalidKeyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            InvalidKeyspace::Name(name) => write!(
                f,
                "{name:?} is not a valid keyspace name: use up to {MAX_NAME_BYTES} lowercase letters, \
                 digits and hyphens, starting with a letter"
            ),
            InvalidKeyspace::Regions(0) => f.write_str("a keyspace needs at least 1 region"),
            InvalidKeyspace::Regions(regions) => {
                write!(
                    f,
                    "{regions} regions are too many: a new keyspace can have at most \
                     {MAX_INITIAL_REGIONS}"
                )
            }
            // Only a hash keyspace rejects a bound of such a length.
            InvalidKeyspace::Length { bytes: bytes @ 1..=BOUND_BYTES, .. } => write!(
                f,
                "a bound in a hash keyspace is a hash of exactly {HASH_BYTES} bytes, such as \
                 0x8000000000000000, but this one has {bytes}"
            ),
            InvalidKeyspace::Length { place, bytes } => {
                write!(f, "bound {place} has {bytes} bytes, but must have 1 to {BOUND_BYTES}")
            }
            InvalidKeyspace::Order { place } => write!(
                f,
                "bounds must be in ascending order, but bound {place} is not above the previous one"
            ),
        }
    }
}

/// Checks that a keyspace name matches `[a-z][a-z0-9-]{0,62}`.
///
/// # Errors
/// Returns [`InvalidKeyspace::Name`] if it does not.
pub fn check_name(name: &str) -> Result<(), InvalidKeyspace> {
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_fit = name.len() <= MAX_NAME_BYTES
        && name.bytes().next().is_some_and(|first| first.is_ascii_lowercase())
        && name.bytes().all(fits);
    if is_fit { Ok(()) } else { Err(InvalidKeyspace::Name(name.chars().take(MAX_NAME_BYTES + 1).collect())) }
}

/// Checks that boundary keys are not too many, have valid lengths and are strictly increasing.
///
/// # Errors
/// Returns [`InvalidKeyspace`] for the first violation.
pub fn check_bounds(bounds: &[Vec<u8>]) -> Result<(), InvalidKeyspace> {
    if bounds.len() >= MAX_INITIAL_REGIONS {
        return Err(InvalidKeyspace::Regions(bounds.len().saturating_add(1)));
    }
    let mut before: &[u8] = &[];
    for (place, bound) in (1..).zip(bounds) {
        if bound.is_empty() || bound.len() > BOUND_BYTES {
            return Err(InvalidKeyspace::Length { place, bytes: bound.len() });
        }
        if bound.as_slice() <= before {
            return Err(InvalidKeyspace::Order { place });
        }
        before = bound;
    }
    Ok(())
}

/// Checks the length of one boundary key: exactly [`HASH_BYTES`] if `hashed`, otherwise 1 to [`BOUND_BYTES`].
///
/// # Errors
/// Returns [`InvalidKeyspace::Length`] for any other length.
pub fn check_bound(bound: &[u8], hashed: bool) -> Result<(), InvalidKeyspace> {
    match bound.len() {
        HASH_BYTES if hashed => Ok(()),
        1..=BOUND_BYTES if !hashed => Ok(()),
        bytes => Err(InvalidKeyspace::Length { place: 1, bytes }),
    }
}

/// Returns the boundary keys that divide the hash space evenly into `regions` ranges.
///
/// # Errors
/// Returns [`InvalidKeyspace::Regions`] if `regions` is zero or exceeds [`MAX_INITIAL_REGIONS`].
pub fn even_bounds(regions: usize) -> Result<Vec<Vec<u8>>, InvalidKeyspace> {
    let all = u128::from(u64::MAX) + 1;
    let count = u128::try_from(regions).ok().filter(|_| (1..=MAX_INITIAL_REGIONS).contains(&regions));
    let count = count.ok_or(InvalidKeyspace::Regions(regions))?;
    let bound = |place: u128| u64::try_from(place * all / count).unwrap_or(u64::MAX).to_be_bytes().to_vec();
    Ok((1..count).map(bound).collect())
}

/// Returns the `(start, end)` key ranges that `bounds` define. An empty start or end means unbounded.
pub fn ranges(bounds: &[Vec<u8>]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let none = std::iter::once(Vec::new());
    let starts = none.clone().chain(bounds.iter().cloned());
    let ends = bounds.iter().cloned().chain(none);
    starts.zip(ends).collect()
}

/// Describes the first gap or overlap in a keyspace's ranges, which must be sorted by start key. Returns
/// `None` if they cover every key exactly once.
///
/// Keys appear in hexadecimal. [`describe_gap_or_overlap`] takes another notation.
pub fn find_gap_or_overlap<'a>(ranges: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Option<String> {
    describe_gap_or_overlap(ranges, |key| {
        key.iter().fold("0x".to_owned(), |hex, byte| format!("{hex}{byte:02x}"))
    })
}

/// Like [`find_gap_or_overlap`], but prints each bound with `format`.
pub fn describe_gap_or_overlap<'a>(
    ranges: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    format: impl Fn(&[u8]) -> String,
) -> Option<String> {
    let mut end: Option<&[u8]> = None;
    for (start, next) in ranges {
        match end {
            None if !start.is_empty() => {
                return Some(format!("no region has the keys below {}", format(start)));
            }
            Some([]) if start.is_empty() => return Some("two regions have the lowest keys".to_owned()),
            Some([]) => return Some(format!("two regions have the keys from {} on", format(start))),
            Some(end) if end < start => {
                return Some(format!("no region has the keys from {} to {}", format(end), format(start)));
            }
            Some(end) if start.is_empty() => {
                return Some(format!("two regions have keys below {}", format(end)));
            }
            Some(end) if end > start => {
                return Some(format!("two regions have the keys from {} to {}", format(start), format(end)));
            }
            None | Some(_) => {}
        }
        end = Some(next);
    }
    match end {
        None => Some("the keyspace has no regions".to_owned()),
        Some([]) => None,
        Some(end) => Some(format!("no region has the keys from {} on", format(end))),
    }
}

/// Returns the epoch of both halves of a split region. It exceeds the parent's epoch, which fences any
/// remaining writer of the parent.
pub fn split_epoch(parent: Epoch) -> Epoch {
    carried(Rule::SplitRaisesEpoch, parent.next(), || parent)
}

/// Returns the epoch of a merged region. It exceeds both input epochs, which fences any remaining writer of
/// either region.
pub fn merged_epoch(left: Epoch, right: Epoch) -> Epoch {
    carried(Rule::MergeExceedsBothEpochs, left.max(right).next(), || left.next())
}

/// Returns the number of regions per datanode that a hash keyspace gets by default, and at which automatic merges
/// stop. Sixteen can be balanced by moving only a few of them. On a bucket, each busy region costs money.
pub fn regions_per_node(all_have_buckets: bool) -> usize {
    if all_have_buckets { 2 } else { 16 }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn flaw_of(ranges: &[(Vec<u8>, Vec<u8>)]) -> Option<String> {
        find_gap_or_overlap(ranges.iter().map(|(start, end)| (start.as_slice(), end.as_slice())))
    }

    proptest! {
        /// Checks that any valid bounds put each key in exactly one range, and that gaps and overlaps are
        /// detected.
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

        /// Checks that splits and merges always raise the epoch under which a key is written.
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
        assert_eq!(check_bounds(&bounds(&["a", "a"])), Err(InvalidKeyspace::Order { place: 2 }));
        assert_eq!(check_bounds(&bounds(&["b", "a"])), Err(InvalidKeyspace::Order { place: 2 }));
        assert_eq!(check_bounds(&bounds(&["a", ""])), Err(InvalidKeyspace::Length { place: 2, bytes: 0 }));
        assert_eq!(check_bounds(&[vec![1; 257]]), Err(InvalidKeyspace::Length { place: 1, bytes: 257 }));
        assert_eq!(even_bounds(0), Err(InvalidKeyspace::Regions(0)));
        assert_eq!(even_bounds(10_001), Err(InvalidKeyspace::Regions(10_001)));
    }
}
