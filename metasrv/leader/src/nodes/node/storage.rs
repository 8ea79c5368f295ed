//! A node's storage, and the states that its regions have served there.
//!
//! A region's served state is kept in memory and in its node's lease record, which is written asynchronously. Each change
//! of the route's epoch copies the state into the route.

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::served::{self, Served};
use metasrv_proto::admin::{NodeRecord, ServedRegion};

use super::{Node, StorageInstances};
use crate::nodes::storage_info::{FormerStorage, name_storage};

/// Maximum number of states in a lease record, which then has about 12 KB. Only the routes keep the others.
const MAX_SAVED_STATES: usize = 1_000;

impl Node {
    /// Returns the storage instance of the recorded process. Empty if there is none or it is unknown.
    pub fn storage_instance(&self) -> &str {
        self.instances.as_ref().map_or("", |instances| &instances.recorded)
    }

    /// Sets the storage instance of the recorded process.
    pub(crate) fn set_storage_instance(&mut self, instance: &str) {
        let instances =
            || Box::new(StorageInstances { recorded: instance.to_owned(), ..StorageInstances::default() });
        self.instances = (!instance.is_empty()).then(instances);
    }

    /// Returns whether a process on another instance waits to replace the recorded one. The node's heartbeats are then those of that process.
    pub(crate) fn changes_instance(&self) -> bool {
        self.holder.newest() != self.holder.current()
            && self.instances.as_ref().is_some_and(|instances| instances.successor != instances.recorded)
    }

    /// Returns the state that the next opener of a region must find in the storage.
    pub fn served_of(&self, id: RegionId) -> Option<Served> {
        let region = self.regions.get(&id)?;
        served::required(region.epoch, region.attributes.served, self.storage_info.served.get(&id).copied())
    }

    /// Returns the reported states that still count, for the lease record.
    pub(super) fn saved_states(&self) -> Vec<ServedRegion> {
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
