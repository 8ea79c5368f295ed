//! Group commit: one task for each busy region writes everything that waits as one log object.
//!
//! A write is reported as refused only if it never reached the engine, or if a successor's fence has its log number. After any other
//! failure its outcome is unknown.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use datanode::fencing::Point;
use datanode::{DurableState, Epoch, NotWritable, RegionId, WriteGuard};
use slatedb::WriteBatch;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::bucket::LogWrite;
use crate::engine::{Engine, MAX_L0_TABLES, fresh_path};
use crate::error::{Error, NOTHING_WRITTEN};
use crate::node::Node;
use crate::open::{self, Attempt};
use crate::options::Options;
use crate::queue::{Change, MAX_WRITE_BYTES, Queue, Write};
use crate::region::{Claim, Region};
use crate::{keys, records};

pub(crate) const MAX_KEY_BYTES: usize = 16 << 10;

/// Commits that a quiet region may start without waiting for the commit interval.
const BURST: u32 = 8;

/// The number of level-0 tables at which a region's commits wait for a compaction. The engine can still flush the
/// memtable then, which would otherwise keep the memory that all regions share.
const BLOCKED_L0_TABLES: usize = MAX_L0_TABLES - 3;

/// The queue of such a region may have one in this many bytes of the write buffer.
const BLOCKED_QUEUE_SHARE: u64 = 8;

/// A writer reads its record at most this often.
const WATCH_INTERVAL: Duration = Duration::from_millis(50);

fn not_started(node: &Node) -> Error {
    Error::Unavailable(format!(
        "{NOTHING_WRITTEN}: {}",
        node.timeout_message("the previous commit", node.options.request_timeout)
    ))
}

/// Writes the changes atomically and durably.
pub(crate) async fn write(
    node: &Arc<Node>,
    id: RegionId,
    epoch: Epoch,
    guard: Option<WriteGuard>,
    changes: Vec<Change>,
) -> Result<(), Error> {
    let bytes: usize = changes.iter().map(Change::bytes).sum();
    let longest_key = changes.iter().map(|change| change.key.len()).max();
    let Some(longest_key) = longest_key else { return Ok(()) };
    for (what, bytes, limit) in
        [("the key", longest_key, MAX_KEY_BYTES), ("the write", bytes, MAX_WRITE_BYTES)]
    {
        if bytes > limit {
            return Err(Error::TooLarge { what, bytes, limit });
        }
    }
    node.options.pauses.reach(Point::BeforeSend).await;
    let region = node.region(id)?;
    region.writes.fetch_add(changes.len() as i64, Relaxed);
    let (reply, mut answer) = oneshot::channel();
    let deadline = Instant::now() + node.options.request_timeout;
    let is_blocked = blocked_engine(&region).is_some();
    let number = {
        let mut queue = region.queue.lock();
        queue.expire(|| not_started(node));
        if is_blocked && queue.bytes as u64 >= node.options.write_buffer_bytes / BLOCKED_QUEUE_SHARE {
            return Err(Error::Overloaded);
        }
        let room = Arc::clone(&node.queue_room)
            .try_acquire_many_owned(bytes as u32)
            .map_err(|_| Error::Overloaded)?;
        queue.next_number += 1;
        let number = queue.next_number;
        queue.bytes += bytes;
        queue.writes.push_back(Write { number, epoch, guard, changes, deadline, room, reply });
        if !std::mem::replace(&mut queue.has_task, true) {
            node.runtime.spawn(run(Arc::clone(node), Arc::clone(&region)));
        }
        number
    };
    if let Ok(result) = timeout_at(deadline, &mut answer).await {
        return result.unwrap_or_else(|_| Err(Error::Unknown("the commit was aborted".to_owned())));
    }
    let mut queue = region.queue.lock();
    match queue
        .writes
        .binary_search_by_key(&number, |write| write.number)
        .ok()
        .and_then(|index| queue.remove(index))
    {
        Some(_) => Err(not_started(node)),
        None => answer.try_recv().unwrap_or_else(|_| {
            Err(Error::Unknown(node.timeout_message("the commit", node.options.request_timeout)))
        }),
    }
}

/// Commits batches until the queue is empty.
async fn run(node: Arc<Node>, region: Arc<Region>) {
    /// Lets the next write start a task if this one panics.
    struct Running<'a>(&'a Region);
    impl Drop for Running<'_> {
        fn drop(&mut self) {
            if std::thread::panicking() {
                self.0.queue.lock().has_task = false;
            }
        }
    }
    let _running = Running(&region);
    loop {
        let start = {
            let mut queue = region.queue.lock();
            queue.expire(|| not_started(&node));
            if queue.writes.is_empty() {
                queue.has_task = false;
                return;
            }
            next_start(&node, &mut queue)
        };
        if let Some(start) = start {
            sleep_until(start).await;
        }
        let blocked = blocked_engine(&region);
        blocked.iter().filter(|engine| engine.has_unflushed_writes()).for_each(Engine::start_flush);
        if blocked.is_some() || !has_memory(&node) {
            drop(blocked);
            sleep(Duration::from_millis(10)).await;
            continue;
        }
        let turn = region.turn.lock().await;
        let bytes = tokio::select! {
            biased;
            () = region.abort.notified() => {
                // The batch may still be in the engine, so nothing may be written after it.
                region.claim().iter().for_each(|claim| claim.cancel());
                0
            }
            bytes = commit(&node, &region) => bytes,
        };
        drop(turn);
        throttle(&region, bytes).await;
    }
}

