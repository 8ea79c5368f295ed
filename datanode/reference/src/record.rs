//! What a region's files are made of: frames, each of which says how long it is and carries a CRC-32.
//!
//! ```text
//! length u32 | checksum u32 | payload          all numbers little-endian
//! payload:  1 | region u64 | epoch u64 | node u64 | directory u64             the header, first in a file
//!           2 | previous epoch u64 | counted bytes u64 | position u64         the seal, second
//!           3 | epoch u64 | node u64 | position u64 | key length u32 | key | value
//!           4 | the same, where key and value are the bounds of a range | region u64 | pairs u64 | hashed u8
//! ```
//!
//! The fourth kind says that the region takes over a range of another one: its own pairs in that range are gone, and so many puts follow that take
//! their place. Where fewer follow, nothing was taken over, and it begins anew. Only regions of keyspaces have such frames.
//!
//! A delete is a frame of the third kind with the top bit of its position set. Versions without deletes refuse such a region as damaged.
//! They would take a new kind of frame for a torn end, and drop every put after it.
//!
//! A frame that was torn by the end of its process, or of the machine, fails its length or its checksum; what follows it
//! is not looked at. Every put names its epoch and its node, so that a reader of the bare files can tell who wrote what.

use std::borrow::Cow;
use std::io::Read;

use crc32fast::hash as checksum;
use datanode::{Epoch, RegionId};

/// Bytes of a frame before its payload.
const HEAD: usize = 8;

/// Bytes of a put's frame besides its key and value: the head, the kind, three numbers and the key's length.
pub const PUT_OVERHEAD: usize = HEAD + 1 + 3 * 8 + 4;

/// Bytes of a payload: the largest pair that the service takes, and room. What claims to be longer is torn.
const LARGEST: usize = 2 << 20;

/// The bit of a stored position that marks a delete.
const DELETE: u64 = 1 << 63;

/// Who writes a file: a node, and the data directory that the kernel lets one process of it use at a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The node's id.
    pub node: u64,
    /// Identity of its data directory.
    pub directory: u64,
}

/// The first frame of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// The region.
    pub region: RegionId,
    /// The epoch under which the file is written.
    pub epoch: Epoch,
    /// By whom.
    pub owner: Owner,
}

/// The second frame: what of the region was there before.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seal {
    /// The file before this one; 0: this is the first.
    pub previous: Epoch,
    /// So many bytes of it belong to the region. What was appended later does not.
    pub counted: u64,
    /// The last position before this file.
    pub position: u64,
}

/// A region takes over pairs of another one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Taking {
    /// Whose they were.
    pub from: RegionId,
    /// So many puts that follow are they.
    pub pairs: u64,
    /// The range is of hashes.
    pub hashed: bool,
}

/// A pair that was put. One that is read borrows its bytes: most puts of a long log are overwritten, and never kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Put<'a> {
    /// The epoch of the writer.
    pub epoch: Epoch,
    /// The node of the writer.
    pub node: u64,
    /// The number of this put in the region, from 1.
    pub position: u64,
    /// The key.
    pub key: Cow<'a, [u8]>,
    /// The value.
    pub value: Cow<'a, [u8]>,
    /// It is no pair, but the range, from `key` to `value`, of those that follow.
    pub taking: Option<Taking>,
    /// Whether the frame removes the key. Its value is empty then.
    pub is_delete: bool,
}

impl Put<'_> {
    /// The same, with the bytes of this one.
    pub fn borrowed(&self) -> Put<'_> {
        Put { key: Cow::Borrowed(&self.key), value: Cow::Borrowed(&self.value), ..*self }
    }

    /// The same with bytes of its own.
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

/// A payload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record<'a> {
    /// First in a file.
    Header(Header),
    /// Second.
    Seal(Seal),
    /// All others.
    Put(Put<'a>),
}

