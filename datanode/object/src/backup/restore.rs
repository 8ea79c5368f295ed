//! Restores a backup to an empty prefix, or only verifies it.
//!
//! The object `storage` is a marker until everything else is in place, so no datanode can start on an unfinished restore.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use slatedb::admin::Admin;

use super::destination::{Prepared, prepare};
use super::index::{self, Entry, Index};
use super::transfer::{CONCURRENT_OBJECTS, CONCURRENT_TABLES, Meter, read, write};
use super::{BackupOptions, BackupReport, Occupant, open_existing, unusable};
use crate::bucket::Bucket;
use crate::error::Error;
use crate::identity::{self, Identity, Marker};
use crate::location::Location;

/// The number of older backups that an error message lists or searches.
const MAX_ALTERNATIVES: usize = 10;

/// The time limit for releasing the pins of one database.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// Reads all objects of a backup, and compares them with their checksums.
///
/// # Errors
/// There is no finished backup, an object is missing or damaged, or the newest backup is incomplete and `options` names none.
pub async fn verify_backup(source: &Location, options: &BackupOptions) -> Result<BackupReport, Error> {
    let (from, index) = open_backup(source, options).await?;
    copy(&from, None, index.objects.clone(), &Meter::new(options)).await?;
    Ok(index.report(0))
}

/// Restores a backup from `source` to `destination`, which must be empty or erased. No datanode that has opened a region there may
/// still run.
///
/// # Errors
/// As for [`verify_backup`], and if the destination holds anything else or fails. The next call continues with the objects that were copied.
pub async fn restore(
    source: &Location,
    destination: &Location,
    options: &BackupOptions,
) -> Result<BackupReport, Error> {
    let (from, index) = open_backup(source, options).await?;
    let mut texts = index.texts.clone();
    let identity = texts.remove(identity::PATH).unwrap_or_default();
    let Ok(Identity { id, .. }) = serde_json::from_str(&identity) else {
        return Err(Error::Invalid("the backup has no storage id".to_owned()));
    };
    let to = Bucket::open_for_transfers(destination).map_err(|error| unusable(destination, &error))?;
    let Prepared { present, moved_to } = prepare((&from, &to), destination, &index, &id)
        .await
        .map_err(|error| unusable(destination, &error))?;
    let meter = Meter::new(options);
    let lacking = index.objects.iter().filter(|entry| !present.contains(&entry.path)).cloned().collect();
    copy(&from, Some(&to), lacking, &meter).await?;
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
    Ok(BackupReport { moved_to, ..index.report(meter.copied_bytes()) })
}

async fn open_backup(source: &Location, options: &BackupOptions) -> Result<(Bucket, Index), Error> {
    let bucket = open_existing(source)?;
    let load = async {
        let names = index::names(&bucket).await?;
        let wanted = options.name.as_deref().map(|name| name.trim().trim_end_matches(".json"));
        let newest = names.iter().rev().take(MAX_ALTERNATIVES).cloned().collect::<Vec<_>>().join(", ");
        match names.iter().rfind(|name| wanted.is_none_or(|wanted| *name == wanted)) {
            Some(name) => Ok((Index::load(&bucket, name).await?, names)),
            None if !names.is_empty() => Err(Error::Invalid(format!("it has no backup of that name. The newest are {newest}"))),
            None => Err(Error::Invalid(match Occupant::read(&bucket).await? {
                Some(Occupant::Marker(Marker::BackupsOf(_))) => "it has no finished backup. Run `datanode storage backup` again",
                Some(Occupant::Storage(_)) => "it holds a storage, and no backup. Start the datanodes on it, and run `metactl recover`",
                _ => "it holds no backup. Check its spelling",
            }.to_owned())),
        }
    };
    let (index, names) = load.await.map_err(|error| unusable(source, &error))?;
    if options.name.is_none() {
        require_complete(&bucket, &index, &names).await?;
    }
    Ok((bucket, index))
}

/// Fails if the newest backup is incomplete. An older one lacks newer writes instead, so only the operator can choose.
async fn require_complete(bucket: &Bucket, newest: &Index, names: &[String]) -> Result<(), Error> {
    let Some(lacking) = newest.report(0).lacking() else { return Ok(()) };
    let name = &newest.name;
    let mut why = format!(
        "the newest backup is incomplete, because it lacks {lacking}. To use it anyway, add --backup {name}"
    );
    for older in names.iter().rev().skip(1).take(MAX_ALTERNATIVES) {
        if Index::load(bucket, older).await.is_ok_and(|index| index.report(0).lacking().is_none()) {
            why += &format!(". For an older one that is complete, add --backup {older}");
            break;
        }
    }
    Err(Error::Invalid(why))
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
