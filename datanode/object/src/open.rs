//! The open protocol, which binds the engine's writer epochs to metasrv's epochs.
//!
//! 1. Read the record. Refuse a higher epoch, the same epoch of another process, or a route that contradicts the record.
//! 2. Read the database's manifest, and note its writer epoch `w`. Refuse an older state than the region has served.
//! 3. Swap the record to our epoch and a new claim.
//! 4. Open the database, expecting `w`. The engine raises `w`, fences the log and replays it. If `w` has changed, go to step 1.
//! 5. Before the first write is acknowledged, check that the record still names the database. A sweep may have deleted it before step 4.
//!
//! Step 2 must end before step 3 begins. An opener with a lower epoch passes step 3 before one with a higher epoch does, so it has read
//! its `w` before the higher one's step 4. It therefore cannot open the database afterwards.
//!
//! If the record still has our claim, no other process has opened the database. A new epoch then costs one swap.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use datanode::fencing::Point;
use datanode::{DurableState, Epoch, OpenRequest};
use tokio::time::Instant;

use crate::engine::Head;
use crate::error::Error;
use crate::listing::Records;
use crate::node::Node;
use crate::record::{RangeChange, Record, RecordedRange};
use crate::records::{self, MAX_CONFLICTS, Swap, Versioned};
use crate::region::{Claim, Region};
use crate::salvage::{self, Damage};
use crate::served::{self, Required};
use crate::{engine, sizes, take_over};

/// The time for which the results of [`prepare`] are used. They include the check for gaps in the log, which a follower that is
/// promoted hours later must repeat.
pub(crate) const MAX_PREPARED_AGE: Duration = Duration::from_secs(30);

/// The result of one attempt.
pub(crate) enum Attempt {
    Done(Arc<Claim>),
    /// Another process came first. Start again with this record.
    Retry(Box<Versioned>),
}

impl Attempt {
    pub fn from_swap(swap: Swap, engine: Option<Arc<engine::Engine>>) -> Attempt {
        match swap {
            Swap::Done(stored) => Attempt::Done(Arc::new(Claim { stored, engine })),
            Swap::Conflict(found) => Attempt::Retry(Box::new(found)),
        }
    }
}

/// Opens a region for writing. The caller has the region's turn, and resets the region after an error.
pub(crate) async fn open(node: &Node, region: &Region, request: &OpenRequest) -> Result<(), Error> {
    let (claim, prepared) = {
        let mut state = region.state();
        let is_recent = state.prepared_at.take().is_some_and(|at| at.elapsed() <= MAX_PREPARED_AGE);
        (state.claim.clone(), state.prepared.take().filter(|_| is_recent))
    };
    let mut own = claim;
    if request.loss_accepted {
        // The open database may be the damaged one.
        own.take().iter().for_each(|claim| claim.cancel());
    }
    // A remembered record may be outdated. Then the first swap fails, and returns the current one.
    let remembered = prepared.or_else(|| own.as_ref().map(|claim| (claim.stored.clone(), None)));
    let (mut stored, mut head) = match remembered {
        Some(remembered) => remembered,
        None => (records::load(node.bucket(), region.id).await?, None),
    };
    for _ in 0..MAX_CONFLICTS {
        if let Err(error) = check_fit(node, request, &stored.record).await {
            let found = records::load(node.bucket(), region.id).await?;
            if found.record.nonce == stored.record.nonce {
                return Err(error);
            }
            (stored, head) = (found, None);
            continue;
        }
        if !stored.record.admits(request.epoch, node.process) {
            region.observe(&stored.record);
            return Err(Error::Fenced { region: region.id, stored: Epoch(stored.record.epoch) });
        }
        match attempt(node, region, request, stored, head.take(), &mut own).await? {
            Attempt::Done(claim) => {
                finish(region, request, claim);
                return Ok(());
            }
            Attempt::Retry(found) => stored = *found,
        }
    }
    Err(region.contended())
}

