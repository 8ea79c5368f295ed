//! A compact map from region id to route, at 17 bytes per route.
//!
//! The fields of a route are usually small, and are packed into 128 bits. A route that does not fit is stored
//! unpacked in a separate map.

use std::collections::BTreeMap;

use metasrv_core::id::RegionId;

use super::addresses::NodeNumber;
use super::labels::Label;
use crate::dense_map::DenseMap;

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

/// A map from region id to route that takes about 17 bytes per route.
#[derive(Default)]
pub(super) struct PackedRoutes {
    packed: DenseMap<u128>,
    /// Routes that are too large to pack. Their entries in `packed` hold zero.
    unpacked: BTreeMap<u64, Entry>,
}

impl PackedRoutes {
    pub fn count(&self) -> usize {
        self.packed.len()
    }

    pub fn get(&self, RegionId(id): RegionId) -> Option<Entry> {
        Some(self.read(id, self.packed.get(id)?))
    }

    fn read(&self, id: u64, packed: u128) -> Entry {
        self.unpacked.get(&id).copied().unwrap_or(Entry::unpack(packed))
    }

    pub fn insert(&mut self, RegionId(id): RegionId, entry: Entry) {
        let packed = entry.pack();
        match packed {
            Some(_) => self.unpacked.remove(&id),
            None => self.unpacked.insert(id, entry),
        };
        self.packed.insert(id, packed.unwrap_or(0));
    }

    pub fn remove(&mut self, RegionId(id): RegionId) -> Option<Entry> {
        let packed = self.packed.remove(id)?;
        Some(self.unpacked.remove(&id).unwrap_or(Entry::unpack(packed)))
    }

    /// Returns the routes with region ids above `after` in id order, or all routes for `None`.
    pub fn after(&self, after: Option<u64>) -> impl Iterator<Item = (u64, Entry)> {
        self.packed.after(after).map(|(id, packed)| (id, self.read(id, packed)))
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
