//! The format of segment files: a sequence of frames, each with a length and a CRC-32.
//!
//! ```text
//! length u32 | checksum u32 | payload          all numbers little-endian
//! payload:  1 | region u64 | epoch u64 | node u64 | directory u64             the header, first in a file
//!           2 | previous epoch u64 | counted bytes u64 | position u64         the seal, second
//!           3 | epoch u64 | node u64 | position u64 | key length u32 | key | value
//!           4 | as kind 3, with the bounds of a range as key and value | region u64 | pairs u64 | hashed u8
//! ```
//!
//! Kind 4 starts a take-over of a range from another region. The region's own pairs in that range are
//! removed, and the next `pairs` puts replace them. If fewer follow, the take-over has no effect and is
//! repeated. Only regions of keyspaces have such frames.
//!
//! A delete is a frame of kind 3 with the top bit of its position set, so versions without deletes reject the
//! region as damaged. They would mistake a new kind of frame for a torn tail, and drop every put after it.
//!
//! A frame that was torn by a process or machine crash fails its length or checksum test, and reading stops
//! there. Every put carries its epoch and node id, so the files alone show which node wrote each put.

use std::borrow::Cow;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, RandomState};
use std::io::Read;

use crc32fast::hash as checksum;
use datanode::{DataDirectory, Epoch, RegionId};

/// Size of the length and checksum that precede a frame's payload.
const FRAME_HEAD_BYTES: usize = 8;

/// Size of a put's frame without its key and value: the frame head, the kind, three numbers and the key
/// length.
pub const PUT_OVERHEAD: usize = FRAME_HEAD_BYTES + 1 + 3 * 8 + 4;

/// Maximum payload size: the largest pair that the service accepts, plus headroom. A frame with a larger
/// length counts as torn.
const MAX_PAYLOAD_BYTES: usize = 2 << 20;

/// The bit of a stored position that marks a delete.
const DELETE_BIT: u64 = 1 << 63;

/// The writer of a segment: a node and the lock of its data directory, which one process at a time holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner {
    /// Id of the writing node.
    pub node: u64,
    /// Identifies the lock of the node's data directory.
    pub directory: u64,
}

impl Owner {
    /// Returns the owner for the process that holds `directory`. A copy of the directory has the same identity but another
    /// lock, so its process cannot continue a segment that the original's process still writes.
    pub fn new(node: u64, directory: &DataDirectory) -> Owner {
        let hash = |lock| BuildHasherDefault::<DefaultHasher>::new().hash_one(lock);
        // Without a local lock, nothing proves that an earlier process has exited.
        let unproven = || RandomState::new().hash_one(directory.identity());
        Owner { node, directory: directory.evidence().map_or_else(unproven, hash) }
    }
}

/// The first frame of a segment, which identifies the segment and its writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// Region that the segment belongs to.
    pub region: RegionId,
    /// Epoch under which the segment is written.
    pub epoch: Epoch,
    /// The node that claimed the segment.
    pub owner: Owner,
}

/// The second frame of a segment, which links it to the previous segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seal {
    /// Epoch of the previous segment, or 0 in a region's first segment.
    pub previous: Epoch,
    /// Number of bytes of the previous segment that belong to the region. Bytes appended later do not.
    pub counted: u64,
    /// Position of the last put before this segment.
    pub position: u64,
}

/// Marks the start of a take-over: a copy of pairs from another region in a split or merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TakeOverHeader {
    /// Region that the pairs are copied from.
    pub from: RegionId,
    /// Number of copied pairs, which follow as puts.
    pub pairs: u64,
    /// Whether the range's bounds are key hashes.
    pub hashed: bool,
}

/// A put, a delete, or the start of a take-over. A decoded frame borrows its bytes, because most puts of a
/// long log are overwritten and never kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Put<'a> {
    /// Epoch under which the frame was written.
    pub epoch: Epoch,
    /// Id of the node that wrote the frame.
    pub node: u64,
    /// Sequence number of this put in the region, starting at 1.
    pub position: u64,
    /// The pair's key, or the start of a take-over's range.
    pub key: Cow<'a, [u8]>,
    /// The pair's value, or the end of a take-over's range.
    pub value: Cow<'a, [u8]>,
    /// Set if the frame starts a take-over of the range from `key` to `value`, instead of storing a pair.
    pub taking: Option<TakeOverHeader>,
    /// Whether the frame removes the key. A delete has an empty value.
    pub is_delete: bool,
}