/// Fails if the request contradicts the bucket's records. The swap of step 3 confirms that `record` is current.
async fn check_fit(node: &Node, request: &OpenRequest, record: &Record) -> Result<(), Error> {
    let mut stored = record.describe(request.region);
    // Every version has recorded ranges, so data without one belongs to a region outside any keyspace.
    if request.range.is_some() && stored.unrecorded_writes {
        stored.created_at_ms.get_or_insert(0);
    }
    node.fit.check(request, &stored, &Records(node)).await.map_err(Error::Unfit)
}

fn finish(region: &Region, request: &OpenRequest, claim: Arc<Claim>) {
    let span = claim.record().span();
    let bytes = claim
        .engine
        .as_ref()
        .map_or(0, |engine| engine.with_manifest(|manifest| sizes::estimate(manifest, &span)));
    region.table_bytes.store(bytes, Relaxed);
    // An open without a range only fences a region of a keyspace.
    let is_writable = request.range.is_some() || claim.record().range().is_none();
    // Before the new claim is visible: its sources must not be released on the strength of an earlier lease.
    if region.state().epoch.take_if(|epoch| *epoch != request.epoch).is_some() {
        region.state().has_served = false;
    }
    region.set_claim(claim);
    let mut state = region.state();
    state.epoch = Some(request.epoch);
    state.is_writable = is_writable && state.newest_epoch <= request.epoch;
    state.newest_epoch = state.newest_epoch.max(request.epoch);
    state.served = state.served.max(Some(DurableState::new(request.epoch, 0))).filter(|_| is_writable);
}

async fn attempt(
    node: &Node,
    region: &Region,
    request: &OpenRequest,
    mut stored: Versioned,
    head: Option<Head>,
    own: &mut Option<Arc<Claim>>,
) -> Result<Attempt, Error> {
    check_presence(node, region, request, &mut stored).await?;
    let range = request.range.as_ref().map(|range| RecordedRange::new(request.epoch, range)).transpose()?;
    let record = &stored.record;
    let part = request.take_over.as_ref().filter(|part| part.epoch.0 > record.last_take_over);
    let required =
        Required { served: request.served.filter(|_| !request.loss_accepted), has_range: range.is_some() };
    if let Some(newer) = required.check_record(node, region.id, &stored).await? {
        return Ok(Attempt::Retry(Box::new(newer)));
    }
    // Without a served state, as after a released version, only this shows a record from before a merge.
    if part.is_none()
        && !request.loss_accepted
        && range.as_ref().is_some_and(|range| !record.holds(&range.span))
    {
        let finding =
            format!("region {} has keys in its route that its record in the bucket lacks", region.id);
        if let Some(newer) = served::confirm(node, region.id, &stored, finding).await? {
            return Ok(Attempt::Retry(Box::new(newer)));
        }
    }
    let change = match &range {
        Some(_) if part.is_some() => RangeChange::Rebuild,
        Some(range) => record.change_to(&range.span),
        None => RangeChange::None,
    };
    let lead = |record: &mut Record| {
        (record.epoch, record.owner) = (request.epoch.0, Some(node.process));
        record.created_at_ms = request.created_at_ms.or(record.created_at_ms);
        if let (RangeChange::None, Some(range)) = (change, &range) {
            record.adopt(range.clone());
        }
    };
    let is_ours = |claim: &&Arc<Claim>| {
        claim.record().claim == record.claim && claim.record().database == record.database && claim.is_open()
    };
    let claim = match own.as_ref().filter(is_ours) {
        Some(claim) if change == RangeChange::None => {
            node.options.pauses.reach(Point::BeforeRaise).await;
            let swap = region.update(node.bucket(), &stored, lead).await?;
            node.options.pauses.reach(Point::AfterRaise).await;
            return Ok(Attempt::from_swap(swap, claim.engine.clone()));
        }
        Some(claim) => Arc::new(Claim { stored, engine: claim.engine.clone() }),
        None => {
            own.take().iter().for_each(|outdated| outdated.cancel());
            let acquired = match acquire(node, region, (&stored, head), required, &lead).await {
                Err(Error::Missing { why, .. }) if request.loss_accepted => {
                    salvage::replace_database(node, region, request, &stored, &Damage::Unopenable(why))
                        .await?
                }
                Ok(Attempt::Done(claim)) if request.loss_accepted => {
                    match salvage::find_unreadable(node, region.id, &claim).await? {
                        Some(why) => {
                            claim.cancel();
                            salvage::replace_database(
                                node,
                                region,
                                request,
                                &claim.stored,
                                &Damage::Table(why),
                            )
                            .await?
                        }
                        None => Attempt::Done(claim),
                    }
                }
                acquired => acquired?,
            };
            match acquired {
                Attempt::Done(claim)
                    if change != RangeChange::None
                        || claim.record().range() != range.as_ref().or(claim.record().range()) =>
                {
                    claim
                }
                finished => return Ok(finished),
            }
        }
    };
    *own = Some(Arc::clone(&claim));
    let Some(range) = range else { return Ok(Attempt::Done(claim)) };
    match take_over::change_range(node, region, request, &claim, range, part).await {
        Err(error) => match records::load(node.bucket(), region.id).await? {
            // Another process has opened the database, which explains the error.
            found if found.record.claim != claim.record().claim || !claim.is_open() => {
                Ok(Attempt::Retry(Box::new(found)))
            }
            _ => Err(error),
        },
        attempt => attempt,
    }
}

