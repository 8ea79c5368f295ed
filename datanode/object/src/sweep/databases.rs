//! Deletes the databases that no record names or can ever name, and that no other database reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use chrono::TimeDelta;
use datanode::{Epoch, RegionId};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _};
use slatedb::VersionedManifest;
use slatedb::manifest::ExternalDb;

use super::marks::Marks;
use super::{CONCURRENCY, Records, STEP_TIMEOUT, SweepReport, list_objects, unless_full};
use crate::engine;
use crate::error::Error;
use crate::node::Node;

/// A clone pins its ancestors just before its own manifest names the pins. An older pin that no manifest names is a leftover.
const CLONE_TIME: TimeDelta = TimeDelta::hours(1);

/// The engine reads this object after each write of a manifest, and fails if it is empty.
const BOUNDARY: &str = "gc/manifest.boundary";

struct Database {
    region: RegionId,
    path: String,
    /// Without the empty ones.
    objects: Vec<ObjectMeta>,
    /// `Err` if the manifest is damaged.
    manifest: Result<Option<VersionedManifest>, Error>,
}

impl Database {
    fn bytes(&self) -> u64 {
        self.objects.iter().map(|object| object.size).sum()
    }

    fn parents(&self) -> impl Iterator<Item = &ExternalDb> {
        self.manifest.iter().flatten().flat_map(VersionedManifest::external_dbs)
    }
}

/// Returns the regions that still have data.
pub(super) async fn sweep(
    node: &Node,
    (records, damaged): (&Records, &BTreeMap<RegionId, String>),
    marks: &mut Marks,
    (keep, delete): (Duration, bool),
    report: &mut SweepReport,
) -> Result<BTreeSet<RegionId>, Error> {
    let mut all = list_databases(node, records.keys().chain(damaged.keys()).copied().collect()).await?;
    all.retain(|path, _| !marks.is_database_finished(path));
    let is_unnamed = |(path, region): &(&String, &RegionId)| {
        records.get(region).map(|stored| &stored.record).is_some_and(|record| {
            // A database of the record's own epoch may be about to be entered.
            let is_final = |(_, epoch): (RegionId, Epoch)| {
                epoch.0 < record.epoch || (record.deleted && epoch.0 == record.epoch)
            };
            record.databases().all(|named| named != *path) && engine::parse_path(path).is_some_and(is_final)
        })
    };
    let unnamed: Vec<_> =
        all.iter().filter(is_unnamed).map(|(path, region)| (*region, path.clone())).collect();
    let read = |(region, path)| read_database(node, region, path);
    let unnamed: Vec<Database> = stream::iter(unnamed).map(read).buffered(CONCURRENCY).try_collect().await?;
    let mut due = Vec::new();
    for database in unnamed {
        let is_deleted = records.get(&database.region).is_some_and(|stored| stored.record.deleted);
        if is_deleted
            || database.objects.is_empty()
            || marks.is_due(&database.path, 0, &database.objects, keep)
        {
            due.push(database);
        } else if !report.kept.iter().any(|(region, _)| *region == database.region) {
            report.marked_bytes += database.bytes();
        }
    }
    let mut readers = Readers::default();
    // A child pins its ancestors with checkpoints, so children go first.
    loop {
        let free: Vec<Database> = due.extract_if(.., |database| readers.is_free(node, database)).collect();
        if free.is_empty() && !readers.look_closer(node, &due, &all).await? {
            return Ok(all.into_values().collect());
        }
        for database in free {
            if delete && report.tolerate(node, delete_database(node, &database).await)?.is_none() {
                continue;
            }
            readers.forget(&database);
            marks.finish_database(&database.path);
            all.remove(&database.path);
            report
                .databases
                .extend(Some((database.path.clone(), database.bytes())).filter(|(_, bytes)| *bytes > 0));
        }
    }
}

async fn list_databases(node: &Node, regions: Vec<RegionId>) -> Result<BTreeMap<String, RegionId>, Error> {
    let list = |region: RegionId| async move {
        let paths = engine::list_databases(node.bucket(), region).await?;
        Ok::<_, Error>(paths.into_iter().map(|path| (path, region)).collect::<Vec<_>>())
    };
    let listed: Vec<_> = stream::iter(regions).map(list).buffer_unordered(CONCURRENCY).try_collect().await?;
    Ok(listed.into_iter().flatten().collect())
}

async fn read_database(node: &Node, region: RegionId, path: String) -> Result<Database, Error> {
    let mut objects = list_objects(node, &path).await?;
    let is_half_deleted =
        objects.iter().any(|object| object.size == 0 && object.location.as_ref().ends_with(BOUNDARY));
    objects.retain(|object| object.size > 0);
    let manifest = if is_half_deleted || objects.is_empty() {
        Ok(None)
    } else {
        read_manifest(node, region, &path).await?
    };
    Ok(Database { region, path, objects, manifest })
}

/// The inner error is that of a damaged manifest.
async fn read_manifest(
    node: &Node,
    region: RegionId,
    path: &str,
) -> Result<Result<Option<VersionedManifest>, Error>, Error> {
    match node.within(STEP_TIMEOUT, "reading a manifest", node.engines.manifest(region, path)).await {
        Err(error @ Error::Unavailable(_))
            if node.bucket().health().failure() != node.bucket().health().full() =>
        {
            Err(error)
        }
        manifest => Ok(manifest),
    }
}

