//! The routes of all regions by id, in 17 bytes each.
//!
//! Ids come from one sequence, so most of them exist: a bit says whether one does, in the place of eight bytes of key. And the numbers of a
//! route are small: one that does not fit into 128 bits is kept whole, beside the others.

use std::collections::BTreeMap;

use metasrv_core::id::RegionId;

use super::addresses::NodeNumber;
use super::labels::Label;

/// Ids of a page.
const PAGE: u64 = u128::BITS as u64;

/// Bits of epoch, revision, node and label.
const BITS: [u32; 4] = [40, 44, 22, 22];

/// One route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The region's epoch.
    pub epoch: u64,
    /// The revision of the change that made it so.
    pub revision: i64,
    /// Its datanode.
    pub node: NodeNumber,
    /// Its label.
    pub label: Label,
}

impl Entry {
    /// `None`: a number is too large.
    fn pack(self) -> Option<u128> {
        let numbers = [
            self.epoch,
            self.revision.cast_unsigned(),
            self.node.0.into(),
            self.label.0.wrapping_add(1).into(),
        ];
        let add = |packed: u128, (number, bits): (u64, u32)| {
            (number >> bits == 0).then(|| packed << bits | u128::from(number))
        };
        numbers.into_iter().zip(BITS).rev().try_fold(0, add)
    }

    fn unpack(mut packed: u128) -> Entry {
        let [epoch, revision, node, label] = BITS.map(|bits| {
            let number = packed as u64 % (1 << bits);
            packed >>= bits;
            number
        });
        Entry {
            epoch,
            revision: revision.cast_signed(),
            node: NodeNumber(node as u32),
            label: Label((label as u32).wrapping_sub(1)),
        }
    }
}

#[derive(Default)]
struct Page {
    present: u128,
    /// One for each bit that is set.
    packed: Vec<u128>,
}

impl Page {
    /// Where the route of this id stands, or would stand.
    fn find(&self, id: u64) -> Result<usize, usize> {
        let before = (self.present & (bit(id) - 1)).count_ones() as usize;
        if self.present & bit(id) == 0 { Err(before) } else { Ok(before) }
    }
}

fn bit(id: u64) -> u128 {
    1 << (id % PAGE)
}

/// See the module.
#[derive(Default)]
pub(super) struct Entries {
    pages: BTreeMap<u64, Page>,
    /// Those that cannot be packed. Their pages have a zero for them.
    whole: BTreeMap<u64, Entry>,
}

impl Entries {
    pub fn count(&self) -> usize {
        self.pages.values().map(|page| page.packed.len()).sum()
    }

    pub fn get(&self, RegionId(id): RegionId) -> Option<Entry> {
        self.read(self.pages.get(&(id / PAGE))?, id)
    }

    fn read(&self, page: &Page, id: u64) -> Option<Entry> {
        let packed = page.packed[page.find(id).ok()?];
        Some(self.whole.get(&id).copied().unwrap_or(Entry::unpack(packed)))
    }

    pub fn insert(&mut self, RegionId(id): RegionId, entry: Entry) {
        let (page, packed) = (self.pages.entry(id / PAGE).or_default(), entry.pack());
        match packed {
            Some(_) => self.whole.remove(&id),
            None => self.whole.insert(id, entry),
        };
        match page.find(id) {
            Ok(at) => page.packed[at] = packed.unwrap_or(0),
            Err(at) => page.packed.insert(at, packed.unwrap_or(0)),
        }
        page.present |= bit(id);
    }

    pub fn remove(&mut self, region @ RegionId(id): RegionId) -> Option<Entry> {
        let (entry, page) = (self.get(region)?, self.pages.get_mut(&(id / PAGE))?);
        page.packed.remove(page.find(id).ok()?);
        page.packed.shrink_to(page.packed.len().next_power_of_two());
        page.present &= !bit(id);
        if page.present == 0 {
            self.pages.remove(&(id / PAGE));
        }
        self.whole.remove(&id);
        Some(entry)
    }

    /// Those above this id, or all, in the order of ids.
    pub fn after(&self, after: Option<u64>) -> impl Iterator<Item = (u64, Entry)> {
        self.pages.range(after.unwrap_or(0) / PAGE..).flat_map(move |(number, page)| {
            let ids = (0..PAGE).map(move |at| number * PAGE + at).filter(move |id| Some(*id) > after);
            ids.filter_map(move |id| Some((id, self.read(page, id)?)))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Of any length; mostly short enough to be packed.
    fn number() -> impl Strategy<Value = u64> {
        (any::<u64>(), prop_oneof![0..64_u32, 42..64_u32]).prop_map(|(bits, shift)| bits >> shift)
    }

    fn entry() -> impl Strategy<Value = Entry> {
        (number(), number(), number(), proptest::option::of(number())).prop_map(
            |(epoch, revision, node, label)| Entry {
                epoch,
                revision: revision.cast_signed(),
                node: NodeNumber(node as u32),
                label: label.map_or(Label::NONE, |label| Label(label as u32)),
            },
        )
    }

    proptest! {
        #[test]
        fn it_is_a_map(changes in prop::collection::vec((prop_oneof![0..3_u64, 120..135_u64, u64::MAX - 2..], proptest::option::of(entry())), 0..100)) {
            let (mut entries, mut model) = (Entries::default(), BTreeMap::new());
            for (id, entry) in changes {
                if let Some(entry) = entry {
                    entries.insert(RegionId(id), entry);
                    model.insert(id, entry);
                } else {
                    prop_assert_eq!(entries.remove(RegionId(id)), model.remove(&id));
                }
                prop_assert_eq!((entries.get(RegionId(id)), entries.count()), (entry, model.len()));
                prop_assert!(entries.after(Some(id)).eq(model.clone().into_iter().filter(|(other, _)| *other > id)));
            }
            prop_assert!(entries.after(None).eq(model));
        }
    }
}
