//! Decides and runs the background work of all regions. An idle region costs no request here.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use metasrv_core::backoff::Backoff;
use object_store::ObjectStoreExt as _;
use slatedb::VersionedManifest;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::compaction::{self, Scope};
use crate::damage::Tables;
use crate::engine::{Engine, MAX_L0_TABLES};
use crate::error::Error;
use crate::node::Node;
use crate::open::Attempt;
use crate::region::{Claim, Region};
use crate::schedule::{Lane, LaneState, Survey, TICK};
use crate::{identity, names, open, records, sizes, take_over};

/// Pauses before a failed job is retried.
const JOB_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(128));

/// Work starts this long after an open, so that it does not compete with a failover or a drain.
const SETTLE: Duration = Duration::from_secs(2);

/// A region counts as idle, or as no longer loaded, after this time.
const IDLE: Duration = Duration::from_secs(10);

/// An idle memtable is flushed if it has this much. A smaller one is cheap to replay.
const IDLE_FLUSH_BYTES: u64 = 1 << 20;
const IDLE_FLUSH_DELETES: u64 = 16;

/// The bucket is probed after this time without an answer.
const PROBE_AFTER: Duration = Duration::from_secs(30);

/// The time between two reads of the identity of a storage that has never had a region.
const NEW_STORAGE_INTERVAL: Duration = Duration::from_secs(5);

/// The interval at which a missing table is looked for again, because a backup may have restored it.
const VERIFY_INTERVAL: Duration = Duration::from_secs(10);

const JOB_TIMEOUT: Duration = Duration::from_secs(60);
const GC_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Failed attempts to reopen a database, with a working bucket, after which the region is given up.
const MAX_REOPEN_FAILURES: u32 = 5;

/// The number of ancestors at which a region declines a split or merge. Each one adds five requests in a row to the next clone.
pub(crate) const MAX_ANCESTORS: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Job {
    Reopen,
    Release,
    PollRecord,
    Verify,
    Survey,
    Compact(Scope),
    Collect,
}

/// Runs until the storage is dropped.
pub(crate) async fn run(node: Weak<Node>) {
    let quick = Arc::new(Semaphore::new(16));
    let compactions = Arc::new(Semaphore::new(2));
    // For a region whose writes are already being slowed down.
    let urgent = Arc::new(Semaphore::new(1));
    let collections = Arc::new(Semaphore::new(4));
    loop {
        sleep(TICK).await;
        let Some(node) = node.upgrade() else { return };
        let mut due: Vec<(usize, Arc<Region>, Job)> = Vec::new();
        for region in node.all_regions() {
            let tables =
                region.engine().map_or(0, |engine| engine.with_manifest(|manifest| manifest.l0().len()));
            due.extend(
                due_jobs(&node, &region).into_iter().flatten().map(|job| (tables, Arc::clone(&region), job)),
            );
        }
        due.sort_by_key(|(tables, ..)| std::cmp::Reverse(*tables));
        for (tables, region, job) in due {
            let (lane, slots) = match job {
                Job::Compact(_) if tables >= MAX_L0_TABLES / 2 && compactions.available_permits() == 0 => {
                    (Lane::Compaction, &urgent)
                }
                Job::Compact(_) => (Lane::Compaction, &compactions),
                Job::Collect => (Lane::Quick, &collections),
                _ => (Lane::Quick, &quick),
            };
            let Ok(slot) = Arc::clone(slots).try_acquire_owned() else { continue };
            let mut schedule = region.schedule.lock();
            schedule.lanes[lane as usize].is_running = true;
            let (node, region, created) = (Arc::clone(&node), Arc::clone(&region), schedule.created);
            tokio::spawn(async move {
                let job_task = tokio::spawn(run_job(Arc::clone(&node), Arc::clone(&region), job));
                let result =
                    job_task.await.unwrap_or_else(|error| Err(Error::Unavailable(error.to_string())));
                finish(&node, &region, (lane, job, created), result);
                drop(slot);
            });
        }
    }
}