/// Finds out whether other databases read the tables of one.
#[derive(Default)]
struct Readers {
    /// The pins of the databases that this sweep has deleted.
    released: BTreeSet<String>,
    has_looked: bool,
    /// The ancestors of each database. `None` unless all manifests were read.
    parents: Option<BTreeMap<String, Vec<ExternalDb>>>,
}

impl Readers {
    fn is_free(&self, node: &Node, database: &Database) -> bool {
        let has_no_reader = |is_reader: &dyn Fn(&ExternalDb) -> bool| {
            self.parents.as_ref().is_some_and(|parents| !parents.values().flatten().any(is_reader))
        };
        let Ok(manifest) = &database.manifest else {
            return has_no_reader(&|parent| parent.path.as_ref() == database.path);
        };
        manifest.iter().flat_map(VersionedManifest::checkpoints).all(|pin| {
            pin.expire_time.is_some()
                || self.released.contains(&pin.id.to_string())
                || (is_old(node, pin) && has_no_reader(&|parent| parent.final_checkpoint_id == Some(pin.id)))
        })
    }

    fn forget(&mut self, database: &Database) {
        self.released
            .extend(database.parents().filter_map(|parent| Some(parent.final_checkpoint_id?.to_string())));
        self.parents.iter_mut().for_each(|parents| drop(parents.remove(&database.path)));
    }

    /// Reads all manifests once, if a database of `due` is damaged or has an old pin. Returns whether that can free one.
    async fn look_closer(
        &mut self,
        node: &Node,
        due: &[Database],
        all: &BTreeMap<String, RegionId>,
    ) -> Result<bool, Error> {
        let is_doubtful = |database: &Database| {
            let Ok(manifest) = &database.manifest else { return true };
            manifest
                .iter()
                .flat_map(VersionedManifest::checkpoints)
                .any(|pin| pin.expire_time.is_none() && is_old(node, pin))
        };
        if !due.iter().any(is_doubtful) || std::mem::replace(&mut self.has_looked, true) {
            return Ok(false);
        }
        let mut parents: BTreeMap<String, Vec<ExternalDb>> = due
            .iter()
            .map(|database| (database.path.clone(), database.parents().cloned().collect()))
            .collect();
        let others: Vec<_> = all
            .iter()
            .filter(|(path, _)| !parents.contains_key(*path))
            .map(|(path, id)| (path.clone(), *id))
            .collect();
        let read = |(path, region): (String, RegionId)| async move {
            read_manifest(node, region, &path).await.map(|it| (path, it))
        };
        let others: Vec<_> =
            stream::iter(others).map(read).buffer_unordered(CONCURRENCY).try_collect().await?;
        for (path, manifest) in others {
            let Ok(manifest) = manifest else { return Ok(false) };
            parents
                .insert(path, manifest.iter().flat_map(VersionedManifest::external_dbs).cloned().collect());
        }
        self.parents = Some(parents);
        Ok(true)
    }
}

fn is_old(node: &Node, pin: &slatedb::Checkpoint) -> bool {
    node.engines.clock.now() - pin.create_time > CLONE_TIME
}

/// Deletes everything but the fences, and releases the ancestors.
async fn delete_database(node: &Node, database: &Database) -> Result<(), Error> {
    let Database { region, path, .. } = database;
    // The release of a child's pin has added a manifest.
    let mut objects = list_objects(node, path).await?;
    objects.retain(|object| object.size > 0);
    let in_folder = |folder: &str| -> Vec<Path> {
        let paths = objects.iter().map(|object| object.location.clone());
        paths.filter(|object| object.as_ref().starts_with(&format!("{path}/{folder}/"))).collect()
    };
    if objects.is_empty() {
        return Ok(());
    }
    // The tables go first, which makes room for the writes below.
    delete_objects(node, [in_folder("compacted"), in_folder("compactions")].concat()).await?;
    for parent in database.parents() {
        if let Some(pin) = parent.final_checkpoint_id
            && read_manifest(node, *region, parent.path.as_ref())
                .await?
                .is_ok_and(|manifest| manifest.is_some())
        {
            let admin = node.engines.admin(parent.path.as_ref());
            let release = async {
                admin.delete_checkpoint(pin).await.map_err(|error| Error::from_engine(*region, &error))
            };
            unless_full(node, "releasing an ancestor", release).await?;
        }
    }
    // A process that was paused inside its open would otherwise succeed in writing the next manifest.
    let boundary = Path::from(format!("{path}/{BOUNDARY}"));
    let close = async { Ok(node.bucket().put(&boundary, "".into()).await?) };
    let is_closed = unless_full(node, "closing a database", close).await?.is_some();
    // An interrupted sweep must leave neither an older manifest as the newest, nor a manifest without its log.
    let mut manifests = in_folder("manifest");
    manifests.sort();
    let newest = Vec::from_iter(manifests.pop());
    let mut rest = [in_folder("wal"), in_folder("gc")].concat();
    rest.retain(|object| !is_closed || *object != boundary);
    for paths in [manifests, newest, rest] {
        delete_objects(node, paths).await?;
    }
    Ok(())
}

async fn delete_objects(node: &Node, paths: Vec<Path>) -> Result<(), Error> {
    Ok(node
        .bucket()
        .delete_stream(stream::iter(paths).map(Ok).boxed())
        .try_for_each(|_| async { Ok(()) })
        .await?)
}
