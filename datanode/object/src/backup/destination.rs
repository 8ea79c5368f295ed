//! Prepares the destination of a restore. Nothing changes until all of its objects are accounted for.
//!
//! | objects | treatment |
//! | --- | --- |
//! | those that an interrupted restore has written | kept if it was of the same backup, and otherwise deleted |
//! | those that datanodes have written after the prefix was erased | moved below `erased/` |
//! | `storage` of a storage without regions, or of the backup's own storage | replaced |
//! | any other | the restore is refused |

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _};
use serde::de::IgnoredAny;

use super::index::{self, Index};
use super::transfer::{CONCURRENT_OBJECTS, CONCURRENT_TABLES, persist, read, write};
use super::{FILE_SYSTEM_FOLDERS, Occupant};
use crate::bucket::Bucket;
use crate::check;
use crate::error::Error;
use crate::identity::{self, Marker};
use crate::location::Location;
use crate::names::{self, Kind};

/// The folder to which restores move the leftovers of an erased storage.
const ERASED: &str = "erased";

#[derive(Default)]
pub(super) struct Prepared {
    /// The objects that an interrupted restore of this backup has written.
    pub present: BTreeSet<String>,
    /// The folder that has the leftovers, if there were any.
    pub moved_to: Option<String>,
}

/// Checks, clears and marks `to`, for the backup `index` of the storage `storage_id`. `from` has the backups.
pub(super) async fn prepare(
    (from, to): (&Bucket, &Bucket),
    location: &Location,
    index: &Index,
    storage_id: &str,
) -> Result<Prepared, Error> {
    let occupant = Occupant::read(to).await?;
    match &occupant {
        Some(Occupant::Marker(Marker::BackupsOf(_))) => return Err(refusal("backups")),
        Some(Occupant::Foreign) => return Err(foreign(&identity::PATH.into())),
        _ => {}
    }
    let mut objects = list_own(to, location).await?;
    let (mut prepared, mut obsolete) = (Prepared::default(), Vec::new());
    match &occupant {
        Some(Occupant::Marker(Marker::Restoring(name))) if *name == index.name => {
            let (written, derived) = take_written(&mut objects, index);
            (prepared.present, obsolete) = (written.into_iter().map(String::from).collect(), derived);
        }
        Some(Occupant::Marker(Marker::Restoring(name))) => {
            if !index::names(from).await?.contains(name) {
                return Err(Error::Invalid(format!(
                    "it holds an unfinished restore of backup {name:?}, which is not among these backups. Finish that \
                     restore, or restore to an empty prefix"
                )));
            }
            let (written, derived) = take_written(&mut objects, &Index::load(from, name).await?);
            obsolete = [written, derived].concat();
        }
        Some(Occupant::Storage(found)) if found.installation.is_some() => {
            let is_of_region = |kind| !matches!(kind, Kind::Home | Kind::CatalogEntry | Kind::SweepMarks);
            if let Some((object, _)) = objects.iter().find(|(_, kind)| is_of_region(*kind)) {
                return Err(holds_regions(object));
            }
            if found.id != storage_id {
                return Err(refusal(&format!(
                    "another storage, whose id is in the object {:?}",
                    identity::PATH
                )));
            }
        }
        _ => {}
    }
    check_leftovers(to, &objects).await?;
    check::check_sequentially(to, location).await?;
    check::check_races(to).await?;
    // The marker of another backup stays until that backup's objects are gone.
    delete(to, obsolete).await?;
    // A home names a place and nothing else, so it cannot affect the restored storage.
    let leftovers = objects.into_iter().filter(|(_, kind)| *kind != Kind::Home).map(|(it, _)| it.location);
    prepared.moved_to = move_aside(to, leftovers.collect()).await?;
    write(to, identity::PATH, identity::serialize(&Marker::Restoring(index.name.clone()))?).await?;
    Ok(prepared)
}

/// Lists the objects that have the names of a storage's, except `storage`. Fails at the first other object.
async fn list_own(bucket: &Bucket, location: &Location) -> Result<Vec<(ObjectMeta, Kind)>, Error> {
    let is_folder = |object: &ObjectMeta| !location.is_directory() && names::is_folder(object);
    let is_foreign = |object: &ObjectMeta| Kind::of_object(object).is_none() && !is_folder(object);
    // A restore leaves these folders as they are.
    let is_ignored = |path: &Path| {
        [ERASED, names::SCRATCH].iter().chain(&FILE_SYSTEM_FOLDERS).any(|it| *it == path.as_ref())
    };
    let top = persist(bucket, || async { Ok(bucket.list_with_delimiter(None).await?) }).await?;
    let mut objects = top.objects;
    objects.retain(|object| !(object.size == 0 && is_ignored(&object.location)));
    for folder in top.common_prefixes.iter().filter(|folder| !is_ignored(folder)) {
        if objects.iter().any(is_foreign) {
            break;
        }
        objects.extend(persist(bucket, || async { Ok(bucket.list_any(folder, is_foreign).await?) }).await?);
    }
    if let Some(object) = objects.iter().find(|object| is_foreign(object)) {
        return Err(foreign(&object.location));
    }
    let own = objects.into_iter().filter_map(|object| Kind::of_object(&object).map(|kind| (object, kind)));
    Ok(own.filter(|(_, kind)| *kind != Kind::Identity).collect())
}

