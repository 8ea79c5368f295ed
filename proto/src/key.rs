//! Maps a key to its position in a keyspace, and to the region that owns it. Servers and clients must agree
//! on this mapping, so it is part of the protocol.

use std::borrow::Cow;
use std::collections::HashMap;

use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};
use twox_hash::XxHash64;

use crate::admin::{KeyRange, Route};
use crate::bounds::{BoundMatch, Bounds, StartKeys};
pub use crate::packed_range::PackedRange;

/// The gRPC metadata key under which a rejection carries the route of the region that owns the key.
const ROUTE_METADATA_KEY: &str = "metasrv-route-bin";

/// Builds the `FAILED_PRECONDITION` status with which a datanode redirects a request to the region that owns
/// the key.
///
/// `words` is the error message, and `has` is the owner's route. A route without an address refers to the
/// responding datanode.
pub fn refusal(words: String, has: &Route) -> Status {
    let mut refused = Status::new(Code::FailedPrecondition, words);
    refused.metadata_mut().insert_bin(ROUTE_METADATA_KEY, MetadataValue::from_bytes(&has.encode_to_vec()));
    refused
}

/// Returns the route that [`refusal`] attached to a status, if there is one.
pub fn route_in(refused: &Status) -> Option<Route> {
    let bytes = refused.metadata().get_bin(ROUTE_METADATA_KEY)?.to_bytes().ok()?;
    Route::decode(bytes).ok()
}

/// Returns the position of `key`, which is the value that key ranges compare. This is the key itself, or in a
/// hash keyspace its XXH64 with seed 0 as eight big-endian bytes.
pub fn place(key: &[u8], hashed: bool) -> Cow<'_, [u8]> {
    match hashed {
        true => Cow::Owned(XxHash64::oneshot(0, key).to_be_bytes().to_vec()),
        false => Cow::Borrowed(key),
    }
}

impl KeyRange {
    /// Returns the position of `key` in this range's keyspace: the key itself, or its hash.
    pub fn place<'a>(&self, key: &'a [u8]) -> Cow<'a, [u8]> {
        place(key, self.hashed)
    }

    /// Returns the midpoint of a hash range. Returns `None` if the range is not hashed, or contains only one
    /// hash.
    pub fn middle_of_hashes(&self) -> Option<Vec<u8>> {
        let number = |bound: &[u8]| Some(u128::from(u64::from_be_bytes(bound.try_into().ok()?)));
        let start = if self.start.is_empty() { 0 } else { number(&self.start)? };
        let end = if self.end.is_empty() { u128::from(u64::MAX) + 1 } else { number(&self.end)? };
        let middle = u64::try_from(u128::midpoint(start, end)).ok()?;
        (self.hashed && u128::from(middle) > start).then(|| middle.to_be_bytes().to_vec())
    }

    /// Returns whether the range contains `key`. Hashes the key first if the range is hashed.
    pub fn has_key(&self, key: &[u8]) -> bool {
        self.has(&self.place(key))
    }

    /// Returns whether the range contains a position, as returned by [`KeyRange::place`].
    pub fn has(&self, place: &[u8]) -> bool {
        self.start.as_slice() <= place && (self.end.is_empty() || place < self.end.as_slice())
    }
}

/// An index that finds the region that owns a key. Regions outside any keyspace take no memory in it.
#[derive(Default, Debug)]
pub struct KeyIndex {
    ranges: Ranges,
    /// For each keyspace id, the regions sorted by start key.
    by_start: HashMap<u64, Bounds>,
}

/// Key ranges by region id. Consecutive ids share a sorted vector, because a hash table with one entry per
/// range would be half empty.
#[derive(Default, Debug)]
struct Ranges(HashMap<u64, Vec<(u64, PackedRange)>>);

impl Ranges {
    /// Number of consecutive region ids that share one vector.
    const IDS_PER_ROW: u64 = 64;

    fn get(&self, region: u64) -> Option<&PackedRange> {
        let row = self.0.get(&(region / Ranges::IDS_PER_ROW))?;
        let at = row.binary_search_by_key(&region, |(id, _)| *id).ok()?;
        row.get(at).map(|(_, range)| range)
    }

    fn set(&mut self, region: u64, range: Option<PackedRange>) {
        let row = self.0.entry(region / Ranges::IDS_PER_ROW).or_default();
        row.retain(|(id, _)| *id != region);
        match range {
            Some(range) => row.insert(row.partition_point(|(id, _)| *id < region), (region, range)),
            None if row.is_empty() => drop(self.0.remove(&(region / Ranges::IDS_PER_ROW))),
            None => {}
        }
    }
}

impl StartKeys for Ranges {
    fn start(&self, region: u64) -> Option<&[u8]> {
        self.get(region).map(PackedRange::start)
    }
}

