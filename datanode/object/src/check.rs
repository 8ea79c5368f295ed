//! Checks that a bucket honours conditional writes. Some S3 servers accept the headers and ignore them, which would lose data.

use std::time::{Duration, SystemTime};

use chrono::{DateTime, TimeDelta, Utc};
use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, ObjectStore as _, ObjectStoreExt as _, PutMode, PutOptions, PutResult,
    UpdateVersion,
};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::location::Location;

/// Clocks that differ by more than this delay the first write after a failover.
const MAX_SKEW: TimeDelta = TimeDelta::seconds(2);

/// Concurrent writers in one round of a race.
const RACERS: usize = 8;

const RACE_ROUNDS: usize = 4;

/// The result of a check that the bucket has passed.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct CheckReport {
    /// Findings that do not endanger data.
    pub warnings: Vec<String>,
    /// The typical time of a small request.
    pub latency: Duration,
    /// The bucket's clock minus this machine's. Zero unless they differ by more than two seconds.
    pub(crate) skew: TimeDelta,
}

/// Runs the checks of a datanode's start, and races concurrent conditional writes. Writes only below `scratch/`.
///
/// # Errors
/// The bucket cannot be used. The message names the cause.
pub async fn check(location: &Location) -> Result<CheckReport, Error> {
    let bucket = Bucket::new(location.store()?);
    let mut report = check_sequentially(&bucket, location).await?;
    check_races(&bucket).await?;
    if accepts_update_of_missing_object(&bucket).await {
        report.warnings.push(
            "the server accepts If-Match for a missing object. This is harmless unless objects below \
             regions/ are deleted"
                .to_owned(),
        );
    }
    Ok(report)
}

fn scratch() -> Path {
    Path::from(format!("scratch/{:016x}/check", rand::random::<u64>()))
}

fn unsafe_server(finding: &str) -> Error {
    Error::Invalid(format!(
        "the bucket does not honour conditional writes: {finding}. Two datanodes could overwrite each other's data. Use a server that \
         supports them; docs/deploy/key-value-store.md lists some"
    ))
}

/// Returns the result of a conditional put, or `None` if its condition failed.
async fn put(
    bucket: &Bucket,
    path: &Path,
    body: String,
    options: PutOptions,
) -> Result<Option<PutResult>, Error> {
    match bucket.put_unique(path, body.into(), options).await {
        Ok(result) => Ok(Some(result)),
        Err(object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// The check of every start.
pub(crate) async fn check_sequentially(bucket: &Bucket, location: &Location) -> Result<CheckReport, Error> {
    let path = scratch();
    let before = DateTime::<Utc>::from(SystemTime::now());
    let created = put(bucket, &path, "1".to_owned(), PutMode::Create.into()).await?;
    let created = created
        .ok_or_else(|| unsafe_server("the server refused to create a new object with If-None-Match"))?;
    let checked = check_object(bucket, &path, created.into(), !location.is_directory()).await;
    let after = DateTime::<Utc>::from(SystemTime::now());
    let deleted = bucket.delete(&path).await;
    let stored_at = checked?;
    deleted?;
    let mut report = CheckReport { latency: bucket.health().latency(), ..CheckReport::default() };
    // S3 rounds its times down to a second.
    let skew = (stored_at - after).max(TimeDelta::zero())
        + (stored_at + TimeDelta::seconds(1) - before).min(TimeDelta::zero());
    if skew.abs() > MAX_SKEW {
        report.skew = skew;
        report.warnings.push(format!(
            "this machine's clock is {} s {} the bucket's. The storage uses the bucket's time, but writes can pause after a failover. \
             Synchronize the clocks, for example with `timedatectl set-ntp true`",
            skew.abs().num_seconds(),
            if skew > TimeDelta::zero() { "behind" } else { "ahead of" }
        ));
    }
    Ok(report)
}

/// Returns the time at which the bucket stored the object's last version.
async fn check_object(
    bucket: &Bucket,
    path: &Path,
    first: UpdateVersion,
    has_metadata: bool,
) -> Result<DateTime<Utc>, Error> {
    if put(bucket, path, "2".to_owned(), PutMode::Create.into()).await?.is_some() {
        return Err(unsafe_server("the server ignored If-None-Match and overwrote an object"));
    }
    let name = Attribute::Metadata("check".into());
    let attributes = Attributes::from_iter([(name.clone(), "3")]);
    let options = PutOptions { mode: PutMode::Update(first.clone()), attributes, ..PutOptions::default() };
    if put(bucket, path, "3".to_owned(), options).await?.is_none() {
        return Err(unsafe_server("the server refused If-Match with the current ETag"));
    }
    if put(bucket, path, "4".to_owned(), PutMode::Update(first).into()).await?.is_some() {
        return Err(unsafe_server("the server ignored If-Match and accepted an outdated ETag"));
    }
    let found = bucket.get(path).await?;
    let (meta, attributes) = (found.meta.clone(), found.attributes.clone());
    let folder = Path::from_iter(path.parts().take(2));
    let listed: Vec<_> = bucket.list(Some(&folder)).try_collect().await?;
    let finding = if found.bytes().await? != "3" {
        "a GET did not return the last write"
    } else if !listed.iter().any(|object| object.location == *path) {
        "a LIST did not show a new object"
    } else if has_metadata && attributes.get(&name).is_none() {
        "a GET did not return the object's x-amz-meta header"
    } else {
        return Ok(meta.last_modified);
    };
    Err(Error::Invalid(format!(
        "the bucket is not consistent: {finding}. Remove any cache in front of it, or use another server"
    )))
}

/// The check at first use: of several concurrent conditional writes, exactly one may succeed.
pub(crate) async fn check_races(bucket: &Bucket) -> Result<(), Error> {
    for _ in 0..RACE_ROUNDS {
        let path = scratch();
        let raced = async {
            let created = race(bucket, &path, PutMode::Create, "If-None-Match").await?;
            race(bucket, &path, PutMode::Update(created.into()), "If-Match").await
        };
        let (raced, deleted) = (raced.await, bucket.delete(&path).await);
        raced?;
        deleted?;
    }
    Ok(())
}

async fn race(bucket: &Bucket, path: &Path, mode: PutMode, header: &str) -> Result<PutResult, Error> {
    let racers = (0..RACERS).map(|racer| put(bucket, path, format!("{header} {racer}"), mode.clone().into()));
    let results: Result<Vec<_>, Error> = join_all(racers).await.into_iter().collect();
    let winners: Vec<PutResult> = results?.into_iter().flatten().collect();
    match <[PutResult; 1]>::try_from(winners) {
        Ok([winner]) => Ok(winner),
        Err(winners) if winners.is_empty() => Err(Error::Unavailable(format!(
            "the bucket refused all {RACERS} concurrent writes with {header}. Try again"
        ))),
        Err(winners) => Err(unsafe_server(&format!(
            "{} of {RACERS} concurrent writes with {header} succeeded",
            winners.len()
        ))),
    }
}

async fn accepts_update_of_missing_object(bucket: &Bucket) -> bool {
    let (path, version) = (scratch(), UpdateVersion { e_tag: Some("\"0\"".to_owned()), version: None });
    let accepted =
        matches!(put(bucket, &path, "1".to_owned(), PutMode::Update(version).into()).await, Ok(Some(_)));
    if accepted {
        // A leftover has one byte.
        let _ = bucket.delete(&path).await;
    }
    accepted
}
