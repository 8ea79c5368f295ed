//! Notices a storage that is not the one the routes expect: an older copy, a newer one, or another storage.
//!
//! | finding | source | result |
//! | --- | --- | --- |
//! | the storage lacks the state that a region has served | the datanode that opens the region | the region stays closed until an operator decides |
//! | the storage has a higher epoch than the route | the datanode that opens or holds the region | the route catches up in one step |
//! | a datanode came back with another storage | its handshake | the datanode is not ready |
//!
//! A region's served state is kept in memory and in its node's lease record, which is written asynchronously. Each change
//! of the route's epoch copies the state into the route.

use std::collections::BTreeSet;
use std::sync::Arc;

use metasrv_base::conditions::Kind;
use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::served::{self, Served};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{NodeRecord, ServedRegion};
use metasrv_store::schema::record;

use crate::leader::Leader;
use crate::node_state::Node;
use crate::registrar_request::RegistrarRequest;
use crate::storage_info::{FormerStorage, name_storage};

/// Maximum number of states in a lease record, which then has about 12 KB. Only the routes keep the others.
const MAX_SAVED_STATES: usize = 1_000;

/// Maximum number of regions that are tracked as behind, and as ahead.
const MAX_TRACKED_REGIONS: usize = 10_000;

impl Node {
    /// Returns the state that the next opener of a region must find in the storage.
    pub fn served_of(&self, id: RegionId) -> Option<Served> {
        let region = self.regions.get(&id)?;
        served::required(region.epoch, region.attributes.served, self.storage_info.served.get(&id).copied())
    }

    /// Returns the reported states that still count, for the lease record.
    pub(crate) fn saved_states(&self) -> Vec<ServedRegion> {
        let counts = |(id, state): &(&RegionId, &Served)| {
            self.regions.get(id).is_some_and(|it| it.epoch == state.epoch)
        };
        let to_proto = |(id, state): (&RegionId, &Served)| ServedRegion {
            region_id: id.0,
            epoch: state.epoch.0,
            position: state.position,
        };
        self.storage_info.served.iter().filter(counts).take(MAX_SAVED_STATES).map(to_proto).collect()
    }

    /// Takes the states from the lease record that an earlier leader wrote.
    pub(crate) fn load_states(&mut self, saved: &[ServedRegion]) {
        for it in saved {
            self.storage_info
                .served
                .insert(RegionId(it.region_id), Served::new(Epoch(it.epoch), it.position));
        }
    }

    /// Returns the former storage to record for a new process with the storage `id`.
    pub(crate) fn former_storage_for(&self, id: &str) -> Option<FormerStorage> {
        let info = &*self.storage_info;
        match &info.former {
            Some(former) if former.id == id => None,
            Some(former) if *self.storage == *id || info.is_changed => Some(former.clone()),
            _ if self.storage.is_empty() || id.is_empty() || *self.storage == *id => None,
            _ => Some(FormerStorage { id: self.storage.to_string(), location: info.location.clone() }),
        }
    }

    /// Takes the locations from the record of the node's process. A changed storage counts as such until the next check.
    pub(crate) fn load_locations(&mut self, record: &NodeRecord) {
        let former = (!record.former_storage.is_empty()).then(|| FormerStorage {
            id: record.former_storage.clone(),
            location: record.former_location.clone(),
        });
        if (&self.storage_info.location, &self.storage_info.former) != (&record.storage_location, &former) {
            let info = &mut *self.storage_info;
            (info.location, info.is_changed, info.former) =
                (record.storage_location.clone(), former.is_some(), former);
        }
    }

    /// Names the node's storage for an operator.
    pub fn storage_name(&self) -> String {
        name_storage(&self.storage, &self.storage_info.location)
    }

    /// Names the storage that holds a region's data for an operator.
    pub fn storage_name_of(&self, region: RegionId) -> String {
        match (self.storage_of(region), &self.storage_info.former) {
            (id, _) if id == &*self.storage => self.storage_name(),
            (id, Some(former)) if former.id == id => name_storage(id, &former.location),
            (id, _) => name_storage(id, ""),
        }
    }
}

