//! Chooses and runs one compaction, and collects the objects that it replaces.
//!
//! The engine's embedded compactor would slow down every open and poll for ever. So a compactor runs only while it has a job.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use datanode::RegionId;
use object_store::ObjectStoreExt as _;
use slatedb::compactor::{
    CompactionScheduler, CompactionSchedulerSupplier, CompactionSpec, CompactorStateView, SourceId,
};
use slatedb::config::{
    CompactionWorkerOptions, CompactorOptions, GarbageCollectorDirectoryOptions, GarbageCollectorOptions,
};
use slatedb::manifest::{SsTableId, SsTableView};
use slatedb::{
    CompactionFilter, CompactionFilterDecision, CompactionFilterError, CompactionFilterSupplier,
    CompactionJobContext, CompactorBuilder, GarbageCollectorBuilder, RowEntry, VersionedManifest,
};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::engine::{BLOCK_SIZE, Engine};
use crate::error::Error;
use crate::keys::Span;
use crate::node::Node;

/// The number of level-0 tables at which they are compacted.
pub(crate) const L0_TRIGGER: usize = 8;

/// The number of sorted runs above which the newest ones are merged regardless of their sizes.
const MAX_RUNS: usize = 6;

/// Less waste than this is not worth a full compaction.
const MIN_WASTE_BYTES: u64 = 1 << 20;

/// The time limit of a job is this, plus one second for each MiB.
const BASE_TIMEOUT: Duration = Duration::from_secs(120);

/// The set of tables that a compaction rewrites.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Scope {
    /// Level 0, and the newest runs of similar size.
    Newest,
    Full,
}

/// Returns the compaction that the sizes of the tables call for.
///
/// Everything newer than the oldest run may be overwrites. A region under heavy load may waste as much as that run has, and any other a
/// quarter of it.
pub(crate) fn needed(manifest: &VersionedManifest, is_loaded: bool) -> Option<Scope> {
    let total: u64 = manifest.all_sst_views().map(|table| table.estimate_size()).sum();
    let oldest = match manifest.compacted().last() {
        Some(run) => run.estimate_size(),
        None => manifest.l0().back().map_or(0, |table| table.estimate_size()),
    };
    let (waste, is_due) = (total - oldest, manifest.l0().len() >= L0_TRIGGER);
    let is_wasteful = if is_loaded { is_due && waste >= oldest } else { waste * 4 >= oldest };
    if is_wasteful && waste >= MIN_WASTE_BYTES { Some(Scope::Full) } else { is_due.then_some(Scope::Newest) }
}

/// Returns whether an earlier release of the engine wrote a table, which a later one may no longer read. Since 0.19, each
/// table names its writer's epoch.
pub(crate) fn is_outdated(table: &SsTableView) -> bool {
    table.sst.info.epoch.is_none()
}

/// Returns the job and its size, or `None` if the database has no tables.
fn plan(manifest: &VersionedManifest, scope: Scope) -> Option<(CompactionSpec, u64)> {
    let runs = manifest.compacted();
    let mut sources: Vec<SourceId> = manifest.l0().iter().map(|table| SourceId::SstView(table.id)).collect();
    let mut bytes: u64 = manifest.l0().iter().map(|table| table.estimate_size()).sum();
    let mut destination = runs.first().map_or(0, |newest| newest.id + 1);
    for (merged, run) in runs.iter().enumerate() {
        if scope == Scope::Newest && run.estimate_size() > bytes * 2 && runs.len() - merged < MAX_RUNS {
            break;
        }
        sources.push(SourceId::SortedRun(run.id));
        bytes += run.estimate_size();
        destination = run.id;
    }
    (!sources.is_empty()).then(|| (CompactionSpec::new(sources, destination), bytes))
}

