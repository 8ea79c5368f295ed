//! How keys are stored, and arithmetic on intervals of stored keys.
//!
//! A stored key is the byte 1, then in a hash keyspace the key's 8-byte hash, then the key. A region is therefore one interval in both
//! kinds of keyspace, and no stored key is empty, which the engine forbids.

use std::ops::Bound;

use bytes::Bytes;
use datanode::KeyRange;
use metasrv_core::keyspace::HASH_BYTES;
use serde::{Deserialize, Serialize};

pub(crate) const PREFIX: u8 = 1;

/// Sorts after every stored key.
const END: [u8; 1] = [PREFIX + 1];

/// Returns the stored form of `key`.
pub(crate) fn encode(key: &[u8], hashed: bool) -> Bytes {
    encode_with_hash_of(key, key, hashed)
}

/// Returns the stored key at which a scan from `start` begins.
///
/// A client continues a scan with its last key followed by a zero byte. In hash order, that position needs the hash of the last key.
pub(crate) fn scan_start(start: &[u8], hashed: bool) -> Bytes {
    match start {
        [] => Bytes::from_static(&[PREFIX]),
        [last @ .., 0] => encode_with_hash_of(start, last, hashed),
        _ => encode(start, hashed),
    }
}

fn encode_with_hash_of(key: &[u8], hash_of: &[u8], hashed: bool) -> Bytes {
    let mut stored = Vec::with_capacity(1 + HASH_BYTES + key.len());
    stored.push(PREFIX);
    if hashed {
        stored.extend_from_slice(&metasrv_proto::key::place(hash_of, true));
    }
    stored.extend_from_slice(key);
    stored.into()
}

/// Returns the client's key of a stored key.
pub(crate) fn decode(stored: &Bytes, hashed: bool) -> Bytes {
    let header = if hashed { 1 + HASH_BYTES } else { 1 };
    stored.slice(header.min(stored.len())..)
}

/// Returns what [`KeyRange::has`] compares for a stored key, or for a prefix of one.
pub(crate) fn place(stored: &[u8], hashed: bool) -> Vec<u8> {
    let mut place = stored.get(1..).unwrap_or_default().to_vec();
    if hashed {
        place.resize(HASH_BYTES, 0);
    }
    place
}

/// A non-empty interval of stored keys. The end is exclusive.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Span {
    #[serde(with = "hex")]
    pub start: Vec<u8>,
    #[serde(with = "hex")]
    pub end: Vec<u8>,
}

impl Span {
    /// All stored keys.
    pub fn all() -> Span {
        Span { start: vec![PREFIX], end: END.to_vec() }
    }

    /// Returns the stored keys of `range`, or `None` if it is empty.
    pub fn from_range(range: &KeyRange) -> Option<Span> {
        let bound = |place: &[u8]| [&[PREFIX], place].concat();
        Span::new(&bound(&range.start), &if range.end.is_empty() { END.to_vec() } else { bound(&range.end) })
    }

    pub fn to_range(&self, keyspace_id: u64, hashed: bool) -> KeyRange {
        let place = |bound: &[u8]| bound.get(1..).unwrap_or_default().to_vec();
        KeyRange { keyspace_id, start: place(&self.start), end: place(&self.end), hashed }
    }

    pub fn new(start: &[u8], end: &[u8]) -> Option<Span> {
        (start < end).then(|| Span { start: start.to_vec(), end: end.to_vec() })
    }

    pub fn has(&self, key: &[u8]) -> bool {
        self.start.as_slice() <= key && key < self.end.as_slice()
    }

    pub fn covers(&self, other: &Span) -> bool {
        self.start <= other.start && other.end <= self.end
    }

    pub fn intersect(&self, other: &Span) -> Option<Span> {
        Span::new((&self.start).max(&other.start), (&self.end).min(&other.end))
    }

    /// Returns the smallest span that covers both.
    pub fn hull(&self, other: &Span) -> Span {
        Span { start: (&self.start).min(&other.start).clone(), end: (&self.end).max(&other.end).clone() }
    }

    /// Returns the parts of this span that none of `others` has.
    pub fn subtract<'a>(&self, others: impl IntoIterator<Item = &'a Span>) -> Vec<Span> {
        others.into_iter().fold(vec![self.clone()], |rest, other| {
            let around = |span: &Span| {
                let below = Span::new(&span.start, (&span.end).min(&other.start));
                [below, Span::new((&span.start).max(&other.end), &span.end)]
            };
            rest.iter().flat_map(around).flatten().collect()
        })
    }

    pub fn bounds(&self) -> (Bound<Bytes>, Bound<Bytes>) {
        (Bound::Included(self.start.clone().into()), Bound::Excluded(self.end.clone().into()))
    }
}

mod hex {
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&const_hex::encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        const_hex::decode(String::deserialize(deserializer)?)
            .map_err(|_| D::Error::custom("a key is not hexadecimal"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(start: u8, end: u8) -> Span {
        Span::new(&[start], &[end]).unwrap()
    }

    #[test]
    fn a_span_has_exactly_the_keys_of_its_range() {
        for hashed in [false, true] {
            let bound = if hashed { vec![0x80, 0, 0, 0, 0, 0, 0, 0] } else { b"5".to_vec() };
            let lower = KeyRange { keyspace_id: 1, start: Vec::new(), end: bound.clone(), hashed };
            let upper = KeyRange { start: bound, end: Vec::new(), ..lower.clone() };
            for range in [lower, upper] {
                let span = Span::from_range(&range).unwrap();
                assert_eq!(span.to_range(1, hashed), range);
                for key in
                    (0..100).map(|number| number.to_string().into_bytes()).chain([vec![], vec![0xff; 9]])
                {
                    let stored = encode(&key, hashed);
                    assert_eq!(span.has(&stored), range.has_key(&key));
                    assert_eq!(decode(&stored, hashed), key);
                    assert_eq!(place(&stored, hashed), *range.place(&key));
                }
            }
        }
    }

    #[test]
    fn subtraction_leaves_the_uncovered_parts() {
        assert_eq!(span(1, 9).subtract([&span(3, 4), &span(6, 20)]), [span(1, 3), span(4, 6)]);
        assert_eq!(span(1, 3).subtract([&span(5, 6), &span(0, 1)]), [span(1, 3)]);
        assert_eq!(span(1, 3).subtract([&span(1, 2), &span(2, 3)]), []);
    }
}
