//! Deletes the data of dropped and merged regions, and databases that no record names.
//!
//! One sweep marks such data. A later one deletes it, if it has not changed since. Records and the empty fence objects stay for ever.
//! Without them, a process that was paused long ago could write again.

mod databases;
mod marks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use datanode::{Epoch, RegionId};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::{ObjectMeta, ObjectStore as _};
use tokio::time::sleep;

use self::marks::Marks;
pub(crate) use self::marks::PATH as MARKS;
use crate::error::Error;
use crate::node::Node;
use crate::open::Attempt;
use crate::record::Record;
use crate::records::{self, Swap, Versioned};
use crate::region::Region;
use crate::served::Required;
use crate::usage::{self, Usage};
use crate::{catalog, diagnosis, engine, identity, take_over};

/// The time limit for one region or database.
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// The number of concurrent listings.
const CONCURRENCY: usize = 32;

/// The regions that have a route in any cluster of one metasrv installation. A sweep keeps them.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct LiveRegions {
    /// The installation of that metasrv.
    pub installation: u64,
    /// The regions that have a route.
    pub regions: BTreeSet<RegionId>,
    /// The id up to which a missing route proves a drop. `None` means all ids. Above it, the bucket itself must show the drop or merge.
    pub complete_up_to: Option<RegionId>,
}

impl LiveRegions {
    /// Takes the regions as the leader lists them. A standby's list may be outdated.
    pub fn new(installation: u64, regions: impl IntoIterator<Item = RegionId>) -> LiveRegions {
        LiveRegions { installation, regions: regions.into_iter().collect(), complete_up_to: None }
    }