/// Runs one compaction that drops the keys outside `retained`. It ends early if the engine is closed.
pub(crate) async fn compact(
    node: &Node,
    region: RegionId,
    engine: &Engine,
    scope: Scope,
    retained: Span,
) -> Result<(), Error> {
    let failed = |error: slatedb::Error| Error::from_engine(region, &error);
    // This also fails if another process has opened the database.
    engine.db.refresh_manifest().await.map_err(failed)?;
    let before = engine.db.manifest();
    let Some((_, bytes)) = plan(&before, scope) else { return Ok(()) };
    let (job, store) =
        (OneJob { scope, is_proposed: Arc::default(), done: Arc::default() }, node.bucket().scoped());
    let compactor = CompactorBuilder::new(engine.path.clone(), store.0.as_store())
        .with_options(compactor_options(node, bytes))
        // A former owner that resumes late must not displace a newer compactor.
        .with_expected_epoch(before.compactor_epoch())
        .with_scheduler_supplier(Arc::new(job.clone()))
        .with_compaction_filter_supplier(Arc::new(KeepSpan(retained)))
        .with_system_clock(Arc::clone(&node.engines.clock))
        .with_sst_block_size(BLOCK_SIZE)
        .with_seed(rand::random())
        .build();
    let limit = BASE_TIMEOUT + Duration::from_secs(bytes >> 20);
    let run = async {
        tokio::select! {
            biased;
            () = job.done.notified() => Ok(()),
            ended = compactor.run() => ended.map_err(failed),
            () = engine.bucket().cancelled() => Err(Error::Unavailable(format!("region {region} was closed"))),
        }
    };
    let result = node.within(limit, "a compaction", run).await;
    drop(store);
    // Without a store the compactor's tasks end by themselves, so the result of the stop does not matter.
    let _ = timeout(Duration::from_secs(5), compactor.stop()).await;
    result?;
    engine.db.refresh_manifest().await.map_err(failed)?;
    let after = engine.db.manifest();
    note_replaced(engine, &before, &after);
    let first_input = before.l0().back().or_else(|| before.all_sst_views().next()).map(|table| table.sst.id);
    if after.all_sst_views().any(|table| Some(table.sst.id) == first_input) {
        return Err(Error::Unavailable(format!("a compaction of region {region} ended without a result")));
    }
    Ok(())
}

fn compactor_options(node: &Node, bytes: u64) -> CompactorOptions {
    // The compactor and its worker talk through the bucket. A long job polls less often.
    let poll = Duration::from_millis((bytes >> 20).clamp(100, 1_000));
    let worker = CompactionWorkerOptions {
        max_concurrent_compactions: 1,
        compactions_poll_interval: poll,
        heartbeat_interval: Duration::from_secs(3),
        // These four bound the memory of a job.
        max_sst_size: 16 << 20,
        max_fetch_tasks: 2,
        bytes_to_fetch: 1 << 20,
        max_subcompactions: 1,
        min_filter_keys: 16,
        ..CompactionWorkerOptions::default()
    };
    CompactorOptions {
        poll_interval: poll,
        commit_compacted_interval: Duration::from_secs(5),
        max_concurrent_compactions: 1,
        scheduler_options: HashMap::new(),
        worker: Some(worker),
        checkpoint_lifetime: node.options.gc_delay,
        // A new owner resumes the job of a dead one after this time.
        worker_heartbeat_timeout: Duration::from_secs(15),
        ..CompactorOptions::default()
    }
}