/// Returns the region's engine if its commits must wait for a compaction.
fn blocked_engine(region: &Region) -> Option<Arc<Engine>> {
    region
        .engine()
        .filter(|engine| engine.is_open() && engine.with_manifest(|it| it.l0().len()) >= BLOCKED_L0_TABLES)
}

/// Returns when the next commit may start, unless it may start now.
fn next_start(node: &Node, queue: &mut Queue) -> Option<Instant> {
    if queue.bytes >= MAX_WRITE_BYTES {
        return None;
    }
    let (now, Options { commit_interval, commit_budget, .. }) = (Instant::now(), &node.options);
    let own = reserve(&mut queue.due, now, *commit_interval, BURST);
    let shared = commit_budget
        .map(|budget| reserve(&mut node.commit_due.lock(), now, Duration::from_secs(1) / budget, budget));
    Some(own.max(shared.unwrap_or(now))).filter(|start| *start > now)
}

/// Returns the start of a commit that keeps the average `interval`, and advances `due`. A commit that would have to wait for longer
/// than a migration allows exceeds the average instead.
fn reserve(due: &mut Option<Instant>, now: Instant, interval: Duration, burst: u32) -> Instant {
    let tolerance = interval * (burst - 1);
    let own = due.unwrap_or(now).clamp(now, now + tolerance + Options::MAX_COMMIT_INTERVAL);
    *due = Some(own + interval);
    now + own.saturating_duration_since(now + tolerance)
}

/// Flushes the largest memtable when memory gets short. Returns `false` while the memtables are at their limit.
///
/// The queues have the other half of the write buffer.
fn has_memory(node: &Node) -> bool {
    let (used, limit) = (node.engines.unflushed_bytes(), node.options.write_buffer_bytes / 2);
    if used > limit / 4 * 3 {
        let engines: Vec<Arc<Engine>> =
            node.all_regions().iter().filter_map(|region| region.engine()).collect();
        let (flushing, waiting): (Vec<_>, Vec<_>) = engines.iter().partition(|engine| engine.is_flushing());
        let leaving: u64 = flushing.iter().map(|engine| engine.activity().unflushed_bytes).sum();
        if used.saturating_sub(leaving) > limit / 2
            && let Some(largest) = waiting.into_iter().max_by_key(|engine| engine.activity().unflushed_bytes)
        {
            largest.start_flush();
        }
    }
    used < limit
}

/// Slows a region down while its compaction is behind. At the engine's limit, writes would stop altogether.
async fn throttle(region: &Region, bytes: u64) {
    let tables = region.engine().map_or(0, |engine| engine.with_manifest(|manifest| manifest.l0().len()));
    let excess = tables.saturating_sub(MAX_L0_TABLES / 2) as u64;
    if excess > 0 {
        // 128 MiB/s with one table too many, 4 MiB/s at the limit.
        sleep(Duration::from_micros(bytes * excess / 128)).await;
    }
}

/// Commits one batch, and returns its size. The caller has the region's turn.
async fn commit(node: &Arc<Node>, region: &Arc<Region>) -> u64 {
    let ready = writable_engine(node, region).await;
    let writes = {
        let mut queue = region.queue.lock();
        queue.expire(|| not_started(node));
        queue.take_batch()
    };
    let (epoch, claim, engine) = match ready {
        Ok(ready) => ready,
        Err(error) => {
            writes.into_iter().for_each(|write| write.answer(Err(error.clone())));
            return 0;
        }
    };
    let (batch, accepted) = build_batch(region, epoch, &claim, writes);
    if accepted.is_empty() {
        return 0;
    }
    let bytes = accepted.iter().map(|write| write.room.num_permits() as u64).sum();
    let deletes =
        accepted.iter().flat_map(|write| &write.changes).filter(|change| change.value.is_none()).count();
    if engine.is_confirmed.load(Relaxed) {
        watch_record(node, region, epoch);
    }
    node.options.pauses.reach(Point::BeforeLand).await;
    let began = Instant::now();
    let (sent, confirmed) = tokio::join!(send(node, region, &engine, batch), confirm(node, region, &engine));
    let result = sent.and(confirmed);
    if result.is_ok() {
        node.bucket().health().committed(began);
        engine.note_write(bytes, deletes as u64);
        {
            let mut state = region.state();
            state.has_served = true;
            state.served = state.served.max(Some(DurableState::new(epoch, engine.bucket().last_log())));
        }
        node.options.pauses.reach(Point::BeforeConfirm).await;
    }
    for write in accepted {
        let result = result
            .clone()
            .and_then(|()| write.check_guard().map_err(|error| Error::Unknown(error.to_string())));
        write.answer(result);
    }
    bytes
}

