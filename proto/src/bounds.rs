//! A cache-friendly index from keys to regions, sorted by start key.
//!
//! A frontend looks up the region of every key that it reads or writes. With 100,000 regions, a lookup in a
//! tree of byte strings costs a dozen or more cache misses. This index stores the first 16 bytes of each
//! start key as integers in contiguous blocks, and compares full keys only when those prefixes are equal.

use std::cmp::Ordering;

/// Maximum number of regions in a block. An insert shifts half of them on average, which is a few kilobytes.
const MAX_BLOCK_REGIONS: usize = 256;

/// The first 16 bytes of a key as big-endian integers, padded with zeros. Unequal prefixes sort like their
/// keys.
type KeyPrefix = [u64; 2];

fn head(bytes: &[u8]) -> KeyPrefix {
    let mut padded = [[0; 8]; 2];
    for (half, bytes) in padded.iter_mut().zip(bytes.chunks(8)) {
        half.iter_mut().zip(bytes).for_each(|(to, byte)| *to = *byte);
    }
    padded.map(u64::from_be_bytes)
}

/// Supplies the full start keys of regions, of which the index stores only prefixes.
pub(crate) trait StartKeys {
    /// Returns the start key of a region that is in the index.
    fn start(&self, region: u64) -> Option<&[u8]>;
}

/// The regions of one keyspace, sorted by start key.
#[derive(Default, Debug)]
pub(crate) struct Bounds {
    /// Sorted blocks of regions. No block is empty.
    blocks: Vec<Block>,
    /// The first key prefix of each block.
    first: Vec<KeyPrefix>,
}

#[derive(Default, Debug)]
struct Block {
    heads: Vec<KeyPrefix>,
    regions: Vec<Region>,
}

#[derive(Debug)]
struct Region {
    id: u64,
    /// Prefix of the range's end key. A key with a lower prefix is certainly before the end.
    end: KeyPrefix,
}

/// The result of a lookup: the region with the greatest start key that is at most the searched key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BoundMatch {
    pub(crate) region: u64,
    /// Whether the prefixes prove that the key is before the region's end. If not, the caller must compare
    /// the full keys.
    pub(crate) is_before_end: bool,
}

impl Bounds {
    pub(crate) fn find(&self, place: &[u8], starts: &impl StartKeys) -> Option<BoundMatch> {
        let key = head(place);
        let (block, at) = self.upper_bound(key, place, starts);
        let region = self.blocks.get(block)?.regions.get(at.checked_sub(1)?)?;
        Some(BoundMatch { region: region.id, is_before_end: key < region.end })
    }

    /// Inserts a region, replacing any region with the same start key.
    pub(crate) fn insert(&mut self, start: &[u8], end: &[u8], id: u64, starts: &impl StartKeys) {
        let end = if end.is_empty() { [u64::MAX; 2] } else { head(end) };
        let (key, region) = (head(start), Region { id, end });
        let (mut at_block, mut at) = self.upper_bound(key, start, starts);
        if self.blocks.is_empty() {
            self.blocks.push(Block::default());
            self.first.push(key);
        }
        let Some(mut block) = self.blocks.get_mut(at_block) else { return };
        if let Some(known) = at.checked_sub(1).and_then(|last| block.regions.get_mut(last))
            && starts.start(known.id) == Some(start)
        {
            *known = region;
            return;
        }
        if block.heads.len() >= MAX_BLOCK_REGIONS {
            // An append starts a new block instead of halving this one, so that sorted inserts leave full
            // blocks.
            let half = if at == block.heads.len() { at } else { MAX_BLOCK_REGIONS / 2 };
            let next = Block { heads: block.heads.split_off(half), regions: block.regions.split_off(half) };
            self.first.insert(at_block + 1, next.heads.first().copied().unwrap_or(key));
            self.blocks.insert(at_block + 1, next);
            if at >= half {
                (at_block, at) = (at_block + 1, at - half);
            }
            let Some(roomy) = self.blocks.get_mut(at_block) else { return };
            block = roomy;
        }
        block.heads.insert(at, key);
        block.regions.insert(at, region);
        if let Some(first) = self.first.get_mut(at_block).filter(|_| at == 0) {
            *first = key;
        }
    }

    /// Removes the entry at `start`, if it belongs to region `id`.
    pub(crate) fn remove(&mut self, start: &[u8], id: u64, starts: &impl StartKeys) {
        let (at_block, behind) = self.upper_bound(head(start), start, starts);
        let (Some(block), Some(at)) = (self.blocks.get_mut(at_block), behind.checked_sub(1)) else { return };
        if block.regions.get(at).is_none_or(|region| region.id != id) {
            return;
        }
        block.heads.remove(at);
        block.regions.remove(at);
        match (block.heads.first(), self.first.get_mut(at_block)) {
            (Some(now), Some(first)) => *first = *now,
            _ => {
                self.blocks.remove(at_block);
                self.first.remove(at_block);
            }
        }
    }

