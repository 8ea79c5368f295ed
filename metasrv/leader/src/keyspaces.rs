//! Creates, configures and drops keyspaces. A keyspace consists of a record and the regions whose routes
//! carry its key ranges.
//!
//! | state in the record | meaning | action of a new leader |
//! | --- | --- | --- |
//! | creating | not all regions exist yet | deletes the keyspace |
//! | ready | all regions exist | none |
//! | dropping | regions are being deleted in batches | fences the last batch again, and finishes the deletion |
//!
//! Only one keyspace is created or dropped at a time. A new keyspace gets no lease while a holder of a dropped one with its
//! name may have one.

mod holders;
mod holds;
mod warnings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::format::unknown_name;
use metasrv_core::catalog::{Entry, drop_epoch};
use metasrv_core::dropped::inherits_hold;
use metasrv_core::grant::Reported;
use metasrv_core::guard::Rule;
use metasrv_core::id::{ClusterId, Epoch, NodeKey, RegionId, Role};
use metasrv_core::keyspace::{even_bounds, ranges, regions_per_node};
use metasrv_core::placement::serves;
use metasrv_proto::admin::{
    ConfigureKeyspaceRequest, KeyRange, Keyspace, KeyspaceRecord, KeyspaceSettings, KeyspaceState,
    StoredEvent,
};
use metasrv_proto::key::PackedRange;
use metasrv_store::schema::event;
use metasrv_store::schema::keyspace::{keyspace_to_proto, settings_with_defaults};
use metasrv_store::schema::record::{self, Versioned};
use metasrv_store::schema::region::Region;
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};
use parking_lot::RwLock;

use crate::followers::Followers;
use crate::mailbox::Pushers;
use crate::nodes::{Node, NodeTable};
use crate::routes::{
    CreateError, DedicatedStorages, NewRegions, RangeRegion, RelocateError, RouteEdit, Routes,
};
use crate::term::TermHandles;
use holds::DroppedHolders;

pub use holds::DropWait;

/// Maximum number of keyspaces in one installation.
const MAX_KEYSPACES: usize = 1_000;

/// Maximum number of regions in all keyspaces together. This is the largest size that was benchmarked.
const MAX_KEYSPACE_REGIONS: usize = 1_000_000;

/// Delay before retrying the deletion of a partly created or partly dropped keyspace.
const CLEANUP_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of passes over a keyspace's regions when dropping it. A concurrent route change forces
/// another pass.
const MAX_DROP_ATTEMPTS: usize = 100;

pub(crate) type KeyspaceRecords = BTreeMap<String, Versioned<KeyspaceRecord>>;

/// A keyspace in the ready state, with all its regions created.
#[derive(Clone, PartialEq, Debug)]
pub struct KnownKeyspace {
    /// Name of the keyspace.
    pub name: String,
    /// Settings of the keyspace, with defaults filled in.
    pub settings: KeyspaceSettings,
}

/// A request to create a keyspace. The name and bounds are already validated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewKeyspace {
    /// Name of the new keyspace.
    pub name: String,
    /// Number of regions for a hash keyspace, where 0 selects the default. `None` creates a keyspace that is
    /// partitioned by key.
    pub hashed: Option<usize>,
    /// Start keys of all regions except the first. Ignored for a hash keyspace.
    pub bounds: Vec<Vec<u8>>,
    /// The cluster whose datanodes host the keyspace.
    pub cluster: ClusterId,
    /// Settings for splitting, moving and merging the keyspace's regions by load.
    pub settings: Option<KeyspaceSettings>,
    /// Free-text reason, stored in the keyspace record and the history.
    pub reason: String,
}