/// Refuses the writes that may no longer be stored, and returns a batch of the others.
fn build_batch(region: &Region, epoch: Epoch, claim: &Claim, writes: Vec<Write>) -> (WriteBatch, Vec<Write>) {
    let (span, hashed) = (claim.record().span(), claim.record().is_hashed());
    let (mut batch, mut accepted) = (WriteBatch::new(), Vec::new());
    for write in writes {
        let keys: Vec<Bytes> = write.changes.iter().map(|change| keys::encode(&change.key, hashed)).collect();
        if write.epoch != epoch {
            write.answer(Err(region.fenced()));
        } else if let Err(error) = write.check_guard() {
            write.answer(Err(error.into()));
        } else if !keys.iter().all(|key| span.has(key)) {
            write.answer(Err(Error::OutOfRange(region.id)));
        } else {
            for (key, change) in keys.into_iter().zip(&write.changes) {
                match &change.value {
                    Some(value) => batch.put_bytes(key, value.clone()),
                    None => batch.delete(key),
                }
            }
            accepted.push(write);
        }
    }
    (batch, accepted)
}

/// Returns an open engine for the region's epoch. Creates the database for the first write, and reopens one that has closed.
async fn writable_engine(node: &Node, region: &Region) -> Result<(Epoch, Arc<Claim>, Arc<Engine>), Error> {
    let (epoch, is_writable, claim) = {
        let state = region.state();
        (state.epoch, state.is_writable, state.claim.clone())
    };
    let Some((epoch, mut claim)) = epoch.zip(claim) else {
        return Err(NotWritable::NotOpen(region.id).into());
    };
    if !is_writable {
        let is_replaced = region.state().newest_epoch > epoch;
        return Err(if is_replaced { region.fenced() } else { NotWritable::Downgraded(region.id).into() });
    }
    if !claim.is_open() {
        claim = open::reopen(node, region, epoch).await?;
    }
    if claim.engine.is_none() {
        let engine = node.engines.open_fresh(region.id, &fresh_path(region.id, epoch)).await?;
        let swap = region
            .update(node.bucket(), &claim.stored, |record| record.database = Some(engine.path.clone()))
            .await?;
        // The swap has just checked the record.
        region.queue.lock().watch.get_or_insert((Instant::now(), false));
        claim = match Attempt::from_swap(swap, Some(engine)) {
            Attempt::Done(claim) => claim,
            Attempt::Retry(_) => open::reopen(node, region, epoch).await?,
        };
        region.set_claim(Arc::clone(&claim));
    }
    let engine = claim.engine.clone().ok_or_else(|| region.contended())?;
    Ok((epoch, claim, engine))
}

async fn send(node: &Node, region: &Region, engine: &Engine, batch: WriteBatch) -> Result<(), Error> {
    engine.bucket().take_log_write();
    let written = async {
        let handle = engine.db.write(batch).await?;
        engine.db.flush().await?;
        // A flush of the memtable may have started the log write first.
        handle.await_durable().await
    };
    let Err(error) = written.await else { return Ok(()) };
    engine.bucket().cancel();
    if engine.bucket().take_log_write() != LogWrite::Fenced {
        return Err(Error::Unknown(error.to_string()));
    }
    if let Ok(stored) = records::load(node.bucket(), region.id).await {
        region.observe(&stored.record);
    }
    Err(region.fenced())
}

/// Step 5 of the open protocol, which runs beside the first commit.
async fn confirm(node: &Node, region: &Region, engine: &Engine) -> Result<(), Error> {
    if engine.is_confirmed.load(Relaxed) {
        return Ok(());
    }
    let stored =
        records::load(node.bucket(), region.id).await.map_err(|error| Error::Unknown(error.to_string()))?;
    region.observe(&stored.record);
    if !stored.record.databases().any(|path| *path == engine.path) {
        engine.bucket().cancel();
        return Err(Error::Unknown(format!(
            "another process has replaced the database of region {}",
            region.id
        )));
    }
    engine.is_confirmed.store(true, Relaxed);
    Ok(())
}

/// Reads the record beside a commit under `epoch`. No write waits for the result.
fn watch_record(node: &Arc<Node>, region: &Arc<Region>, epoch: Epoch) {
    let mut queue = region.queue.lock();
    if queue.watch.is_some_and(|(began, is_running)| is_running || began.elapsed() < WATCH_INTERVAL) {
        return;
    }
    let began = Instant::now();
    queue.watch = Some((began, true));
    let (node, region) = (Arc::clone(node), Arc::clone(region));
    tokio::spawn(async move {
        match records::load(node.bucket(), region.id).await {
            // The record was deleted, or replaced by an older one, so no successor would find these writes.
            Ok(stored) if stored.record.epoch < epoch.0 => {
                region.claim().iter().for_each(|claim| claim.cancel())
            }
            Ok(stored) => region.observe(&stored.record),
            Err(_) => {}
        }
        region.queue.lock().watch = Some((began, false));
    });
}
