//! All store writes of a term: fenced transactions, asynchronous (write-behind) records, and the event
//! history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::event_kind::EventKind;
use metasrv_base::metrics::Metrics;
use metasrv_core::id::NodeKey;
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::{EventsRecord, StoredEvent, TermRecord};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::fenced::{CommitError, FencedStore, Write};
use metasrv_store::store::write_behind::WriteBehind;
use metasrv_store::store::{Change, Record, Store, StoreError, for_each_record};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use super::leadership::Leadership;
use super::sidecar_names::SidecarNames;
use crate::channels::{LoopHandle, RegistrarRequest};

/// Maximum number of events queued for writing. Further events are dropped.
const MAX_PENDING_EVENTS: usize = 1_024;

/// Number of history entries read per page when measuring the history.
const PAGE_SIZE: usize = 256;

/// Minimum interval between identical events that a datanode can trigger repeatedly.
const EVENT_RATE_WINDOW: Duration = Duration::from_secs(600);

/// Maximum number of rate-limited events of one kind per `EVENT_RATE_WINDOW`.
const MAX_EVENTS_PER_WINDOW: usize = 64;

/// Events that are waiting to be written to the history.
#[derive(Default)]
pub(crate) struct PendingEvents {
    /// Id of the history entry that the queued events will be written to.
    id: u64,
    /// Wall-clock time at which the first event of that entry was queued.
    at_ms: u64,
    events: Vec<StoredEvent>,
    /// Times at which rate-limited events were last queued, by kind and then by node and region.
    last_queued: BTreeMap<String, BTreeMap<(u64, u64), BootTime>>,
}

/// The key, revision and size of one stored history entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryEntrySize {
    /// Store key of the history entry.
    pub key: String,
    /// Mod revision of the history entry.
    pub revision: i64,
    /// Combined size of the entry's key and value, in bytes.
    pub bytes: usize,
}

/// The record of the current term and its store revision.
#[derive(Clone, Debug)]
pub struct OwnTermRecord {
    /// The term record as last written.
    pub record: TermRecord,
    /// Mod revision of the term record.
    pub revision: i64,
}

/// Tracks reports of terms higher than the leader's own.
#[derive(Debug, Default)]
pub struct HigherTermTracker {
    /// Whether the previous term was only reported by a datanode and has no record in this store.
    pub(super) follows_raise: bool,
    /// The highest term that a node has reported.
    pub(super) reported: AtomicU64,
    pub(super) raised: Notify,
}

/// The leader's only path for writing to the store. Every write is tied to the term, and fails once the term
/// has ended.
pub struct TermWriter {
    pub(super) leadership: Arc<Leadership>,
    pub(super) keys: Keys,
    pub(super) fenced: FencedStore,
    write_behind: WriteBehind,
    pub(super) registrar: mpsc::Sender<RegistrarRequest>,
    /// The record of this term and its revision.
    pub(super) term_revision: tokio::sync::Mutex<OwnTermRecord>,
    /// The start of the term as its stamps have it.
    pub(super) began_at_ms: u64,
    pub(super) higher_terms: HigherTermTracker,
    /// The next serial number for ids allocated in this term.
    next_serial: AtomicU32,
    /// Events that are waiting for the control loop to write them.
    pending_events: Mutex<PendingEvents>,
    sidecar_names: SidecarNames,
    pub(super) clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    pub(super) control: LoopHandle,
}

impl TermWriter {
    /// Creates the writer of the term whose record is `own`.
    pub(crate) fn new(
        leadership: Arc<Leadership>,
        (keys, fenced, write_behind): (Keys, FencedStore, WriteBehind),
        (control, registrar): (LoopHandle, mpsc::Sender<RegistrarRequest>),
        own: OwnTermRecord,
        follows_raise: bool,
        clock: Arc<dyn Clock>,
        metrics: Arc<Metrics>,
    ) -> TermWriter {
        TermWriter {
            leadership,
            keys,
            fenced,
            write_behind,
            registrar,
            began_at_ms: own.record.began_at_ms,
            term_revision: tokio::sync::Mutex::new(own),
            higher_terms: HigherTermTracker { follows_raise, ..HigherTermTracker::default() },
            next_serial: AtomicU32::new(1),
            pending_events: Mutex::default(),
            sidecar_names: SidecarNames::default(),
            clock,
            metrics,
            control,
        }
    }

