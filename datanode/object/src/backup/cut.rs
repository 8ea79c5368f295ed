//! Finds objects from which a storage can be opened again, without stopping its writers.
//!
//! A region's cut is its record, and for each database the newest manifest, the tables in it, and the log objects after it. The cut has
//! all writes that were acknowledged before it was read. It is valid if the record has the same [shape](shape) afterwards.
//!
//! Splits and merges move keys between regions. So the records of a keyspace are listed again until no shape differs between two
//! listings. All its shapes are then from one moment, and each key is in one of the cuts. Moves and failovers change no shape.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use datanode::{Epoch, RegionId};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;
use slatedb::{PathResolver, VersionedManifest};

use super::audit::Damage;
use super::transfer::{CONCURRENT_OBJECTS, persist};
use crate::bucket::Bucket;
use crate::clock::EngineClock;
use crate::compaction::is_outdated;
use crate::engine::{Engines, Tail};
use crate::error::Error;
use crate::options::Options;
use crate::record::Record;
use crate::usage::{self, Usage};
use crate::{catalog, engine, identity, records};

/// Listings of the records, after which a keyspace that keeps changing ends the backup.
const MAX_ROUNDS: usize = 1_000;

/// The time limit for reading one manifest, which the engine would retry for ever.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// An object to copy.
#[derive(Clone)]
pub(super) struct Wanted {
    /// A region that needs the object.
    pub region: RegionId,
    pub path: String,
    /// See [`Entry::tag`](super::index::Entry::tag).
    pub tag: u64,
}

/// The content of a backup.
#[derive(Default)]
pub(super) struct Plan {
    pub objects: Vec<Wanted>,
    /// The records and the fences by path.
    pub texts: BTreeMap<String, String>,
    /// The intact records, as they are in `texts`.
    pub records: BTreeMap<RegionId, Record>,
    /// The catalog, as it was after the records were read.
    pub catalog: Vec<String>,
    pub stray_pins: BTreeMap<String, Vec<String>>,
    pub regions: u64,
    pub outdated_tables: u64,
    /// The regions that cannot be read, each with the reason.
    pub damage: Damage,
}

impl Plan {
    fn add_record(&mut self, id: RegionId, record: Record) -> Result<(), Error> {
        let text = String::from_utf8_lossy(&identity::serialize(&record)?).into_owned();
        self.texts.insert(records::path(id).to_string(), text);
        self.records.insert(id, record);
        Ok(())
    }
}

/// The regions whose records must be from one moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Keyspace(u64),
    Single(RegionId),
}

fn group_of(id: RegionId, record: Option<&Record>) -> Group {
    record.and_then(Record::range).map_or(Group::Single(id), |range| Group::Keyspace(range.keyspace))
}

/// Returns the part of a record that says where the region's keys are. Each open changes the other fields.
fn shape(record: &Record) -> Record {
    let mut shape = Record { nonce: 0, epoch: 0, owner: None, claim: 0, ..record.clone() };
    shape.ranges.last_mut().into_iter().for_each(|range| range.epoch = 0);
    shape
}

#[derive(Default)]
struct DatabaseCut {
    objects: Vec<Wanted>,
    fences: Vec<String>,
    outdated_tables: u64,
    /// The ids of the checkpoints by which clones keep this database's tables.
    pins: Vec<String>,
    /// The ancestors, each with this database's pin.
    parents: Vec<(String, String)>,
}

struct RegionCut {
    /// The version of the record in the last listing. `None` if the cut must be read again.
    listed: Option<u64>,
    /// The record from before the databases were read, so that it never claims a newer state than they have. `None` if it is damaged.
    record: Option<Record>,
    databases: Result<BTreeMap<String, DatabaseCut>, String>,
}

impl RegionCut {
    /// Returns whether the cut is whole, and of the same shape as `record`.
    fn fits(&self, record: &Record) -> bool {
        self.databases.is_ok() && self.record.as_ref().is_some_and(|own| shape(own) == shape(record))
    }
}

pub(super) struct Cuts {
    engines: Engines,
    skipped: BTreeSet<RegionId>,
    regions: BTreeMap<RegionId, RegionCut>,
    /// The groups whose shapes differed between the last two listings. `None` before the first listing.
    unsettled: Option<BTreeSet<Group>>,
    /// The pins that an ancestor has lacked once.
    doubted: BTreeSet<String>,
}

