//! Restores a backup to an empty prefix, or only verifies it.
//!
//! The object `storage` is a marker until everything else is in place, so no datanode can start on an unfinished restore.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectMeta, ObjectStore as _};
use slatedb::admin::Admin;

use super::index::{self, Entry, Index};
use super::transfer::{CONCURRENT_OBJECTS, CONCURRENT_TABLES, Meter, persist, read, read_text, write};
use super::{BackupOptions, BackupReport, list, open_existing, unusable};
use crate::bucket::Bucket;
use crate::error::Error;
use crate::identity::{self, Identity, Marker};
use crate::location::Location;
use crate::{check, engine, records};

/// The time limit for releasing the pins of one database.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads all objects of a backup, and compares them with their checksums.
///
/// # Errors
/// There is no whole backup, or an object is missing or damaged.
pub async fn verify_backup(source: &Location, options: &BackupOptions) -> Result<BackupReport, Error> {
    let (from, index) = open_backup(source, options).await?;
    copy(&from, None, index.objects.clone(), &Meter::new(options)).await?;
    Ok(index.report(0))
}

/// Restores a backup from `source` to `destination`, which must have no regions. No datanode that has opened a region there may
/// still run.
///
/// # Errors
/// As for [`verify_backup`], and if the destination is in use or fails. The next call continues with the objects that were copied.
pub async fn restore(
    source: &Location,
    destination: &Location,
    options: &BackupOptions,
) -> Result<BackupReport, Error> {
    let (from, index) = open_backup(source, options).await?;
    let to = Bucket::open_for_transfers(destination).map_err(|error| unusable(destination, &error))?;
    let present = prepare(&to, destination, &index).await.map_err(|error| unusable(destination, &error))?;
    let meter = Meter::new(options);
    let lacking = index.objects.iter().filter(|entry| !present.contains(&entry.path)).cloned().collect();
    copy(&from, Some(&to), lacking, &meter).await?;
    let mut texts = index.texts.clone();
    let identity = texts
        .remove(identity::PATH)
        .ok_or_else(|| Error::Invalid("the backup has no storage id".to_owned()))?;
    let to = &to;
    let put = |(path, text): (String, String)| async move { write(to, &path, text.into()).await };
    stream::iter(texts).map(put).buffer_unordered(CONCURRENT_OBJECTS).try_collect::<()>().await?;
    for (path, pins) in &index.stray_pins {
        let released = tokio::time::timeout(RELEASE_TIMEOUT, release_pins(to, path, pins)).await;
        let failure =
            released.map_or(Err("the bucket fails".to_owned()), |it| it.map_err(|error| error.to_string()));
        failure.map_err(|why| Error::Unavailable(format!("cannot update the manifest of {path}: {why}")))?;
    }
    write(to, identity::PATH, identity.into()).await?;
    Ok(index.report(meter.copied_bytes()))
}

async fn open_backup(source: &Location, options: &BackupOptions) -> Result<(Bucket, Index), Error> {
    let bucket = open_existing(source)?;
    let load = async {
        let names = index::names(&bucket).await?;
        let wanted = options.name.as_deref().map(|name| name.trim().trim_end_matches(".json"));
        let newest = names.iter().rev().take(10).cloned().collect::<Vec<_>>().join(", ");
        match names.iter().rfind(|name| wanted.is_none_or(|wanted| *name == wanted)) {
            Some(name) => Index::load(&bucket, name).await,
            None if !names.is_empty() => Err(Error::Invalid(format!("it has no backup of that name. The newest are {newest}"))),
            None => Err(Error::Invalid(match read_text(&bucket, identity::PATH).await?.map(|text| serde_json::from_str(&text)) {
                Some(Ok(Marker::BackupsOf(_))) => "its only backup is unfinished. Run `datanode storage backup` again",
                Some(_) => "it holds a storage, and no backup. Start the datanodes on it, and run `metactl recover`",
                None => "it holds no backup. Check its spelling",
            }.to_owned())),
        }
    };
    let index = load.await.map_err(|error| unusable(source, &error))?;
    Ok((bucket, index))
}

