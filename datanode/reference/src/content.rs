//! What a region holds: its pairs, in memory and in the order of keys.

use std::borrow::Cow;
use std::collections::BTreeMap;

use datanode::{KeyRange, RegionPart};
use metasrv_core::guard::{self, Rule};

use super::record::{Put, Taking};

/// Pairs of one scan, and their bytes.
const SCAN: (usize, usize) = (1_000, 1 << 20);

/// Keys with their values, in the order of keys.
pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// See the module.
#[derive(Default, Debug)]
pub struct Content {
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The region's keys. Pairs outside of them belong to another region, and may still have to be given to it.
    range: Option<KeyRange>,
    /// Of the pairs within.
    bytes: u64,
    /// The completed take-overs, each with the epoch under which this region wrote it.
    taken: Vec<RegionPart>,
}

/// A part of a region, in the order of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scanned {
    /// The pairs.
    pub pairs: Pairs,
    /// There are more after them.
    pub more: bool,
}

impl Content {
    /// Applies a put. The frames of a take-over must be applied all together, or not at all.
    pub fn apply(&mut self, put: Put<'_>) {
        if let Some(Taking { from, hashed, .. }) = put.taking {
            let range = KeyRange { keyspace_id: 0, start: put.key.into(), end: put.value.into(), hashed };
            self.pairs.retain(|key, _| !range.has_key(key));
            self.count();
            self.taken.push(RegionPart { from, epoch: put.epoch, range });
            return;
        }
        let counts = self.has(&put.key);
        if put.is_delete {
            let removed = self.pairs.remove(&*put.key).filter(|_| counts);
            self.bytes = self.bytes.saturating_sub(removed.map_or(0, |old| put.key.len() + old.len()) as u64);
            return;
        }
        let added = put.key.len() + put.value.len();
        let key_bytes = put.key.len();
        let old_bytes = match self.pairs.get_mut(&*put.key) {
            Some(old) => {
                let bytes = old.len();
                match put.value {
                    Cow::Borrowed(value) if value.len() == bytes => old.copy_from_slice(value),
                    value => *old = value.into(),
                }
                Some(bytes)
            }
            None => {
                self.pairs.insert(put.key.into(), put.value.into());
                None
            }
        };
        let removed = old_bytes.map_or(0, |old| old + key_bytes);
        if counts {
            self.bytes = self.bytes.saturating_add(added as u64).saturating_sub(removed as u64);
        }
    }

    /// Whether this take-over is complete. A mark from before the part's epoch belongs to an earlier take-over.
    pub fn has_taken(&self, part: &RegionPart) -> bool {
        let is_same = |mark: &RegionPart| {
            mark.epoch >= part.epoch
                && mark.range.start == part.range.start
                && mark.range.end == part.range.end
        };
        self.taken
            .iter()
            .any(|mark| mark.from == part.from && (is_same(mark) || !guard::enabled(Rule::MarkNamesEpoch)))
    }

    /// The region has these keys from now on.
    pub fn set_range(&mut self, range: &KeyRange) {
        self.range = Some(range.clone());
        self.count();
    }

    /// All pairs in this range, whether they are the region's or not.
    pub fn part(&self, range: &KeyRange) -> Pairs {
        self.within(range).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// The same, without a copy.
    pub fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
        self.pairs.iter().filter(|(key, _)| range.has_key(key))
    }

    /// Divides the pairs in `range` into two parts of equal size.
    pub fn halves(&self, range: &KeyRange) -> datanode::Halves {
        let sizes = self.pairs.iter().map(|(key, value)| (key.as_slice(), (key.len() + value.len()) as u64));
        datanode::Halves::of(range, sizes)
    }

    fn has(&self, key: &[u8]) -> bool {
        self.range.as_ref().is_none_or(|range| range.has_key(key))
    }

    fn count(&mut self) {
        let own = self.pairs.iter().filter(|(key, _)| self.has(key));
        self.bytes = own.map(|(key, value)| (key.len() + value.len()) as u64).sum();
    }

    /// One value.
    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.pairs.get(key).cloned()
    }

    /// Pairs in this range (`None`: in any) from `start` on, up to `limit` (0: as many as are allowed).
    pub fn scan(&self, start: &[u8], limit: usize, range: Option<&KeyRange>) -> Scanned {
        let (most_pairs, most_bytes) = SCAN;
        let limit = if limit == 0 { most_pairs } else { limit.min(most_pairs) };
        let mut scanned = Scanned { pairs: Vec::new(), more: false };
        let mut bytes = 0_usize;
        let first = range.filter(|range| !range.hashed).map_or(start, |range| start.max(&range.start));
        for (key, value) in self.pairs.range(first.to_vec()..) {
            match range {
                Some(range) if !range.hashed && !range.has(key) => break,
                Some(range) if !range.has_key(key) => continue,
                _ => {}
            }
            if scanned.pairs.len() >= limit || bytes >= most_bytes {
                scanned.more = true;
                break;
            }
            bytes = bytes.saturating_add(key.len()).saturating_add(value.len());
            scanned.pairs.push((key.clone(), value.clone()));
        }
        scanned
    }

    /// Bytes of keys and values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use datanode::Epoch;

    use super::*;

    #[test]
    fn a_value_is_replaced_by_one_of_any_length() {
        let mut content = Content::default();
        for value in ["one", "two", "three", "", "4"].map(str::as_bytes) {
            let key = b"key".into();
            content.apply(Put {
                epoch: Epoch(1),
                node: 1,
                position: 1,
                key,
                value: value.into(),
                taking: None,
                is_delete: false,
            });
            assert_eq!(content.get(b"key").as_deref(), Some(value));
            assert_eq!(content.bytes(), 3 + value.len() as u64);
        }
    }
}