/// Deletes the objects that were replaced at least `gc_delay` ago, and releases ancestors that are no longer read.
pub(crate) async fn collect_garbage(node: &Node, region: RegionId, engine: &Engine) -> Result<(), Error> {
    let failed = |error: slatedb::Error| Error::from_engine(region, &error);
    engine.db.refresh_manifest().await.map_err(failed)?;
    let folder = Some(GarbageCollectorDirectoryOptions {
        min_age: node.options.gc_delay,
        ..GarbageCollectorDirectoryOptions::default()
    });
    let options = GarbageCollectorOptions {
        manifest_options: folder,
        wal_options: folder,
        compacted_options: folder,
        compactions_options: folder,
        // Without its fence, a sleeping writer would be acknowledged again.
        wal_fence_options: None,
        boundary_files_enabled: true,
        ..GarbageCollectorOptions::default()
    };
    let collector = GarbageCollectorBuilder::new(engine.path.clone(), engine.bucket().as_store())
        .with_options(options)
        .with_system_clock(Arc::clone(&node.engines.clock))
        .with_seed(rand::random())
        .build();
    collector.run_gc_once().await;
    // Read before the manifest, so that a compaction which ends in between shows its checkpoint.
    let replaced = engine.replaced_tables.lock().clone();
    engine.db.refresh_manifest().await.map_err(failed)?;
    // Each compaction leaves a checkpoint for `gc_delay`. Without any checkpoint, a replaced table has no readers.
    let manifest = engine.db.manifest();
    if !manifest.checkpoints().is_empty() {
        return Ok(());
    }
    let mut leftovers = replaced.clone();
    leftovers.extend(manifest.last_compacted_l0_sst_view_id().map(SsTableId::new));
    for table in manifest.all_sst_views() {
        leftovers.remove(&table.sst.id);
    }
    for id in leftovers.iter().map(SsTableId::value) {
        match engine.bucket().delete(&format!("{}/compacted/{id}.sst", engine.path).into()).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    engine.replaced_tables.lock().retain(|id| !replaced.contains(id));
    Ok(())
}

/// Remembers the replaced tables that the engine's collector skips: it deletes only tables that are older than the newest level-0 table,
/// and a region without writes gets no newer one.
fn note_replaced(engine: &Engine, before: &VersionedManifest, after: &VersionedManifest) {
    let mut replaced = engine.replaced_tables.lock();
    replaced.extend(before.all_sst_views().map(|table| table.sst.id));
    for table in after.all_sst_views() {
        replaced.remove(&table.sst.id);
    }
    let newest_l0_ms = after.last_compacted_l0_sst_view_id().map_or(0, |id| id.timestamp_ms());
    replaced.retain(|id| id.value().timestamp_ms() >= newest_l0_ms);
}

/// A scheduler that finishes any job that a former owner left, runs one of its own, and then signals `done`.
#[derive(Clone)]
struct OneJob {
    scope: Scope,
    is_proposed: Arc<AtomicBool>,
    done: Arc<Notify>,
}

impl CompactionSchedulerSupplier for OneJob {
    fn compaction_scheduler(&self, _: &CompactorOptions) -> Box<dyn CompactionScheduler + Send + Sync> {
        Box::new(self.clone())
    }
}

impl CompactionScheduler for OneJob {
    fn propose(&self, state: &CompactorStateView) -> Vec<CompactionSpec> {
        if state.compactions().is_some_and(|jobs| jobs.recent_compactions().any(|job| job.active())) {
            return Vec::new();
        }
        let job = plan(state.manifest(), self.scope).filter(|_| !self.is_proposed.swap(true, Relaxed));
        if job.is_none() {
            self.done.notify_one();
        }
        job.into_iter().map(|(spec, _)| spec).collect()
    }
}

#[derive(Clone)]
struct KeepSpan(Span);

#[async_trait]
impl CompactionFilterSupplier for KeepSpan {
    async fn create_compaction_filter(
        &self,
        _: &CompactionJobContext,
    ) -> Result<Box<dyn CompactionFilter>, CompactionFilterError> {
        Ok(Box::new(self.clone()))
    }
}

#[async_trait]
impl CompactionFilter for KeepSpan {
    async fn filter(&mut self, entry: &RowEntry) -> Result<CompactionFilterDecision, CompactionFilterError> {
        Ok(if self.0.has(&entry.key) {
            CompactionFilterDecision::Keep
        } else {
            CompactionFilterDecision::Drop
        })
    }

    async fn on_compaction_end(&mut self) -> Result<(), CompactionFilterError> {
        Ok(())
    }
}