    /// Returns the store, for reads.
    pub(crate) fn reader(&self) -> &dyn Store {
        self.fenced.reader()
    }

    /// Returns the queue of asynchronous writes.
    pub(crate) fn write_behind(&self) -> &WriteBehind {
        &self.write_behind
    }

    /// Returns the names that the events of sidecars get.
    pub(crate) fn sidecar_names(&self) -> &SidecarNames {
        &self.sidecar_names
    }

    /// Queues an event and wakes the control loop, which writes it to the history.
    pub fn record_event(&self, event: StoredEvent) {
        self.queue_event(event);
        self.control.wake();
    }

    /// Returns the key layout of the metadata store.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the number of records that one transaction may change beside its history entry.
    pub fn batch_size(&self) -> usize {
        self.fenced.max_changes() - 1
    }

    /// Allocates an id that is unique across terms. The term forms the upper half, so ids increase over time.
    pub fn new_id(&self) -> u64 {
        let serial = self.next_serial.fetch_add(1, Ordering::Relaxed);
        (self.leadership.term.0 << u32::BITS) | u64::from(serial)
    }

    /// Returns the id that [`TermWriter::new_id`] will allocate next.
    pub fn next_id(&self) -> u64 {
        (self.leadership.term.0 << u32::BITS) | u64::from(self.next_serial.load(Ordering::Relaxed))
    }

    /// Resolves once the store has rejected a write because the fence is gone, which means that leadership
    /// has ended.
    pub async fn fence_lost(&self) {
        self.fenced.lost().await;
    }

    /// Closes the write-behind queue and flushes it for up to `deadline`. Lease grants may continue
    /// meanwhile.
    pub async fn close_and_drain(&self, deadline: Duration) {
        self.write_behind.stop_accepting();
        self.drain(deadline).await;
    }

    /// Flushes the write-behind queue for up to `deadline`.
    pub async fn drain(&self, deadline: Duration) {
        if let Err(left) = self.write_behind.drain(deadline).await {
            tracing::warn!(term = %self.leadership.term, %left, "some queued node records were not stored before the term ended");
        }
    }

    /// Commits one fenced transaction, and records its outcome in the metrics.
    pub(crate) async fn commit(&self, writes: Vec<Write>) -> Result<i64, CommitError> {
        let timeline = self.keys.timeline();
        let result = match writes.iter().all(|write| write.change.key().starts_with(&timeline)) {
            true => self.fenced.commit(writes).await,
            false => self.fenced.commit_change(writes).await,
        };
        let outcome = match &result {
            Ok(_) => "done",
            Err(CommitError::TermOver) => "term_over",
            Err(CommitError::LeadershipEnded) => "leadership_ended",
            Err(CommitError::Conflict { .. }) => "conflict",
            Err(CommitError::Refused(_)) => "refused",
        };
        self.metrics.fenced_writes.with_label_values(&[outcome]).inc();
        match &result {
            Ok(_) => self.metrics.store_out_of_space.set(0),
            Err(CommitError::Refused(StoreError::OutOfSpace)) => self.metrics.store_out_of_space.set(1),
            Err(_) => {}
        }
        result
    }

    /// Returns the write that adds `events` to the history as a new entry, or `None` if there are no events.
    /// The write requires that the entry does not exist yet.
    pub fn timeline_entry(&self, events: Vec<StoredEvent>) -> Option<Write> {
        if events.is_empty() {
            return None;
        }
        // A procedure's first event has the procedure's id, so that any leader can name it as the cause of later ones.
        let begun = events.iter().find(|event| EventKind::from(event.kind.as_str()).begins_procedure());
        let id = begun.map_or_else(|| self.new_id(), |begun| begun.procedure_id);
        // A failover can follow a datanode's loss within a millisecond. Their times must still show that order.
        let (queued_at_ms, now_ms) = (self.pending_events.lock().at_ms, wall_clock_ms());
        Some(self.history_write(id, now_ms.saturating_add((now_ms == queued_at_ms).into()), events))
    }

