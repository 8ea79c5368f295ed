//! Backs up a storage while its datanodes write, and restores it.
//!
//! A backup only reads the storage. It notes the objects that each region needs at one moment, and copies those that the destination
//! lacks. If a collection or a sweep deletes one first, it looks at that region again. The index is written last, so a backup exists
//! only once it is whole. `docs/reference/formats.md` describes the objects.

mod cut;
mod index;
mod restore;
mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use chrono::{DateTime, Utc};
use datanode::RegionId;
use futures_util::TryStreamExt as _;
use object_store::{ObjectMeta, ObjectStore as _};

use self::cut::{Cuts, Plan};
use self::index::Index;
pub use self::restore::{restore, verify_backup};
use self::transfer::{Copier, persist, read_text, write};
use crate::bucket::Bucket;
use crate::catalog;
use crate::error::Error;
use crate::file_store::LOCKS;
use crate::identity::{self, Marker};
use crate::location::Location;

/// Passes over the storage. Each one copies only what has changed since the last.
const MAX_PASSES: usize = 50;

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
    /// For a restore: the name of the backup. By default the newest one is used.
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

/// Describes a whole backup.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BackupReport {
    /// The time at which the backup began, such as `20270131T020000.000Z`. It has all writes that were acknowledged before.
    pub name: String,
    /// The number of regions that it has.
    pub regions: u64,
    /// The damaged regions that it lacks.
    pub without_regions: Vec<RegionId>,
    /// The size of its data.
    pub bytes: u64,
    /// The bytes that this call wrote to the destination.
    pub copied_bytes: u64,
    /// After [`backup`], the id of the storage as its datanodes report it. Otherwise empty.
    pub storage_id: String,
}

/// Backs up the storage at `source` to `destination`, which is empty or has earlier backups of the same storage.
///
/// # Errors
/// A bucket fails, the destination holds something else, or a region is damaged. No backup was added then, and the next call continues
/// with the objects that were copied.
pub async fn backup(
    source: &Location,
    destination: &Location,
    options: &BackupOptions,
) -> Result<BackupReport, Error> {
    let name = DateTime::<Utc>::from(SystemTime::now()).format("%Y%m%dT%H%M%S%.3fZ").to_string();
    let from = open_existing(source)?;
    let stored =
        persist(&from, || identity::load(&from)).await.and_then(|it| it.ok_or_else(identity::unused_prefix));
    let id = stored.map_err(|error| unusable(source, &error))?.0.id;
    let id_of_copy = persist(&from, || identity::id_of_copy(&from, source, &id, false)).await;
    // A damaged `homes/ID` must not prevent a backup.
    let storage_id = id_of_copy.ok().flatten().unwrap_or_else(|| id.clone());
    let to = Bucket::open_for_transfers(destination).map_err(|error| unusable(destination, &error))?;
    claim_destination(&to, &id).await.map_err(|error| unusable(destination, &error))?;
    let mut copier = Copier::new(from.clone(), to.clone(), options).await?;
    let mut cuts = Cuts::new(from.clone(), options.without_regions.clone());
    let mut missed = BTreeSet::new();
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
        if outdated.is_empty() {
            check_damage(&damage)?;
            let report = finish((&from, &to), name, plan, &copier, options).await?;
            return Ok(BackupReport { storage_id, ..report });
        }
        cuts.renew(outdated).await?;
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

/// Marks the destination as a place for backups, so that no datanode can start on it.
async fn claim_destination(bucket: &Bucket, id: &str) -> Result<(), Error> {
    let marker = Marker::BackupsOf(id.to_owned());
    let other = first_name(bucket).await?;
    let what =
        match (read_text(bucket, identity::PATH).await?.map(|found| serde_json::from_str(&found)), other) {
            (None, None) => return write(bucket, identity::PATH, identity::serialize(&marker)?).await,
            (None, Some(name)) => format!("other data, such as {name}"),
            (Some(Ok(Marker::BackupsOf(other))), _) if other == id => return Ok(()),
            (Some(Ok(Marker::BackupsOf(other))), _) => format!("backups of another storage, {other}"),
            (Some(Ok(Marker::Restoring(_)) | Err(_)), _) => "a storage".to_owned(),
        };
    Err(Error::Invalid(format!("it holds {what}. Choose an empty prefix or directory")))
}

/// Returns the name of any object or folder at the top. The root of a new file system counts as empty.
async fn first_name(bucket: &Bucket) -> Result<Option<String>, Error> {
    let top = persist(bucket, || async { Ok(bucket.list_with_delimiter(None).await?) }).await?;
    let names = top.objects.into_iter().map(|object| object.location).chain(top.common_prefixes);
    Ok(names.map(String::from).find(|name| ![LOCKS, "lost+found"].contains(&name.as_str())))
}

fn check_damage(damage: &BTreeMap<RegionId, String>) -> Result<(), Error> {
    let Some((region, why)) = damage.first_key_value() else { return Ok(()) };
    let flags: String = damage.keys().map(|region| format!(" --without-region {region}")).collect();
    Err(Error::Invalid(format!(
        "no backup was made, because region {region} is damaged: {why}. To back up the other regions, add{flags}"
    )))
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
    let homes = list(from, identity::HOMES).await?.into_iter().map(|object| object.location.to_string());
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
    };
    index.save(to).await?;
    Ok(index.report(copier.copied_bytes()))
}

async fn list(bucket: &Bucket, folder: &str) -> Result<Vec<ObjectMeta>, Error> {
    persist(bucket, || async { Ok(bucket.list(Some(&folder.into())).try_collect().await?) }).await
}
