//! Backs up a storage while its datanodes write, and restores it.
//!
//! A backup only reads the storage. It notes the objects that each region needs at one moment, and copies those that the destination
//! lacks. If a collection or a sweep deletes one first, it looks at that region again. The index is written last, so a backup exists
//! only once it is whole, and has accounted for every database and for all keys of every keyspace.
//! `docs/reference/formats.md` describes the objects.

mod audit;
mod coverage;
mod cut;
mod destination;
mod index;
mod restore;
mod transfer;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use datanode::RegionId;
use futures_util::TryStreamExt as _;
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _, PutMode};

use self::audit::{Audit, Damage};
use self::coverage::Gap;
pub use self::coverage::Routes;
use self::cut::{Cuts, Plan};
use self::index::Index;
pub use self::restore::{restore, verify_backup};
use self::transfer::{Copier, persist, read, read_text};
use crate::bucket::Bucket;
use crate::error::Error;
use crate::file_store::LOCKS;
use crate::identity::{self, Identity, Marker};
use crate::location::Location;
use crate::{catalog, names};

/// Passes over the storage. Each one copies only what has changed since the last.
const MAX_PASSES: usize = 50;

/// The gaps of the keyspaces count as a loss once they have not changed for this time. The regions of a new keyspace get their records
/// one by one, each after two round trips.
const GAP_PATIENCE: Duration = Duration::from_secs(3);

/// The folders that a directory can have although it counts as empty.
const FILE_SYSTEM_FOLDERS: [&str; 2] = [LOCKS, "lost+found"];

/// A larger object `storage` is someone else's. Ours has about 120 bytes.
const MAX_IDENTITY_BYTES: u64 = 64 << 10;

/// The settings of a backup or a restore. Start from [`BackupOptions::default`].
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct BackupOptions {
    /// Called after each object.
    pub progress: Option<Arc<dyn Fn(BackupProgress) + Send + Sync>>,
    /// For a backup: damaged regions to leave out.
    pub without_regions: BTreeSet<RegionId>,
    /// For a backup: also read the objects that earlier backups have verified, and replace damaged ones.
    pub verify_all: bool,
    /// For a backup: metasrv's regions. Without them, a keyspace fails the backup if it has a region on another storage, or one that
    /// has never been opened.
    pub routes: Option<Routes>,
    /// For a restore: the name of the backup. By default the newest one is used, if it is complete.
    pub name: Option<String>,
}

impl fmt::Debug for BackupOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupOptions").field("name", &self.name).finish_non_exhaustive()
    }
}

/// How far a backup or a restore has come.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackupProgress {
    /// The objects that are done.
    pub objects: u64,
    /// The objects that are known so far. A backup finds more if the storage changes.
    pub total_objects: u64,
    /// The bytes that were written to the destination.
    pub copied_bytes: u64,
}

/// Describes a finished backup.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackupReport {
    /// The time at which the backup began, such as `20270131T020000.000Z`. It has all writes that were acknowledged before.
    pub name: String,
    /// The number of regions that it has.
    pub regions: u64,
    /// The damaged regions that it lacks.
    pub without_regions: Vec<RegionId>,
    /// Describes the other keys that it lacks. Only a backup of release 0.1.4 or older can have any.
    pub gaps: Vec<String>,
    /// The size of its data.
    pub bytes: u64,
    /// The bytes that this call wrote to the destination.
    pub copied_bytes: u64,
    /// After [`backup`], the id of the storage as its datanodes report it. Otherwise empty.
    pub storage_id: String,
    /// After [`backup`], the number of its tables that an earlier SlateDB release wrote, and that no datanode has rewritten yet.
    pub outdated_tables: u64,
    /// After [`restore`], the folder of the destination to which it has moved the leftovers of an erased storage.
    pub moved_to: Option<String>,
}

impl BackupReport {
    /// Describes what the backup lacks. Returns `None` if it is complete.
    pub fn lacking(&self) -> Option<String> {
        let regions = self.without_regions.iter().map(|region| format!("region {region}"));
        let parts: Vec<String> = regions.chain(self.gaps.iter().cloned()).collect();
        (!parts.is_empty()).then(|| parts.join(" and "))
    }
}

