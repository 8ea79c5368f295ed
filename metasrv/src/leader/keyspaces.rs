//! Keyspaces are created and dropped: each is a record, and regions whose routes have its ranges.
//!
//! | its record says | a later leader |
//! | --- | --- |
//! | creating: not all of its regions are there | takes it away |
//! | ready | |
//! | dropping: its regions go, a transaction of them after another | goes on with that |
//!
//! One keyspace is created or dropped at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Epoch, NodeKey, RegionId, Role};
use metasrv_core::keyspace::{even_bounds, ranges};
use metasrv_core::placement::{is_allowed, serves};
use metasrv_proto::admin::{
    ConfigureKeyspaceRequest, KeyRange, Keyspace, KeyspaceRecord, KeyspaceSettings, KeyspaceState,
    StoredEvent,
};
use tokio::sync::Mutex;

use super::regions::{CreateError, Wanted};
use super::{Leader, MOST_FORGOTTEN, Node, RelocateError};
use crate::clock::wall_clock_ms;
use crate::mailbox::Pushers;
use crate::schema::event;
use crate::schema::keyspace::{on_wire, settings};
use crate::schema::record::{self, Versioned};
use crate::schema::region::Region;
use crate::store::Change;
use crate::store::fenced::{CommitError, Write};
use crate::words::{listed, unknown_zones};

/// Keyspaces of one installation.
const MOST: usize = 1_000;

/// Regions of all keyspaces together: so many were measured.
const MOST_RANGES: usize = 1_000_000;

/// Regions of a hash keyspace for each datanode, where nobody says how many: enough that few of them even out loads.
const FOR_EACH_NODE: usize = 16;

/// What could not be taken away is tried again after so long.
const AGAIN: Duration = Duration::from_secs(1);

/// Times that regions are looked for again, because something else has changed their routes.
const TRIES: usize = 100;

type Records = BTreeMap<String, Versioned<KeyspaceRecord>>;

/// The keyspaces, as their records say.
pub struct Keyspaces {
    /// Held as long as one is created, changed or dropped.
    records: Mutex<Records>,
    /// Those that are whole, by their ids, for whoever does not wait.
    whole: RwLock<Arc<BTreeMap<u64, Known>>>,
    are_there: AtomicBool,
}

/// A keyspace that is whole.
#[derive(Clone, PartialEq, Debug)]
pub struct Known {
    /// Its name.
    pub name: String,
    /// With the defaults filled in.
    pub settings: KeyspaceSettings,
}

impl Keyspaces {
    /// As earlier terms left them.
    pub fn inherited(records: Records) -> Keyspaces {
        let keyspaces = Keyspaces {
            records: Mutex::default(),
            whole: RwLock::default(),
            are_there: AtomicBool::default(),
        };
        keyspaces.changed(&records);
        Keyspaces { records: Mutex::new(records), ..keyspaces }
    }

    /// Whether there is any, whole or not.
    pub fn are_there(&self) -> bool {
        self.are_there.load(Ordering::Relaxed)
    }

    fn changed(&self, records: &Records) {
        let whole = records.iter().filter(|(_, held)| held.value.state() == KeyspaceState::Ready);
        let known = |(name, held): (&String, &Versioned<KeyspaceRecord>)| {
            let settings = settings(held.value.settings.as_ref());
            (held.value.id, Known { name: name.clone(), settings })
        };
        let whole = Arc::new(whole.map(known).collect());
        *self.whole.write().unwrap_or_else(PoisonError::into_inner) = whole;
        self.are_there.store(!records.is_empty(), Ordering::Relaxed);
    }
}

/// A keyspace to be created, whose name and bounds are checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewKeyspace {
    /// Its name.
    pub name: String,
    /// Whether its ranges are of hashes, and of how many regions; 0: so many as is usual. `None`: they are of keys.
    pub hashed: Option<usize>,
    /// The first keys of all regions but the first, where it is not of hashes.
    pub bounds: Vec<Vec<u8>>,
    /// Where its datanodes are.
    pub cluster: ClusterId,
    /// How its regions are split, moved and merged by load.
    pub settings: Option<KeyspaceSettings>,
    /// Why, for people.
    pub reason: String,
}

