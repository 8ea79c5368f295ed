//! A compact key range, for processes that hold a million of them. A range takes 32 bytes, and needs no
//! allocation if its bounds are short, as hashes always are.

use crate::admin::KeyRange;

/// Largest combined length in bytes of the two bounds that is stored without an allocation.
const MAX_INLINE_BYTES: usize = 20;

/// A [`KeyRange`] in a form that takes less memory.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PackedRange(Packed);

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Packed {
    /// A range with inline bounds: the start is `bytes[..middle]`, and the end is `bytes[middle..length]`.
    Short {
        keyspace_id: u64,
        hashed: bool,
        middle: u8,
        length: u8,
        bytes: [u8; MAX_INLINE_BYTES],
    },
    Long(Box<KeyRange>),
}

const _: () =
    assert!(size_of::<Option<PackedRange>>() <= 32, "docs/deploy/production.md counts on this size");

impl From<&KeyRange> for PackedRange {
    fn from(range: &KeyRange) -> PackedRange {
        let KeyRange { keyspace_id, hashed, ref start, ref end } = *range;
        match (u8::try_from(start.len()), u8::try_from(start.len() + end.len())) {
            (Ok(middle), Ok(length)) if usize::from(length) <= MAX_INLINE_BYTES => {
                let mut bytes = [0; MAX_INLINE_BYTES];
                bytes.iter_mut().zip(start.iter().chain(end)).for_each(|(to, byte)| *to = *byte);
                PackedRange(Packed::Short { keyspace_id, hashed, middle, length, bytes })
            }
            _ => PackedRange(Packed::Long(Box::new(range.clone()))),
        }
    }
}

impl PackedRange {
    /// Returns the id of the keyspace that the range belongs to.
    pub fn keyspace_id(&self) -> u64 {
        match &self.0 {
            Packed::Short { keyspace_id, .. } => *keyspace_id,
            Packed::Long(range) => range.keyspace_id,
        }
    }

    /// Returns the inclusive start of the range. Empty means unbounded.
    pub fn start(&self) -> &[u8] {
        match &self.0 {
            Packed::Short { middle, bytes, .. } => &bytes[..usize::from(*middle)],
            Packed::Long(range) => &range.start,
        }
    }

    /// Returns the exclusive end of the range. Empty means unbounded.
    pub fn end(&self) -> &[u8] {
        match &self.0 {
            Packed::Short { middle, length, bytes, .. } => &bytes[usize::from(*middle)..usize::from(*length)],
            Packed::Long(range) => &range.end,
        }
    }

    /// Returns whether the range contains a position, like [`KeyRange::has`].
    pub fn has(&self, place: &[u8]) -> bool {
        self.start() <= place && (self.end().is_empty() || place < self.end())
    }

    /// Converts the range back to its protobuf form.
    pub fn unpack(&self) -> KeyRange {
        match self.0 {
            Packed::Short { keyspace_id, hashed, .. } => {
                KeyRange { keyspace_id, hashed, start: self.start().to_vec(), end: self.end().to_vec() }
            }
            Packed::Long(ref range) => KeyRange::clone(range),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_of_every_length_come_back() {
        let lengths = || (0..=MAX_INLINE_BYTES + 1).chain([255, 256]);
        for (start, end) in lengths().flat_map(|start| lengths().map(move |end| (start, end))) {
            let range =
                KeyRange { keyspace_id: 7, hashed: end == 8, start: vec![0; start], end: vec![9; end] };
            let packed = PackedRange::from(&range);
            assert_eq!((packed.keyspace_id(), &packed.unpack()), (7, &range));
            for key in [&[][..], &range.start, &[5], &range.end] {
                assert_eq!(packed.has(key), range.has(key), "{key:?} in {range:?}");
            }
        }
    }
}
