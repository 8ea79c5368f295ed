//! The registrar: a background task that records, with fenced writes, which process of a node may be granted
//! leases and when that process has exited. It also raises epochs and the term counter, and writes the
//! related events.
//!
//! A process is recorded before its first grant. A restarted process gets the node's regions under raised
//! epochs, and only after its predecessor's leases have expired (`metasrv_core::incarnation` decides when).
//!
//! Most events are written in the transaction that they describe
//! ([`TermWriter::timeline_entry`](TermWriter::timeline_entry)). Observations, such as the exit of a
//! process, have no such transaction. They are queued, and the control loop writes them within one or two
//! iterations. They are lost if the term ends first, so no decision depends on them.

mod admission;
mod duplicate_node;
mod removal;
mod storage_copies;
mod storage_index;

use std::sync::Arc;

use futures_util::StreamExt as _;
use metasrv_base::conditions::Kind;
use metasrv_core::grant::Reported;
use metasrv_core::guard::{Rule, holds};
use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_core::incarnation::Holder;
use metasrv_proto::admin::{NodeRecord, StoredEvent};
use metasrv_store::schema::{event, record};
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, Record};
use tokio::sync::mpsc;

use crate::channels::{PendingProcess, RegistrarRequest};
use crate::fencing::Fencing;
use crate::nodes::NodeTable;
use crate::quarantine::Quarantine;
use crate::routes::Routes;
use crate::term::TermHandles;

pub use admission::{ExitNotStored, Handshake, ProcessStatus};
pub(crate) use storage_index::StorageIndex;

/// Maximum number of nodes whose epochs are raised concurrently. Their transactions touch different routes,
/// so etcd can run them in parallel. Done serially, a restart of 10,000 nodes would take 20 s. A higher limit
/// would delay all other writes.
const MAX_CONCURRENT_RAISES: usize = 16;

/// Admits the processes of datanodes, records their exits, and removes datanodes.
pub struct Registrar {
    term: TermHandles,
    storages: StorageIndex,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
    quarantine: Arc<Quarantine>,
    routes: Arc<Routes>,
}

