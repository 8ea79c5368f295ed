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
use metasrv_base::metrics::Metrics;
use metasrv_core::failover::{ExitProof, Proof};
use metasrv_core::grant::Reported;
use metasrv_core::guard::Rule;
use metasrv_core::guard::switch::holds;
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::incarnation::Holder;
use metasrv_core::time::Clock;
use metasrv_proto::admin::{DirectoryLock, NodeRecord, StoredEvent};
use metasrv_store::schema::region::Region;
use metasrv_store::schema::{event, record};
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, Record};
use tokio::sync::{mpsc, oneshot};

use crate::channels::{LoopHandle, RegistrarRequest};
use crate::fencing::Fencing;
use crate::nodes::{Node, NodeTable, PastLeaseTracker, ProbeState};
use crate::quarantine::Quarantine;
use crate::routes::Routes;
use crate::term::{Leadership, TermHandles, TermWriter};
use storage_copies::NewProcess;

pub use admission::{ExitNotStored, Handshake, ProcessStatus};
pub(crate) use storage_index::StorageIndex;

/// Maximum number of nodes whose epochs are raised concurrently. Their transactions touch different routes,
/// so etcd can run them in parallel. Done serially, a restart of 10,000 nodes would take 20 s. A higher limit
/// would delay all other writes.
const MAX_CONCURRENT_RAISES: usize = 16;

/// A process to be recorded.
struct PendingProcess {
    node: NodeKey,
    process: Incarnation,
    addr: String,
    lock: Option<DirectoryLock>,
    storage: Arc<str>,
    instance: String,
    location: String,
    done: oneshot::Sender<()>,
}

/// A route to be written with a higher epoch.
pub(crate) struct EpochRaise {
    region: RegionId,
    epoch: Epoch,
}

