//! I2: the storage sees the epochs of a region in order, and each epoch belongs to one process.
//!
//! A process *claims* an epoch by opening the region for writing in the storage. The storage records claims
//! and writes (`storage.rs`). After every tick, the check requires that:
//!
//! - No claimed epoch is higher than the highest one that etcd has committed for the region.
//! - No two processes have claimed the same epoch.
//! - The epochs of a region's writes never decrease, and all writes under one epoch come from one process.
//!
//! On a storage that uses leases, the last rule covers every write that is attempted under a valid lease, even one
//! that the storage would reject. Leases alone must keep the writers apart. On a storage that fences, only the epochs
//! of accepted writes are compared. Writes to the regions of the keyspace are left to I16.
//!
//! A merge commits the epoch after the last one of the route that it deletes. After a drop, one or more datanodes
//! claim the epoch of the fence, only to shut out the last writer.

use std::collections::{BTreeMap, BTreeSet};

use super::{Invariant, Moment, events, route_changes};
use crate::etcd::Commit;
use crate::storage::Contest;

/// The amount by which the fence of a dropped region exceeds its last route's epoch.
const FENCE_MARGIN: u64 = 500;

/// Checks I2: the storage sees each region's epochs in order, each from one process.
#[derive(Default)]
pub struct StorageEpochs {
    /// The highest committed epoch of each region.
    committed: BTreeMap<u64, u64>,
    /// Each dropped region, with the epoch that is claimed only to fence its last writer.
    fences: BTreeSet<(u64, u64)>,
}

impl Invariant for StorageEpochs {
    fn name(&self) -> &'static str {
        "I2 epochs at the storage"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let is_merge = |commit: &Commit| events(commit).iter().any(|event| event.kind == "region_merged");
        for commit in moment.commits {
            for change in route_changes(commit) {
                let epoch = match (change.before, change.after) {
                    (_, Some(after)) => after.epoch,
                    (Some(last), None) if is_merge(commit) => last.epoch + 1,
                    (Some(last), None) => {
                        self.fences.insert((change.region, last.epoch + FENCE_MARGIN));
                        continue;
                    }
                    (None, None) => continue,
                };
                let highest = self.committed.entry(change.region).or_default();
                *highest = epoch.max(*highest);
            }
        }
        for (region, epoch) in moment.world.storage.take_claims() {
            let is_fence = self.fences.contains(&(region, epoch));
            if !is_fence && self.committed.get(&region).is_none_or(|committed| *committed < epoch) {
                return Err(format!("region {region}: epoch {epoch} is claimed, and was not committed"));
            }
        }
        for Contest { region, epoch, processes: [first, second] } in moment.world.storage.take_contested() {
            if !self.fences.contains(&(region, epoch)) {
                return Err(format!(
                    "region {region}: processes {first} and {second} both claim epoch {epoch}"
                ));
            }
        }
        match moment.world.storage.take_broken() {
            broken if broken.is_empty() => Ok(()),
            broken => Err(broken.join("; ")),
        }
    }
}