    fn history_write(&self, id: u64, at_ms: u64, mut events: Vec<StoredEvent>) -> Write {
        self.sidecar_names.label(&mut events);
        let value = record::encode(&EventsRecord { term: self.leadership.term.0, at_ms, events });
        Write { change: Change::Put { key: self.keys.timeline_entry(id), value }, expected_mod_revision: 0 }
    }

    /// Writes an entry of the history in a transaction of its own.
    ///
    /// # Errors
    /// [`CommitError`] if the transaction fails.
    pub async fn write_entry(&self, entry: Write) -> Result<(), CommitError> {
        self.commit(vec![entry]).await.map(drop)
    }

    /// Returns the key and size of every history entry, oldest first. The history can be many times larger
    /// than all routes, so it is read in pages.
    ///
    /// # Errors
    /// [`StoreError`] if the history cannot be read.
    pub async fn measure_timeline(&self) -> Result<Vec<HistoryEntrySize>, StoreError> {
        let mut entries: Vec<HistoryEntrySize> = Vec::new();
        let see = |record: &Record| {
            entries.push(HistoryEntrySize {
                key: record.key.clone(),
                revision: record.mod_revision,
                bytes: record.key.len().saturating_add(record.value.len()),
            });
        };
        for_each_record(self.fenced.reader(), &self.keys.timeline(), PAGE_SIZE, see).await?;
        Ok(entries)
    }

    /// Deletes history entries, in batches of the maximum transaction size.
    ///
    /// # Errors
    /// [`CommitError`] if a transaction fails. Earlier batches stay deleted.
    pub async fn delete_entries(&self, entries: &[HistoryEntrySize]) -> Result<(), CommitError> {
        for chunk in entries.chunks(self.fenced.max_changes()) {
            let writes = chunk.iter().map(|entry| Write {
                change: Change::Delete { key: entry.key.clone() },
                expected_mod_revision: entry.revision,
            });
            self.commit(writes.collect()).await?;
        }
        Ok(())
    }

    /// Queues an event for the control loop to write, or drops it if the queue is full. Returns the id of the
    /// history entry that it will be written to.
    pub fn queue_event(&self, event: StoredEvent) -> u64 {
        let mut pending = self.pending_events.lock();
        if pending.events.is_empty() {
            (pending.id, pending.at_ms) = (self.new_id(), wall_clock_ms());
        }
        if pending.events.len() < MAX_PENDING_EVENTS {
            pending.events.push(event);
        }
        pending.id
    }

    /// Queues an event with rate limiting. Use this for events that recur with each retry of a datanode and
    /// would otherwise flood the history.
    pub fn queue_rate_limited(&self, event: StoredEvent, now: BootTime) {
        let mut pending = self.pending_events.lock();
        let told = pending.last_queued.entry(event.kind.clone()).or_default();
        told.retain(|_, at| now.since(*at) < EVENT_RATE_WINDOW);
        let about = (event.node_id, event.region_id);
        if told.len() < MAX_EVENTS_PER_WINDOW && !told.contains_key(&about) {
            told.insert(about, now);
            drop(pending);
            self.queue_event(event);
        }
    }

    /// Removes the queued events, and returns the write of their history entry. Returns `None` if there are none.
    pub fn take_pending_entry(&self) -> Option<Write> {
        let mut pending = self.pending_events.lock();
        let (id, at_ms, events) = (pending.id, pending.at_ms, std::mem::take(&mut pending.events));
        drop(pending);
        (!events.is_empty()).then(|| self.history_write(id, at_ms, events))
    }

    pub(super) fn term_record_write(&self, record: &TermRecord, expected_mod_revision: i64) -> Write {
        let change =
            Change::Put { key: self.keys.term_record(self.leadership.term), value: record::encode(record) };
        Write { change, expected_mod_revision }
    }

    /// Queues the deletion of a node's lease and stats records. If the queue is full the records remain,
    /// which only leaves a stale row in the node list.
    pub(crate) fn queue_node_deletions(&self, node: &NodeKey) {
        for key in [self.keys.lease(node), self.keys.stats(node)] {
            if self.write_behind.remove(key).is_err() {
                tracing::warn!(term = %self.leadership.term, %node, "cannot delete a record of a removed node, because the write queue is full");
            }
        }
    }
}