/// Removes from `objects` what a restore of `index` writes. Returns the objects of the backup, and the manifests by which the restore
/// has released pins.
fn take_written(objects: &mut Vec<(ObjectMeta, Kind)>, index: &Index) -> (Vec<Path>, Vec<Path>) {
    let texts = index.texts.iter().map(|(path, text)| (path.as_str(), text.len() as u64));
    let sizes: BTreeMap<&str, u64> =
        index.objects.iter().map(|entry| (entry.path.as_str(), entry.size)).chain(texts).collect();
    let mut take = |is_taken: &dyn Fn(&str, u64, Kind) -> bool| -> Vec<Path> {
        let taken = objects.extract_if(.., |(it, kind)| is_taken(it.location.as_ref(), it.size, *kind));
        taken.map(|(object, _)| object.location).collect()
    };
    (
        take(&|path, size, _| sizes.get(path) == Some(&size)),
        take(&|path, _, kind| {
            kind == Kind::Manifest && index.stray_pins.contains_key(names::database_of(path))
        }),
    )
}

/// Fails unless `objects` can be what datanodes write to an erased prefix before they notice: logs, one flush, a new empty database,
/// and on MinIO a record. The fences of the erased databases never return, so a fence beside data shows a database that was not erased.
async fn check_leftovers(bucket: &Bucket, objects: &[(ObjectMeta, Kind)]) -> Result<(), Error> {
    let of_kind = |wanted: Kind| objects.iter().filter(move |(_, kind)| *kind == wanted).map(|(it, _)| it);
    let databases = |kind| -> BTreeSet<&str> {
        of_kind(kind).map(|it| names::database_of(it.location.as_ref())).collect()
    };
    let (fenced, logged) = (databases(Kind::Fence), databases(Kind::Log));
    let has_records = objects.iter().any(|(_, kind)| matches!(kind, Kind::Record(_)));
    let is_data = |(object, kind): &&(ObjectMeta, Kind)| {
        let database = names::database_of(object.location.as_ref());
        match kind {
            Kind::Table => has_records || fenced.contains(database),
            Kind::Manifest => has_records || (fenced.contains(database) && logged.contains(database)),
            _ => false,
        }
    };
    if let Some((object, _)) = objects.iter().find(is_data) {
        return Err(holds_regions(object));
    }
    // These names have no random part, so only the content shows who has written the object.
    let is_json = |kind: Kind| matches!(kind, Kind::Record(_) | Kind::SweepMarks | Kind::Home);
    let paths: Vec<Path> =
        objects.iter().filter(|(_, kind)| is_json(*kind)).map(|(it, _)| it.location.clone()).collect();
    let check = |path: Path| async move {
        let bytes = read(bucket, path.as_ref()).await?;
        let is_foreign = bytes.is_some_and(|bytes| identity::parse::<IgnoredAny>(&path, &bytes).is_err());
        if is_foreign { Err(foreign(&path)) } else { Ok(()) }
    };
    stream::iter(paths).map(check).buffered(CONCURRENT_OBJECTS).try_collect().await
}

/// Moves objects to a new folder, and returns that. They may be the only copy of the last writes.
async fn move_aside(bucket: &Bucket, paths: Vec<Path>) -> Result<Option<String>, Error> {
    if paths.is_empty() {
        return Ok(None);
    }
    let folder = &format!("{ERASED}/{}-{:08x}", index::new_name(), rand::random::<u32>());
    let copy = |path: Path| async move {
        let Some(bytes) = read(bucket, path.as_ref()).await? else { return Ok(()) };
        write(bucket, &format!("{folder}/{path}"), bytes).await
    };
    stream::iter(paths.clone()).map(copy).buffer_unordered(CONCURRENT_TABLES).try_collect::<()>().await?;
    delete(bucket, paths).await?;
    Ok(Some(folder.clone()))
}

async fn delete(bucket: &Bucket, paths: Vec<Path>) -> Result<(), Error> {
    let delete = || async {
        let paths = stream::iter(paths.clone()).map(Ok).boxed();
        Ok(bucket.delete_stream(paths).try_for_each(|_| async { Ok(()) }).await?)
    };
    persist(bucket, delete).await
}

fn refusal(what: &str) -> Error {
    Error::Invalid(format!("it holds {what}. Nothing was changed. Restore to an empty prefix or directory"))
}

fn foreign(path: &Path) -> Error {
    refusal(&format!("other data, such as {:?}", path.as_ref()))
}

fn holds_regions(object: &ObjectMeta) -> Error {
    refusal(&format!("regions, with objects such as {}", object.location))
}