/// The reason why a keyspace could not be created, changed or dropped.
#[derive(Debug, thiserror::Error)]
pub enum KeyspaceError {
    /// A keyspace with this name already exists.
    #[error("keyspace {0} already exists")]
    Taken(String),
    /// No keyspace with this name exists. Holds the message, which names those that do.
    #[error("{0}")]
    Missing(String),
    /// The limit on the number of keyspaces is reached.
    #[error("the limit of {MAX_KEYSPACES} keyspaces is reached. Drop a keyspace first")]
    TooMany,
    /// The limit on the total number of keyspace regions would be exceeded. Holds the current total.
    #[error(
        "all keyspaces together can have at most {MAX_KEYSPACE_REGIONS} regions, and already have {0}. \
         Merge regions, or drop a keyspace"
    )]
    TooManyRegions(usize),
    /// The keyspace's regions could not be created.
    #[error(transparent)]
    Regions(#[from] CreateError),
    /// The store rejected the write, or the term has ended.
    #[error(transparent)]
    Store(#[from] CommitError),
    /// The keyspace could not be dropped, because the routes of its regions kept changing.
    #[error("the keyspace is only partly dropped, because its routes kept changing. Repeat the command")]
    Busy,
}

/// The error for a keyspace name that does not exist.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct KeyspaceNotFound(String);

/// The leader's copy of the keyspace records.
pub struct Keyspaces {
    /// The ready keyspaces by id, for readers that must not wait for the `records` lock.
    ready: RwLock<Arc<BTreeMap<u64, KnownKeyspace>>>,
    has_any: AtomicBool,
    /// Locked for the whole duration of creating, changing or dropping a keyspace.
    records: tokio::sync::Mutex<KeyspaceRecords>,
    dropped: DroppedHolders,
    /// Random offset of this term's keyspace ids. After a rollback of the store, another term can have the same number.
    id_offset: u64,
    term: TermHandles,
    nodes: Arc<NodeTable>,
    followers: Arc<Followers>,
    routes: Arc<Routes>,
}

impl Keyspaces {
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        followers: &Arc<Followers>,
        routes: &Arc<Routes>,
        records: KeyspaceRecords,
    ) -> Keyspaces {
        let held = records.values().filter(|it| inherits_hold(it.value.is_held));
        held.for_each(|it| nodes.hold_keyspace(it.value.id));
        Keyspaces {
            ready: RwLock::new(list_ready(&records)),
            has_any: AtomicBool::new(!records.is_empty()),
            records: tokio::sync::Mutex::new(records),
            dropped: DroppedHolders::default(),
            id_offset: u64::from(rand::random::<u32>() >> 1),
            term: term.clone(),
            nodes: Arc::clone(nodes),
            followers: Arc::clone(followers),
            routes: Arc::clone(routes),
        }
    }

    /// Returns whether any keyspace exists, ready or not.
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    fn refresh_cache(&self, records: &KeyspaceRecords) {
        let ready = list_ready(records);
        *self.ready.write() = ready;
        self.has_any.store(!records.is_empty(), Ordering::Relaxed);
    }

    /// Creates a keyspace with all its regions. Returns the keyspace and its regions by node. The caller must
    /// instruct the nodes to open them. If the keyspace is held, the leader sends that instruction when the hold ends.
    ///
    /// # Errors
    /// [`KeyspaceError`]. A partly created keyspace is deleted, either immediately or by a later leader.
    pub async fn create_keyspace(
        &self,
        pushers: &Pushers,
        new: NewKeyspace,
    ) -> Result<(Keyspace, BTreeMap<NodeKey, Vec<Reported>>), KeyspaceError> {
        let NewKeyspace { name, hashed, bounds, cluster, settings, reason } = new;
        let mut known = self.records.lock().await;
        if known.contains_key(&name) {
            return Err(KeyspaceError::Taken(name));
        }
        if known.len() >= MAX_KEYSPACES {
            return Err(KeyspaceError::TooMany);
        }
        if hashed == Some(0) {
            // The default depends on the storages, which a new leader learns when the datanodes reconnect.
            let anywhere = NewRegions {
                cluster,
                on: None,
                count: 1,
                group: &name,
                reason: "",
                ranges: &[],
                zones: &[],
                followers: 0,
            };
            self.routes.wait_for_known_nodes(pushers, &anywhere).await;
        }
        let bounds = match hashed {
            None => bounds,
            Some(regions) => {
                even_bounds(if regions == 0 { self.default_region_count(cluster, &name) } else { regions })
                    .unwrap_or_default()
            }
        };
        let id = self.term.writer.new_id().saturating_add(self.id_offset);
        let range = |(start, end)| KeyRange { keyspace_id: id, start, end, hashed: hashed.is_some() };
        let ranges: Vec<KeyRange> = ranges(&bounds).into_iter().map(range).collect();
        self.check_region_limit(ranges.len())?;
        let zones = settings.as_ref().map(|settings| settings.zones.clone()).unwrap_or_default();
        let wanted = NewRegions {
            cluster,
            on: None,
            count: ranges.len(),
            group: &name,
            reason: &reason,
            ranges: &ranges,
            zones: &zones,
            followers: settings.as_ref().map_or(0, |settings| settings.followers),
        };
        // Check placement first, so that nothing is written if no datanode can take the regions.
        self.routes.wait_for_known_nodes(pushers, &wanted).await;
        self.routes.place_regions(pushers, &wanted).await.map_err(|error| {
            match (error, self.zone_warning(cluster, &zones)) {
                (CreateError::Excluded(why), Some(zones)) => CreateError::Excluded(format!("{why}; {zones}")),
                (error, _) => error,
            }
        })?;
        let mut record = KeyspaceRecord {
            id,
            hashed: hashed.is_some(),
            state: KeyspaceState::Creating.into(),
            created_at_ms: wall_clock_ms(),
            reason: reason.clone(),
            term: self.term.number().0,
            settings,
            is_held: self.must_hold(&name, id),
            unfenced: Vec::new(),
        };
        self.write_keyspace(&mut known, &name, &record, None).await?;
        self.begin_hold(&name, &record);
        let created = match self.routes.create_regions(pushers, &wanted).await {
            Ok(created) => {
                record.set_state(KeyspaceState::Ready);
                let history_event = event::keyspace_created(cluster, &name, ranges.len(), &record.reason);
                let kept = self.write_keyspace(&mut known, &name, &record, Some(history_event)).await;
                kept.map(|()| created).map_err(KeyspaceError::from)
            }
            Err(error) => Err(error.into()),
        };
        match created {
            Ok(created) => Ok((keyspace_to_proto(&name, &record, ranges.len()), created)),
            Err(error) => {
                if let Err(left) = self.delete_keyspace(&mut known, &name).await {
                    tracing::warn!(keyspace = name, %left, "failed to remove a partly created keyspace; it remains until it is dropped or \
                         the leader changes");
                }
                Err(error)
            }
        }
    }

    /// Returns the keyspaces in the ready state, by id.
    pub fn ready_keyspaces(&self) -> Arc<BTreeMap<u64, KnownKeyspace>> {
        Arc::clone(&self.ready.read())
    }

    /// Returns the zones that a region's keyspace allows. Empty means any zone.
    pub fn zones_of(&self, region: &Region) -> Vec<String> {
        let zones = |id| Some(self.ready_keyspaces().get(&id)?.settings.zones.clone());
        region.range().and_then(|range| zones(range.keyspace_id())).unwrap_or_default()
    }

    /// Checks that `more` additional regions fit within the limit for all keyspaces.
    ///
    /// # Errors
    /// [`KeyspaceError::TooManyRegions`] if they do not fit.
    pub fn check_region_limit(&self, more: usize) -> Result<(), KeyspaceError> {
        let room = MAX_KEYSPACE_REGIONS.saturating_sub(more);
        if self.nodes.iter().map(|entry| entry.regions.len()).sum::<usize>() <= room {
            return Ok(());
        }
        let ranges =
            self.nodes.iter().map(|entry| entry.regions.values().filter_map(Region::range).count()).sum();
        if ranges <= room { Ok(()) } else { Err(KeyspaceError::TooManyRegions(ranges)) }
    }

    /// Changes the settings of a keyspace. Settings that the request omits keep their values.
    ///
    /// # Errors
    /// [`KeyspaceError`] if no ready keyspace has this name, or if the write fails.
    pub async fn configure_keyspace(
        &self,
        change: &ConfigureKeyspaceRequest,
    ) -> Result<Keyspace, KeyspaceError> {
        let name = &change.name;
        let mut known = self.records.lock().await;
        let held = known.get(name).filter(|held| held.value.state() == KeyspaceState::Ready);
        let missing = || KeyspaceError::Missing(self.keyspace_not_found(name));
        let mut record = held.ok_or_else(missing)?.value.clone();
        let before = settings_with_defaults(record.settings.as_ref());
        let after = settings_with_defaults(Some(&KeyspaceSettings {
            auto: change.auto.unwrap_or(before.auto),
            weight: change.weight.unwrap_or(before.weight),
            max_bytes: change.max_bytes.unwrap_or(before.max_bytes),
            zones: change.zones.as_ref().map_or(&before.zones, |zones| &zones.names).clone(),
            followers: change.followers.unwrap_or(before.followers),
        }));
        if after != before {
            record.settings = Some(after.clone());
            record.term = self.term.number().0;
            let history_event = event::keyspace_changed(name, &after, &change.reason);
            self.write_keyspace(&mut known, name, &record, Some(history_event)).await?;
        }
        Ok(keyspace_to_proto(name, &record, self.keyspace_regions(record.id).len()))
    }

    /// Drops a keyspace and its regions. Returns the number of regions dropped. If the drop is interrupted,
    /// the next call or the next leader finishes it.
    ///
    /// # Errors
    /// [`KeyspaceError`] if the keyspace does not exist, a write fails, or its routes keep changing.
    pub async fn drop_keyspace(&self, name: &str, reason: &str) -> Result<usize, KeyspaceError> {
        let mut known = self.records.lock().await;
        let missing = || KeyspaceError::Missing(self.keyspace_not_found(name));
        let mut record = known.get(name).ok_or_else(missing)?.value.clone();
        record.set_state(KeyspaceState::Dropping);
        self.write_keyspace(&mut known, name, &record, Some(event::keyspace_dropped(name, reason))).await?;
        self.delete_keyspace(&mut known, name).await
    }

    /// Brings a keyspace back from the storage: writes its record and the routes that cover it in one transaction.
    /// Does nothing if the name is taken.
    ///
    /// # Errors
    /// The transaction failed.
    pub async fn recover_keyspace(
        &self,
        name: &str,
        range: &KeyRange,
        routes: &[RouteEdit],
        events: Vec<StoredEvent>,
    ) -> Result<(), RelocateError> {
        let mut known = self.records.lock().await;
        if known.contains_key(name) {
            return Ok(());
        }
        let value = KeyspaceRecord {
            id: range.keyspace_id,
            hashed: range.hashed,
            state: KeyspaceState::Ready.into(),
            created_at_ms: wall_clock_ms(),
            reason: "recovered from the storage".to_owned(),
            term: self.term.number().0,
            settings: None,
            is_held: self.must_hold(name, range.keyspace_id),
            unfenced: Vec::new(),
        };
        self.begin_hold(name, &value);
        let change = Change::Put { key: self.term.keys().keyspace(name), value: record::encode(&value) };
        let write = Some(Write { change, expected_mod_revision: 0 });
        let committed = self.routes.edit_routes_with(routes, write, events).await;
        let revision = committed.inspect_err(|_| _ = self.nodes.release_keyspace(value.id))?;
        known.insert(name.to_owned(), Versioned { value, revision });
        self.refresh_cache(&known);
        Ok(())
    }

    /// Deletes keyspaces that earlier terms left partly created or partly dropped. Retries until all are
    /// gone.
    pub(crate) async fn clean_up_keyspaces(&self) {
        loop {
            let mut known = self.records.lock().await;
            let is_left = |held: &Versioned<KeyspaceRecord>| held.value.state() != KeyspaceState::Ready;
            let left: Vec<String> =
                known.iter().filter(|(_, held)| is_left(held)).map(|(name, _)| name.clone()).collect();
            let mut is_done = true;
            for name in left {
                match self.delete_keyspace(&mut known, &name).await {
                    Ok(regions) => {
                        tracing::info!(
                            keyspace = name,
                            regions,
                            "removed a partly created or partly dropped keyspace"
                        );
                    }
                    Err(error) => {
                        tracing::warn!(keyspace = name, %error, "failed to remove a partly created or partly dropped keyspace; retrying");
                        is_done = false;
                    }
                }
            }
            drop(known);
            if is_done {
                return;
            }
            tokio::time::sleep(CLEANUP_RETRY_INTERVAL).await;
        }
    }

    /// Withholds a new keyspace if its record demands that. Call this before its routes exist.
    fn begin_hold(&self, name: &str, record: &KeyspaceRecord) {
        if record.is_held {
            tracing::info!(term = %self.term.number(), keyspace = name, "holding a new keyspace until the holders of a dropped one have stopped");
            self.nodes.hold_keyspace(record.id);
            self.dropped.review();
        }
    }

    fn default_region_count(&self, cluster: ClusterId, name: &str) -> usize {
        let of_cluster = |node: &NodeKey| node.role == Role::Datanode && node.cluster == cluster;
        let counts = |node: &Node| !node.is_dead() && serves(node.labels.keyspaces(), name);
        let (mut dedicated, mut nodes) = (DedicatedStorages::new(name), Vec::new());
        for entry in self.nodes.iter().filter(|entry| of_cluster(entry.key()) && counts(entry)) {
            dedicated.add_node(entry.labels.keyspaces(), entry.storage.id());
            nodes.push((Arc::clone(entry.storage.id()), entry.storage.info().is_bucket));
        }
        let admitted = nodes.iter().filter(|(storage, _)| dedicated.admits(storage));
        let buckets: Vec<bool> = admitted.map(|(_, is_bucket)| *is_bucket).collect();
        let per_node = regions_per_node(!buckets.is_empty() && !buckets.contains(&false));
        buckets.len().max(1).saturating_mul(per_node).min(metasrv_core::keyspace::MAX_INITIAL_REGIONS)
    }

    async fn write_keyspace(
        &self,
        known: &mut KeyspaceRecords,
        name: &str,
        record: &KeyspaceRecord,
        history_event: Option<StoredEvent>,
    ) -> Result<(), CommitError> {
        let key = self.term.keys().keyspace(name);
        let expected_mod_revision = known.get(name).map_or(0, |held| held.revision);
        let mut writes =
            vec![Write { change: Change::Put { key, value: record::encode(record) }, expected_mod_revision }];
        writes.extend(self.term.writer.timeline_entry(history_event.into_iter().collect()));
        let revision = self.term.writer.commit(writes).await?;
        known.insert(name.to_owned(), Versioned { value: record.clone(), revision });
        self.refresh_cache(known);
        Ok(())
    }

    /// Drops all regions of a keyspace, then its record.
    async fn delete_keyspace(&self, known: &mut KeyspaceRecords, name: &str) -> Result<usize, KeyspaceError> {
        let Some(mut record) = known.get(name).map(|held| held.value.clone()) else { return Ok(0) };
        self.term.writer.record_incomplete_drop().await?;
        self.dropped.review();
        if Rule::DropFenceOutlivesLeader.is_enabled() {
            self.routes.fence_deleted_routes(&record.unfenced).await;
        }
        let regions = self.keyspace_regions(record.id);
        if let Some(epoch) = regions.iter().map(|(.., epoch)| drop_epoch(*epoch)).max() {
            // The state of the record already keeps the keyspace from being used again.
            let entry = Entry::KeyspaceDropped(record.id, epoch);
            self.routes
                .record_drops(regions.iter().map(|(node, region, _)| (*node, *region, entry.clone())))
                .await;
        }
        let mut dropped = 0_usize;
        for _ in 0..MAX_DROP_ATTEMPTS {
            let regions = self.keyspace_regions(record.id);
            if regions.is_empty() {
                let change = Change::Delete { key: self.term.keys().keyspace(name) };
                let expected_mod_revision = known.get(name).map_or(0, |held| held.revision);
                self.term.writer.commit(vec![Write { change, expected_mod_revision }]).await?;
                known.remove(name);
                self.nodes.release_keyspace(record.id);
                self.refresh_cache(known);
                return Ok(dropped);
            }
            for chunk in regions.chunks(self.term.writer.batch_size()) {
                record.unfenced = self.routes.routes_to_fence(chunk);
                if !record.unfenced.is_empty() {
                    self.write_keyspace(known, name, &record, None).await?;
                }
                match self.routes.drop_regions(chunk, &format!("keyspace {name} was dropped")).await {
                    Ok(writers) => {
                        self.dropped.add(name, record.id, writers);
                        dropped = dropped.saturating_add(chunk.len());
                    }
                    // The store refused the size, so start another pass with smaller batches.
                    Err(_) if chunk.len() > self.term.writer.batch_size() => break,
                    Err(RelocateError::Commit(error)) if !matches!(error, CommitError::Conflict { .. }) => {
                        return Err(error.into());
                    }
                    // A route changed concurrently. The node table is up to date again, so start another
                    // pass.
                    Err(_) => break,
                }
            }
        }
        Err(KeyspaceError::Busy)
    }

    /// Returns the regions of a keyspace, with their nodes and epochs.
    fn keyspace_regions(&self, keyspace: u64) -> Vec<(NodeKey, RegionId, Epoch)> {
        let mut found = Vec::new();
        for entry in self.nodes.iter() {
            let in_keyspace = entry
                .regions
                .iter()
                .filter(|(_, region)| region.range().is_some_and(|range| range.keyspace_id() == keyspace));
            found.extend(in_keyspace.map(|(id, region)| (*entry.key(), *id, region.epoch)));
        }
        found
    }

    /// Returns the message for an unknown keyspace.
    pub fn keyspace_not_found(&self, name: &str) -> String {
        unknown_name("keyspace", name, self.ready_keyspaces().values().map(|keyspace| &keyspace.name))
    }

    /// Returns a region of the keyspace that matches the predicate, or `None`. Scans all regions.
    ///
    /// # Errors
    /// [`KeyspaceNotFound`] if no region belongs to the keyspace.
    pub fn find_range_region(
        &self,
        keyspace: &str,
        predicate: impl Fn(RegionId, &PackedRange) -> bool,
    ) -> Result<Option<RangeRegion>, KeyspaceNotFound> {
        let mut is_there = false;
        for entry in self.nodes.iter() {
            for (id, region) in entry.regions.iter() {
                let in_keyspace = region.group().is_some_and(|group| **group == *keyspace);
                let Some(range) = region.range().filter(|_| in_keyspace) else { continue };
                is_there = true;
                if predicate(*id, range) {
                    let (node, range) = (*entry.key(), range.unpack());
                    return Ok(Some(RangeRegion { node, region: *id, epoch: region.epoch, range }));
                }
            }
        }
        if is_there { Ok(None) } else { Err(KeyspaceNotFound(self.keyspace_not_found(keyspace))) }
    }
}

fn list_ready(records: &KeyspaceRecords) -> Arc<BTreeMap<u64, KnownKeyspace>> {
    let whole = records.iter().filter(|(_, held)| held.value.state() == KeyspaceState::Ready);
    let known = |(name, held): (&String, &Versioned<KeyspaceRecord>)| {
        let settings = settings_with_defaults(held.value.settings.as_ref());
        (held.value.id, KnownKeyspace { name: name.clone(), settings })
    };
    Arc::new(whole.map(known).collect())
}
