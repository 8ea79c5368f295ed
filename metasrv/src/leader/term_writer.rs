//! Everything that a term writes: fenced transactions, what is written behind, and the history.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use metasrv_core::id::{NodeKey, Term};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{EventsRecord, StoredEvent, TermRecord};
use tokio::sync::mpsc;

use super::regions::Sequence;
use super::registrar::Request;
use super::term::{Counter, OwnTerm};
use crate::clock::wall_clock_ms;
use crate::metrics::Metrics;
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::store::fenced::{CommitError, FencedStore, Write};
use crate::store::write_behind::WriteBehind;
use crate::store::{Change, MAX_CHANGES, Record, StoreError, each};

/// Observations that wait to be written; more are not told.
const MOST_PENDING_EVENTS: usize = 1_024;

/// Entries that are held at the same time while the history is measured.
const AT_ONCE: usize = 256;

/// What a datanode can repeat at will is told once in this time.
const SELDOM: Duration = Duration::from_secs(600);

/// And so many such events of one kind.
const MOST_SELDOM: usize = 64;

/// Observations on their way into the history.
#[derive(Default)]
pub(super) struct Pending {
    /// The id that they will have.
    id: u64,
    events: Vec<StoredEvent>,
    /// When repeatable ones were told: by kind, then by node and region.
    told: BTreeMap<String, BTreeMap<(u64, u64), BootTime>>,
}

/// How much an entry of the history takes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// Its key.
    pub key: String,
    /// Its mod revision.
    pub revision: i64,
    /// Bytes of key and value.
    pub bytes: usize,
}

/// The only way by which a leader writes. What it writes belongs to its term, and fails once that is over.
pub struct TermWriter {
    pub(super) term: Term,
    pub(super) keys: Keys,
    pub(super) fenced: FencedStore,
    pub(super) write_behind: WriteBehind,
    pub(super) registrar: mpsc::Sender<Request>,
    /// Serialises creating regions and recording processes: both change routes.
    pub(super) metadata: tokio::sync::Mutex<Sequence>,
    /// Revision of the record of this term.
    pub(super) term_revision: tokio::sync::Mutex<OwnTerm>,
    pub(super) counter: Counter,
    /// Numbers of this term.
    pub(super) serials: AtomicU32,
    /// Observations that wait for the control loop to write them.
    pub(super) pending_events: Mutex<Pending>,
    pub(super) metrics: Arc<Metrics>,
}

impl TermWriter {
    /// The keys of its store.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// A number that no term gives again: the term is part of it, so that numbers grow with time.
    pub fn new_id(&self) -> u64 {
        let serial = self.serials.fetch_add(1, Ordering::Relaxed);
        (self.term.0 << u32::BITS) | u64::from(serial)
    }

    /// The id that is given next.
    pub fn next_id(&self) -> u64 {
        (self.term.0 << u32::BITS) | u64::from(self.serials.load(Ordering::Relaxed))
    }

    /// Resolves once a write was refused because the fence is gone: leadership has ended, and its owner should know.
    pub async fn fence_lost(&self) {
        self.fenced.lost().await;
    }

    /// Writes behind what is queued, as far as the time allows, and queues nothing more. Grants may go on meanwhile.
    pub async fn last_drain(&self, deadline: Duration) {
        self.write_behind.take_no_more();
        self.drain(deadline).await;
    }

    /// Writes behind what is queued, as far as the time allows.
    pub async fn drain(&self, deadline: Duration) {
        if let Err(left) = self.write_behind.drain(deadline).await {
            tracing::warn!(term = %self.term, %left, "not everything was written behind before the end of the term");
        }
    }

