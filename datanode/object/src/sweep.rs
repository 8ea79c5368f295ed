//! Deletes the data of dropped and merged regions, and databases that no record names.
//!
//! Records and the empty fence objects stay for ever. Without them, a process that was paused long ago could write again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use datanode::{Epoch, RegionId};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _};
use slatedb::VersionedManifest;

use crate::error::Error;
use crate::node::Node;
use crate::open::Attempt;
use crate::record::{Record, RecordedRange};
use crate::records::{self, Swap, Versioned};
use crate::region::Region;
use crate::{engine, identity, take_over};

/// The time limit for one region or database.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// The regions that have a route in any cluster of one metasrv installation. A sweep keeps them.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct LiveRegions {
    /// The installation of that metasrv.
    pub installation: u64,
    /// The regions that have a route.
    pub regions: BTreeSet<RegionId>,
}

impl LiveRegions {
    /// Takes the regions as the leader lists them. A standby's list may be outdated.
    pub fn new(installation: u64, regions: impl IntoIterator<Item = RegionId>) -> LiveRegions {
        LiveRegions { installation, regions: regions.into_iter().collect() }
    }
}

/// The regions and databases that a sweep deleted, or would delete in a dry run.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SweepReport {
    /// The regions that are marked as deleted.
    pub regions: Vec<RegionId>,
    /// The deleted databases, with their bytes.
    pub databases: Vec<(String, u64)>,
    /// The regions without a route that are kept, with the reason.
    pub kept: Vec<(RegionId, &'static str)>,
}

impl SweepReport {
    /// The bytes of all deleted databases.
    pub fn bytes(&self) -> u64 {
        self.databases.iter().map(|(_, bytes)| bytes).sum()
    }
}

type Records = BTreeMap<RegionId, Versioned>;

pub(crate) async fn load_records(node: &Node, after: RegionId, limit: usize) -> Result<Records, Error> {
    let ids = records::list(node.bucket(), after).await?.into_iter().take(limit);
    let load = |id| async move { records::load(node.bucket(), id).await.map(|stored| (id, stored)) };
    stream::iter(ids).map(load).buffer_unordered(64).try_collect().await
}

/// `records` must be older than `live`: a region gets its route before its record, so a new region then never looks dropped.
pub(crate) async fn sweep(
    node: &Node,
    mut records: Records,
    live: &LiveRegions,
    keep: Duration,
    delete: bool,
) -> Result<SweepReport, Error> {
    identity::verify(node.bucket(), &node.storage_id).await?.0.require_installation(live.installation)?;
    let mut report = SweepReport::default();
    let usage = Usage::new(&records, live);
    for (id, stored) in
        records.iter().filter(|(id, stored)| !live.regions.contains(id) && !stored.record.deleted)
    {
        let age =
            stored.modified.and_then(|at| (node.engines.clock.now() - at).to_std().ok()).unwrap_or_default();
        match usage
            .need_for(*id, &stored.record)
            .or((age < keep).then_some("the region was open more recently than --keep"))
        {
            Some(reason) => report.kept.push((*id, reason)),
            None => report.regions.push(*id),
        }
    }
    for id in std::mem::take(&mut report.regions) {
        let Some(stored) = records.get_mut(&id) else { continue };
        if delete && !node.within(STEP_TIMEOUT, "sealing a region", delete_region(node, id, stored)).await? {
            report.kept.push((id, "a datanode has just opened the region"));
            continue;
        }
        mark_deleted(&mut stored.record);
        report.regions.push(id);
    }
    let mut unnamed = unnamed_databases(node, &records).await?;
    // A child pins its ancestors with checkpoints, so children go first.
    let mut released = BTreeSet::new();
    loop {
        let is_free = |manifest: &Option<VersionedManifest>| {
            manifest
                .iter()
                .flat_map(|it| it.checkpoints())
                .all(|pin| pin.expire_time.is_some() || released.contains(&pin.id))
        };
        let free: Vec<_> = unnamed.extract_if(.., |(_, _, manifest)| is_free(manifest)).collect();
        if free.is_empty() {
            return Ok(report);
        }
        for (id, path, manifest) in free {
            released.extend(
                manifest
                    .iter()
                    .flat_map(|it| it.external_dbs())
                    .filter_map(|parent| parent.final_checkpoint_id),
            );
            let bytes = node
                .within(
                    STEP_TIMEOUT,
                    "deleting a database",
                    delete_database(node, id, &path, manifest.as_ref(), delete),
                )
                .await?;
            report.databases.extend((bytes > 0).then_some((path, bytes)));
        }
    }
}

/// The key ranges and take-over sources that decide whether a sweep must keep a region without a route.
struct Usage {
    /// The recorded ranges of each keyspace that has a routed region.
    ranges: BTreeMap<u64, Vec<RecordedRange>>,
    /// The sources of take-overs that can still be undone.
    sources: BTreeSet<RegionId>,
}