/// Backs up the storage at `source` to `destination`, which is empty or has earlier backups of the same storage.
///
/// # Errors
/// A bucket fails, the destination holds something else, or a region is damaged or missing. No backup was added then, and the next call
/// continues with the objects that were copied.
pub async fn backup(
    source: &Location,
    destination: &Location,
    options: &BackupOptions,
) -> Result<BackupReport, Error> {
    let name = index::new_name();
    let from = open_existing(source)?;
    let stored =
        persist(&from, || identity::load(&from)).await.and_then(|it| it.ok_or_else(identity::unused_prefix));
    let (stored, _) = stored.map_err(|error| unusable(source, &error))?;
    let routes = options.routes.as_ref().filter(|it| stored.require_installation(it.installation).is_ok());
    let id = stored.id;
    let id_of_copy = persist(&from, || identity::id_of_copy(&from, source, &id, false)).await;
    // A damaged `homes/ID` must not prevent a backup.
    let storage_id = id_of_copy.ok().flatten().unwrap_or_else(|| id.clone());
    let to = Bucket::open_for_transfers(destination).map_err(|error| unusable(destination, &error))?;
    claim_destination(&to, &id).await.map_err(|error| unusable(destination, &error))?;
    let mut copier = Copier::new(from.clone(), to.clone(), options).await?;
    let mut cuts = Cuts::new(from.clone(), options.without_regions.clone());
    let audit =
        Audit { bucket: &from, skipped: &options.without_regions, routes, storage_ids: [&id, &storage_id] };
    let (mut missed, mut earlier_gaps) = (BTreeSet::new(), Vec::<Gap>::new());
    for _ in 0..MAX_PASSES {
        let Some(plan) = cuts.plan().await? else { continue };
        let mut damage = plan.damage.clone();
        let mut outdated = BTreeSet::new();
        for (region, path) in copier.copy(&plan.objects).await? {
            // An object that two cuts in a row need was not collected, but lost.
            if missed.insert(path.clone()) {
                outdated.insert(region);
            } else {
                damage.insert(region, format!("{path} is missing"));
            }
        }
        if !outdated.is_empty() {
            cuts.renew(outdated).await?;
            continue;
        }
        check_damage(&audit.find_damage(&plan).await?.into_iter().chain(damage).collect())?;
        let mut gaps = audit.find_gaps(&plan).await?;
        // A keyspace that had no gap at first is newer than the backup.
        gaps.retain(|gap| {
            earlier_gaps.is_empty() || earlier_gaps.iter().any(|it| it.keyspace == gap.keyspace)
        });
        let Some(gap) = gaps.first() else {
            let outdated_tables = plan.outdated_tables;
            let report = finish((&from, &to), name, plan, &copier, options).await?;
            return Ok(BackupReport { storage_id, outdated_tables, ..report });
        };
        if gaps == earlier_gaps {
            check_damage(&audit.blame(&gaps))?;
            return Err(unexplained(gap, routes.is_some()));
        }
        tokio::time::sleep(GAP_PATIENCE).await;
        cuts.unsettle(gaps.iter().map(|gap| gap.keyspace));
        earlier_gaps = gaps;
    }
    Err(Error::Unavailable(
        "the datanodes delete replaced objects faster than they are copied. Raise --gc-delay, and run the backup again".to_owned(),
    ))
}

fn open_existing(location: &Location) -> Result<Bucket, Error> {
    let bucket = match location.is_missing_directory() {
        true => Err(Error::Invalid("the directory does not exist".to_owned())),
        false => Bucket::open_for_transfers(location),
    };
    bucket.map_err(|error| unusable(location, &error))
}

fn unusable(location: &Location, error: &Error) -> Error {
    let why = format!("{location} cannot be used: {error}");
    if matches!(error, Error::Unavailable(_)) { Error::Unavailable(why) } else { Error::Invalid(why) }
}

/// The owner of a prefix, according to its object `storage`.
enum Occupant {
    Marker(Marker),
    Storage(Identity),
    Foreign,
}

impl Occupant {
    /// Returns `None` if there is no such object.
    async fn read(bucket: &Bucket) -> Result<Option<Occupant>, Error> {
        // The response to a HEAD has no body, so only the GET can name the cause of a failure.
        if bucket.head(&identity::PATH.into()).await.is_ok_and(|found| found.size > MAX_IDENTITY_BYTES) {
            return Ok(Some(Occupant::Foreign));
        }
        let Some(bytes) = read(bucket, identity::PATH).await? else { return Ok(None) };
        let marker = serde_json::from_slice(&bytes).map(Occupant::Marker);
        Ok(Some(
            marker
                .or_else(|_| serde_json::from_slice(&bytes).map(Occupant::Storage))
                .unwrap_or(Occupant::Foreign),
        ))
    }
}

