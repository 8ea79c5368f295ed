//! Reads, lists and swaps the records of regions. Callers set the time limits.

use std::collections::BTreeMap;
use std::time::Duration;

use datanode::RegionId;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _, PutMode, UpdateVersion};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::identity::{self, LAYOUT, fingerprint};
use crate::names::Kind;
use crate::record::Record;

pub(crate) const FOLDER: &str = "regions";

/// Attempts of one request that keeps failing. The S3 client also retries each of them.
const ATTEMPTS: u32 = 3;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Attempts of a step that other processes keep overtaking.
pub(crate) const MAX_CONFLICTS: usize = 16;

/// One version of a record.
#[derive(Clone, Default, Debug)]
pub(crate) struct Versioned {
    pub record: Record,
    /// `None` if the bucket has no record of the region.
    pub version: Option<UpdateVersion>,
}

/// The result of a compare-and-swap.
pub(crate) enum Swap {
    Done(Versioned),
    /// The bucket has this other version. It may already include the change, if an earlier attempt's answer was lost.
    Conflict(Versioned),
}

pub(crate) fn path(region: RegionId) -> Path {
    Path::from(format!("{FOLDER}/{:020}", region.0))
}

/// Reads a record. A region without one gets the default record and no version.
pub(crate) async fn load(bucket: &Bucket, region: RegionId) -> Result<Versioned, Error> {
    let path = path(region);
    let mut attempt = 1;
    let found = loop {
        match bucket.get(&path).await {
            Ok(found) => break found,
            Err(object_store::Error::NotFound { .. }) => return Ok(Versioned::default()),
            Err(error) if attempt == ATTEMPTS => return Err(error.into()),
            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
        }
        attempt += 1;
    };
    let meta = found.meta.clone();
    let record = identity::parse(&path, &found.bytes().await?)?;
    let version = Some(UpdateVersion { e_tag: meta.e_tag, version: meta.version });
    Ok(Versioned { record, version })
}

/// Replaces the version `current` with `record`.
///
/// After an error the swap may still take effect, unless a later swap replaces `current` first.
pub(crate) async fn swap(
    bucket: &Bucket,
    region: RegionId,
    current: &Versioned,
    mut record: Record,
) -> Result<Swap, Error> {
    (record.layout, record.nonce) = (LAYOUT, rand::random());
    let body = identity::serialize(&record)?;
    let mode = current.version.clone().map_or(PutMode::Create, PutMode::Update);
    let mut attempt = 1;
    loop {
        let error = match bucket.put_opts(&path(region), body.clone().into(), mode.clone().into()).await {
            Ok(result) => {
                return Ok(Swap::Done(Versioned { record, version: Some(result.into()) }));
            }
            Err(error) => error,
        };
        let found = load(bucket, region).await?;
        if found.record.nonce == record.nonce {
            return Ok(Swap::Done(found));
        }
        if found.record.nonce != current.record.nonce || found.version != current.version {
            return Ok(Swap::Conflict(found));
        }
        if attempt == ATTEMPTS {
            return Err(error.into());
        }
        attempt += 1;
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Lists the records of the regions above `after`.
pub(crate) async fn list(bucket: &Bucket, after: RegionId) -> Result<BTreeMap<RegionId, ObjectMeta>, Error> {
    let objects: Vec<_> = bucket.list_with_offset(Some(&FOLDER.into()), &path(after)).try_collect().await?;
    let numbered = objects.into_iter().filter_map(|object| match Kind::of_object(&object)? {
        Kind::Record(region) => Some((region, object)),
        _ => None,
    });
    Ok(numbered.filter(|(region, _)| *region > after).collect())
}

/// Identifies the version of a listed object.
pub(crate) fn tag(object: &ObjectMeta) -> u64 {
    fingerprint(&format!("{:?} {} {}", object.e_tag, object.size, object.last_modified.timestamp_micros()))
}

/// Records by region. A damaged one has the message that names it.
pub(crate) type Loaded = BTreeMap<RegionId, Result<Versioned, String>>;

/// Reads the first `limit` records above `after`.
pub(crate) async fn load_all(bucket: &Bucket, after: RegionId, limit: usize) -> Result<Loaded, Error> {
    load_each(bucket, list(bucket, after).await?.into_keys().take(limit).collect()).await
}

/// Reads a record. Returns `None` if it is missing or damaged.
pub(crate) async fn load_intact(bucket: &Bucket, region: RegionId) -> Result<Option<Record>, Error> {
    let stored = load_each(bucket, vec![region]).await?.into_values().next().and_then(Result::ok);
    Ok(stored.filter(|stored| stored.version.is_some()).map(|stored| stored.record))
}

/// Reads the records of these regions.
pub(crate) async fn load_each(bucket: &Bucket, regions: Vec<RegionId>) -> Result<Loaded, Error> {
    let load = |region| async move {
        match load(bucket, region).await {
            Err(Error::Invalid(why)) if identity::is_damaged(&why) => Ok((region, Err(why))),
            loaded => loaded.map(|stored| (region, Ok(stored))),
        }
    };
    stream::iter(regions).map(load).buffer_unordered(64).try_collect().await
}
