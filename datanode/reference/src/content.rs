//! The in-memory content of a region: its key-value pairs in key order.

use std::borrow::Cow;
use std::collections::BTreeMap;

use datanode::{KeyRange, RegionPart};
use metasrv_core::guard::Rule;

use super::record::{Put, TakeOverHeader};

/// Maximum number of pairs in one scan page, and the size in bytes at which a page ends.
const SCAN_LIMITS: (usize, usize) = (1_000, 1 << 20);

/// Key-value pairs in key order.
pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// A region's key-value pairs, key range and completed take-overs.
#[derive(Default, Debug)]
pub struct RegionContent {
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The key range that the region owns. Pairs outside it belong to another region, which may still have to
    /// copy them.
    range: Option<KeyRange>,
    /// Total size of the keys and values inside `range`.
    bytes: u64,
    /// The completed take-overs, each with the epoch under which this region wrote it.
    taken: Vec<RegionPart>,
}

/// One page of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScannedPage {
    /// The page's pairs in key order.
    pub pairs: Pairs,
    /// Whether more pairs follow this page.
    pub more: bool,
}

impl RegionContent {
    /// Returns content with the same range and no pairs.
    pub fn emptied(&self) -> RegionContent {
        RegionContent { range: self.range.clone(), ..RegionContent::default() }
    }

    /// Applies a put. The frames of a take-over must be applied all together, or not at all.
    pub fn apply(&mut self, put: Put<'_>) {
        if let Some(TakeOverHeader { from, hashed, .. }) = put.taking {
            let range = KeyRange { keyspace_id: 0, start: put.key.into(), end: put.value.into(), hashed };
            self.pairs.retain(|key, _| !range.has_key(key));
            self.recount_bytes();
            self.taken.push(RegionPart { from, epoch: put.epoch, range });
            return;
        }
        let counts = self.owns_key(&put.key);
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

    /// Returns whether the take-over of `part` is complete. An entry from before the part's epoch belongs to
    /// an earlier take-over.
    pub fn has_taken(&self, part: &RegionPart) -> bool {
        let is_same = |mark: &RegionPart| {
            mark.epoch >= part.epoch
                && mark.range.start == part.range.start
                && mark.range.end == part.range.end
        };
        self.taken
            .iter()
            .any(|mark| mark.from == part.from && (is_same(mark) || !Rule::MarkNamesEpoch.is_enabled()))
    }

    /// Sets the key range that the region owns. A changed range costs one pass over all pairs, to recompute
    /// the size.
    pub fn set_range(&mut self, range: &KeyRange) {
        if !self.has_range(range) {
            self.range = Some(range.clone());
            self.recount_bytes();
        }
    }

    /// Returns whether `range` is the range that was last set.
    pub fn has_range(&self, range: &KeyRange) -> bool {
        self.range.as_ref() == Some(range)
    }

    /// Returns copies of all pairs in `range`, including pairs outside the region's own range.
    pub fn part(&self, range: &KeyRange) -> Pairs {
        self.within(range).map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Iterates over all pairs in `range`, including pairs outside the region's own range.
    pub fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
        self.pairs.iter().filter(|(key, _)| range.has_key(key))
    }

    /// Divides the pairs in `range` into two parts of equal size.
    pub fn halves(&self, range: &KeyRange) -> datanode::Halves {
        let sizes = self.pairs.iter().map(|(key, value)| (key.as_slice(), (key.len() + value.len()) as u64));
        datanode::Halves::from_sizes(range, sizes)
    }

    fn owns_key(&self, key: &[u8]) -> bool {
        self.range.as_ref().is_none_or(|range| range.has_key(key))
    }

    fn recount_bytes(&mut self) {
        let own = self.pairs.iter().filter(|(key, _)| self.owns_key(key));
        self.bytes = own.map(|(key, value)| (key.len() + value.len()) as u64).sum();
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.pairs.get(key).cloned()
    }

    /// Returns up to `limit` pairs from `start` on, restricted to `range` if given. A `limit` of 0 selects
    /// the maximum page size.
    pub fn scan(&self, start: &[u8], limit: usize, range: Option<&KeyRange>) -> ScannedPage {
        let (most_pairs, most_bytes) = SCAN_LIMITS;
        let limit = if limit == 0 { most_pairs } else { limit.min(most_pairs) };
        let mut scanned = ScannedPage { pairs: Vec::new(), more: false };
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

    /// Returns the total size of the keys and values in the region's range.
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
        let mut content = RegionContent::default();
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