/// Marks the destination as a place for backups, so that no datanode can start on it.
async fn claim_destination(bucket: &Bucket, id: &str) -> Result<(), Error> {
    let other = first_name(bucket).await?;
    if other.is_none() {
        let marker = identity::serialize(&Marker::BackupsOf(id.to_owned()))?;
        let create = || async {
            match bucket.put_unique(&identity::PATH.into(), marker.clone(), PutMode::Create.into()).await {
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
                Err(error) => Err(error.into()),
            }
        };
        persist(bucket, create).await?;
    }
    let what = match Occupant::read(bucket).await? {
        Some(Occupant::Marker(Marker::BackupsOf(other))) if other == id => return Ok(()),
        Some(Occupant::Marker(Marker::BackupsOf(other))) => format!("backups of another storage, {other}"),
        Some(Occupant::Marker(Marker::Restoring(_)) | Occupant::Storage(_)) => "a storage".to_owned(),
        Some(Occupant::Foreign) | None => {
            format!("other data, such as {:?}", other.as_deref().unwrap_or(identity::PATH))
        }
    };
    Err(Error::Invalid(format!("it holds {what}. Choose an empty prefix or directory")))
}

/// Returns the name of any object or folder at the top. The root of a new file system counts as empty.
async fn first_name(bucket: &Bucket) -> Result<Option<String>, Error> {
    let top = persist(bucket, || async { Ok(bucket.list_with_delimiter(None).await?) }).await?;
    let objects =
        top.objects.into_iter().filter(|it| !(names::is_folder(it) && it.location.as_ref().is_empty()));
    let names = objects.map(|object| object.location).chain(top.common_prefixes);
    Ok(names.map(String::from).find(|name| !FILE_SYSTEM_FOLDERS.contains(&name.as_str())))
}

fn check_damage(damage: &Damage) -> Result<(), Error> {
    let Some((region, why)) = damage.first_key_value() else { return Ok(()) };
    let flags: String = damage.keys().map(|region| format!(" --without-region {region}")).collect();
    Err(Error::Invalid(format!(
        "no backup was made, because region {region} is damaged: {why}. To back up the other regions, add{flags}"
    )))
}

/// Returns the error for keys whose region nothing names.
fn unexplained(gap: &Gap, has_routes: bool) -> Error {
    let cure = match has_routes {
        true => "metasrv has no route for them either. Run `metactl recover`",
        false => {
            "If their region is on another storage or has never been opened, metasrv must confirm that: add --metasrv, \
             and with TLS a viewer's or an operator's certificate. If it is lost, find its id with `metactl region list`, and \
             add --without-region ID"
        }
    };
    Error::Invalid(format!("no backup was made, because no region in the storage has {gap}. {cure}"))
}

/// Adds the small objects, and writes the index.
async fn finish(
    (from, to): (&Bucket, &Bucket),
    name: String,
    plan: Plan,
    copier: &Copier<'_>,
    options: &BackupOptions,
) -> Result<BackupReport, Error> {
    let Plan { mut texts, objects, stray_pins, regions, .. } = plan;
    // The catalog is read last, so that it names each keyspace of the backup.
    let entries = persist(from, || catalog::entries(from)).await?;
    texts.extend(entries.iter().map(|entry| (format!("{}/{entry}", catalog::FOLDER), String::new())));
    let folder = identity::HOMES.into();
    let homes: Vec<ObjectMeta> =
        persist(from, || async { Ok(from.list(Some(&folder)).try_collect().await?) }).await?;
    let homes = homes.into_iter().map(|object| object.location.to_string());
    for path in homes.chain([identity::PATH.to_owned()]) {
        let text = read_text(from, &path).await?;
        texts.insert(
            path.clone(),
            text.ok_or_else(|| Error::Invalid(format!("the object {path} was deleted during the backup")))?,
        );
    }
    let index = Index {
        name,
        regions,
        without_regions: options.without_regions.iter().map(|region| region.0).collect(),
        texts,
        objects: copier.entries(&objects)?,
        stray_pins,
        is_audited: true,
    };
    index.save(to).await?;
    Ok(index.report(copier.copied_bytes()))
}

/// Lists the objects below `folder`, including those that are no part of a storage.
async fn list(bucket: &Bucket, folder: &str) -> Result<Vec<ObjectMeta>, Error> {
    persist(bucket, || async { Ok(bucket.list_any(&folder.into(), |_| false).await?) }).await
}
