//! An order-independent hash of a set of regions. The leader and a datanode compare thousands of regions by
//! exchanging sixteen bytes.
//!
//! Each region is hashed to 64 bits together with its role and epoch, and the hashes are summed modulo 2^64.
//! An insertion or removal therefore costs one addition, and a removal exactly undoes an insertion. The
//! digest also holds the number of regions, which is readable by operators and makes a collision less likely.
//!
//! Two different sets collide once in 2^64 comparisons. Digests are exchanged with every heartbeat: ten
//! thousand nodes that each compare different sets every second see one collision in fifty thousand years.
//! The hash is not cryptographic, because a node that misreports its regions could just as well write to
//! them.

use crate::id::{Epoch, RegionId};
use crate::procedure::instruction::{HeldAs, OpenRegion};

/// An order-independent hash of a set of regions, including their roles and epochs.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Digest {
    /// Sum of the hashes of the regions, modulo 2^64.
    pub sum: u64,
    /// Number of regions in the set.
    pub count: u64,
}

impl Digest {
    /// The digest of the empty set.
    pub const EMPTY: Digest = Digest { sum: 0, count: 0 };

    /// Computes the digest of `regions`. Each region must appear only once.
    pub fn from_regions(regions: impl IntoIterator<Item = (RegionId, OpenRegion)>) -> Digest {
        let mut digest = Digest::EMPTY;
        for (region, held) in regions {
            digest.insert(region, held);
        }
        digest
    }

    /// Adds a region to the digest. The region must not be in the set already.
    pub fn insert(&mut self, region: RegionId, held: OpenRegion) {
        self.sum = self.sum.wrapping_add(hash_region(region, held));
        self.count = self.count.wrapping_add(1);
    }

    /// Removes a region from the digest. The region must have been inserted with the same `held` value.
    pub fn remove(&mut self, region: RegionId, held: OpenRegion) {
        self.sum = self.sum.wrapping_sub(hash_region(region, held));
        self.count = self.count.wrapping_sub(1);
    }
}

/// Hashes a region with its role and epoch. This hash is part of the wire protocol and must never change.
fn hash_region(region: RegionId, held: OpenRegion) -> u64 {
    let OpenRegion { role, epoch: Epoch(epoch) } = held;
    let role = match role {
        HeldAs::Writer => 1,
        HeldAs::Downgraded => 2,
        HeldAs::Candidate => 3,
        HeldAs::Follower => 4,
    };
    // Each step is a bijection on 64 bits, so two sets that differ in only one field of one region never
    // collide.
    let mut bits = mix64(region.0.wrapping_add(0x9e37_79b9_7f4a_7c15));
    bits = mix64(bits ^ epoch.wrapping_mul(0xd6e8_feb8_6659_fd93));
    mix64(bits.wrapping_add(role).wrapping_mul(0xa076_1d64_78bd_642f))
}

/// Applies the SplitMix64 finalizer, in which each input bit flips about half of the output bits.
///
/// From Steele, Lea and Flood, "Fast splittable pseudorandom number generators", 2014, with Stafford's
/// constants.
pub(crate) fn mix64(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashSet};

    use proptest::prelude::*;

    use super::*;

    fn held(role: HeldAs, epoch: u64) -> OpenRegion {
        OpenRegion { role, epoch: Epoch(epoch) }
    }

    fn any_held() -> impl Strategy<Value = OpenRegion> {
        let role = prop::sample::select(vec![HeldAs::Writer, HeldAs::Downgraded, HeldAs::Candidate]);
        (role, 0_u64..5).prop_map(|(role, epoch)| held(role, epoch))
    }

    /// Pins the region hash to known values, because it is part of the wire protocol.
    #[test]
    fn both_sides_mix_alike_for_ever() {
        let one = Digest::from_regions([(RegionId(1), held(HeldAs::Writer, 1))]);
        let two = Digest::from_regions([(RegionId(2), held(HeldAs::Candidate, 7))]);
        assert_eq!((one.sum, one.count), (GOLDEN.0, 1));
        assert_eq!((two.sum, two.count), (GOLDEN.1, 1));
    }

    const GOLDEN: (u64, u64) = (0x93d2_8dc5_eaab_4a2e, 0x6fac_e1cb_315d_f3cc);

    /// Checks that similar sets have different digests: 100,000 entries with consecutive ids, and
    /// neighbouring regions with swapped epochs.
    #[test]
    fn near_sets_differ() {
        let mut seen = HashSet::new();
        let mut bits = [0_u32; 64];
        for region in 0..25_000 {
            for (role, epoch) in
                [(HeldAs::Writer, 1), (HeldAs::Writer, 2), (HeldAs::Candidate, 1), (HeldAs::Downgraded, 1)]
            {
                let sum = Digest::from_regions([(RegionId(region), held(role, epoch))]).sum;
                assert!(seen.insert(sum), "region {region} {role:?} {epoch} is like another one");
                for (bit, count) in bits.iter_mut().enumerate() {
                    *count += u32::from(sum >> bit & 1 == 1);
                }
            }
        }
        assert!(bits.iter().all(|ones| (48_500..51_500).contains(ones)), "a bit leans to one side: {bits:?}");
        for region in 0..1_000 {
            let with = |first, second| {
                Digest::from_regions([
                    (RegionId(region), held(HeldAs::Writer, first)),
                    (RegionId(region + 1), held(HeldAs::Writer, second)),
                ])
            };
            assert_ne!(with(1, 2), with(2, 1));
            assert_ne!(with(region, region + 1), with(region + 1, region));
        }
    }

    proptest! {
        #[test]
        fn the_order_makes_no_difference(
            (set, shuffled) in prop::collection::btree_map(any::<u64>(), any_held(), 0..20)
                .prop_flat_map(|set| { let list: Vec<_> = set.into_iter().collect(); (Just(list.clone()), Just(list).prop_shuffle()) }),
        ) {
            let digest = |list: Vec<(u64, OpenRegion)>| Digest::from_regions(list.into_iter().map(|(region, held)| (RegionId(region), held)));
            prop_assert_eq!(digest(set), digest(shuffled));
        }

        /// Checks that after any insertions and removals the digest equals that of the remaining set.
        #[test]
        fn taking_out_undoes_putting_in(changes in prop::collection::vec((0_u64..6, prop::option::of(any_held())), 0..60)) {
            let (mut digest, mut set) = (Digest::EMPTY, BTreeMap::new());
            for (region, change) in changes {
                if let Some(before) = set.remove(&RegionId(region)) {
                    digest.remove(RegionId(region), before);
                }
                if let Some(held) = change {
                    digest.insert(RegionId(region), held);
                    set.insert(RegionId(region), held);
                }
                prop_assert_eq!(digest, Digest::from_regions(set.clone()));
                prop_assert_eq!(digest.count, set.len() as u64);
            }
        }

        #[test]
        fn different_sets_differ(
            first in prop::collection::btree_map(0_u64..8, any_held(), 0..8),
            second in prop::collection::btree_map(0_u64..8, any_held(), 0..8),
        ) {
            let digest = |set: &BTreeMap<u64, OpenRegion>| Digest::from_regions(set.iter().map(|(region, held)| (RegionId(*region), *held)));
            prop_assert_eq!(first == second, digest(&first) == digest(&second));
        }
    }
}