impl Record<'_> {
    /// The frame that carries it.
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
                let position = if put.is_delete { put.position | DELETE } else { put.position };
                numbers(kind, &[put.epoch.0, put.node, position]);
                payload.extend(u32::try_from(put.key.len()).unwrap_or(u32::MAX).to_le_bytes());
                payload.extend_from_slice(&put.key);
                payload.extend_from_slice(&put.value);
                if let Some(Taking { from, pairs, hashed }) = put.taking {
                    payload.extend(from.0.to_le_bytes());
                    payload.extend(pairs.to_le_bytes());
                    payload.push(hashed.into());
                }
            }
        }
        let mut frame = Vec::with_capacity(HEAD + payload.len());
        frame.extend(u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes());
        frame.extend(checksum(&payload).to_le_bytes());
        frame.extend(payload);
        frame
    }

    fn decode(payload: &[u8]) -> Option<Record<'_>> {
        let mut rest = Rest(payload);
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
                let taking = if kind == 4 { Some(Taking::decode(&mut rest)?) } else { None };
                let value = std::mem::take(&mut rest.0).into();
                let (position, is_delete) = (position & !DELETE, position & DELETE != 0);
                Record::Put(Put { epoch, node, position, key, value, taking, is_delete })
            }
            _ => return None,
        };
        rest.0.is_empty().then_some(record)
    }
}

/// Takes the first frame off the front; `None` where the bytes do not begin with a whole one.
pub fn next<'a>(bytes: &mut &'a [u8]) -> Option<(Record<'a>, u64)> {
    let mut rest = Rest(bytes);
    let length = usize::try_from(u32::from_le_bytes(rest.bytes(4)?.try_into().ok()?)).ok()?;
    let expected = u32::from_le_bytes(rest.bytes(4)?.try_into().ok()?);
    if length > LARGEST {
        return None;
    }
    let payload = rest.bytes(length)?;
    let record = Record::decode(payload).filter(|_| checksum(payload) == expected)?;
    *bytes = rest.0;
    Some((record, u64::try_from(HEAD + length).ok()?))
}

/// Reads the next frame of a file into `buffer`, and decodes it. Returns `None` if no whole frame follows.
///
/// # Errors
/// The file cannot be read.
pub fn read<'a>(file: &mut impl Read, buffer: &'a mut Vec<u8>) -> std::io::Result<Option<Record<'a>>> {
    buffer.clear();
    file.by_ref().take(HEAD as u64).read_to_end(buffer)?;
    let length = buffer.first_chunk().map_or(0, |length| u32::from_le_bytes(*length));
    file.by_ref().take(u64::from(length).min(LARGEST as u64)).read_to_end(buffer)?;
    Ok(next(&mut &buffer[..]).map(|(record, _)| record))
}

impl Taking {
    const BYTES: usize = 17;

    /// From the end of what is left.
    fn decode(rest: &mut Rest<'_>) -> Option<Taking> {
        let (value, own) = rest.0.split_at_checked(rest.0.len().checked_sub(Taking::BYTES)?)?;
        rest.0 = value;
        let mut own = Rest(own);
        Some(Taking { from: RegionId(own.number()?), pairs: own.number()?, hashed: own.bytes(1)? != [0] })
    }
}

/// What is still to be decoded.
struct Rest<'a>(&'a [u8]);

impl<'a> Rest<'a> {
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

    /// Goal: what was written is read, and nothing that was torn or altered is. Method: every kind of record, cut at
    /// each length and with each byte changed.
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
                taking: Some(Taking { from: RegionId(5), pairs: 2, hashed: true }),
                is_delete: false,
            }),
        ];
        let bytes: Vec<u8> = records.iter().flat_map(Record::frame).collect();
        let mut rest = &bytes[..];
        let mut seen = Vec::new();
        while let Some((record, length)) = next(&mut rest) {
            assert_eq!(length, u64::try_from(record.frame().len()).unwrap());
            seen.push(record);
        }
        assert_eq!(seen, records);
        assert!(rest.is_empty());
        for record in &records {
            let frame = record.frame();
            for cut in 0..frame.len() {
                assert_eq!(next(&mut &frame[..cut]), None, "cut at {cut}");
                let mut altered = frame.clone();
                altered[cut] ^= 0x10;
                assert_eq!(next(&mut &altered[..]), None, "altered at {cut}");
            }
        }
        assert_eq!(next(&mut &[0; 64][..]), None, "zeroes that a crash left behind");
    }
}
