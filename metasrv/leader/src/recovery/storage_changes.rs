//! Notices a storage that is not the one the routes expect: an older copy, a newer one, or another storage.
//!
//! | finding | source | result |
//! | --- | --- | --- |
//! | the storage lacks the state that a region has served | the datanode that opens the region | the region stays closed until an operator decides |
//! | the storage has a higher epoch than the route | the datanode that opens or holds the region | the route catches up in one step |
//! | a datanode came back with another storage | its handshake | the datanode is not ready |

use std::collections::BTreeSet;
use std::sync::Arc;

use metasrv_base::conditions::Kind;
use metasrv_core::grant::Reported;
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::time::BootTime;

use super::Recovery;
use crate::channels::RegistrarRequest;
use crate::nodes::{Node, name_storage};

/// Maximum number of regions that are tracked as behind, and as ahead.
const MAX_TRACKED_REGIONS: usize = 10_000;

impl Recovery {
    /// Records that a storage lacks the state that a region has served.
    pub(crate) fn record_behind(&self, region: RegionId, why: String) {
        let behind = &mut self.status().behind;
        if behind.len() < MAX_TRACKED_REGIONS {
            behind.insert(region, why);
        }
    }

    /// Brings routes up to the epochs that a node or its storage has. The store was rolled back then, and may also lack
    /// splits and merges. So the recovery compares a keyspace's ranges first, if the storage can be listed.
    pub(crate) fn catch_up(&self, node: &NodeKey, entry: &mut Node, ahead: Vec<Reported>) {
        let (ranged, plain): (Vec<Reported>, Vec<Reported>) = ahead.into_iter().partition(|it| {
            entry.process.abilities().lists_stored_regions
                && entry.regions.get(&it.region).is_some_and(|it| it.range().is_some())
        });
        if !ranged.is_empty() {
            let mut recovery = self.status();
            let room = MAX_TRACKED_REGIONS.saturating_sub(recovery.ahead.len());
            recovery.ahead.extend(ranged.into_iter().take(room).map(|it| (it.region, it.epoch)));
            recovery.is_round_wanted = true;
            self.term.control.wake();
        }
        self.raise_above(node, entry, plain);
    }

    /// Requests route epochs above those in `ahead`.
    pub fn request_epoch_raise(&self, node: &NodeKey, ahead: Vec<Reported>) {
        if let Some(mut entry) = self.nodes.get_mut(node) {
            self.raise_above(node, &mut entry, ahead);
        }
    }

    fn raise_above(&self, node: &NodeKey, entry: &mut Node, ahead: Vec<Reported>) {
        if ahead.is_empty() || entry.process.is_recording() {
            return;
        }
        tracing::warn!(
            term = %self.term.number(), %node, regions = ahead.len(),
            "datanode holds regions with higher epochs than their routes, so the store was rolled back; raising the epochs"
        );
        if self.term.registrar.try_send(RegistrarRequest::RaiseAbove { node: *node, held: ahead }).is_ok() {
            entry.process.begin_recording();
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