impl Put<'_> {
    /// Returns a copy that borrows this put's key and value.
    pub fn borrowed(&self) -> Put<'_> {
        Put { key: Cow::Borrowed(&self.key), value: Cow::Borrowed(&self.value), ..*self }
    }

    /// Converts the put into one that owns its key and value.
    pub fn into_owned(self) -> Put<'static> {
        let Put { epoch, node, position, key, value, taking, is_delete } = self;
        Put {
            epoch,
            node,
            position,
            key: key.into_owned().into(),
            value: value.into_owned().into(),
            taking,
            is_delete,
        }
    }
}

/// The decoded payload of a frame.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record<'a> {
    /// The first frame of a segment.
    Header(Header),
    /// The second frame of a segment.
    Seal(Seal),
    /// Any frame after the seal.
    Put(Put<'a>),
}

impl Record<'_> {
    /// Encodes the record as a frame with length and checksum.
    pub fn frame(&self) -> Vec<u8> {
        let mut payload = Vec::new();
        let mut numbers = |kind: u8, numbers: &[u64]| {
            payload.push(kind);
            numbers.iter().for_each(|number| payload.extend(number.to_le_bytes()));
        };
        match self {
            Record::Header(Header { region, epoch, owner }) => {
                numbers(1, &[region.0, epoch.0, owner.node, owner.directory]);
            }
            Record::Seal(Seal { previous, counted, position }) => {
                numbers(2, &[previous.0, *counted, *position])
            }
            Record::Put(put) => {
                let kind = if put.taking.is_some() { 4 } else { 3 };
                let position = if put.is_delete { put.position | DELETE_BIT } else { put.position };
                numbers(kind, &[put.epoch.0, put.node, position]);
                payload.extend(u32::try_from(put.key.len()).unwrap_or(u32::MAX).to_le_bytes());
                payload.extend_from_slice(&put.key);
                payload.extend_from_slice(&put.value);
                if let Some(TakeOverHeader { from, pairs, hashed }) = put.taking {
                    payload.extend(from.0.to_le_bytes());
                    payload.extend(pairs.to_le_bytes());
                    payload.push(hashed.into());
                }
            }
        }
        let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + payload.len());
        frame.extend(u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes());
        frame.extend(checksum(&payload).to_le_bytes());
        frame.extend(payload);
        frame
    }

    fn decode(payload: &[u8]) -> Option<Record<'_>> {
        let mut rest = ByteCursor(payload);
        let record = match rest.bytes(1)?[0] {
            1 => Record::Header(Header {
                region: RegionId(rest.number()?),
                epoch: Epoch(rest.number()?),
                owner: Owner { node: rest.number()?, directory: rest.number()? },
            }),
            2 => Record::Seal(Seal {
                previous: Epoch(rest.number()?),
                counted: rest.number()?,
                position: rest.number()?,
            }),
            kind @ (3 | 4) => {
                let (epoch, node, position) = (Epoch(rest.number()?), rest.number()?, rest.number()?);
                let length = u32::from_le_bytes(rest.bytes(4)?.try_into().ok()?);
                let key = rest.bytes(usize::try_from(length).ok()?)?.into();
                let taking = if kind == 4 { Some(TakeOverHeader::decode(&mut rest)?) } else { None };
                let value = std::mem::take(&mut rest.0).into();
                let (position, is_delete) = (position & !DELETE_BIT, position & DELETE_BIT != 0);
                Record::Put(Put { epoch, node, position, key, value, taking, is_delete })
            }
            _ => return None,
        };
        rest.0.is_empty().then_some(record)
    }
}

/// Decodes the first frame of `bytes` and advances past it. Returns the record and the frame's length, or
/// `None` if no complete, valid frame is there.
pub fn next_frame<'a>(bytes: &mut &'a [u8]) -> Option<(Record<'a>, u64)> {
    let mut rest = ByteCursor(bytes);
    let length = usize::try_from(u32::from_le_bytes(rest.bytes(4)?.try_into().ok()?)).ok()?;
    let expected = u32::from_le_bytes(rest.bytes(4)?.try_into().ok()?);
    if length > MAX_PAYLOAD_BYTES {
        return None;
    }
    let payload = rest.bytes(length)?;
    let record = Record::decode(payload).filter(|_| checksum(payload) == expected)?;
    *bytes = rest.0;
    Some((record, u64::try_from(FRAME_HEAD_BYTES + length).ok()?))
}