/// Notices a restore into a storage that has never had a region, such as the one that datanodes create in an erased prefix.
pub(crate) async fn watch_new_storage(node: Weak<Node>) {
    loop {
        sleep(NEW_STORAGE_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let is_bound = node.installation.lock().await.is_some();
        if is_bound || node.verify_presence().await.is_ok_and(|identity| identity.installation.is_some()) {
            return;
        }
    }
}

/// Notices an outage while no region sends requests, and notices its end.
pub(crate) async fn probe(node: Weak<Node>) {
    let mut was_out = false;
    loop {
        sleep(Duration::from_secs(1)).await;
        let Some(node) = node.upgrade() else { return };
        let bucket = node.bucket();
        // The results are recorded in the bucket's health.
        if bucket.health().failure().is_some() {
            let path = format!("{}/probe-{}", names::SCRATCH, node.stored_id).into();
            let _ = tokio::join!(bucket.put(&path, "".into()), identity::load(bucket));
        } else if bucket.health().is_quiet_for(PROBE_AFTER) {
            let _ = identity::load(bucket).await;
        }
        let outage = bucket.health().outage();
        match (&outage, was_out) {
            (Some(outage), false) => tracing::error!("{outage}"),
            (None, true) => tracing::info!("requests to the bucket succeed again"),
            _ => {}
        }
        was_out = outage.is_some();
    }
}

pub(crate) fn ancestors(manifest: &VersionedManifest) -> usize {
    manifest.external_dbs().iter().filter(|parent| !parent.sst_ids.is_empty()).count()
}

/// Returns the due job of each lane, and starts the flush of an idle memtable.
fn due_jobs(node: &Node, region: &Region) -> [Option<Job>; 2] {
    let (claim, has_served) = {
        let state = region.state();
        (state.claim.clone().filter(|_| state.is_writable), state.has_served)
    };
    let Some(claim) = claim else { return [None, None] };
    let (schedule, now) = (region.schedule.lock(), Instant::now());
    let is_free = |lane: Lane| {
        let state = schedule.lanes[lane as usize];
        !state.is_running && state.retry_at.is_none_or(|at| at <= now)
    };
    if !claim.is_open() {
        return [is_free(Lane::Quick).then_some(Job::Reopen), None];
    }
    if schedule.created.elapsed() < SETTLE {
        return [None, None];
    }
    let record = claim.record();
    let mut quick = if schedule.verify_at.is_some_and(|at| at <= now) {
        Some(Job::Verify)
    } else if has_served && !record.sources.is_empty() {
        Some(Job::Release)
    } else {
        (!record.hand_offs.is_empty() && schedule.poll.0 <= now).then_some(Job::PollRecord)
    };
    let Some(engine) = &claim.engine else { return [quick.filter(|_| is_free(Lane::Quick)), None] };
    let activity = engine.activity();
    let is_large =
        activity.unflushed_bytes >= IDLE_FLUSH_BYTES || activity.unflushed_deletes >= IDLE_FLUSH_DELETES;
    if is_large && activity.last_write.elapsed() >= IDLE {
        engine.start_flush();
    }
    let compaction = engine.with_manifest(|manifest| {
        let survey = schedule
            .survey
            .as_ref()
            .filter(|survey| survey.manifest == manifest.id() && survey.span == record.span());
        let is_collectable = schedule.collect_at.is_some_and(|at| at <= node.engines.clock.now());
        quick = quick.or(survey.is_none().then_some(Job::Survey)).or(is_collectable.then_some(Job::Collect));
        let retained = record.retained();
        let has_foreign_keys = manifest.all_sst_views().any(|table| !retained.covers(&sizes::extent(table)));
        // After a split or merge the copy can wait, unless the region would soon decline the next one.
        let may_copy = schedule.created.elapsed() >= IDLE.min(node.options.gc_delay)
            || ancestors(manifest) >= MAX_ANCESTORS / 2;
        let is_loaded = activity.last_large_flush.is_some_and(|at| at.elapsed() < IDLE);
        // The delay keeps the rewrite out of the rollout that has brought a new engine.
        let needs_rewrite = schedule.created.elapsed() >= node.options.gc_delay
            && manifest.all_sst_views().any(compaction::is_outdated);
        if (may_copy && (has_foreign_keys || ancestors(manifest) > 0))
            || needs_rewrite
            || survey.is_some_and(|survey| survey.has_many_tombstones)
        {
            Some(Scope::Full)
        } else {
            compaction::needed(manifest, is_loaded)
        }
    });
    [
        quick.filter(|_| is_free(Lane::Quick)),
        compaction.map(Job::Compact).filter(|_| is_free(Lane::Compaction)),
    ]
}

async fn run_job(node: Arc<Node>, region: Arc<Region>, job: Job) -> Result<(), Error> {
    let (node, region) = (&*node, &*region);
    let Some(claim) = region.claim() else { return Ok(()) };
    match (job, &claim.engine) {
        (Job::Reopen, _) => with_turn(node, region, reopen(node, region)).await,
        (Job::Release, _) => node.within(JOB_TIMEOUT, "a release", release(node, region)).await,
        (Job::PollRecord, _) => {
            {
                let poll = &mut region.schedule.lock().poll;
                let pause = Backoff::new(TICK, node.options.gc_delay).after(poll.1);
                *poll = (Instant::now() + pause, pause);
            }
            refresh_record(node, region).await
        }
        (Job::Verify, Some(engine)) => {
            node.within(JOB_TIMEOUT, "a check of the tables", verify(node, region, engine)).await
        }
        (Job::Survey, Some(engine)) => {
            node.within(JOB_TIMEOUT, "measuring", survey(node, region, &claim, engine)).await
        }
        (Job::Compact(scope), Some(engine)) => {
            let began = Instant::now();
            compaction::compact(node, region.id, engine, scope, claim.record().retained()).await?;
            tracing::info!(region = %region.id, ?scope, took = ?began.elapsed(), "compaction finished");
            Ok(())
        }
        (Job::Collect, Some(engine)) => {
            let began = node.engines.clock.now();
            node.within(
                GC_TIMEOUT,
                "a garbage collection",
                compaction::collect_garbage(node, region.id, engine),
            )
            .await?;
            let mut schedule = region.schedule.lock();
            (schedule.collected_at, schedule.collect_at) = (Some(began), None);
            // Log objects from the last `gc_delay` are still there.
            if engine.activity().last_write.elapsed() < node.options.gc_delay + IDLE {
                schedule.collect_by(node.options.gc_delay, began + node.options.gc_delay);
            }
            engine.with_manifest(|manifest| schedule.collect_after_expiry(node.options.gc_delay, manifest));
            Ok(())
        }
        (_, None) => Ok(()),
    }
}

fn finish(
    node: &Node,
    region: &Region,
    (lane, job, created): (Lane, Job, Instant),
    result: Result<(), Error>,
) {
    let mut schedule = region.schedule.lock();
    if schedule.created != created {
        return;
    }
    let state = &mut schedule.lanes[lane as usize];
    let Err(error) = result else { return *state = LaneState::default() };
    let is_outage = node.bucket().health().failure().is_some();
    let failures = state.failures + u32::from(!is_outage);
    let pause = JOB_BACKOFF.delay(failures);
    *state = LaneState { is_running: false, failures, retry_at: Some(Instant::now() + pause) };
    if !is_outage && matches!(job, Job::Compact(_) | Job::Survey) {
        schedule.verify_at.get_or_insert_with(Instant::now);
    }
    drop(schedule);
    let Some(epoch) = Some(region.state()).filter(|state| state.is_writable).and_then(|state| state.epoch)
    else {
        return;
    };
    if !is_outage {
        tracing::warn!(region = %region.id, ?job, %error, retry_in = ?pause, "background work failed");
    }
    if job == Job::Reopen && failures >= MAX_REOPEN_FAILURES {
        node.give_up(region.id, epoch, format!("the region's database cannot be reopened: {error}"));
    }
}

/// Runs `work` with the region's turn. An open or a close aborts it.
async fn with_turn(
    node: &Node,
    region: &Region,
    work: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let _turn = region.turn.lock().await;
    tokio::select! {
        biased;
        () = region.abort.notified() => Ok(()),
        result = node.within(JOB_TIMEOUT, "background work", work) => result,
    }
}

async fn reopen(node: &Node, region: &Region) -> Result<(), Error> {
    let epoch = Some(region.state())
        .filter(|state| state.is_writable && state.claim.as_ref().is_some_and(|claim| !claim.is_open()))
        .and_then(|state| state.epoch);
    let Some(epoch) = epoch else { return Ok(()) };
    open::reopen(node, region, epoch).await.map(drop)
}

async fn release(node: &Node, region: &Region) -> Result<(), Error> {
    let claim = Some(region.state()).filter(|state| state.has_served).and_then(|state| state.claim.clone());
    let sources = claim.map(|claim| claim.record().sources.clone()).unwrap_or_default();
    for source in &sources {
        take_over::release(node, source).await?;
        if let Ok(local) = node.region(datanode::RegionId(source.region)) {
            local.schedule.lock().poll.0 = Instant::now();
        }
    }
    let forget = async {
        let Some(claim) = region.claim() else { return Ok(()) };
        let swap = region
            .update(node.bucket(), &claim.stored, |record| {
                record.sources.retain(|source| !sources.contains(source))
            })
            .await?;
        match Attempt::from_swap(swap, claim.engine.clone()) {
            Attempt::Done(claim) if claim.is_current() => region.set_claim(claim),
            _ => return Err(region.contended()),
        }
        Ok(())
    };
    with_turn(node, region, forget).await
}

/// Tells metasrv whether the region lacks a table.
async fn verify(node: &Node, region: &Region, engine: &Engine) -> Result<(), Error> {
    let Some(epoch) = region.state().epoch else { return Ok(()) };
    let tables = Tables {
        engines: &node.engines,
        region: region.id,
        path: &engine.path,
        manifest: &engine.db.manifest(),
    };
    let missing = tables.find_missing().await?;
    region.schedule.lock().verify_at = missing.is_some().then(|| Instant::now() + VERIFY_INTERVAL);
    if let Some(keeper) = node.keeper.get().and_then(Weak::upgrade) {
        let error =
            missing.map(|path| Error::Missing { region: region.id, why: format!("{path} is missing") });
        keeper.set_damage(region.id, epoch, error.map(|error| error.to_string()));
    }
    Ok(())
}

/// Reads the record, to learn which hand-offs were released.
async fn refresh_record(node: &Node, region: &Region) -> Result<(), Error> {
    let Some(before) = region.claim() else { return Ok(()) };
    let stored = records::load(node.bucket(), region.id).await?;
    region.observe(&stored.record);
    let _turn = region.turn.lock().await;
    let claim = Claim { stored, engine: before.engine.clone() };
    let is_unchanged = region.claim().is_some_and(|now| Arc::ptr_eq(&now, &before));
    let (old, new) = (before.record(), claim.record());
    if is_unchanged && (new.claim, new.epoch) == (old.claim, old.epoch) && claim.is_current() {
        region.set_claim(Arc::new(claim));
    }
    Ok(())
}

/// Updates the region's size and its next collection after the manifest or the range has changed.
async fn survey(node: &Node, region: &Region, claim: &Claim, engine: &Engine) -> Result<(), Error> {
    let (manifest, span) = (engine.db.manifest(), claim.record().span());
    let failed = |error: slatedb::Error| Error::from_engine(region.id, &error);
    let bytes = sizes::measure(&node.engines, engine, &manifest, &span).await.map_err(failed)?;
    let has_many_tombstones = engine.activity().has_deleted
        && (manifest.compacted().len() > 1 || !manifest.l0().is_empty())
        && sizes::has_many_tombstones(&node.engines, engine, &manifest).await.map_err(failed)?;
    if !region.claim().is_some_and(|now| {
        now.record().span() == span && now.record().database.as_ref() == Some(&engine.path)
    }) {
        return Ok(());
    }
    region.table_bytes.store(bytes, Relaxed);
    let pins = manifest.checkpoints().iter().filter(|checkpoint| checkpoint.expire_time.is_none()).count();
    let garbage_marks = (manifest.replay_after_wal_id(), pins);
    let mut schedule = region.schedule.lock();
    let (flushed, pinned) = schedule.survey.as_ref().map_or((0, 0), |old| old.garbage_marks);
    let now = node.engines.clock.now();
    if pins < pinned {
        schedule.collect_by(node.options.gc_delay, now);
    } else if garbage_marks.0 != flushed || (schedule.survey.is_none() && !manifest.external_dbs().is_empty())
    {
        schedule.collect_by(node.options.gc_delay, now + node.options.gc_delay);
    }
    schedule.collect_after_expiry(node.options.gc_delay, &manifest);
    schedule.survey = Some(Survey { manifest: manifest.id(), span, garbage_marks, has_many_tombstones });
    Ok(())
}