/// Steps 2 to 4. `edit` sets the epoch and the owner.
pub(crate) async fn acquire(
    node: &Node,
    region: &Region,
    (stored, head): (&Versioned, Option<Head>),
    required: Required,
    edit: &(impl Fn(&mut Record) + Sync),
) -> Result<Attempt, Error> {
    let head = match (&stored.record.database, head) {
        (Some(path), None) => match node.engines.head(region.id, path).await {
            Ok(head) => Some(head),
            Err(error) => return retry_if_outdated(node, region, stored, error).await,
        },
        (_, known) => known,
    };
    if let Some(newer) = required.check(node, region.id, stored, head).await? {
        return Ok(Attempt::Retry(Box::new(newer)));
    }
    let mut record = Record { claim: rand::random(), ..stored.record.clone() };
    edit(&mut record);
    node.options.pauses.reach(Point::BeforeRaise).await;
    let stored = match records::swap(node.bucket(), region.id, stored, record).await? {
        Swap::Done(stored) => stored,
        conflict => return Ok(Attempt::from_swap(conflict, None)),
    };
    node.options.pauses.reach(Point::AfterRaise).await;
    let Some(path) = &stored.record.database else {
        return Ok(Attempt::Done(Arc::new(Claim { stored, engine: None })));
    };
    node.loads.fetch_add(1, Relaxed);
    match node.engines.open(region.id, path, head.map(|head| head.writer_epoch)).await {
        Ok(Some(engine)) => Ok(Attempt::Done(Arc::new(Claim { stored, engine: Some(engine) }))),
        Ok(None) => Ok(Attempt::Retry(Box::new(records::load(node.bucket(), region.id).await?))),
        Err(error) => retry_if_outdated(node, region, &stored, error).await,
    }
}

/// Missing objects are no loss if another process has claimed the region since `stored`, or has replaced its database.
async fn retry_if_outdated(
    node: &Node,
    region: &Region,
    stored: &Versioned,
    error: Error,
) -> Result<Attempt, Error> {
    if matches!(error, Error::Missing { .. }) {
        let found = records::load(node.bucket(), region.id).await?;
        let is_other =
            (found.record.claim, &found.record.database) != (stored.record.claim, &stored.record.database);
        if is_other && found.version != stored.version {
            return Ok(Attempt::Retry(Box::new(found)));
        }
    }
    Err(error)
}