/// Checks and marks the destination. Returns the objects that an interrupted restore of this backup has written.
async fn prepare(bucket: &Bucket, location: &Location, index: &Index) -> Result<BTreeSet<String>, Error> {
    let text = read_text(bucket, identity::PATH).await?;
    let marker = text.as_deref().and_then(|text| serde_json::from_str::<Marker>(text).ok());
    let records = list(bucket, records::FOLDER).await?;
    let is_unused =
        |text: &str| serde_json::from_str::<Identity>(text).is_ok_and(|it| it.installation.is_none());
    let databases = list(bucket, engine::FOLDER).await?;
    // Datanodes keep writing logs to an erased prefix for a moment, and on MinIO a new epoch even recreates a record. No
    // database opens without a manifest, so such objects are no reason to refuse.
    let has_data =
        !records.is_empty() && databases.iter().any(|it| it.location.extension() == Some("manifest"));
    let is_erased = !has_data && text.as_deref().is_none_or(is_unused);
    let found: Vec<ObjectMeta> = [records, databases].concat();
    let refuse = |what: &str| {
        Err(Error::Invalid(format!("it holds {what}. Restore to an empty prefix, or empty this one")))
    };
    let is_resumed = match marker {
        Some(Marker::BackupsOf(_)) => return refuse("backups"),
        Some(Marker::Restoring(name)) => name == index.name,
        None if found.is_empty() || is_erased => false,
        None => return refuse("regions"),
    };
    check::check_sequentially(bucket, location).await?;
    check::check_races(bucket).await?;
    let sizes: BTreeMap<&str, u64> =
        index.objects.iter().map(|entry| (entry.path.as_str(), entry.size)).collect();
    let is_kept =
        |object: &ObjectMeta| is_resumed && sizes.get(object.location.as_ref()) == Some(&object.size);
    let (kept, others): (Vec<ObjectMeta>, Vec<ObjectMeta>) = found.into_iter().partition(is_kept);
    // The marker of another backup stays until that backup's objects are gone.
    let delete = || async {
        let paths = stream::iter(others.clone()).map(|object| Ok(object.location)).boxed();
        Ok(bucket.delete_stream(paths).try_for_each(|_| async { Ok(()) }).await?)
    };
    persist(bucket, delete).await?;
    write(bucket, identity::PATH, identity::serialize(&Marker::Restoring(index.name.clone()))?).await?;
    Ok(kept.iter().map(|object| object.location.to_string()).collect())
}

/// Verifies the objects, and writes them to `to` if it is given.
async fn copy(
    from: &Bucket,
    to: Option<&Bucket>,
    entries: Vec<Entry>,
    meter: &Meter<'_>,
) -> Result<(), Error> {
    meter.expect(entries.len());
    let copy_one = |entry: Entry| async move {
        let bytes: Option<Bytes> = read(from, &entry.blob()).await?.filter(|bytes| entry.matches(bytes));
        let Some(bytes) = bytes else { return Ok(Some(entry.blob())) };
        if let Some(to) = to {
            write(to, &entry.path, bytes).await?;
        }
        meter.count(to.map_or(0, |_| entry.size));
        Ok::<_, Error>(None)
    };
    let (tables, others): (Vec<Entry>, Vec<Entry>) = entries.into_iter().partition(|entry| entry.tag == 0);
    let mut damaged = Vec::new();
    for (batch, concurrency) in [(others, CONCURRENT_OBJECTS), (tables, CONCURRENT_TABLES)] {
        let results: Vec<_> =
            stream::iter(batch).map(copy_one).buffer_unordered(concurrency).try_collect().await?;
        damaged.extend(results.into_iter().flatten());
    }
    let Some(first) = damaged.first() else { return Ok(()) };
    Err(Error::Invalid(format!(
        "{} of the backup's objects are missing or damaged, such as {first}. Choose another backup with --backup NAME. If the storage \
         still exists, `datanode storage backup --verify-all` replaces them",
        damaged.len()
    )))
}

/// Deletes the pins of clones that the backup lacks. They would keep replaced tables for ever.
async fn release_pins(bucket: &Bucket, path: &str, pins: &[String]) -> Result<(), slatedb::Error> {
    let admin = Admin::builder(path, bucket.as_store()).with_seed(rand::random()).build();
    let Some(manifest) = admin.read_manifest(None).await? else { return Ok(()) };
    for pin in manifest.checkpoints().iter().filter(|pin| pins.contains(&pin.id.to_string())) {
        admin.delete_checkpoint(pin.id).await?;
    }
    Ok(())
}
