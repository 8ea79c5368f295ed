//! I2: what is offered to the storage with a valid right has epochs that never decrease, and each epoch is one process's. None
//! is claimed before it is committed. A drop commits the epoch after the last one, which is claimed to shut the last writer out.
//! Nobody writes under that epoch, so a second process may claim it if the reply of the first one is lost.
//!
//! The storage would refuse an old epoch. That it never has to is the work of the leases.

use std::collections::{BTreeMap, BTreeSet};

use super::{Invariant, Moment, events, route_changes};
use crate::etcd::Commit;
use crate::storage::Contest;

/// See the module; the rest the storage remembers.
#[derive(Default)]
pub struct StorageEpochs {
    /// The highest epoch of each region that was committed.
    committed: BTreeMap<u64, u64>,
    /// Each dropped region with the epoch that only fences it.
    fences: BTreeSet<(u64, u64)>,
}

impl Invariant for StorageEpochs {
    fn name(&self) -> &'static str {
        "I2 epochs at the storage"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let is_merge = |commit: &&Commit| events(commit).iter().any(|event| event.kind == "region_merged");
        for change in moment.commits.iter().filter(|commit| !is_merge(commit)).flat_map(route_changes) {
            if let (Some(last), None) = (&change.before, &change.after) {
                self.fences.insert((change.region, last.epoch + 1));
            }
        }
        for change in moment.commits.iter().flat_map(route_changes) {
            if let Some(epoch) =
                change.after.map(|after| after.epoch).or(change.before.map(|last| last.epoch + 1))
            {
                let highest = self.committed.entry(change.region).or_default();
                *highest = epoch.max(*highest);
            }
        }
        for (region, epoch) in moment.world.storage.take_claims() {
            if self.committed.get(&region).is_none_or(|committed| *committed < epoch) {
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