    /// Returns the ids of all regions in key order.
    pub(crate) fn regions(&self) -> impl Iterator<Item = u64> {
        self.blocks.iter().flat_map(|block| block.regions.iter().map(|region| region.id))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Returns the block index and the offset just after the last start key that is at most `place`. `key` is
    /// the prefix of `place`.
    fn upper_bound(&self, key: KeyPrefix, place: &[u8], starts: &impl StartKeys) -> (usize, usize) {
        let blocks = count_up_to(&self.first, key, |at| self.blocks.get(at)?.is_up_to(0, place, starts));
        let at_block = blocks.saturating_sub(1);
        let in_it = |block: &Block| count_up_to(&block.heads, key, |at| block.is_up_to(at, place, starts));
        (at_block, self.blocks.get(at_block).map_or(0, in_it))
    }
}

impl Block {
    /// Returns whether the start key at offset `at` is at most `place`.
    fn is_up_to(&self, at: usize, place: &[u8], starts: &impl StartKeys) -> Option<bool> {
        Some(starts.start(self.regions.get(at)?.id)? <= place)
    }
}

/// Counts the start keys that are at most the searched key, by binary search. Full keys cost a cache miss, so
/// they are compared only when the prefixes are equal.
fn count_up_to(heads: &[KeyPrefix], key: KeyPrefix, is_up_to: impl Fn(usize) -> Option<bool>) -> usize {
    let (mut from, mut to) = (0, heads.len());
    while from < to {
        let middle = usize::midpoint(from, to);
        let is_before = heads.get(middle).is_some_and(|head| match head.cmp(&key) {
            Ordering::Less => true,
            Ordering::Equal => is_up_to(middle) == Some(true),
            Ordering::Greater => false,
        });
        (from, to) = if is_before { (middle + 1, to) } else { (from, middle) };
    }
    from
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    impl StartKeys for BTreeMap<u64, Vec<u8>> {
        fn start(&self, region: u64) -> Option<&[u8]> {
            self.get(&region).map(Vec::as_slice)
        }
    }

    /// Returns a deterministic generator of pseudo-random numbers below a given limit.
    fn numbers() -> impl FnMut(u64) -> u64 {
        let mut state = 0x2545_f491_4f6c_dd1d_u64;
        move |below| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % below
        }
    }

    /// Compares lookups with a `BTreeMap` while thousands of regions are inserted and removed, in order and
    /// at random. The start keys differ early, only after the 16th byte, or only in length.
    #[test]
    fn keys_are_found_as_in_a_tree() {
        let mut below = numbers();
        for prefix in ["", "orders/", "customers/of/the/north/"] {
            let bound = |number: u64| match number {
                0 => Vec::new(),
                _ => {
                    let zeros = vec![0; usize::try_from(number % 3).unwrap()];
                    [format!("{prefix}{:05}", number / 3).as_bytes(), &zeros].concat()
                }
            };
            let (mut bounds, mut tree, mut starts) = (Bounds::default(), BTreeMap::new(), BTreeMap::new());
            for round in 0..12_000 {
                let number = if round < 1_000 { round } else { below(9_000) };
                // Removals become more likely with each round, so the index first grows and then shrinks.
                let (start, id) = (bound(number), round + 1);
                if below(12_000) < round {
                    let known = tree.get(&start).copied();
                    bounds.remove(&start, id, &starts);
                    assert_eq!(tree.get(&start), known.as_ref(), "another region begins there");
                    if let Some(known) = tree.remove(&start) {
                        bounds.remove(&start, known, &starts);
                    }
                } else {
                    bounds.insert(&start, b"", id, &starts);
                    starts.insert(id, start.clone());
                    tree.insert(start, id);
                }
                let key = bound(below(9_000));
                let found = bounds.find(&key, &starts).map(|found| found.region);
                assert_eq!(found, tree.range(..=key.clone()).next_back().map(|(_, id)| *id), "{key:?}");
            }
            assert!(bounds.regions().eq(tree.values().copied()));
            for (start, id) in tree {
                bounds.remove(&start, id, &starts);
            }
            assert!(bounds.is_empty() && bounds.first.is_empty());
        }
    }

    /// Checks that `is_before_end` is set only if the key prefixes prove it, and never for a key at or after
    /// the range's end.
    #[test]
    fn an_end_counts_only_where_it_is_certain() {
        let (mut bounds, starts) = (Bounds::default(), BTreeMap::from([(1, Vec::new())]));
        let mut is_certain = |end: &[u8], key: &[u8]| {
            bounds.insert(b"", end, 1, &starts);
            bounds.find(key, &starts).unwrap().is_before_end
        };
        assert!(
            is_certain(b"b", b"a")
                && is_certain(b"", b"z")
                && is_certain(b"0123456789abcdeg", b"0123456789abcdef")
        );
        for (end, key) in [("b", "b"), ("b", "c"), ("0123456789abcdefz", "0123456789abcdefa")] {
            assert!(!is_certain(end.as_bytes(), key.as_bytes()), "{end} {key}");
        }
    }
}