impl Cuts {
    pub fn new(bucket: Bucket, skipped: BTreeSet<RegionId>) -> Cuts {
        let engines =
            Engines::new(bucket, Arc::new(EngineClock::new(SystemTime::now().into())), &Options::default());
        Cuts { engines, skipped, regions: BTreeMap::new(), unsettled: None, doubted: BTreeSet::new() }
    }

    /// Cuts these regions again. If one has another shape now, the next plan also reads the changes of its keyspace.
    pub async fn renew(&mut self, regions: BTreeSet<RegionId>) -> Result<(), Error> {
        let (this, bucket) = (&*self, &self.engines.bucket);
        let load = |id| persist(bucket, move || records::load_intact(bucket, id));
        let cut = |id| async move {
            let old = this.regions.get(&id);
            let Some((old, record)) = old.zip(load(id).await?).filter(|(old, record)| old.fits(record))
            else {
                return Ok((id, None));
            };
            let databases = this.read_databases(id, &record).await?;
            let new = RegionCut { listed: old.listed, record: Some(record), databases };
            Ok::<_, Error>((id, load(id).await?.is_some_and(|after| new.fits(&after)).then_some(new)))
        };
        let cuts: Vec<_> =
            stream::iter(regions).map(cut).buffer_unordered(CONCURRENT_OBJECTS).try_collect().await?;
        for (id, new) in cuts {
            match (self.regions.get_mut(&id), new) {
                (Some(old), Some(new)) => *old = new,
                (Some(old), None) => {
                    old.listed = None;
                    self.unsettled.get_or_insert_default().insert(group_of(id, old.record.as_ref()));
                }
                (None, _) => {}
            }
        }
        Ok(())
    }

    /// Makes the next plan read the changes of these keyspaces, including their new regions.
    pub fn unsettle(&mut self, keyspaces: impl Iterator<Item = u64>) {
        self.unsettled.get_or_insert_default().extend(keyspaces.map(Group::Keyspace));
    }

    /// Returns the objects to copy, or `None` if some cuts must be read again.
    pub async fn plan(&mut self) -> Result<Option<Plan>, Error> {
        let bucket = self.engines.bucket.clone();
        for round in 0.. {
            match &self.unsettled {
                Some(unsettled) if unsettled.is_empty() => break,
                _ if round == MAX_ROUNDS => {
                    return Err(Error::Unavailable(
                        "the regions keep moving, splitting or merging. Try again later".to_owned(),
                    ));
                }
                _ => self.read_changes().await?,
            }
        }
        let (mut plan, databases) = self.select(persist(&bucket, || catalog::entries(&bucket)).await?)?;
        let mut ancestors = BTreeMap::new();
        let mut outdated = Vec::new();
        for (region, cut) in databases.values() {
            for (parent, pin) in &cut.parents {
                if !databases.contains_key(parent) && !ancestors.contains_key(parent) {
                    ancestors.insert(parent.clone(), (*region, self.read_ancestor(*region, parent).await?));
                }
                let known = ancestors.get(parent).map(|(region, cut)| (*region, cut));
                // Without the pin, the restored ancestor would delete tables that the clone reads.
                if let Some((owner, _)) =
                    known.or(databases.get(parent).copied()).filter(|(_, it)| !it.pins.contains(pin))
                {
                    outdated.push((pin.clone(), [*region, owner]));
                }
            }
        }
        let all = || {
            databases
                .iter()
                .map(|(path, (_, cut))| (path, *cut))
                .chain(ancestors.iter().map(|(path, (_, cut))| (path, cut)))
        };
        let held: BTreeSet<&String> =
            databases.values().flat_map(|(_, cut)| &cut.parents).map(|(_, pin)| pin).collect();
        for (path, cut) in all() {
            plan.objects.extend_from_slice(&cut.objects);
            plan.outdated_tables += cut.outdated_tables;
            plan.texts.extend(cut.fences.iter().map(|fence| (fence.clone(), String::new())));
            let stray: Vec<String> = cut.pins.iter().filter(|pin| !held.contains(pin)).cloned().collect();
            plan.stray_pins.extend((!stray.is_empty()).then(|| (path.clone(), stray)));
        }
        // A skipped region's database that a clone reads needs a record. Otherwise the restored storage would look damaged.
        for (region, epoch) in ancestors.keys().filter_map(|path| engine::parse_path(path)) {
            if self.skipped.contains(&region) {
                let empty = Record { layout: identity::LAYOUT, ..Record::default() };
                let mut record = plan.records.remove(&region).unwrap_or(empty);
                record.delete(epoch.next());
                plan.add_record(region, record)?;
            }
        }
        // If a second read still lacks the pin, the storage itself does.
        outdated.retain(|(pin, _)| self.doubted.insert(pin.clone()));
        self.renew(outdated.iter().flat_map(|(_, regions)| *regions).collect()).await?;
        Ok(outdated.is_empty().then_some(plan))
    }

