//! A node's storage, and the states that its regions have served there.
//!
//! A region's served state is kept in memory and in its node's lease record, which is written asynchronously. Each change
//! of the route's epoch copies the state into the route.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Epoch, Incarnation, RegionId};
use metasrv_core::served::DurableState;
use metasrv_proto::admin::{NodeRecord, ServedRegion};

use super::sparse::{Empty, Sparse};

/// Separates the original storage id from the instance in the derived id of a copy.
const COPY_MARK: &str = "+copy@";

/// Maximum number of states in a lease record, which then has about 12 KB. Only the routes keep the others.
const MAX_SAVED_STATES: usize = 1_000;

/// Identifies the storage in which a node's recorded process keeps its regions.
#[derive(Default)]
pub struct Storage {
    id: Arc<str>,
    /// The file systems on which the node's processes access their storage. `None` if not reported.
    instances: Option<Box<Instances>>,
    info: Sparse<StorageInfo>,
}

/// The storage instances (boot id and device) of one node's processes.
#[derive(Default)]
struct Instances {
    /// Instance of the recorded process. Empty if there is none or it is unknown.
    recorded: String,
    /// Instance of the process that is waiting to be recorded.
    successor: String,
    /// The last process checked for a copied storage, and the time of its first check on the leader's silence clock.
    arrival: Option<(Incarnation, Duration)>,
}

/// The description of a storage, besides its id.
#[derive(Default)]
pub struct StorageInfo {
    /// The storage's URL or path. Empty if not reported.
    pub location: String,
    /// Id of the storage that this one was copied from. Empty if it is no copy.
    pub copy_of: String,
    /// Whether the process has reported no storage id, so that the leader has derived one.
    is_unnamed: bool,
    /// Whether the storage is a bucket.
    pub is_bucket: bool,
    /// Whether the node's process supports the `UseCatalog` instruction.
    pub has_catalog: bool,
    /// The storage that an earlier process of the node had, if that is another one.
    pub former: Option<FormerStorage>,
    /// Whether regions are left on the former storage, and none is on this one.
    pub is_changed: bool,
    /// The newest state that the node has reported for each region.
    served: BTreeMap<RegionId, DurableState>,
    /// Whether `served` has changed since the node's lease record was queued.
    has_unsaved_states: bool,
}

/// The storage of an earlier process of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FormerStorage {
    /// Id of the storage.
    pub id: String,
    /// The storage's URL or path. Empty if not reported.
    pub location: String,
}

impl Empty for StorageInfo {
    const EMPTY: &'static StorageInfo = &StorageInfo {
        location: String::new(),
        copy_of: String::new(),
        is_unnamed: false,
        is_bucket: false,
        has_catalog: false,
        former: None,
        is_changed: false,
        served: BTreeMap::new(),
        has_unsaved_states: false,
    };
}

impl Storage {
    readers! {
        /// The id of the storage, which is derived if the process reports none. Empty if no process is recorded.
        id: &Arc<str>,
        /// The rest of its description.
        info: &StorageInfo,
    }

    /// Returns the id of the storage, or an empty one if the process has reported none.
    pub fn reported_id(&self) -> &str {
        if self.info.is_unnamed { "" } else { &self.id }
    }

    /// Returns the storage instance of the recorded process. Empty if there is none or it is unknown.
    pub fn instance(&self) -> &str {
        self.instances.as_ref().map_or("", |instances| &instances.recorded)
    }

    /// Names the storage for an operator.
    pub fn name(&self) -> String {
        name_storage(&self.id, &self.info.location)
    }

    /// Returns whether the latest waiting process has reported another instance than the recorded one.
    pub(crate) fn has_other_successor(&self) -> bool {
        self.instances.as_ref().is_some_and(|instances| instances.successor != instances.recorded)
    }

    /// Returns the former storage to record for a new process with the storage `id`.
    pub(crate) fn former_for(&self, id: &str) -> Option<FormerStorage> {
        let info = &*self.info;
        match &info.former {
            Some(former) if former.id == id => None,
            Some(former) if *self.id == *id || info.is_changed => Some(former.clone()),
            _ if self.reported_id().is_empty() || id.is_empty() || *self.id == *id => None,
            _ => Some(FormerStorage { id: self.id.to_string(), location: info.location.clone() }),
        }
    }

    /// Returns `record` with the description of this storage.
    pub(crate) fn add_to(&self, mut record: NodeRecord) -> NodeRecord {
        (record.storage, record.storage_instance) =
            (self.reported_id().to_owned(), self.instance().to_owned());
        record.storage_location.clone_from(&self.info.location);
        if let Some(former) = self.info.former.clone() {
            (record.former_storage, record.former_location) = (former.id, former.location);
        }
        record
    }

    /// Takes the storage from the record of a process. A changed storage counts as such until the next check.
    pub(super) fn load(&mut self, record: &NodeRecord) {
        self.rename(record.storage.as_str().into());
        self.record_instance(&record.storage_instance);
        let former = (!record.former_storage.is_empty()).then(|| FormerStorage {
            id: record.former_storage.clone(),
            location: record.former_location.clone(),
        });
        if (&self.info.location, &self.info.former) != (&record.storage_location, &former) {
            let info = &mut *self.info;
            (info.location, info.is_changed, info.former) =
                (record.storage_location.clone(), former.is_some(), former);
        }
    }