impl Leader {
    /// Records the durable states that a process reports.
    pub fn record_served(&self, node: &NodeKey, process: Incarnation, reports: &[ServedRegion]) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        let mut opened = Vec::new();
        for report in reports {
            let (id, state) = (RegionId(report.region_id), Served::new(Epoch(report.epoch), report.position));
            if entry.regions.get(&id).is_none_or(|region| region.epoch != state.epoch)
                || entry.lacks_data_of(id)
            {
                continue;
            }
            let info = &mut *entry.storage_info;
            let known = info.served.insert(id, state);
            info.has_unsaved_states |= known != Some(state);
            opened.extend(known.is_none_or(|known| known.epoch != state.epoch).then_some(id));
        }
        if !opened.is_empty() {
            self.save_states(node, &mut entry);
            drop(entry);
            let mut recovery = self.recovery();
            opened.iter().for_each(|id| drop(recovery.behind.remove(id)));
        }
    }

    /// Queues the node's lease record if it lacks reported states.
    pub(crate) fn save_states(&self, node: &NodeKey, entry: &mut Node) {
        if entry.storage_info.has_unsaved_states {
            let value = record::encode(&entry.lease_record(self.leadership.term));
            let is_queued = self.writer.write_behind.offer(self.writer.keys.lease(node), value).is_ok();
            entry.storage_info.has_unsaved_states = !is_queued;
        }
    }

    /// Records that a storage lacks the state that a region has served.
    pub(crate) fn record_behind(&self, region: RegionId, why: String) {
        let behind = &mut self.recovery().behind;
        if behind.len() < MAX_TRACKED_REGIONS {
            behind.insert(region, why);
        }
    }

    /// Brings routes up to the epochs that a node or its storage has. The store was rolled back then, and may also lack
    /// splits and merges. So the recovery compares a keyspace's ranges first, if the storage can be listed.
    pub(crate) fn catch_up(&self, node: &NodeKey, entry: &mut Node, ahead: Vec<Reported>) {
        let (ranged, plain): (Vec<Reported>, Vec<Reported>) = ahead.into_iter().partition(|it| {
            entry.lists_stored_regions && entry.regions.get(&it.region).is_some_and(|it| it.range().is_some())
        });
        if !ranged.is_empty() {
            let mut recovery = self.recovery();
            let room = MAX_TRACKED_REGIONS.saturating_sub(recovery.ahead.len());
            recovery.ahead.extend(ranged.into_iter().take(room).map(|it| (it.region, it.epoch)));
            recovery.is_round_wanted = true;
            self.control.wake();
        }
        self.request_epoch_raise(node, entry, plain);
    }

    /// Requests route epochs above those in `ahead`.
    pub fn request_epoch_raise(&self, node: &NodeKey, entry: &mut Node, ahead: Vec<Reported>) {
        if ahead.is_empty() || entry.recording {
            return;
        }
        tracing::warn!(
            term = %self.leadership.term, %node, regions = ahead.len(),
            "datanode holds regions with higher epochs than their routes, so the store was rolled back; raising the epochs"
        );
        if self.writer.registrar.try_send(RegistrarRequest::RaiseAbove { node: *node, held: ahead }).is_ok() {
            entry.recording = true;
        }
    }

    /// Decides which datanodes are on a changed storage, and forgets states and findings that no longer count.
    pub fn check_storages(&self, now: BootTime) {
        let mut in_use: Option<BTreeSet<Arc<str>>> = None;
        let nodes = self
            .nodes
            .iter()
            .filter(|it| it.storage_info.former.is_some() || !it.storage_info.served.is_empty());
        for key in nodes.map(|entry| *entry.key()).collect::<Vec<_>>() {
            if self.nodes.get(&key).is_some_and(|entry| entry.storage_info.former.is_some()) {
                in_use.get_or_insert_with(|| self.storages_in_use());
            }
            let Some(mut entry) = self.nodes.get_mut(&key) else { continue };
            let name = entry.storage_name();
            let Node { regions, storage_info, storage, .. } = &mut **entry;
            storage_info.served.retain(|id, state| regions.get(id).is_some_and(|it| it.epoch == state.epoch));
            let Some((former, in_use)) = storage_info.former.clone().zip(in_use.as_ref()) else { continue };
            storage_info.is_changed = in_use.contains(former.id.as_str()) && !in_use.contains(storage);
            if !storage_info.is_changed {
                storage_info.former = None;
                self.clear_storage_warning(&key);
            } else if self.nodes.is_alive(&entry, now) {
                let former = name_storage(&former.id, &former.location);
                let what =
                    format!("the datanode has {name}, which has no region, but before it had {former}");
                self.raise_condition(Kind::StorageChanged, &key.to_string(), &what, now);
            }
        }
        let behind: Vec<RegionId> = self.recovery().behind.keys().copied().collect();
        for id in behind {
            if self.find_route(id).is_none_or(|(_, route)| route.is_loss_accepted()) {
                self.recovery().behind.remove(&id);
            }
        }
    }

    pub(crate) fn clear_storage_warning(&self, node: &NodeKey) {
        self.metrics.found.clear(Kind::StorageChanged, &node.to_string());
    }

    /// Returns the ids of the storages that hold the data of a routed region.
    pub fn storages_in_use(&self) -> BTreeSet<Arc<str>> {
        let mut in_use = BTreeSet::new();
        for entry in self.nodes.iter() {
            for region in entry.regions.values() {
                let storage = region.attributes.storage.as_ref().unwrap_or(&entry.storage);
                if !in_use.contains(storage) {
                    in_use.insert(Arc::clone(storage));
                }
            }
        }
        in_use
    }
}
