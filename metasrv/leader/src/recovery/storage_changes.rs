//! Notices a storage that is not the one the routes expect: an older copy, or another storage.
//!
//! | finding | source | result |
//! | --- | --- | --- |
//! | the storage lacks the state that a region has served | the datanode that opens the region | the region stays closed until an operator decides |
//! | a datanode came back with another storage | its handshake | the datanode is not ready |

use std::collections::BTreeSet;
use std::sync::Arc;

use metasrv_base::conditions::Kind;
use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;

use super::Recovery;
use crate::nodes::{Node, name_storage};

/// Maximum number of regions that are tracked as behind.
const MAX_TRACKED_REGIONS: usize = 10_000;

impl Recovery {
    /// Records that a storage lacks the state that a region has served.
    pub(crate) fn record_behind(&self, region: RegionId, why: String) {
        let behind = &mut self.status().behind;
        if behind.len() < MAX_TRACKED_REGIONS {
            behind.insert(region, why);
        }
    }

    /// Decides which datanodes are on a changed storage, and forgets states and findings that no longer count.
    pub fn check_storages(&self, now: BootTime) {
        let mut in_use: Option<BTreeSet<Arc<str>>> = None;
        let nodes = self
            .nodes
            .iter()
            .filter(|it| it.storage.info().former.is_some() || !it.storage.served().is_empty());
        for key in nodes.map(|entry| *entry.key()).collect::<Vec<_>>() {
            if self.nodes.get(&key).is_some_and(|entry| entry.storage.info().former.is_some()) {
                in_use.get_or_insert_with(|| self.nodes.storages_in_use());
            }
            let Some(mut entry) = self.nodes.get_mut(&key) else { continue };
            let Node { regions, storage, .. } = &mut **entry;
            storage.prune_states(|id, epoch| regions.is_routed(id, epoch));
            let Some((former, in_use)) = storage.info().former.clone().zip(in_use.as_ref()) else { continue };
            storage.review_change(in_use);
            if !storage.info().is_changed {
                self.nodes.clear_storage_warning(&key);
            } else if self.nodes.is_alive(&entry, now) {
                let (name, former) = (entry.storage.name(), name_storage(&former.id, &former.location));
                let what =
                    format!("the datanode has {name}, which has no region, but before it had {former}");
                self.term.found().raise(Kind::StorageChanged, &key.to_string(), &what, now);
            }
        }
        let behind: Vec<RegionId> = self.status().behind.keys().copied().collect();
        for id in behind {
            if self.nodes.find_route(id).is_none_or(|(_, route)| route.is_loss_accepted()) {
                self.status().behind.remove(&id);
            }
        }
    }
}