    /// Lists the records once, and cuts the regions of the unsettled groups whose shape has changed.
    async fn read_changes(&mut self) -> Result<(), Error> {
        let bucket = &self.engines.bucket;
        let mut listed = persist(bucket, || records::list(bucket, RegionId(0))).await?;
        listed.retain(|id, _| !self.skipped.contains(id));
        let is_known = |id: &RegionId, object: &ObjectMeta| {
            self.regions.get(id).is_some_and(|it| it.listed == Some(records::tag(object)))
        };
        let ids: Vec<RegionId> =
            listed.iter().filter(|(id, object)| !is_known(id, object)).map(|(id, _)| *id).collect();
        let loaded = persist(bucket, || records::load_each(bucket, ids.clone())).await?;
        let mut changed = Vec::new();
        // A record that was deleted since the listing counts as not listed.
        for (id, stored) in
            loaded.into_iter().filter(|(_, it)| !it.as_ref().is_ok_and(|it| it.version.is_none()))
        {
            let record = stored.map(|stored| stored.record);
            let group = group_of(id, record.as_ref().ok());
            let old = self.regions.get_mut(&id).filter(|old| old.listed.is_some());
            if let Some(old) = old.filter(|old| record.as_ref().is_ok_and(|record| old.fits(record))) {
                old.listed = listed.get(&id).map(records::tag);
            } else if self.unsettled.as_ref().is_none_or(|unsettled| unsettled.contains(&group)) {
                // Any other group is settled, or is newer than the backup.
                changed.push((id, record, group));
            }
        }
        let unsettled = changed.iter().map(|(.., group)| *group).collect();
        let (this, listed) = (&*self, &listed);
        let cut = |(id, record, _): (RegionId, Result<Record, String>, _)| async move {
            let databases = match &record {
                Ok(record) => this.read_databases(id, record).await?,
                Err(why) => Err(why.clone()),
            };
            Ok::<_, Error>((
                id,
                RegionCut { listed: listed.get(&id).map(records::tag), record: record.ok(), databases },
            ))
        };
        let cuts: Vec<_> =
            stream::iter(changed).map(cut).buffer_unordered(CONCURRENT_OBJECTS).try_collect().await?;
        self.regions.extend(cuts);
        self.unsettled = Some(unsettled);
        Ok(())
    }

    /// Returns the records, and the databases of the regions that are neither dropped nor merged. The others are stored as deleted.
    #[expect(clippy::type_complexity, reason = "one caller")]
    fn select(
        &self,
        catalog: Vec<String>,
    ) -> Result<(Plan, BTreeMap<String, (RegionId, &DatabaseCut)>), Error> {
        let intact = || self.regions.iter().filter_map(|(id, cut)| Some((*id, cut.record.as_ref()?)));
        let usage = Usage::new(intact().map(|(_, record)| record), &catalog);
        let is_current = |(id, record): &(RegionId, &Record)| {
            !(record.deleted || usage.is_dropped(*id, record) || usage.is_replaced(record))
        };
        let sources = usage::sources(intact().filter(is_current).map(|(_, record)| record));
        let (mut plan, mut databases) = (Plan { catalog, ..Plan::default() }, BTreeMap::new());
        for (id, cut) in &self.regions {
            let is_needed =
                cut.record.as_ref().is_none_or(|record| is_current(&(*id, record)) || sources.contains(id));
            let mut record = cut.record.clone().unwrap_or_default();
            match &cut.databases {
                _ if !is_needed => record.delete(Epoch(record.epoch).next()),
                Ok(cuts) => databases.extend(cuts.iter().map(|(path, cut)| (path.clone(), (*id, cut)))),
                Err(why) => drop(plan.damage.insert(*id, why.clone())),
            }
            plan.regions += u64::from(is_needed && !record.deleted);
            if cut.record.is_some() {
                plan.add_record(*id, record)?;
            }
        }
        Ok((plan, databases))
    }

