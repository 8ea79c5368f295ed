//! A compact map from region id to route, at 17 bytes per route.
//!
//! Region ids come from one sequence and are dense, so a presence bit replaces the eight-byte key. The fields
//! of a route are usually small, and are packed into 128 bits. A route that does not fit is stored unpacked
//! in a separate map.

use std::collections::BTreeMap;

use metasrv_core::id::RegionId;

use super::addresses::NodeNumber;
use super::labels::Label;

/// Number of region ids per page, one for each bit of the page's presence mask.
const IDS_PER_PAGE: u64 = u128::BITS as u64;

/// Bit widths of the epoch, revision, node and label in a packed route.
const FIELD_BITS: [u32; 4] = [40, 44, 22, 22];

/// One region's route in the route table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Epoch under which the region is assigned to its datanode.
    pub epoch: u64,
    /// Store revision of the route's last change.
    pub revision: i64,
    /// The datanode that owns the region.
    pub node: NodeNumber,
    /// The region's group label.
    pub label: Label,
}

impl Entry {
    /// Packs the route into 128 bits. Returns `None` if a field is too large.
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
        numbers.into_iter().zip(FIELD_BITS).rev().try_fold(0, add)
    }

    fn unpack(mut packed: u128) -> Entry {
        let [epoch, revision, node, label] = FIELD_BITS.map(|bits| {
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
    /// One packed route for each set bit of `present`, in id order.
    packed: Vec<u128>,
}

impl Page {
    /// Returns the index of a region's route in `packed`, or the insertion index as `Err`.
    fn find(&self, id: u64) -> Result<usize, usize> {
        let before = (self.present & (bit(id) - 1)).count_ones() as usize;
        if self.present & bit(id) == 0 { Err(before) } else { Ok(before) }
    }
}

fn bit(id: u64) -> u128 {
    1 << (id % IDS_PER_PAGE)
}

/// A map from region id to route that takes about 17 bytes per route.
#[derive(Default)]
pub(super) struct PackedRoutes {
    pages: BTreeMap<u64, Page>,
    /// Routes that are too large to pack. Their slots in the pages hold zero.
    unpacked: BTreeMap<u64, Entry>,
}

impl PackedRoutes {
    pub fn count(&self) -> usize {
        self.pages.values().map(|page| page.packed.len()).sum()
    }

    pub fn get(&self, RegionId(id): RegionId) -> Option<Entry> {
        self.read(self.pages.get(&(id / IDS_PER_PAGE))?, id)
    }

    fn read(&self, page: &Page, id: u64) -> Option<Entry> {
        let packed = page.packed[page.find(id).ok()?];
        Some(self.unpacked.get(&id).copied().unwrap_or(Entry::unpack(packed)))
    }

    pub fn insert(&mut self, RegionId(id): RegionId, entry: Entry) {
        let (page, packed) = (self.pages.entry(id / IDS_PER_PAGE).or_default(), entry.pack());
        match packed {
            Some(_) => self.unpacked.remove(&id),
            None => self.unpacked.insert(id, entry),
        };
        match page.find(id) {
            Ok(at) => page.packed[at] = packed.unwrap_or(0),
            Err(at) => page.packed.insert(at, packed.unwrap_or(0)),
        }
        page.present |= bit(id);
    }

    pub fn remove(&mut self, region @ RegionId(id): RegionId) -> Option<Entry> {
        let (entry, page) = (self.get(region)?, self.pages.get_mut(&(id / IDS_PER_PAGE))?);
        page.packed.remove(page.find(id).ok()?);
        page.packed.shrink_to(page.packed.len().next_power_of_two());
        page.present &= !bit(id);
        if page.present == 0 {
            self.pages.remove(&(id / IDS_PER_PAGE));
        }
        self.unpacked.remove(&id);
        Some(entry)
    }

    /// Returns the routes with region ids above `after` in id order, or all routes for `None`.
    pub fn after(&self, after: Option<u64>) -> impl Iterator<Item = (u64, Entry)> {
        self.pages.range(after.unwrap_or(0) / IDS_PER_PAGE..).flat_map(move |(number, page)| {
            let ids = (0..IDS_PER_PAGE)
                .map(move |at| number * IDS_PER_PAGE + at)
                .filter(move |id| Some(*id) > after);
            ids.filter_map(move |id| Some((id, self.read(page, id)?)))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates numbers of any bit width, mostly small enough to be packed.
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
            let (mut entries, mut model) = (PackedRoutes::default(), BTreeMap::new());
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