/// Admits the processes of datanodes, records their exits, and removes datanodes.
pub struct Registrar {
    /// The queue of the task that makes the writes.
    requests: mpsc::Sender<RegistrarRequest>,
    storages: StorageIndex,
    leadership: Arc<Leadership>,
    writer: Arc<TermWriter>,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    control: LoopHandle,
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
        Registrar {
            requests: term.registrar.clone(),
            storages: StorageIndex::default(),
            leadership: Arc::clone(&term.leadership),
            writer: Arc::clone(&term.writer),
            clock: Arc::clone(&term.clock),
            metrics: Arc::clone(&term.metrics),
            control: term.control.clone(),
            nodes: Arc::clone(nodes),
            fencing: Arc::clone(fencing),
            quarantine: Arc::clone(quarantine),
            routes: Arc::clone(routes),
        }
    }

    /// Returns the epoch raises needed before a restarted process takes over: each region's epoch plus one.
    fn raises_for_successor(&self, node: &NodeKey) -> Vec<EpochRaise> {
        let Some(entry) = self.nodes.get(node) else { return Vec::new() };
        // With this safety rule disabled, every process is treated as the node's first.
        let is_first = entry.holder.current().is_none();
        if holds(Rule::SuccessorRaisesEpochs, is_first) {
            return Vec::new();
        }
        entry
            .regions
            .iter()
            .map(|(id, region)| EpochRaise { region: *id, epoch: region.epoch.next() })
            .collect()
    }

    fn raises_above(&self, node: &NodeKey, held: &[Reported]) -> Vec<EpochRaise> {
        let Some(entry) = self.nodes.get(node) else { return Vec::new() };
        held.iter()
            .filter(|held| entry.regions.get(&held.region).is_some_and(|region| region.epoch < held.epoch))
            .map(|held| EpochRaise { region: held.region, epoch: held.epoch.next() })
            .collect()
    }

    /// Processes registrar requests until the term ends. Nodes without regions are recorded in batches, up to the
    /// transaction size limit.
    pub(crate) async fn run(&self, mut requests: mpsc::Receiver<RegistrarRequest>) {
        loop {
            let mut batch = Vec::new();
            tokio::select! {
                biased;
                () = self.leadership.ended() => return,
                received = requests.recv_many(&mut batch, self.writer.batch_size() + 1) => if received == 0 { return },
            }
            let nodes: Vec<NodeKey> = batch.iter().filter_map(RegistrarRequest::node).collect();
            let _serial = self.routes.lock().await;
            if let Err(error) = self.process_requests(batch).await {
                tracing::warn!(term = %self.leadership.term(), %error, "failed to record new node processes; retrying at their next heartbeat");
            }
            for node in nodes {
                if let Some(mut entry) = self.nodes.get_mut(&node) {
                    entry.recording = false;
                }
            }
            // Procedures send no instructions to a node while it is being recorded, so wake them now.
            self.control.wake_procedures();
        }
    }

    /// Indexes the storage of a datanode that an earlier term has recorded.
    pub(crate) fn index_storage(&self, key: &NodeKey, node: &Node) {
        self.storages.update(key, node);
    }

    async fn process_requests(&self, batch: Vec<RegistrarRequest>) -> Result<(), CommitError> {
        let (mut records, mut restarted) = (Vec::new(), Vec::new());
        let mut result = Ok(());
        for request in batch {
            match request {
                RegistrarRequest::RaiseTerm(seen) => {
                    result = result.and(self.writer.raise_counter(seen).await)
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
                RegistrarRequest::Exempt { storage, done } => {
                    result = result.and(self.fencing.exempt(storage).await);
                    drop(done);
                }
                RegistrarRequest::EndExemption(storage) => {
                    result = result.and(self.fencing.end_exemption(storage).await)
                }
                RegistrarRequest::Record { node, process, addr, lock, storage, instance, location, done } => {
                    // Copy detection considers only recorded processes. Defer a process whose storage may be
                    // a copy of another one in this batch.
                    let is_rival =
                        |other: &PendingProcess| other.storage == storage && other.instance != instance;
                    if !instance.is_empty() && restarted.iter().any(is_rival) {
                        continue;
                    }
                    let newcomer = NewProcess { node, process, storage: &storage, instance: &instance };
                    if let Some(storage) = self.resolve_storage_id(newcomer, self.clock.now()) {
                        restarted.push(PendingProcess {
                            node,
                            process,
                            addr,
                            lock,
                            storage,
                            instance,
                            location,
                            done,
                        });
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
        self.raise_epochs(&recording.node, &raises, Some(&recording.storage), why).await?;
        Ok(recording)
    }

    /// Writes routes with raised epochs. `storage` is the storage id of the new process, if the regions go to
    /// one. A route whose data is in a different storage names that storage from then on.
    async fn raise_epochs(
        &self,
        node: &NodeKey,
        raises: &[EpochRaise],
        storage: Option<&str>,
        why: &str,
    ) -> Result<(), CommitError> {
        for chunk in raises.chunks(self.writer.batch_size()) {
            let mut writes = Vec::with_capacity(chunk.len().saturating_add(1));
            let mut events = Vec::with_capacity(chunk.len());
            let mut changed = Vec::with_capacity(chunk.len());
            {
                let Some(entry) = self.nodes.get(node) else { return Ok(()) };
                for raise in chunk {
                    let Some(region) = entry.regions.get(&raise.region) else { continue };
                    let on = storage.unwrap_or(&entry.storage);
                    let region = region.with_attributes(self.routes.route_attributes(
                        &entry,
                        (raise.region, raise.epoch),
                        on,
                    ));
                    let route = self.routes.route_record(node, raise.epoch, &region);
                    writes.push(Write {
                        change: Change::Put {
                            key: self.writer.keys().region(raise.region),
                            value: record::encode_route(&route),
                        },
                        expected_mod_revision: region.revision,
                    });
                    events.push(event::region_epoch_raised(node, raise.region, raise.epoch, why));
                    changed.push((
                        raise.region,
                        raise.epoch,
                        region.attributes,
                        entry.is_unwritten(raise.region),
                    ));
                }
            }
            writes.extend(self.writer.timeline_entry(events));
            let revision = match self.writer.commit(writes).await {
                Ok(revision) => revision,
                Err(error) => {
                    if let CommitError::Conflict { found } = &error {
                        let regions = changed.iter().map(|(region, ..)| *region);
                        self.routes.reconcile_routes(node, regions.zip(found.iter().map(Option::as_ref)));
                    }
                    return Err(error);
                }
            };
            let Some(mut entry) = self.nodes.get_mut(node) else { return Ok(()) };
            for (region, epoch, about, is_unwritten) in changed {
                // If the store replied late, the route may already be newer. Never lower its epoch.
                if entry.regions.get(&region).is_some_and(|region| region.epoch < epoch) {
                    let under = |region: &mut Region| {
                        *region = region.with_attributes(about).with_epoch(epoch, revision)
                    };
                    entry.regions.change(region, under);
                    entry.clear_failure(region);
                    if !is_unwritten {
                        entry.unwritten.remove(&region);
                    }
                }
            }
            // Send the new epochs with the next heartbeat response.
            entry.openings.reset();
            tracing::info!(term = %self.leadership.term(), %node, regions = chunk.len(), why, "epochs raised");
        }
        Ok(())
    }

    /// Builds the stored record of a new process.
    fn record_of(&self, pending: &PendingProcess) -> NodeRecord {
        let PendingProcess { node, process, addr, lock, storage, instance, location, .. } = pending;
        let former = self.nodes.get(node).and_then(|entry| entry.former_storage_for(storage));
        let (former_storage, former_location) = former.map(|it| (it.id, it.location)).unwrap_or_default();
        NodeRecord {
            node_epoch: process.epoch,
            incarnation_nonce: process.nonce,
            addr: addr.clone(),
            term: self.leadership.term().0,
            directory_lock: lock.clone(),
            ended: String::new(),
            storage: storage.to_string(),
            storage_instance: instance.clone(),
            storage_location: location.clone(),
            former_storage,
            former_location,
        }
    }

    async fn record_processes(&self, records: Vec<PendingProcess>) -> Result<(), CommitError> {
        if records.is_empty() {
            return Ok(());
        }
        let stored: Vec<NodeRecord> = records.iter().map(|pending| self.record_of(pending)).collect();
        let writes = records
            .iter()
            .zip(&stored)
            .map(|(PendingProcess { node, .. }, stored)| Write {
                change: Change::Put { key: self.writer.keys().node(node), value: record::encode(stored) },
                expected_mod_revision: self.nodes.get(node).map_or(0, |entry| entry.record_revision),
            })
            .collect();
        let revision = match self.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    for (recording, found) in records.iter().zip(found) {
                        self.reconcile_node(&recording.node, found.as_ref());
                    }
                }
                return Err(error);
            }
        };
        for (PendingProcess { node, process, addr, lock, storage, instance, done, .. }, stored) in
            records.into_iter().zip(stored)
        {
            self.clear_copy_warning(&node, &storage);
            let mut entry = self.nodes.entry(node).or_default();
            if entry.storage_info.former.is_some() {
                self.nodes.clear_storage_warning(&node);
            }
            entry.load_locations(&stored);
            let cause_id = entry.lost_event.take().unwrap_or_default();
            self.writer.queue_event(match entry.holder.current() {
                None => event::node_joined(&node, &addr),
                Some(_) => {
                    StoredEvent { cause_id, ..event::node_returned(&node, "a new process has started") }
                }
            });
            if entry.holder.current().is_none() {
                entry.balance_history.joined_at = Some(self.clock.now());
            }
            let follows_exit = entry.holder.current().is_some() && !entry.is_leaving;
            entry.balance_history.record_process(follows_exit, self.clock.now());
            entry.write_health.record_restart();
            self.metrics.found.clear(Kind::StartFailed, &node.to_string());
            (entry.is_leaving, entry.in_transition_since) = (false, None);
            entry.holder.record(process);
            entry.record_revision = revision;
            entry.process = Some(process);
            entry.exit_proof = None;
            entry.directory_lock = lock.map(Box::new);
            entry.recording = false;
            entry.failures = Default::default();
            (entry.fences, entry.writes_past_lease, entry.port) = (false, false, ProbeState::Unknown);
            entry.past_lease = PastLeaseTracker::default();
            entry.set_storage_instance(&instance);
            if entry.storage != storage {
                entry.storage = storage;
            }
            self.storages.update(&node, &entry);
            entry.refresh_missing_data();
            let without_data = entry.without_data.len();
            drop(entry);
            tracing::info!(term = %self.leadership.term(), %node, node_epoch = process.epoch, addr, "process recorded");
            if without_data > 0 {
                tracing::error!(
                    term = %self.leadership.term(), %node, regions = without_data,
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
        let write = {
            let Some(entry) = self.nodes.get(node) else { return Ok(()) };
            if entry.holder.current() != Some(ended) || entry.is_dead() {
                return Ok(());
            }
            self.node_write(
                node,
                &entry,
                &NodeRecord { ended: how.to_owned(), ..self.node_record(&entry, ended) },
            )
        };
        let exit_event = event::process_ended(node, how);
        let revision = match self
            .writer
            .commit([write].into_iter().chain(self.writer.timeline_entry(vec![exit_event])).collect())
            .await
        {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    self.reconcile_node(node, found.first().and_then(Option::as_ref));
                }
                return Err(error);
            }
        };
        let mut entry = self.nodes.entry(*node).or_default();
        entry.record_revision = revision;
        entry.exit_proof = Some(Box::new(ExitProof { ended, proof: Proof::Reaped }));
        drop(entry);
        self.control.wake();
        Ok(())
    }

    async fn rename_storage(
        &self,
        node: &NodeKey,
        process: Incarnation,
        storage: Arc<str>,
    ) -> Result<(), CommitError> {
        let write = {
            let Some(entry) = self.nodes.get(node) else { return Ok(()) };
            if entry.holder.current() != Some(process) || entry.is_dead() || entry.storage == storage {
                return Ok(());
            }
            self.node_write(
                node,
                &entry,
                &NodeRecord { storage: storage.to_string(), ..self.node_record(&entry, process) },
            )
        };
        let revision = self.writer.commit(vec![write]).await.inspect_err(|error| {
            if let CommitError::Conflict { found } = error {
                self.reconcile_node(node, found.first().and_then(Option::as_ref));
            }
        })?;
        if let Some(mut entry) = self.nodes.get_mut(node) {
            (entry.record_revision, entry.storage) = (revision, storage);
            self.storages.update(node, &entry);
            entry.refresh_missing_data();
        }
        Ok(())
    }

    /// Builds the stored record for a node's recorded process, with no exit status.
    fn node_record(&self, entry: &Node, process: Incarnation) -> NodeRecord {
        let former = entry.storage_info.former.clone();
        let (former_storage, former_location) = former.map(|it| (it.id, it.location)).unwrap_or_default();
        NodeRecord {
            node_epoch: process.epoch,
            incarnation_nonce: process.nonce,
            addr: entry.addr.clone(),
            term: self.leadership.term().0,
            directory_lock: entry.directory_lock.as_deref().cloned(),
            ended: String::new(),
            storage: entry.storage.to_string(),
            storage_instance: entry.storage_instance().to_owned(),
            storage_location: entry.storage_info.location.clone(),
            former_storage,
            former_location,
        }
    }

    fn node_write(&self, node: &NodeKey, entry: &Node, record: &NodeRecord) -> Write {
        Write {
            change: Change::Put { key: self.writer.keys().node(node), value: record::encode(record) },
            expected_mod_revision: entry.record_revision,
        }
    }

    /// Adopts the stored record of a node after a write to it has conflicted. `None` means that it was deleted.
    pub fn reconcile_node(&self, node: &NodeKey, found: Option<&Record>) {
        let revision = found.map_or(0, |found| found.mod_revision);
        let mut entry = self.nodes.entry(*node).or_default();
        if entry.record_revision == revision {
            return;
        }
        tracing::error!(term = %self.leadership.term(), %node, "a node record was changed in the store by another writer");
        entry.record_revision = revision;
        if let Some(Ok(record)) = found.map(record::decode::<NodeRecord>) {
            entry.holder =
                Holder::recorded(Incarnation { epoch: record.node_epoch, nonce: record.incarnation_nonce });
        }
    }
}