    /// Gives an id to the storage of a process that has reported none.
    pub(super) fn derive_id(&mut self, id: Arc<str>) {
        (self.id, self.info.is_unnamed) = (id, true);
    }

    pub(super) fn rename(&mut self, id: Arc<str>) {
        self.id = id;
        if self.info.is_unnamed {
            self.info.is_unnamed = false;
        }
    }

    /// Records the instance of the recorded process, and forgets that of its successor.
    pub(crate) fn record_instance(&mut self, instance: &str) {
        let instances = || Box::new(Instances { recorded: instance.to_owned(), ..Instances::default() });
        self.instances = (!instance.is_empty()).then(instances);
    }

    /// Records the instance of a process that waits to be recorded.
    pub(crate) fn record_successor(&mut self, instance: &str) {
        self.instances.iter_mut().for_each(|instances| instance.clone_into(&mut instances.successor));
    }

    /// Records a check of `process` for a copied storage. Returns the time of its first one.
    pub(crate) fn record_copy_check(&mut self, process: Incarnation, listened: Duration) -> Duration {
        let arrival = &mut self.instances.get_or_insert_default().arrival;
        arrival.take_if(|(earlier, _)| *earlier != process);
        arrival.get_or_insert((process, listened)).1
    }

    /// Records how the handshake of the recorded process describes the storage.
    pub(crate) fn describe(&mut self, (location, copy_of): (&str, &str), is_bucket: bool, has_catalog: bool) {
        let known = &*self.info;
        if (&*known.location, &*known.copy_of, known.is_bucket, known.has_catalog)
            != (location, copy_of, is_bucket, has_catalog)
        {
            let info = &mut *self.info;
            (info.location, info.copy_of) = (location.to_owned(), copy_of.to_owned());
            (info.is_bucket, info.has_catalog) = (is_bucket, has_catalog);
        }
    }

    /// Decides from the storages that hold regions whether the change from the former storage still matters. If it
    /// does not, forgets that storage.
    pub(crate) fn review_change(&mut self, in_use: &BTreeSet<Arc<str>>) {
        let is_changed = self.info.former.as_ref().is_some_and(|it| in_use.contains(&*it.id))
            && !in_use.contains(&self.id);
        self.info.is_changed = is_changed;
        self.info.former.take_if(|_| !is_changed);
    }

    /// Returns the newest state that the node has reported for each region.
    pub(crate) fn served(&self) -> &BTreeMap<RegionId, DurableState> {
        &self.info.served
    }

    /// Records a region's state. Returns whether it is the first one under its epoch.
    pub(crate) fn record_served(&mut self, region: RegionId, state: DurableState) -> bool {
        let known = self.info.served.insert(region, state);
        self.info.has_unsaved_states |= known != Some(state);
        known.is_none_or(|known| known.epoch != state.epoch)
    }

    /// Forgets the states whose regions have moved away or got another epoch.
    pub(crate) fn prune_states(&mut self, is_routed: impl Fn(RegionId, Epoch) -> bool) {
        self.info.served.retain(|id, state| is_routed(*id, state.epoch));
    }

    /// Returns the states that still count, for the lease record.
    pub(super) fn saved_states(&self, is_routed: impl Fn(RegionId, Epoch) -> bool) -> Vec<ServedRegion> {
        let to_proto = |(id, state): (&RegionId, &DurableState)| ServedRegion {
            region_id: id.0,
            epoch: state.epoch.0,
            position: state.position,
        };
        let counted = self.served().iter().filter(|(id, state)| is_routed(**id, state.epoch));
        counted.take(MAX_SAVED_STATES).map(to_proto).collect()
    }

    pub(super) fn has_unsaved_states(&self) -> bool {
        self.info.has_unsaved_states
    }

    /// Records that a lease record with all states was queued.
    pub(super) fn record_saved_states(&mut self) {
        self.info.has_unsaved_states = false;
    }

    /// Takes the states from the lease record that an earlier leader wrote.
    pub(super) fn inherit_states(&mut self, saved: &[ServedRegion]) {
        for it in saved {
            self.info.served.insert(RegionId(it.region_id), DurableState::new(Epoch(it.epoch), it.position));
        }
    }
}

/// Names a storage for an operator: by its location if that is known, and by its id.
pub fn name_storage(id: &str, location: &str) -> String {
    if location.is_empty() { format!("storage {id}") } else { format!("storage {id} ({location})") }
}

pub(crate) fn derived_id(storage: &str, instance: &str) -> Arc<str> {
    format!("{storage}{COPY_MARK}{instance}").into()
}

/// Returns the original storage id if `storage` is the derived id of a copy.
pub(crate) fn original_id(storage: &str) -> Option<&str> {
    storage.split_once(COPY_MARK).map(|(original, _)| original)
}

/// Returns the id that the datanodes of a storage report.
pub fn original_storage(storage: &str) -> &str {
    original_id(storage).unwrap_or(storage)
}
