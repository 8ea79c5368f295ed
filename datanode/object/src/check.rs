//! Checks that a bucket honours conditional writes. Some S3 servers accept the headers and ignore them, which would lose data.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use chrono::{DateTime, TimeDelta, Utc};
use futures_util::future::join_all;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, ObjectStoreExt as _, PutMode, PutOptions, PutResult, UpdateVersion,
};
use tokio::time::{Instant, sleep};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::location::Location;
use crate::{diagnosis, names};

/// Clocks that differ by more than this delay the first write after a failover.
const MAX_SKEW: TimeDelta = TimeDelta::seconds(2);

/// Concurrent writers in each round of the races.
const RACERS: [usize; 4] = [2, 8, 8, 8];

/// No further round starts after this time. Some servers make the writers of one object wait for seconds.
const RACES_TIME: Duration = Duration::from_secs(2);

/// The time limit of one racer.
const RACER_TIMEOUT: Duration = Duration::from_secs(60);

/// Attempts of a step that fails on a server that has answered before, and the shortest pause between them.
const ATTEMPTS: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(1_100);

/// Time for which a step is retried once the server has reported a fault of its own. SeaweedFS holds or fails all writes for its first
/// 15 s.
const SERVER_FAULT_PATIENCE: Duration = Duration::from_secs(30);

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
    let bucket = Bucket::open(location)?;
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
    Path::from(format!("{}/{:016x}/check", names::SCRATCH, rand::random::<u64>()))
}

fn unsafe_server(finding: &str) -> Error {
    Error::Invalid(format!(
        "the bucket does not honour conditional writes: {finding}. Two datanodes could overwrite each other's data. Use a server that \
         supports them; docs/deploy/key-value-store.md lists some"
    ))
}

/// Repeats a step while the server fails it for a reason that may pass.
pub(crate) async fn retry<T, F>(bucket: &Bucket, step: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    retry_up_to(ATTEMPTS, bucket, step).await
}

pub(crate) async fn retry_up_to<T, F>(
    attempts: u32,
    bucket: &Bucket,
    step: impl Fn() -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let (began, mut attempt, mut is_server_fault) = (Instant::now(), 1, false);
    loop {
        let why = match step().await {
            Err(Error::Unavailable(why))
                if !diagnosis::is_full(&why) && !diagnosis::is_missing_bucket(&why) =>
            {
                why
            }
            result => return result,
        };
        if !is_server_fault && diagnosis::is_server_fault(&why) {
            is_server_fault = true;
            tracing::warn!(why, "a request to the bucket failed; retrying");
        }
        // A server that has never answered is probably misconfigured.
        let may_pass = bucket.health().has_answered() || (attempt == 1 && why == diagnosis::SILENT);
        let is_patient = is_server_fault && began.elapsed() < SERVER_FAULT_PATIENCE;
        if !(is_patient || (attempt < attempts && may_pass)) {
            return Err(Error::Unavailable(why));
        }
        tracing::debug!(why, "repeating a step that the bucket has failed");
        sleep(RETRY_PAUSE.mul_f64(1.0 + rand::random::<f64>() / 2.0)).await;
        attempt += 1;
    }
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

/// Like [`put`], for a condition that holds. It can still fail if the put was resent after it had taken effect.
async fn put_rightfully(
    bucket: &Bucket,
    path: &Path,
    body: &str,
    options: PutOptions,
) -> Result<Option<UpdateVersion>, Error> {
    match put(bucket, path, body.to_owned(), options).await? {
        Some(result) => Ok(Some(result.into())),
        None => Ok(read(bucket, path).await?.filter(|(found, _)| found == body).map(|(_, version)| version)),
    }
}

async fn read(bucket: &Bucket, path: &Path) -> Result<Option<(Bytes, UpdateVersion)>, Error> {
    let found = match bucket.get(path).await {
        Err(object_store::Error::NotFound { .. }) => return Ok(None),
        found => found?,
    };
    let version = UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
    Ok(Some((found.bytes().await?, version)))
}

/// The check of every start.
pub(crate) async fn check_sequentially(bucket: &Bucket, location: &Location) -> Result<CheckReport, Error> {
    let mut report = retry(bucket, || check_once(bucket, location)).await?;
    report.warnings.extend(location.plaintext_warning());
    Ok(report)
}

async fn check_once(bucket: &Bucket, location: &Location) -> Result<CheckReport, Error> {
    let path = scratch();
    let before = DateTime::<Utc>::from(SystemTime::now());
    let created = put_rightfully(bucket, &path, "1", PutMode::Create.into()).await?;
    let created = created
        .ok_or_else(|| unsafe_server("the server refused to create a new object with If-None-Match"))?;
    let checked = check_object(bucket, &path, created, !location.is_directory()).await;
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
    while put_rightfully(bucket, path, "3", options.clone()).await?.is_none() {
        // Ceph and its relatives compare the header with an ETag that has no quotes.
        if !bucket.switch_to_bare_etags() {
            return Err(unsafe_server("the server refused If-Match with the current ETag"));
        }
    }
    if put(bucket, path, "4".to_owned(), PutMode::Update(first).into()).await?.is_some() {
        return Err(unsafe_server("the server ignored If-Match and accepted an outdated ETag"));
    }
    let found = bucket.get(path).await?;
    let (meta, attributes) = (found.meta.clone(), found.attributes.clone());
    let folder = Path::from_iter(path.parts().take(2));
    let listed = bucket.list_any(&folder, |_| false).await?;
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
    let began = Instant::now();
    for racers in RACERS.into_iter().take_while(|_| began.elapsed() < RACES_TIME) {
        let path = scratch();
        let raced = async {
            let created = retry(bucket, || race(bucket, &path, racers, PutMode::Create)).await?;
            retry(bucket, || race(bucket, &path, racers, PutMode::Update(created.clone()))).await
        };
        let (raced, deleted) =
            (raced.await, retry(bucket, || async { Ok(bucket.delete(&path).await?) }).await);
        raced?;
        deleted?;
    }
    Ok(())
}

/// Returns the version that the winner has written. A racer whose request fails may still have won, so the object decides.
async fn race(bucket: &Bucket, path: &Path, racers: usize, mode: PutMode) -> Result<UpdateVersion, Error> {
    let header = if mode == PutMode::Create { "If-None-Match" } else { "If-Match" };
    let body = |racer| Bytes::from(format!("{header} {racer}"));
    let results =
        join_all((0..racers).map(|racer| bucket.put_once(path, body(racer), mode.clone(), RACER_TIMEOUT)))
            .await;
    let stored = read(bucket, path).await?.filter(|(found, _)| found.starts_with(header.as_bytes()));
    let has_won = |racer: &usize| {
        results[*racer].is_ok() || stored.as_ref().is_some_and(|(found, _)| *found == body(*racer))
    };
    match ((0..racers).filter(has_won).count(), stored) {
        (1, Some((_, version))) => Ok(version),
        (0, _) => {
            let failure = results
                .iter()
                .filter_map(|result| result.as_ref().err())
                .find(|it| !diagnosis::is_answer(it));
            let cause =
                failure.map_or_else(|| "the server refused them. Try again".to_owned(), diagnosis::message);
            Err(Error::Unavailable(format!(
                "none of {racers} concurrent writes with {header} succeeded: {cause}"
            )))
        }
        (1, None) => {
            Err(unsafe_server(&format!("a write with {header} succeeded, but a GET did not return it")))
        }
        (winners, _) => {
            Err(unsafe_server(&format!("{winners} of {racers} concurrent writes with {header} succeeded")))
        }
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