/// Fails if the region's record or data was deleted: an empty region would hide the loss. After an accepted loss, prepares `stored`
/// for a new start instead.
async fn check_presence(
    node: &Node,
    region: &Region,
    request: &OpenRequest,
    stored: &mut Versioned,
) -> Result<(), Error> {
    let missing = |why: &str| Err(Error::Missing { region: region.id, why: why.to_owned() });
    let only_fences = request.range.is_none() && stored.record.range().is_some();
    if stored.record.deleted && !only_fences {
        if !request.loss_accepted {
            return missing("`datanode storage sweep` has deleted the region's data");
        }
        stored.record.deleted = false;
    }
    // No process can have opened the region before the first epoch.
    if stored.version.is_none() && request.epoch > Epoch(1) {
        let folder = format!("{}/{}", engine::FOLDER, region.id);
        let (verified, listed) =
            tokio::join!(node.verify_presence(), engine::list_databases(node.bucket(), region.id));
        verified?;
        let databases = listed?;
        // Another opener may have created the record and a database since our read. The swap then fails.
        if databases.is_empty() || records::load(node.bucket(), region.id).await?.version.is_some() {
            return Ok(());
        }
        if !request.loss_accepted {
            return missing(&format!(
                "{folder} has a database, but the region's record below regions/ is missing. The database is kept"
            ));
        }
        stored.record.abandoned = salvage::by_last_write(node, region.id).await?;
        stored.record.database = stored.record.abandoned.pop();
        // The kind of the keyspace and the keys of the database are those of the request.
        stored.record.ranges.extend(
            request.range.as_ref().map(|range| RecordedRange::new(request.epoch, range)).transpose()?,
        );
        // The region has had a database, so its take-over may be complete, and the source's values outdated.
        stored.record.last_take_over = request.take_over.as_ref().map_or(0, |part| part.epoch.0);
    }
    Ok(())
}

/// Opens the database again under the same epoch, after the engine has closed. The caller has the region's turn.
pub(crate) async fn reopen(node: &Node, region: &Region, epoch: Epoch) -> Result<Arc<Claim>, Error> {
    let mut stored = records::load(node.bucket(), region.id).await?;
    for _ in 0..MAX_CONFLICTS {
        region.observe(&stored.record);
        if (stored.record.epoch, stored.record.owner) != (epoch.0, Some(node.process)) {
            region.state().is_writable = false;
            if stored.record.epoch <= epoch.0 {
                // No successor exists, so metasrv would not learn that the region has no writer.
                node.give_up(
                    region.id,
                    epoch,
                    "the region's record in the bucket was deleted or replaced".to_owned(),
                );
            }
            return Err(region.fenced());
        }
        let required = Required { served: region.state().served, has_range: stored.record.range().is_some() };
        let acquired = acquire(node, region, (&stored, None), required, &|_| {}).await;
        if let Err(Error::Behind(finding)) = &acquired {
            region.state().is_writable = false;
            node.give_up(region.id, epoch, finding.clone());
        }
        match acquired? {
            Attempt::Done(claim) => {
                tracing::info!(region = %region.id, %epoch, "reopened the region's database");
                region.set_claim(Arc::clone(&claim));
                return Ok(claim);
            }
            Attempt::Retry(found) => stored = *found,
        }
    }
    Err(region.contended())
}

/// Does steps 1 and 2 for a candidate, which shortens the pause of a migration. Changes nothing in the bucket.
pub(crate) async fn prepare(node: &Node, region: &Region) -> Result<(), Error> {
    let stored = records::load(node.bucket(), region.id).await?;
    let head = match &stored.record.database {
        Some(path) => Some(node.engines.head(region.id, path).await?),
        None => None,
    };
    let mut state = region.state();
    (state.prepared, state.prepared_at) = (Some((stored, head)), Some(Instant::now()));
    Ok(())
}