/// Reads the next frame of a file into `buffer`, and decodes it. Returns `None` if no whole frame follows.
///
/// # Errors
/// The file cannot be read.
pub fn read_frame<'a>(file: &mut impl Read, buffer: &'a mut Vec<u8>) -> std::io::Result<Option<Record<'a>>> {
    buffer.clear();
    file.by_ref().take(FRAME_HEAD_BYTES as u64).read_to_end(buffer)?;
    let length = buffer.first_chunk().map_or(0, |length| u32::from_le_bytes(*length));
    file.by_ref().take(u64::from(length).min(MAX_PAYLOAD_BYTES as u64)).read_to_end(buffer)?;
    Ok(next_frame(&mut &buffer[..]).map(|(record, _)| record))
}

impl TakeOverHeader {
    const BYTES: usize = 17;

    /// Decodes the take-over fields from the end of the payload, and removes them from `rest`.
    fn decode(rest: &mut ByteCursor<'_>) -> Option<TakeOverHeader> {
        let (value, own) = rest.0.split_at_checked(rest.0.len().checked_sub(TakeOverHeader::BYTES)?)?;
        rest.0 = value;
        let mut own = ByteCursor(own);
        Some(TakeOverHeader {
            from: RegionId(own.number()?),
            pairs: own.number()?,
            hashed: own.bytes(1)? != [0],
        })
    }
}

/// A cursor over the bytes that have not been decoded yet.
struct ByteCursor<'a>(&'a [u8]);

impl<'a> ByteCursor<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn number(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(self.bytes(8)?.try_into().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put<'a>(key: &'a [u8], value: &'a [u8]) -> Record<'a> {
        Record::Put(Put {
            epoch: Epoch(3),
            node: 7,
            position: 9,
            key: key.into(),
            value: value.into(),
            taking: None,
            is_delete: false,
        })
    }

    #[test]
    fn the_checksum_is_the_well_known_one() {
        assert_eq!(checksum(b"123456789"), 0xCBF4_3926);
    }

    /// Checks that every kind of record round-trips, and is rejected when cut at any length or altered in any
    /// byte.
    #[test]
    fn whole_frames_are_read_and_torn_or_altered_ones_are_not() {
        let owner = Owner { node: 7, directory: 8 };
        let records = [
            Record::Header(Header { region: RegionId(1), epoch: Epoch(3), owner }),
            Record::Seal(Seal { previous: Epoch(2), counted: 99, position: 8 }),
            put(b"key", b"value"),
            put(b"", b""),
            Record::Put(Put {
                epoch: Epoch(3),
                node: 7,
                position: 9,
                key: b"key".into(),
                value: b"".into(),
                taking: None,
                is_delete: true,
            }),
            Record::Put(Put {
                epoch: Epoch(3),
                node: 7,
                position: 10,
                key: b"a".into(),
                value: b"m".into(),
                taking: Some(TakeOverHeader { from: RegionId(5), pairs: 2, hashed: true }),
                is_delete: false,
            }),
        ];
        let bytes: Vec<u8> = records.iter().flat_map(Record::frame).collect();
        let mut rest = &bytes[..];
        let mut seen = Vec::new();
        while let Some((record, length)) = next_frame(&mut rest) {
            assert_eq!(length, u64::try_from(record.frame().len()).unwrap());
            seen.push(record);
        }
        assert_eq!(seen, records);
        assert!(rest.is_empty());
        for record in &records {
            let frame = record.frame();
            for cut in 0..frame.len() {
                assert_eq!(next_frame(&mut &frame[..cut]), None, "cut at {cut}");
                let mut altered = frame.clone();
                altered[cut] ^= 0x10;
                assert_eq!(next_frame(&mut &altered[..]), None, "altered at {cut}");
            }
        }
        assert_eq!(next_frame(&mut &[0; 64][..]), None, "zeroes that a crash left behind");
    }
}