impl Usage {
    fn new(records: &Records, live: &LiveRegions) -> Usage {
        let routed = || live.regions.iter().filter_map(|id| records.get(id)).map(|stored| &stored.record);
        let mut ranges: BTreeMap<u64, Vec<RecordedRange>> =
            routed().filter_map(Record::range).map(|range| (range.keyspace, Vec::new())).collect();
        for range in
            records.values().filter(|stored| !stored.record.deleted).flat_map(|stored| &stored.record.ranges)
        {
            ranges.entry(range.keyspace).and_modify(|known| known.push(range.clone()));
        }
        Usage {
            ranges,
            sources: routed()
                .flat_map(|record| &record.sources)
                .map(|source| RegionId(source.region))
                .collect(),
        }
    }

    /// Returns why a region without a route is still needed.
    fn need_for(&self, id: RegionId, record: &Record) -> Option<&'static str> {
        // Recovery gives each key to the range with the highest epoch, so it adopts this region unless newer ranges cover it.
        let is_newest = |own: &RecordedRange| {
            let Some(others) = self.ranges.get(&own.keyspace) else { return false };
            !own.span
                .subtract(others.iter().filter(|other| other.epoch > own.epoch).map(|other| &other.span))
                .is_empty()
        };
        if record.ranges.iter().any(is_newest) {
            Some("the region has the newest data of some keys, which a merge or a restore needs")
        } else {
            self.sources.contains(&id).then_some("the region's merge has not finished")
        }
    }
}

fn mark_deleted(record: &mut Record) {
    record.deleted = true;
    record.database = None;
    record.hand_offs.clear();
    record.abandoned.clear();
}

/// Fences the region's last writer, and marks its record. Returns `false` if the record has changed since it was read.
async fn delete_region(node: &Node, id: RegionId, stored: &Versioned) -> Result<bool, Error> {
    let fence = Epoch(stored.record.epoch).next();
    let sealed = match take_over::seal(node, &Region::new(id), stored, fence).await {
        Ok(Attempt::Done(claim)) => claim.stored.clone(),
        Ok(Attempt::Retry(_)) => return Ok(false),
        // A damaged database is deleted without a fence. Its writer still stops at the record's epoch.
        Err(Error::Missing { .. }) => match records::load(node.bucket(), id).await? {
            now if now.record.nonce == stored.record.nonce
                || (now.record.epoch, now.record.owner) == (fence.0, None) =>
            {
                now
            }
            _ => return Ok(false),
        },
        Err(error) => return Err(error),
    };
    let mut record = Record { claim: rand::random(), ..sealed.record.clone() };
    record.seal(fence);
    mark_deleted(&mut record);
    Ok(matches!(records::swap(node.bucket(), id, &sealed, record).await?, Swap::Done(_)))
}

/// Returns the databases that no record names or can ever name, with their manifests.
async fn unnamed_databases(
    node: &Node,
    records: &Records,
) -> Result<Vec<(RegionId, String, Option<VersionedManifest>)>, Error> {
    let named: BTreeSet<&String> = records.values().flat_map(|stored| stored.record.databases()).collect();
    let mut unnamed = Vec::new();
    for (id, Versioned { record, .. }) in records {
        let folder = Path::from(format!("{}/{id}", engine::FOLDER));
        for path in node.bucket().list_with_delimiter(Some(&folder)).await?.common_prefixes {
            let path = path.to_string();
            // A database of the record's own epoch may be about to be entered.
            let is_final = |(_, epoch): (RegionId, Epoch)| {
                epoch.0 < record.epoch || (record.deleted && epoch.0 == record.epoch)
            };
            if !named.contains(&path) && engine::parse_path(&path).is_some_and(is_final) {
                let manifest = node
                    .within(STEP_TIMEOUT, "reading a manifest", node.engines.manifest(*id, &path))
                    .await?;
                unnamed.push((*id, path, manifest));
            }
        }
    }
    Ok(unnamed)
}

/// Returns the bytes of a database. With `delete`, releases its ancestors and deletes everything but its fences.
async fn delete_database(
    node: &Node,
    id: RegionId,
    path: &str,
    manifest: Option<&VersionedManifest>,
    delete: bool,
) -> Result<u64, Error> {
    let objects: Vec<ObjectMeta> = node.bucket().list(Some(&path.into())).try_collect().await?;
    let bytes = objects.iter().map(|object| object.size).sum();
    if !delete {
        return Ok(bytes);
    }
    for parent in manifest.iter().flat_map(|manifest| manifest.external_dbs()) {
        if let Some(pin) = parent.final_checkpoint_id
            && node.engines.manifest(id, &parent.path).await?.is_some()
        {
            node.engines
                .admin(&parent.path)
                .delete_checkpoint(pin)
                .await
                .map_err(|error| Error::from_engine(id, &error))?;
        }
    }
    // The newest manifest goes last. An interrupted sweep must not leave an older one, with pins that were already released.
    let mut paths: Vec<Path> =
        objects.into_iter().filter(|object| object.size > 0).map(|object| object.location).collect();
    paths.sort_by_key(|path| (path.extension() == Some("manifest"), path.clone()));
    let newest = Vec::from_iter(paths.pop());
    for paths in [paths, newest] {
        node.bucket()
            .delete_stream(stream::iter(paths).map(Ok).boxed())
            .try_for_each(|_| async { Ok(()) })
            .await?;
    }
    Ok(bytes)
}