impl Registrar {
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        fencing: &Arc<Fencing>,
        quarantine: &Arc<Quarantine>,
        routes: &Arc<Routes>,
    ) -> Registrar {
        let storages = StorageIndex::default();
        nodes.datanodes().for_each(|node| storages.update(node.key(), &node));
        Registrar {
            term: term.clone(),
            storages,
            nodes: Arc::clone(nodes),
            fencing: Arc::clone(fencing),
            quarantine: Arc::clone(quarantine),
            routes: Arc::clone(routes),
        }
    }

    /// Returns the epoch raises needed before a restarted process takes over: each region's epoch plus one.
    fn raises_for_successor(&self, node: &NodeKey) -> Vec<Reported> {
        let Some(entry) = self.nodes.get(node) else { return Vec::new() };
        // With this safety rule disabled, every process is treated as the node's first.
        let is_first = entry.process.current().is_none();
        if holds(Rule::SuccessorRaisesEpochs, is_first) {
            return Vec::new();
        }
        entry.regions.iter().map(|(id, it)| Reported { region: *id, epoch: it.epoch.next() }).collect()
    }

    fn raises_above(&self, node: &NodeKey, held: &[Reported]) -> Vec<Reported> {
        let Some(entry) = self.nodes.get(node) else { return Vec::new() };
        held.iter()
            .filter(|held| entry.regions.get(&held.region).is_some_and(|region| region.epoch < held.epoch))
            .map(|held| Reported { region: held.region, epoch: held.epoch.next() })
            .collect()
    }

    /// Processes registrar requests until the term ends. Nodes without regions are recorded in batches, up to the
    /// transaction size limit.
    pub(crate) async fn run(&self, mut requests: mpsc::Receiver<RegistrarRequest>) {
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                () = self.term.leadership.ended() => return,
                received = requests.recv_many(&mut batch, self.term.writer.batch_size() + 1) => if received == 0 { return },
            }
            let nodes: Vec<NodeKey> = batch.iter().filter_map(RegistrarRequest::node).collect();
            let _serial = self.routes.lock().await;
            if let Err(error) = self.process_requests(batch).await {
                tracing::warn!(term = %self.term.number(), %error, "failed to record new node processes; retrying at their next heartbeat");
            }
            for node in nodes {
                if let Some(mut entry) = self.nodes.get_mut(&node) {
                    entry.process.end_recording();
                }
            }
            // Procedures send no instructions to a node while it is being recorded, so wake them now.
            self.term.control.wake_procedures();
        }
    }

    async fn process_requests(&self, batch: Vec<RegistrarRequest>) -> Result<(), CommitError> {
        let (mut records, mut restarted) = (Vec::new(), Vec::new());
        let mut result = Ok(());
        for request in batch {
            match request {
                RegistrarRequest::RaiseTerm(seen) => {
                    result = result.and(self.term.writer.raise_counter(seen).await)
                }
                RegistrarRequest::Ended { node, ended, how, done } => {
                    let recorded = self.record_exit(&node, ended, &how).await;
                    if recorded.is_ok() {
                        // The supervisor may have stopped waiting for the reply.
                        let _ = done.send(());
                    }
                    result = result.and(recorded);
                }
                RegistrarRequest::RaiseAbove { node, held } => {
                    let raises = self.raises_above(&node, &held);
                    let why = "the datanode reported higher epochs";
                    result = result.and(self.raise_epochs(&node, &raises, None, why).await);
                }
                RegistrarRequest::RenameStorage { node, process, storage } => {
                    result = result.and(self.rename_storage(&node, process, storage).await);
                }
                RegistrarRequest::Record(mut pending) => {
                    let (storage, instance) = (&pending.record.storage, &pending.record.storage_instance);
                    // Copy detection considers only recorded processes. Defer a process whose storage may be
                    // a copy of another one in this batch.
                    let is_rival = |PendingProcess { record, .. }: &PendingProcess| {
                        record.storage == *storage && record.storage_instance != *instance
                    };
                    if !instance.is_empty() && restarted.iter().any(is_rival) {
                        continue;
                    }
                    if let Some(storage) = self.resolve_storage_id(&pending, self.term.now()) {
                        pending.record.storage = storage.to_string();
                        restarted.push(*pending);
                    }
                }
            }
        }
        let raising = restarted.into_iter().map(|recording| self.raise_epochs_for_successor(recording));
        let mut raising = futures_util::stream::iter(raising).buffer_unordered(MAX_CONCURRENT_RAISES);
        while let Some(raised) = raising.next().await {
            match raised {
                Ok(recording) => records.push(recording),
                Err(error) => result = Err(error),
            }
        }
        result.and(self.record_processes(records).await)
    }

    /// Raises the epochs of a node's regions before its new process is recorded.
    async fn raise_epochs_for_successor(
        &self,
        recording: PendingProcess,
    ) -> Result<PendingProcess, CommitError> {
        let raises = self.raises_for_successor(&recording.node);
        let why = "the datanode restarted";
        let storage = self.nodes.storage_id(&recording.node, &recording.record.storage);
        // A datanode that starts to name its storage keeps its regions, if it has the same data directory.
        let directory = recording.record.directory_lock.as_ref().map(|lock| lock.directory_id);
        let keeps_data = self.nodes.get(&recording.node).is_some_and(|node| {
            let recorded = node.process.directory_lock().map(|lock| lock.directory_id);
            node.storage.reported_id().is_empty()
                && recorded.is_some_and(|id| id != 0)
                && recorded == directory
        });
        self.raise_epochs(&recording.node, &raises, (!keeps_data).then_some(&*storage), why).await?;
        Ok(recording)
    }

    /// Writes routes with raised epochs. `storage` is the storage id of the new process, if the regions go to
    /// one. A route whose data is in a different storage names that storage from then on.
    async fn raise_epochs(
        &self,
        node: &NodeKey,
        raises: &[Reported],
        storage: Option<&str>,
        why: &str,
    ) -> Result<(), CommitError> {
        for chunk in raises.chunks(self.term.writer.batch_size()) {
            let mut writes = Vec::with_capacity(chunk.len().saturating_add(1));
            let mut events = Vec::with_capacity(chunk.len());
            let mut changed = Vec::with_capacity(chunk.len());
            {
                let Some(entry) = self.nodes.get(node) else { return Ok(()) };
                for raise in chunk {
                    let Some(region) = entry.regions.get(&raise.region) else { continue };
                    let on = storage.unwrap_or(entry.storage.id());
                    let about = self.routes.route_attributes(&entry, (raise.region, raise.epoch), on);
                    let region = region.with_attributes(about);
                    let route = self.routes.route_record(node, raise.epoch, &region);
                    let (key, value) = (self.term.keys().region(raise.region), record::encode_route(&route));
                    writes.push(Write {
                        change: Change::Put { key, value },
                        expected_mod_revision: region.revision,
                    });
                    events.push(event::region_epoch_raised(node, raise.region, raise.epoch, why));
                    changed.push((*raise, region.attributes, entry.regions.is_unwritten(raise.region)));
                }
            }
            writes.extend(self.term.writer.timeline_entry(events));
            let revision = match self.term.writer.commit(writes).await {
                Ok(revision) => revision,
                Err(error) => {
                    if let CommitError::Conflict { found } = &error {
                        let regions = changed.iter().map(|(raise, ..)| raise.region);
                        self.routes.reconcile_routes(node, regions.zip(found.iter().map(Option::as_ref)));
                    }
                    return Err(error);
                }
            };
            let Some(mut entry) = self.nodes.get_mut(node) else { return Ok(()) };
            for (Reported { region, epoch }, about, is_unwritten) in changed {
                entry.regions.raise_epoch(region, (epoch, revision), about, is_unwritten);
            }
            tracing::info!(term = %self.term.number(), %node, regions = chunk.len(), why, "epochs raised");
        }
        Ok(())
    }

    async fn record_processes(&self, mut records: Vec<PendingProcess>) -> Result<(), CommitError> {
        if records.is_empty() {
            return Ok(());
        }
        self.fencing.record_lost_writers(&Vec::from_iter(records.iter().map(|pending| pending.node))).await?;
        let mut writes = Vec::with_capacity(records.len());
        for PendingProcess { node, record, .. } in &mut records {
            let entry = self.nodes.get(node);
            if let Some(former) = entry.as_ref().and_then(|entry| entry.storage.former_for(&record.storage)) {
                (record.former_storage, record.former_location) = (former.id, former.location);
            }
            writes.push(self.node_write(node, entry.map_or(0, |it| it.process.record_revision()), record));
        }
        let revision = self.commit_records(records.iter().map(|pending| &pending.node), writes).await?;
        for PendingProcess { node, process, record, done } in records {
            let addr = &record.addr;
            self.clear_copy_warning(&node, &record.storage);
            let mut entry = self.nodes.get_or_add(&node);
            if entry.storage.info().former.is_some() {
                self.nodes.clear_storage_warning(&node);
            }
            let cause_id = entry.liveness.lost_event().unwrap_or_default();
            self.term.writer.queue_event(match entry.process.current() {
                None => event::node_joined(&node, addr),
                Some(_) => {
                    StoredEvent { cause_id, ..event::node_returned(&node, "a new process has started") }
                }
            });
            self.term.found().clear(Kind::StartFailed, &node.to_string());
            entry.admit(&record, self.nodes.storage_id(&node, &record.storage), revision, self.term.now());
            self.storages.update(&node, &entry);
            let without_data = entry.regions.without_data().len();
            drop(entry);
            tracing::info!(term = %self.term.number(), %node, node_epoch = process.epoch, addr, "process recorded");
            if without_data > 0 {
                tracing::error!(
                    term = %self.term.number(), %node, regions = without_data,
                    "a datanode restarted with a different storage; its regions wait for a datanode that \
                     has their data"
                );
                self.nodes.mark_unserved(&node);
            }
            // The receiver is gone if the heartbeat stream has ended.
            let _ = done.send(());
        }
        Ok(())
    }

    /// Stores the exit of the node's recorded process, together with its event. The exit proof takes effect
    /// only after this write, so the next leader reaches the same decisions.
    async fn record_exit(&self, node: &NodeKey, ended: Incarnation, how: &str) -> Result<(), CommitError> {
        let Some(write) = self.rewrite(node, ended, |record| record.ended = how.to_owned()) else {
            return Ok(());
        };
        let event = self.term.writer.timeline_entry(vec![event::process_ended(node, how)]);
        let revision = self.commit_records([node], [write].into_iter().chain(event).collect()).await?;
        self.nodes.get_or_add(node).process.record_exit(ended, revision);
        self.term.control.wake();
        Ok(())
    }

    async fn rename_storage(
        &self,
        node: &NodeKey,
        process: Incarnation,
        storage: Arc<str>,
    ) -> Result<(), CommitError> {
        let write = self.rewrite(node, process, |record| record.storage = storage.to_string());
        let is_renamed = self.nodes.get(node).is_some_and(|entry| *entry.storage.id() == storage);
        let Some(write) = write.filter(|_| !is_renamed) else { return Ok(()) };
        let revision = self.commit_records([node], vec![write]).await?;
        if let Some(mut entry) = self.nodes.get_mut(node) {
            entry.process.adopt_record(revision, None);
            entry.rename_storage(storage);
            self.storages.update(node, &entry);
        }
        Ok(())
    }

    /// Returns a record that names only a process and this term.
    fn new_record(&self, Incarnation { epoch, nonce }: Incarnation) -> NodeRecord {
        let term = self.term.number().0;
        NodeRecord { node_epoch: epoch, incarnation_nonce: nonce, term, ..NodeRecord::default() }
    }

    /// Builds the write that changes the record of `process`. Returns `None` if it has exited or was replaced.
    fn rewrite(
        &self,
        node: &NodeKey,
        process: Incarnation,
        change: impl FnOnce(&mut NodeRecord),
    ) -> Option<Write> {
        let entry = self.nodes.get(node).filter(|entry| entry.process.is(process) && !entry.is_dead())?;
        let mut record = NodeRecord {
            addr: entry.labels.addr().to_owned(),
            directory_lock: entry.process.directory_lock().cloned(),
            fences: entry.process.fences(),
            ..entry.storage.add_to(self.new_record(process))
        };
        change(&mut record);
        Some(self.node_write(node, entry.process.record_revision(), &record))
    }

    fn node_write(&self, node: &NodeKey, expected_mod_revision: i64, record: &NodeRecord) -> Write {
        let change = Change::Put { key: self.term.keys().node(node), value: record::encode(record) };
        Write { change, expected_mod_revision }
    }

    /// Commits writes that begin with the records of `nodes`. After a conflict, adopts the stored ones.
    async fn commit_records(
        &self,
        nodes: impl IntoIterator<Item = &NodeKey>,
        writes: Vec<Write>,
    ) -> Result<i64, CommitError> {
        self.term.writer.commit(writes).await.inspect_err(|error| {
            if let CommitError::Conflict { found } = error {
                nodes
                    .into_iter()
                    .zip(found)
                    .for_each(|(node, found)| self.reconcile_node(node, found.as_ref()));
            }
        })
    }

    /// Adopts the stored record of a node after a write to it has conflicted. `None` means that it was deleted.
    pub fn reconcile_node(&self, node: &NodeKey, found: Option<&Record>) {
        let revision = found.map_or(0, |found| found.mod_revision);
        let mut entry = self.nodes.get_or_add(node);
        if entry.process.record_revision() == revision {
            return;
        }
        tracing::error!(term = %self.term.number(), %node, "a node record was changed in the store by another writer");
        let record = found.and_then(|found| record::decode::<NodeRecord>(found).ok());
        let process = record.map(|it| Incarnation { epoch: it.node_epoch, nonce: it.incarnation_nonce });
        entry.process.adopt_record(revision, process.map(Holder::recorded));
    }
}
