//! Regions in the order of their first keys, so that the one of a key is found quickly.
//!
//! A frontend looks for the region of each key that it reads or writes. In a tree of byte strings that is a dozen and more places in memory, none of
//! which is in a processor's cache where there are 100,000 regions. Here the first sixteen bytes of some hundred bounds stand side by side as numbers, and
//! the strings themselves are looked at only where those are equal.

use std::cmp::Ordering;

/// Regions of a block. To insert one moves half of them, some kilobytes.
const BLOCK: usize = 256;

/// The first sixteen bytes as a number, with zeros behind a shorter string. Unequal heads are in the order of their strings.
type Head = [u64; 2];

fn head(bytes: &[u8]) -> Head {
    let mut padded = [[0; 8]; 2];
    for (half, bytes) in padded.iter_mut().zip(bytes.chunks(8)) {
        half.iter_mut().zip(bytes).for_each(|(to, byte)| *to = *byte);
    }
    padded.map(u64::from_be_bytes)
}

/// Whoever keeps the strings.
pub(crate) trait Starts {
    /// The first key of a region that was inserted and not removed.
    fn start(&self, region: u64) -> Option<&[u8]>;
}

/// See the module.
#[derive(Default, Debug)]
pub(crate) struct Bounds {
    /// None of them is empty.
    blocks: Vec<Block>,
    /// The first head of each.
    first: Vec<Head>,
}

#[derive(Default, Debug)]
struct Block {
    heads: Vec<Head>,
    regions: Vec<Region>,
}

#[derive(Debug)]
struct Region {
    id: u64,
    /// Of the range's end. A key with a lower one is before it.
    end: Head,
}

/// The region that begins last of those that do not begin behind a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Found {
    pub(crate) region: u64,
    /// The key is before the end of its range for certain. Otherwise they have to be compared.
    pub(crate) is_before_end: bool,
}

impl Bounds {
    pub(crate) fn find(&self, place: &[u8], starts: &impl Starts) -> Option<Found> {
        let key = head(place);
        let (block, at) = self.behind(key, place, starts);
        let region = self.blocks.get(block)?.regions.get(at.checked_sub(1)?)?;
        Some(Found { region: region.id, is_before_end: key < region.end })
    }

    /// A region begins here, in the place of any other one that did.
    pub(crate) fn insert(&mut self, start: &[u8], end: &[u8], id: u64, starts: &impl Starts) {
        let end = if end.is_empty() { [u64::MAX; 2] } else { head(end) };
        let (key, region) = (head(start), Region { id, end });
        let (mut at_block, mut at) = self.behind(key, start, starts);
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
        if block.heads.len() >= BLOCK {
            // Regions that come in their order leave full blocks behind them.
            let half = if at == block.heads.len() { at } else { BLOCK / 2 };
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

    /// This region does not begin here any more.
    pub(crate) fn remove(&mut self, start: &[u8], id: u64, starts: &impl Starts) {
        let (at_block, behind) = self.behind(head(start), start, starts);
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

    /// All of them, in their order.
    pub(crate) fn regions(&self) -> impl Iterator<Item = u64> {
        self.blocks.iter().flat_map(|block| block.regions.iter().map(|region| region.id))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    /// Behind the last bound that is not behind this key: its block, and the place in that.
    fn behind(&self, key: Head, place: &[u8], starts: &impl Starts) -> (usize, usize) {
        let blocks = count_up_to(&self.first, key, |at| self.blocks.get(at)?.is_up_to(0, place, starts));
        let at_block = blocks.saturating_sub(1);
        let in_it = |block: &Block| count_up_to(&block.heads, key, |at| block.is_up_to(at, place, starts));
        (at_block, self.blocks.get(at_block).map_or(0, in_it))
    }
}

impl Block {
    /// Whether the bound here is not behind a key.
    fn is_up_to(&self, at: usize, place: &[u8], starts: &impl Starts) -> Option<bool> {
        Some(starts.start(self.regions.get(at)?.id)? <= place)
    }
}

/// How many of these bounds are not behind a key. The strings are compared only where heads are equal: they are elsewhere in memory.
fn count_up_to(heads: &[Head], key: Head, is_up_to: impl Fn(usize) -> Option<bool>) -> usize {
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

    impl Starts for BTreeMap<u64, Vec<u8>> {
        fn start(&self, region: u64) -> Option<&[u8]> {
            self.get(&region).map(Vec::as_slice)
        }
    }

    /// Numbers that look random, and are the same in each run.
    fn numbers() -> impl FnMut(u64) -> u64 {
        let mut state = 0x2545_f491_4f6c_dd1d_u64;
        move |below| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % below
        }
    }

    /// Goal: each key is found where a plain tree has it. Method: thousands of regions come in order, at random, and go, in blocks that fill and empty; bounds that
    /// differ early, only behind their sixteenth byte, and only in their length.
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
                // It grows, and then it goes.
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

    /// Goal: a key that is behind the end of a range is never taken for one before it. Method: ends that differ from the key early, late, and not at all.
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