    /// One fenced write of metadata, counted.
    pub(super) async fn commit(&self, writes: Vec<Write>) -> Result<i64, CommitError> {
        let result = self.fenced.commit(writes).await;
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

    /// The write that puts these events on the timeline; none where there is none. Its record must be absent.
    pub fn timeline_entry(&self, events: Vec<StoredEvent>) -> Option<Write> {
        if events.is_empty() {
            return None;
        }
        // A procedure's first event has the procedure's id, so that any leader can name it as the cause of later ones.
        let begun = events.iter().find(|event| event.kind.ends_with("_begun"));
        let id = begun.map_or_else(|| self.new_id(), |begun| begun.procedure_id);
        Some(self.entry(id, events))
    }

    fn entry(&self, id: u64, events: Vec<StoredEvent>) -> Write {
        let value = record::encode(&EventsRecord { term: self.term.0, at_ms: wall_clock_ms(), events });
        Write { change: Change::Put { key: self.keys.timeline_entry(id), value }, expected_mod_revision: 0 }
    }

    /// Writes observations, in a transaction that changes nothing else.
    ///
    /// # Errors
    /// [`CommitError`].
    pub async fn write_events(&self, id: u64, events: Vec<StoredEvent>) -> Result<(), CommitError> {
        self.commit(vec![self.entry(id, events)]).await.map(drop)
    }

    /// Every entry of the history, the oldest first. They may take many times the memory of all regions, and are read a part
    /// at a time.
    ///
    /// # Errors
    /// [`StoreError`] where it cannot be read now.
    pub async fn measure_timeline(&self) -> Result<Vec<Entry>, StoreError> {
        let mut entries: Vec<Entry> = Vec::new();
        let see = |record: &Record| {
            entries.push(Entry {
                key: record.key.clone(),
                revision: record.mod_revision,
                bytes: record.key.len().saturating_add(record.value.len()),
            });
        };
        each(self.fenced.reader(), &self.keys.timeline(), AT_ONCE, see).await?;
        Ok(entries)
    }

    /// Deletes entries of the history, so many in a transaction as one takes.
    ///
    /// # Errors
    /// [`CommitError`]; what was deleted before the error stays deleted.
    pub async fn delete_entries(&self, entries: &[Entry]) -> Result<(), CommitError> {
        for chunk in entries.chunks(MAX_CHANGES) {
            let writes = chunk.iter().map(|entry| Write {
                change: Change::Delete { key: entry.key.clone() },
                expected_mod_revision: entry.revision,
            });
            self.commit(writes.collect()).await?;
        }
        Ok(())
    }

    /// Keeps an event until the control loop writes it; one too many is dropped. Returns the id that it will have.
    pub fn queue_event(&self, event: StoredEvent) -> u64 {
        let mut pending = self.pending_events.lock().unwrap_or_else(PoisonError::into_inner);
        if pending.events.is_empty() {
            pending.id = self.new_id();
        }
        if pending.events.len() < MOST_PENDING_EVENTS {
            pending.events.push(event);
        }
        pending.id
    }

    /// The same for what comes again with each attempt of a datanode, and would push all else out of the history.
    pub fn queue_seldom(&self, event: StoredEvent, now: BootTime) {
        let mut pending = self.pending_events.lock().unwrap_or_else(PoisonError::into_inner);
        let told = pending.told.entry(event.kind.clone()).or_default();
        told.retain(|_, at| now.since(*at) < SELDOM);
        let about = (event.node_id, event.region_id);
        if told.len() < MOST_SELDOM && !told.contains_key(&about) {
            told.insert(about, now);
            drop(pending);
            self.queue_event(event);
        }
    }

    /// Takes the observations that wait, with their id.
    pub fn take_pending_events(&self) -> (u64, Vec<StoredEvent>) {
        let mut pending = self.pending_events.lock().unwrap_or_else(PoisonError::into_inner);
        (pending.id, std::mem::take(&mut pending.events))
    }

    pub(super) fn put_own(&self, record: &TermRecord, expected_mod_revision: i64) -> Write {
        let change = Change::Put { key: self.keys.term_record(self.term), value: record::encode(record) };
        Write { change, expected_mod_revision }
    }

    /// What is written behind goes with its node; a queue that is full leaves a line in a list, and nothing else.
    pub(super) fn forget_what_is_behind(&self, node: &NodeKey) {
        for key in [self.keys.lease(node), self.keys.stats(node)] {
            if self.write_behind.remove(key).is_err() {
                tracing::warn!(term = %self.term, %node, "a record of a forgotten node stays: the queue is full");
            }
        }
    }
}