    /// Sets [`LiveRegions::complete_up_to`] to the `complete_region_id` of the leader's status. Read that status before the regions.
    #[must_use]
    pub fn with_complete_up_to(self, region: RegionId) -> LiveRegions {
        LiveRegions { complete_up_to: Some(region), ..self }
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
    /// The bytes that are marked, and that a later sweep will delete.
    pub marked_bytes: u64,
    /// The objects that were skipped, and the steps that failed.
    pub problems: Vec<String>,
}

impl SweepReport {
    /// The bytes of all deleted databases.
    pub fn bytes(&self) -> u64 {
        self.databases.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Notes the failure of one step. Only a failing bucket ends the sweep.
    fn tolerate<T>(&mut self, node: &Node, result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Err(Error::Unavailable(why)) if node.bucket().health().failure().is_some() => {
                Err(Error::Unavailable(why))
            }
            result => Ok(result.map_err(|error| self.problems.push(error.to_string())).ok()),
        }
    }
}

type Records = BTreeMap<RegionId, Versioned>;

/// The part of the bucket that must be read before metasrv is. A region gets its route before its record, so a new region then never
/// looks dropped.
pub(crate) struct Survey {
    marks: Marks,
    listed: BTreeMap<RegionId, ObjectMeta>,
    records: Records,
    /// The regions whose records are damaged, each with the message.
    damaged: BTreeMap<RegionId, String>,
}

pub(crate) async fn survey(node: &Node) -> Result<Survey, Error> {
    let (marks, listed) = tokio::try_join!(Marks::load(node), records::list(node.bucket(), RegionId(0)))?;
    let unfinished = listed.iter().filter(|(id, object)| !marks.is_region_finished(**id, object));
    let loaded = records::load_each(node.bucket(), unfinished.map(|(id, _)| *id).collect()).await?;
    let mut survey = Survey { marks, listed, records: Records::new(), damaged: BTreeMap::new() };
    for (id, stored) in loaded {
        match stored {
            Ok(stored) => drop(survey.records.insert(id, stored)),
            Err(why) => drop(survey.damaged.insert(id, why)),
        }
    }
    Ok(survey)
}

pub(crate) async fn sweep(
    node: &Node,
    survey: Survey,
    live: &LiveRegions,
    keep: Duration,
    delete: bool,
) -> Result<SweepReport, Error> {
    let (stored, _) = identity::verify(node.bucket(), &node.stored_id).await?;
    stored.require_installation(live.installation)?;
    // Region ids repeat across installations, so a missing route proves nothing about these regions.
    if stored.installation.is_none() && live.installation != 0 && !survey.listed.is_empty() {
        return Err(identity::unbound_regions());
    }
    let mut report = SweepReport::default();
    let unneeded = unneeded_regions(&survey, live, &catalog::entries(node.bucket()).await?, &mut report);
    let Survey { mut marks, listed, mut records, damaged } = survey;
    report.problems.extend(damaged.values().cloned());
    let list = |id: RegionId| async move {
        Ok::<_, Error>((id, list_objects(node, &format!("{}/{id}", engine::FOLDER)).await?))
    };
    let unneeded: Vec<_> = stream::iter(unneeded).map(list).buffered(CONCURRENCY).try_collect().await?;
    let mut unrecorded = Vec::new();
    for (id, objects) in unneeded {
        let Some(stored) = records.get_mut(&id) else { continue };
        if !marks.is_due(records::path(id).as_ref(), stored.record.nonce, &objects, keep) {
            report.kept.push((id, "the region is marked, and was open more recently than --keep"));
            report.marked_bytes += objects.iter().map(|object| object.size).sum::<u64>();
            continue;
        }
        let fence = Epoch(stored.record.epoch).next();
        if delete {
            match report.tolerate(node, delete_region(node, id, stored, fence).await)? {
                Some(Deletion::Recorded) => {}
                Some(Deletion::Unrecorded(sealed)) => unrecorded.push((id, *sealed, fence)),
                Some(Deletion::Opened) => {
                    report.kept.push((id, "a datanode has just opened the region"));
                    continue;
                }
                None => continue,
            }
        }
        stored.record.delete(fence);
        report.regions.push(id);
    }
    let left = databases::sweep(node, (&records, &damaged), &mut marks, (keep, delete), &mut report).await?;
    if !delete {
        return Ok(report);
    }
    for (id, sealed, fence) in &unrecorded {
        let recorded = record_deletion(node, *id, sealed, *fence).await;
        report.tolerate(node, recorded)?;
    }
    // The listing has an older version of a record that this sweep has changed. The next sweep notes that region.
    let is_finished = |id: &RegionId| {
        records.get(id).is_some_and(|stored| stored.record.deleted)
            && !left.contains(id)
            && !report.regions.contains(id)
    };
    listed.iter().filter(|(id, _)| is_finished(id)).for_each(|(id, object)| marks.finish_region(*id, object));
    if unless_full(node, "saving the marks", marks.save(node)).await?.is_none() && report.marked_bytes > 0 {
        report.problems.push(
            "the bucket is too full for the marks. To delete without waiting, add --keep 0s".to_owned(),
        );
    }
    Ok(report)
}

/// Returns the regions that are known to be dropped or merged, and reports the other regions without a route.
fn unneeded_regions(
    survey: &Survey,
    live: &LiveRegions,
    catalog: &[String],
    report: &mut SweepReport,
) -> Vec<RegionId> {
    let records = || {
        survey.records.iter().map(|(id, stored)| (*id, &stored.record)).filter(|(_, record)| !record.deleted)
    };
    let usage = Usage::new(records().map(|(_, record)| record), catalog);
    let keyspace = |record: &Record| record.range().map(|range| range.keyspace);
    let routed: BTreeSet<u64> =
        records().filter(|(id, _)| live.regions.contains(id)).filter_map(|(_, it)| keyspace(it)).collect();
    // A damaged record does not show its keyspace, so any keyspace may still have a route.
    let knows_all_routed = !survey.damaged.keys().any(|id| live.regions.contains(id));
    let is_dropped = |(id, record): &(RegionId, &Record)| {
        let is_unrouted =
            !live.regions.contains(id) && keyspace(record).is_none_or(|it| !routed.contains(&it));
        let lacks_route = live.complete_up_to.is_none_or(|last| *id <= last)
            && (knows_all_routed || keyspace(record).is_none());
        is_unrouted && (lacks_route || usage.is_dropped(*id, record))
    };
    let is_taker = |it: &(RegionId, &Record)| {
        live.regions.contains(&it.0) || !(is_dropped(it) || usage.is_replaced(it.1))
    };
    let sources = usage::sources(records().filter(is_taker).map(|(_, record)| record));
    let mut unneeded = Vec::new();
    for (id, record) in records().filter(|(id, _)| !live.regions.contains(id)) {
        let reason = match keyspace(record) {
            _ if sources.contains(&id) => "the region's merge has not finished",
            _ if is_dropped(&(id, record)) || usage.is_replaced(record) => {
                unneeded.push(id);
                continue;
            }
            Some(keyspace) if routed.contains(&keyspace) => {
                "the region has the newest data of some keys, which a merge or a restore needs"
            }
            _ => "nothing shows that the region was dropped. `metactl recover` brings it back",
        };
        report.kept.push((id, reason));
    }
    unneeded
}

async fn list_objects(node: &Node, folder: &str) -> Result<Vec<ObjectMeta>, Error> {
    Ok(node.bucket().list(Some(&folder.into())).try_collect().await?)
}

/// Runs a step that writes. Returns `None` once the bucket is full, because the engine would retry for ever.
async fn unless_full<T>(
    node: &Node,
    name: &str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<Option<T>, Error> {
    let is_full = async {
        while node.bucket().health().full().is_none() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        biased;
        () = is_full => Ok(None),
        result = node.within(STEP_TIMEOUT, name, work) => match result {
            Err(Error::Unavailable(why)) if diagnosis::is_full(&why) => Ok(None),
            result => result.map(Some),
        },
    }
}

enum Deletion {
    Recorded,
    /// The bucket is too full to replace this version of the record.
    Unrecorded(Box<Versioned>),
    /// The record has changed since it was read.
    Opened,
}

/// Fences the region's last writer, and marks its record as deleted.
async fn delete_region(
    node: &Node,
    id: RegionId,
    stored: &Versioned,
    fence: Epoch,
) -> Result<Deletion, Error> {
    let region = Region::new(id);
    let seal = take_over::seal(node, &region, stored, fence, Required::default());
    let sealed = match unless_full(node, "sealing a region", Box::pin(seal)).await {
        Ok(Some(Attempt::Done(claim))) => claim.stored.clone(),
        Ok(Some(Attempt::Retry(_))) => return Ok(Deletion::Opened),
        // The database is then deleted without a fence. Its writer still stops at the record's epoch.
        Ok(None) | Err(Error::Missing { .. }) => match records::load(node.bucket(), id).await? {
            now if now.record.nonce == stored.record.nonce
                || (now.record.epoch, now.record.owner) == (fence.0, None) =>
            {
                now
            }
            _ => return Ok(Deletion::Opened),
        },
        Err(error) => return Err(error),
    };
    record_deletion(node, id, &sealed, fence).await
}

async fn record_deletion(
    node: &Node,
    id: RegionId,
    sealed: &Versioned,
    fence: Epoch,
) -> Result<Deletion, Error> {
    let mut record = Record { claim: rand::random(), ..sealed.record.clone() };
    record.delete(fence);
    Ok(
        match unless_full(node, "writing a record", records::swap(node.bucket(), id, sealed, record)).await? {
            Some(Swap::Done(_)) => Deletion::Recorded,
            Some(Swap::Conflict(_)) => Deletion::Opened,
            None => Deletion::Unrecorded(Box::new(sealed.clone())),
        },
    )
}