/// Why a keyspace was not created, or not dropped.
#[derive(Debug, thiserror::Error)]
pub enum KeyspaceError {
    /// There is one of this name.
    #[error("there is a keyspace {0} already")]
    Taken(String),
    /// There is none.
    #[error("there is no keyspace {0}")]
    Missing(String),
    /// No more are allowed.
    #[error("there are {MOST} keyspaces, and no more are allowed")]
    TooMany,
    /// Nor more regions.
    #[error(
        "keyspaces may have {MOST_RANGES} regions together, and have {0}: merge some, or drop a keyspace"
    )]
    TooManyRegions(usize),
    /// Its regions were not created.
    #[error(transparent)]
    Regions(#[from] CreateError),
    /// The store refused, or the term is over.
    #[error(transparent)]
    Store(#[from] CommitError),
    /// Its regions move all the time.
    #[error("the routes of its regions were changed by something else again and again; try once more")]
    Busy,
}

impl Leader {
    /// Creates a keyspace with all of its regions. What is made before an error is taken away again, now or by a later leader. Returns the
    /// regions by node, which are to be told to open them.
    ///
    /// # Errors
    /// [`KeyspaceError`].
    pub async fn create_keyspace(
        &self,
        pushers: &Pushers,
        new: NewKeyspace,
    ) -> Result<(Keyspace, BTreeMap<NodeKey, Vec<Reported>>), KeyspaceError> {
        let NewKeyspace { name, hashed, bounds, cluster, settings, reason } = new;
        let mut known = self.keyspaces.records.lock().await;
        if known.contains_key(&name) {
            return Err(KeyspaceError::Taken(name));
        }
        if known.len() >= MOST {
            return Err(KeyspaceError::TooMany);
        }
        let bounds = match hashed {
            None => bounds,
            Some(regions) => {
                even_bounds(if regions == 0 { self.usual_regions(cluster, &name) } else { regions })
                    .unwrap_or_default()
            }
        };
        let id = self.writer.new_id();
        let range = |(start, end)| KeyRange { keyspace_id: id, start, end, hashed: hashed.is_some() };
        let ranges: Vec<KeyRange> = ranges(&bounds).into_iter().map(range).collect();
        self.has_room_for(ranges.len())?;
        let zones = settings.as_ref().map(|settings| settings.zones.clone()).unwrap_or_default();
        let wanted = Wanted {
            cluster,
            on: None,
            count: ranges.len(),
            group: &name,
            reason: &reason,
            ranges: &ranges,
            zones: &zones,
        };
        // Where no datanode can have them, nothing is written.
        self.expect_nodes(pushers, &wanted).await;
        self.place(pushers, &wanted).await.map_err(|error| {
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
            term: self.term().0,
            settings,
        };
        self.keep_keyspace(&mut known, &name, &record, None).await?;
        let created = match self.create_regions(pushers, &wanted).await {
            Ok(created) => {
                record.set_state(KeyspaceState::Ready);
                let told = event::keyspace_created(cluster, &name, ranges.len(), &record.reason);
                let kept = self.keep_keyspace(&mut known, &name, &record, Some(told)).await;
                kept.map(|()| created).map_err(KeyspaceError::from)
            }
            Err(error) => Err(error.into()),
        };
        match created {
            Ok(created) => Ok((on_wire(&name, &record, ranges.len()), created)),
            Err(error) => {
                if let Err(left) = self.take_keyspace_away(&mut known, &name).await {
                    tracing::warn!(keyspace = name, %left, "what was made of a keyspace stays until it is dropped, or another replica leads");
                }
                Err(error)
            }
        }
    }

    /// Returns warnings about the placement of a keyspace: zones that no datanode has, and datanodes with different storages that all
    /// may get its regions.
    pub fn keyspace_warnings(&self, name: &str) -> Vec<String> {
        let keyspaces = self.whole_keyspaces();
        let Some((id, keyspace)) = keyspaces.iter().find(|(_, keyspace)| keyspace.name == name) else {
            return Vec::new();
        };
        let Some((NodeKey { cluster, .. }, ..)) = self.regions_of(*id).first().copied() else {
            return Vec::new();
        };
        let zones = &keyspace.settings.zones;
        let mut storages: BTreeMap<Arc<str>, BTreeSet<u64>> = BTreeMap::new();
        for entry in self.nodes.iter().filter(|entry| entry.key().cluster == cluster && !entry.is_dead()) {
            let may_get =
                entry.takes_ranges && serves(&entry.keyspaces, name) && is_allowed(zones, &entry.zone);
            if may_get && !entry.storage.is_empty() {
                storages.entry(Arc::clone(&entry.storage)).or_default().insert(entry.key().id.0);
            }
        }
        let spans = (storages.len() > 1).then(|| {
            let each = storages.iter().map(|(storage, nodes)| format!("{storage} (datanode {})", listed(nodes)));
            format!(
                "datanodes with {} different storages may get regions of keyspace {name}: {}. A region never leaves its storage. If \
                 these are different services, start each datanode with the keyspaces that it serves (datanode run --keyspaces), then \
                 drop the keyspace and create it again before you write to it",
                storages.len(),
                listed(each)
            )
        });
        self.zone_warning(cluster, zones).into_iter().chain(spans).collect()
    }

    fn zone_warning(&self, cluster: ClusterId, zones: &[String]) -> Option<String> {
        let datanodes = self
            .nodes
            .iter()
            .filter(|entry| entry.key().role == Role::Datanode && entry.key().cluster == cluster);
        unknown_zones(zones, datanodes.filter(|entry| !entry.has_left()).map(|entry| entry.zone.clone()))
    }

    /// The keyspaces that are whole, by their ids.
    pub fn whole_keyspaces(&self) -> Arc<BTreeMap<u64, Known>> {
        Arc::clone(&self.keyspaces.whole.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// The zones that the keyspace of a region allows. Empty: any.
    pub fn zones_of(&self, region: &Region) -> Vec<String> {
        let zones = |id| Some(self.whole_keyspaces().get(&id)?.settings.zones.clone());
        region.range().and_then(|range| zones(range.keyspace_id())).unwrap_or_default()
    }

    /// Whether keyspaces may have so many more regions.
    ///
    /// # Errors
    /// [`KeyspaceError::TooManyRegions`].
    pub fn has_room_for(&self, more: usize) -> Result<(), KeyspaceError> {
        let room = MOST_RANGES.saturating_sub(more);
        if self.nodes.iter().map(|entry| entry.regions.len()).sum::<usize>() <= room {
            return Ok(());
        }
        let ranges =
            self.nodes.iter().map(|entry| entry.regions.values().filter_map(Region::range).count()).sum();
        if ranges <= room { Ok(()) } else { Err(KeyspaceError::TooManyRegions(ranges)) }
    }

    /// Changes settings of a keyspace; those that are not named stay.
    ///
    /// # Errors
    /// [`KeyspaceError`].
    pub async fn configure_keyspace(
        &self,
        change: &ConfigureKeyspaceRequest,
    ) -> Result<Keyspace, KeyspaceError> {
        let name = &change.name;
        let mut known = self.keyspaces.records.lock().await;
        let held = known.get(name).filter(|held| held.value.state() == KeyspaceState::Ready);
        let mut record = held.map(|held| held.value.clone()).ok_or(KeyspaceError::Missing(name.clone()))?;
        let before = settings(record.settings.as_ref());
        let after = settings(Some(&KeyspaceSettings {
            auto: change.auto.unwrap_or(before.auto),
            weight: change.weight.unwrap_or(before.weight),
            max_bytes: change.max_bytes.unwrap_or(before.max_bytes),
            zones: change.zones.as_ref().map_or(&before.zones, |zones| &zones.names).clone(),
        }));
        if after != before {
            record.settings = Some(after.clone());
            record.term = self.term().0;
            let told = event::keyspace_changed(name, &after, &change.reason);
            self.keep_keyspace(&mut known, name, &record, Some(told)).await?;
        }
        Ok(on_wire(name, &record, self.regions_of(record.id).len()))
    }

    /// Drops a keyspace and its regions; says how many those were. Where that ends half way, the rest goes with the next call, or with the next
    /// leader.
    ///
    /// # Errors
    /// [`KeyspaceError`].
    pub async fn drop_keyspace(&self, name: &str, reason: &str) -> Result<usize, KeyspaceError> {
        let mut known = self.keyspaces.records.lock().await;
        let mut record =
            known.get(name).map(|held| held.value.clone()).ok_or(KeyspaceError::Missing(name.to_owned()))?;
        record.set_state(KeyspaceState::Dropping);
        self.keep_keyspace(&mut known, name, &record, Some(event::keyspace_dropped(name, reason))).await?;
        self.take_keyspace_away(&mut known, name).await
    }

    /// Takes away what earlier terms have not finished.
    pub(super) async fn finish_keyspaces(&self) {
        loop {
            let mut known = self.keyspaces.records.lock().await;
            let is_left = |held: &Versioned<KeyspaceRecord>| held.value.state() != KeyspaceState::Ready;
            let left: Vec<String> =
                known.iter().filter(|(_, held)| is_left(held)).map(|(name, _)| name.clone()).collect();
            let mut is_done = true;
            for name in left {
                match self.take_keyspace_away(&mut known, &name).await {
                    Ok(regions) => {
                        tracing::info!(keyspace = name, regions, "what was left of a keyspace is gone");
                    }
                    Err(error) => {
                        tracing::warn!(keyspace = name, %error, "what is left of a keyspace cannot be taken away yet");
                        is_done = false;
                    }
                }
            }
            drop(known);
            if is_done {
                return;
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    fn usual_regions(&self, cluster: ClusterId, name: &str) -> usize {
        let of_cluster = |node: &NodeKey| node.role == Role::Datanode && node.cluster == cluster;
        let counts = |node: &Node| !node.is_dead() && serves(&node.keyspaces, name);
        let nodes = self.nodes.iter().filter(|entry| of_cluster(entry.key()) && counts(entry)).count();
        nodes.max(1).saturating_mul(FOR_EACH_NODE).min(metasrv_core::keyspace::MOST_REGIONS)
    }

    async fn keep_keyspace(
        &self,
        known: &mut Records,
        name: &str,
        record: &KeyspaceRecord,
        told: Option<StoredEvent>,
    ) -> Result<(), CommitError> {
        let key = self.writer.keys.keyspace(name);
        let expected_mod_revision = known.get(name).map_or(0, |held| held.revision);
        let mut writes =
            vec![Write { change: Change::Put { key, value: record::encode(record) }, expected_mod_revision }];
        writes.extend(self.writer.timeline_entry(told.into_iter().collect()));
        let revision = self.writer.commit(writes).await?;
        known.insert(name.to_owned(), Versioned { value: record.clone(), revision });
        self.keyspaces.changed(known);
        Ok(())
    }

    /// Drops all regions of a keyspace, then its record.
    async fn take_keyspace_away(&self, known: &mut Records, name: &str) -> Result<usize, KeyspaceError> {
        let Some(Versioned { value: record, revision }) = known.get(name).cloned() else { return Ok(0) };
        let mut dropped = 0_usize;
        for _ in 0..TRIES {
            let regions = self.regions_of(record.id);
            if regions.is_empty() {
                let change = Change::Delete { key: self.writer.keys.keyspace(name) };
                self.writer.commit(vec![Write { change, expected_mod_revision: revision }]).await?;
                known.remove(name);
                self.keyspaces.changed(known);
                return Ok(dropped);
            }
            for chunk in regions.chunks(MOST_FORGOTTEN) {
                match self.drop_regions(chunk, &format!("keyspace {name} was dropped")).await {
                    Ok(()) => dropped = dropped.saturating_add(chunk.len()),
                    Err(RelocateError::Commit(error)) if !matches!(error, CommitError::Conflict { .. }) => {
                        return Err(error.into());
                    }
                    // What is there now is known by now.
                    Err(_) => break,
                }
            }
        }
        Err(KeyspaceError::Busy)
    }

    /// The regions of a keyspace, with their nodes and epochs.
    fn regions_of(&self, keyspace: u64) -> Vec<(NodeKey, RegionId, Epoch)> {
        let mut found = Vec::new();
        for entry in self.nodes.iter() {
            let of_it = entry
                .regions
                .iter()
                .filter(|(_, region)| region.range().is_some_and(|range| range.keyspace_id() == keyspace));
            found.extend(of_it.map(|(id, region)| (*entry.key(), *id, region.epoch)));
        }
        found
    }
}