impl KeyIndex {
    /// Sets the key range of a region. `None` removes the region, because it was dropped or belongs to no
    /// keyspace.
    pub fn set_range(&mut self, region_id: u64, range: Option<&KeyRange>) {
        let (before, range) = (self.ranges.get(region_id), range.map(PackedRange::from));
        if before == range.as_ref() {
            return;
        }
        if let Some(before) = before
            && let Some(of_keyspace) = self.by_start.get_mut(&before.keyspace_id())
        {
            // Another region may have taken over this start key. `remove` then keeps that entry.
            of_keyspace.remove(before.start(), region_id, &self.ranges);
            if of_keyspace.is_empty() {
                self.by_start.remove(&before.keyspace_id());
            }
        }
        if let Some(range) = &range {
            self.by_start.entry(range.keyspace_id()).or_default().insert(
                range.start(),
                range.end(),
                region_id,
                &self.ranges,
            );
        }
        self.ranges.set(region_id, range);
    }

    /// Returns the key range of a region, or `None` if the region is not in the index.
    pub fn range(&self, region_id: u64) -> Option<&PackedRange> {
        self.ranges.get(region_id)
    }

    /// Returns the ids of a keyspace's regions in key order.
    pub fn regions(&self, keyspace_id: u64) -> impl Iterator<Item = u64> {
        self.by_start.get(&keyspace_id).into_iter().flat_map(Bounds::regions)
    }

    /// Returns the id of the region that contains a position (see [`place`]) in a keyspace.
    pub fn find(&self, keyspace_id: u64, place: &[u8]) -> Option<u64> {
        let BoundMatch { region, is_before_end } =
            self.by_start.get(&keyspace_id)?.find(place, &self.ranges)?;
        (is_before_end || self.ranges.get(region)?.has(place)).then_some(region)
    }

    /// Returns whether the index contains no region.
    pub fn is_empty(&self) -> bool {
        self.by_start.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(keyspace_id: u64, start: &str, end: &str) -> KeyRange {
        KeyRange { keyspace_id, start: start.into(), end: end.into(), hashed: false }
    }

    /// Checks that lookups stay within their keyspace while regions are added, changed and removed, and find
    /// nothing in a gap.
    #[test]
    fn a_key_is_found_where_its_region_is() {
        let mut index = KeyIndex::default();
        for (region, of) in [(1, range(5, "", "g")), (2, range(5, "g", "")), (3, range(6, "", ""))] {
            index.set_range(region, Some(&of));
        }
        let find = |index: &KeyIndex, keyspace, key: &str| index.find(keyspace, key.as_bytes());
        assert_eq!(["", "f", "g", "z"].map(|key| find(&index, 5, key)), [Some(1), Some(1), Some(2), Some(2)]);
        assert_eq!((find(&index, 6, "g"), find(&index, 4, "g"), find(&index, 7, "g")), (Some(3), None, None));
        assert_eq!(index.regions(5).collect::<Vec<_>>(), [1, 2]);
        index.set_range(1, None);
        assert_eq!((find(&index, 5, "f"), find(&index, 5, "g")), (None, Some(2)));
        index.set_range(2, Some(&range(5, "c", "")));
        assert_eq!((find(&index, 5, "b"), find(&index, 5, "f")), (None, Some(2)));
        assert_eq!(index.by_start.values().flat_map(Bounds::regions).count(), 2);
    }

    /// Compares key hashes with the XXH64 reference implementation (seed 0), so that clients in any language
    /// find the same region.
    #[test]
    fn hashes_are_those_that_are_published() {
        for (key, hash) in [
            ("", 0xef46_db37_51d8_e999_u64),
            ("a", 0xd24e_c4f1_a98c_6e5b),
            ("abc", 0x44bc_2cf5_ad77_0999),
            ("as", 0x1c33_0fb2_d66b_e179),
            ("asd", 0x631c_37ce_72a9_7393),
            ("asdf", 0x4158_72f5_99ce_a71e),
            ("user-17", 0xfc1c_6a71_863c_e5e7),
            ("message digest", 0x066e_d728_fcee_b3be),
            ("abcdefghijklmnopqrstuvwxyz", 0xcfe1_f278_fa89_835c),
            ("The quick brown fox jumps over the lazy dog", 0x0b24_2d36_1fda_71bc),
        ] {
            assert_eq!(*place(key.as_bytes(), true), hash.to_be_bytes(), "{key:?}");
        }
        assert_eq!(*place(b"abc", false), *b"abc");
    }

    /// Checks that a route survives the round trip through a status, and that missing or malformed metadata
    /// yields no route.
    #[test]
    fn a_refusal_names_who_has_the_key() {
        let route = Route { region_id: 7, epoch: 3, range: Some(range(1, "a", "")), ..Route::default() };
        let refused = refusal("not here".to_owned(), &route);
        assert_eq!((refused.code(), route_in(&refused)), (Code::FailedPrecondition, Some(route)));
        let mut plain = Status::failed_precondition("not here");
        assert_eq!(route_in(&plain), None);
        plain.metadata_mut().insert_bin(ROUTE_METADATA_KEY, MetadataValue::from_bytes(b"\xff"));
        assert_eq!(route_in(&plain), None);
    }

    #[test]
    fn a_range_has_its_first_key_and_not_its_end() {
        let range = |start, end| range(1, start, end);
        assert!(range("b", "d").has(b"b") && range("b", "d").has(b"c\xff") && !range("b", "d").has(b"d"));
        assert!(range("", "d").has(b"") && range("b", "").has(b"\xff\xff") && !range("b", "").has(b"a"));
    }
}