    /// The inner error names a missing or damaged object. That is no loss if the record has changed meanwhile.
    async fn read_databases(
        &self,
        id: RegionId,
        record: &Record,
    ) -> Result<Result<BTreeMap<String, DatabaseCut>, String>, Error> {
        let mut cuts = BTreeMap::new();
        for path in record.databases().filter(|path| !record.abandoned.contains(path)) {
            let Tail { manifest, logs, .. } = match self.within_limit(|| self.engines.tail(id, path)).await {
                Err(Error::Missing { why, .. }) => return Ok(Err(why)),
                tail => tail?,
            };
            let mut cut = self.read_manifests(id, path, &manifest).await?;
            let (fences, logs): (Vec<_>, Vec<_>) = logs.iter().partition(|log| log.size == 0);
            cut.fences = fences.iter().map(|fence| fence.location.to_string()).collect();
            cut.objects.extend(logs.iter().map(|log| Wanted {
                region: id,
                path: log.location.to_string(),
                tag: version_tag(log),
            }));
            let paths = PathResolver::new(path.as_str(), &manifest);
            let tables = manifest.all_sst_views().map(|table| paths.sst_path(&table.sst.id).to_string());
            cut.objects.extend(tables.map(|path| Wanted { region: id, path, tag: 0 }));
            cut.outdated_tables = manifest.all_sst_views().filter(|it| is_outdated(it)).count() as u64;
            let parents = manifest.external_dbs().iter();
            cut.parents = parents
                .filter_map(|it| Some((it.path.to_string(), it.final_checkpoint_id?.to_string())))
                .collect();
            cuts.insert(path.clone(), cut);
        }
        Ok(Ok(cuts))
    }

    /// Cuts a database that only its clones need. Their own cuts have the tables.
    async fn read_ancestor(&self, clone: RegionId, path: &str) -> Result<DatabaseCut, Error> {
        match self.within_limit(|| self.engines.manifest(clone, path)).await {
            Ok(Some(manifest)) => self.read_manifests(clone, path, &manifest).await,
            Ok(None) | Err(Error::Missing { .. }) => Ok(DatabaseCut::default()),
            Err(error) => Err(error),
        }
    }

    /// Starts a cut with a manifest and those of its checkpoints, which the engine's collector reads.
    async fn read_manifests(
        &self,
        region: RegionId,
        path: &str,
        manifest: &VersionedManifest,
    ) -> Result<DatabaseCut, Error> {
        let numbers: BTreeSet<u64> =
            manifest.checkpoints().iter().map(|pin| pin.manifest_id).chain([manifest.id()]).collect();
        let after = numbers.first().map_or(0, |first| first.saturating_sub(1));
        let listed = self.within_limit(|| self.engines.list_numbered(path, "manifest", after)).await?;
        let wanted = |number: u64| Wanted {
            region,
            path: format!("{path}/manifest/{number:020}.manifest"),
            tag: listed.get(&number).map_or(1, version_tag),
        };
        let pins = manifest
            .checkpoints()
            .iter()
            .filter(|pin| pin.expire_time.is_none())
            .map(|pin| pin.id.to_string());
        Ok(DatabaseCut {
            objects: numbers.into_iter().map(wanted).collect(),
            pins: pins.collect(),
            ..DatabaseCut::default()
        })
    }

    async fn within_limit<T, F: Future<Output = Result<T, Error>>>(
        &self,
        read: impl Fn() -> F,
    ) -> Result<T, Error> {
        let bucket = &self.engines.bucket;
        let too_long = |_| {
            Error::Unavailable(
                bucket.health().failure().unwrap_or_else(|| "the bucket is too slow".to_owned()),
            )
        };
        tokio::time::timeout(READ_TIMEOUT, persist(bucket, read)).await.map_err(too_long)?
    }
}

fn version_tag(object: &ObjectMeta) -> u64 {
    records::tag(object) | 1
}
