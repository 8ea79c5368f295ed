//! One task records, under the fence, which process of a node may be granted leases, and that a recorded process has ended. It also
//! raises epochs and the counter of terms, and keeps the history of events.
//!
//! A process is recorded before its first grant. One that follows another gets the node's regions under raised epochs, and only after
//! whatever its predecessor was granted is over (`metasrv_core::incarnation` decides when).
//!
//! Most events are written in the transaction that they tell of ([`Leader::timeline_entry`]). Observations, such as the end of a process,
//! have none: they wait in a queue, and the control loop writes them within a turn or two. They are lost if the term ends before that;
//! no decision depends on them.

mod storage_copies;

use std::sync::Arc;

use futures_util::StreamExt as _;
use metasrv_core::failover::{Certificate, Proof};
use metasrv_core::grant::Reported;
use metasrv_core::guard::{Rule, holds};
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId, Term};
use metasrv_proto::admin::{DirectoryLock, NodeRecord, RouteRecord, StoredEvent};
use tokio::sync::{mpsc, oneshot};

use super::Leader;
use super::fencing::PastLease;
use super::node::{Node, Port};
use super::node_table::NodeTable;
use crate::schema::region::Region;
use crate::schema::{event, record};
use crate::store::fenced::{CommitError, Write};
use crate::store::{Change, MAX_CHANGES};

pub use storage_copies::Instances;
use storage_copies::Newcomer;

/// What the registrar is asked to do.
pub enum Request {
    /// Record this process; `done` is told when it is.
    Record {
        /// The node.
        node: NodeKey,
        /// Its process.
        process: Incarnation,
        /// Where it is.
        addr: String,
        /// What it holds in the kernel.
        lock: Option<DirectoryLock>,
        /// Id of the storage that its regions are in. Empty: it does not say.
        storage: Arc<str>,
        /// The instance of that storage. Empty: not reported.
        instance: String,
        /// Dropped unanswered where it could not be recorded.
        done: oneshot::Sender<()>,
    },
    /// Give the storage of a recorded process another id. Its regions stay with it.
    RenameStorage {
        /// The node.
        node: NodeKey,
        /// The node's recorded process.
        process: Incarnation,
        /// The new id.
        storage: Arc<str>,
    },
    /// Record that this process has ended; `done` is told when it is.
    Ended {
        /// The node.
        node: NodeKey,
        /// The process that was reaped.
        ended: Incarnation,
        /// Exit code or signal.
        how: String,
        /// Dropped unanswered where it could not be recorded.
        done: oneshot::Sender<()>,
    },
    /// Raise the epochs of these regions above what the node reported.
    RaiseAbove {
        /// The node.
        node: NodeKey,
        /// What it holds.
        held: Vec<Reported>,
    },
    /// Raise the counter of terms to what a node has seen.
    RaiseTerm(Term),
}

impl Request {
    fn node(&self) -> Option<NodeKey> {
        match self {
            Request::Record { node, .. } | Request::RaiseAbove { node, .. } => Some(*node),
            Request::Ended { .. } | Request::RenameStorage { .. } | Request::RaiseTerm(_) => None,
        }
    }
}

/// Nodes whose epochs are raised at the same time: transactions of other routes, which go through an etcd side by side. Ten thousand nodes
/// that restart at once would wait for 20 s, one after another; more at a time would hold up what is written for everybody else.
const RAISING: usize = 16;

/// Works until the leader ends. Nodes without regions are recorded together, as many as a transaction takes.
pub async fn run(leader: Arc<Leader>, mut requests: mpsc::Receiver<Request>) {
    loop {
        let mut batch = Vec::new();
        tokio::select! {
            biased;
            () = leader.ended() => return,
            received = requests.recv_many(&mut batch, MAX_CHANGES) => if received == 0 { return },
        }
        let nodes: Vec<NodeKey> = batch.iter().filter_map(Request::node).collect();
        let _serial = leader.writer.metadata.lock().await;
        if let Err(error) = leader.register(batch).await {
            tracing::warn!(term = %leader.leadership.term, %error, "processes could not be recorded; they ask again");
        }
        for node in nodes {
            if let Some(mut entry) = leader.nodes.get_mut(&node) {
                entry.recording = false;
            }
        }
        // They tell a node nothing meanwhile.
        leader.control.wake_procedures();
    }
}

/// A process to be recorded.
struct Recording {
    node: NodeKey,
    process: Incarnation,
    addr: String,
    lock: Option<DirectoryLock>,
    storage: Arc<str>,
    instance: String,
    done: oneshot::Sender<()>,
}

/// A route to be written with a higher epoch.
pub(super) struct Raise {
    region: RegionId,
    epoch: Epoch,
}

impl NodeTable {
    /// Epochs that a process needs which follows another one: each region's, raised by one.
    pub(super) fn raises_for_successor(&self, node: &NodeKey) -> Vec<Raise> {
        let Some(entry) = self.nodes.get(node) else { return Vec::new() };
        // Removed, nobody counts as one who was there before.
        let is_first = entry.holder.current().is_none();
        if holds(Rule::SuccessorRaisesEpochs, is_first) {
            return Vec::new();
        }
        entry.regions.iter().map(|(id, region)| Raise { region: *id, epoch: region.epoch.next() }).collect()
    }

    pub(super) fn raises_above(&self, node: &NodeKey, held: &[Reported]) -> Vec<Raise> {
        let Some(entry) = self.nodes.get(node) else { return Vec::new() };
        held.iter()
            .filter(|held| entry.regions.get(&held.region).is_some_and(|region| region.epoch < held.epoch))
            .map(|held| Raise { region: held.region, epoch: held.epoch.next() })
            .collect()
    }
}

impl Leader {
    async fn register(&self, batch: Vec<Request>) -> Result<(), CommitError> {
        let (mut records, mut restarted) = (Vec::new(), Vec::new());
        let mut result = Ok(());
        for request in batch {
            match request {
                Request::RaiseTerm(seen) => result = result.and(self.writer.raise_counter(seen).await),
                Request::Ended { node, ended, how, done } => {
                    let recorded = self.record_end(&node, ended, &how).await;
                    if recorded.is_ok() {
                        // The supervisor may have given up waiting.
                        let _ = done.send(());
                    }
                    result = result.and(recorded);
                }
                Request::RaiseAbove { node, held } => {
                    let raises = self.nodes.raises_above(&node, &held);
                    let why = "the node reported higher epochs";
                    result = result.and(self.raise(&node, &raises, None, why).await);
                }
                Request::RenameStorage { node, process, storage } => {
                    result = result.and(self.rename_storage(&node, process, storage).await);
                }
                Request::Record { node, process, addr, lock, storage, instance, done } => {
                    // A verdict considers only recorded processes, so a possible copy of an earlier one in this batch waits for the next.
                    let is_rival = |other: &Recording| other.storage == storage && other.instance != instance;
                    if !instance.is_empty() && restarted.iter().any(is_rival) {
                        continue;
                    }
                    let newcomer = Newcomer { node, process, storage: &storage, instance: &instance };
                    if let Some(storage) = self.judge_storage(newcomer, self.clock.now()) {
                        restarted.push(Recording { node, process, addr, lock, storage, instance, done });
                    }
                }
            }
        }
        let raising = restarted.into_iter().map(|recording| self.raise_for(recording));
        let mut raising = futures_util::stream::iter(raising).buffer_unordered(RAISING);
        while let Some(raised) = raising.next().await {
            match raised {
                Ok(recording) => records.push(recording),
                Err(error) => result = Err(error),
            }
        }
        result.and(self.record(records).await)
    }

    /// Raises the epochs that a process needs before it is recorded.
    async fn raise_for(&self, recording: Recording) -> Result<Recording, CommitError> {
        let raises = self.nodes.raises_for_successor(&recording.node);
        let why = "a new process of the node";
        self.raise(&recording.node, &raises, Some(&recording.storage), why).await?;
        Ok(recording)
    }

    /// Raises epochs. `storage` is that of the process which gets the regions, where it is another one than before: a route names the
    /// storage that its data is in from now on, if that is not this one.
    async fn raise(
        &self,
        node: &NodeKey,
        raises: &[Raise],
        storage: Option<&str>,
        why: &str,
    ) -> Result<(), CommitError> {
        // One change of each transaction is the history's.
        for chunk in raises.chunks(MAX_CHANGES - 1) {
            let mut writes = Vec::with_capacity(chunk.len().saturating_add(1));
            let mut events = Vec::with_capacity(chunk.len());
            let mut changed = Vec::with_capacity(chunk.len());
            {
                let Some(entry) = self.nodes.get(node) else { return Ok(()) };
                for raise in chunk {
                    let Some(region) = entry.regions.get(&raise.region) else { continue };
                    let on = storage.unwrap_or(&entry.storage);
                    let region = region.with(self.about_on(&entry, (raise.region, raise.epoch), on));
                    let route = self.route_record(node, raise.epoch, &region);
                    writes.push(Write {
                        change: Change::Put {
                            key: self.writer.keys.region(raise.region),
                            value: record::encode_route(&route),
                        },
                        expected_mod_revision: region.revision,
                    });
                    events.push(event::region_epoch_raised(node, raise.region, raise.epoch, why));
                    changed.push((raise.region, raise.epoch, region.about, entry.is_unwritten(raise.region)));
                }
            }
            writes.extend(self.writer.timeline_entry(events));
            let revision = match self.writer.commit(writes).await {
                Ok(revision) => revision,
                Err(error) => {
                    if let CommitError::Conflict { found } = &error {
                        let regions = changed.iter().map(|(region, ..)| *region);
                        self.relearn_routes(node, regions.zip(found.iter().map(Option::as_ref)));
                    }
                    return Err(error);
                }
            };
            let Some(mut entry) = self.nodes.get_mut(node) else { return Ok(()) };
            for (region, epoch, about, is_unwritten) in changed {
                // Where this answer was late, the route may be a newer one by now: it never goes back.
                if entry.regions.get(&region).is_some_and(|region| region.epoch < epoch) {
                    let under = |region: &mut Region| *region = region.with(about).under(epoch, revision);
                    entry.regions.change(region, under);
                    entry.forget_failure(region);
                    if !is_unwritten {
                        entry.unwritten.remove(&region);
                    }
                }
            }
            // The new epochs are to be told at once.
            entry.openings.begin_anew();
            tracing::info!(term = %self.leadership.term, %node, regions = chunk.len(), why, "epochs raised");
        }
        Ok(())
    }

    async fn record(&self, records: Vec<Recording>) -> Result<(), CommitError> {
        if records.is_empty() {
            return Ok(());
        }
        let writes = records
            .iter()
            .map(|Recording { node, process, addr, lock, storage, instance, .. }| Write {
                change: Change::Put {
                    key: self.writer.keys.node(node),
                    value: record::encode(&NodeRecord {
                        node_epoch: process.epoch,
                        incarnation_nonce: process.nonce,
                        addr: addr.clone(),
                        term: self.leadership.term.0,
                        directory_lock: lock.clone(),
                        ended: String::new(),
                        storage: storage.to_string(),
                        storage_instance: instance.clone(),
                    }),
                },
                expected_mod_revision: self.nodes.get(node).map_or(0, |entry| entry.record_revision),
            })
            .collect();
        let revision = match self.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    for (recording, found) in records.iter().zip(found) {
                        self.relearn_node(&recording.node, found.as_ref());
                    }
                }
                return Err(error);
            }
        };
        for Recording { node, process, addr, lock, storage, instance, done } in records {
            self.clear_copy_warning(&node, &storage);
            let mut entry = self.nodes.entry(node).or_default();
            let cause_id = entry.lost_event.take().unwrap_or_default();
            self.writer.queue_event(match entry.holder.current() {
                None => event::node_joined(&node, &addr),
                Some(_) => {
                    StoredEvent { cause_id, ..event::node_returned(&node, "a new process has started") }
                }
            });
            (entry.is_leaving, entry.under_way_since) = (false, None);
            entry.holder.record(process);
            entry.record_revision = revision;
            entry.process = Some(process);
            entry.certificate = None;
            entry.directory_lock = lock.map(Box::new);
            entry.recording = false;
            entry.failures = Default::default();
            (entry.fences, entry.writes_on, entry.port) = (false, false, Port::Unknown);
            entry.past_lease = PastLease::default();
            entry.set_storage_instance(&instance);
            if entry.storage != storage {
                entry.storage = storage;
            }
            entry.sort_out_data();
            let without_data = entry.without_data.len();
            drop(entry);
            tracing::info!(term = %self.leadership.term, %node, node_epoch = process.epoch, addr, "process recorded");
            if without_data > 0 {
                tracing::error!(
                    term = %self.leadership.term, %node, regions = without_data,
                    "the node came with another storage than its regions' data is in: they wait for one that has it"
                );
                self.note_unserved(&node);
            }
            // Nobody waits any more where the stream ended meanwhile.
            let _ = done.send(());
        }
        Ok(())
    }

    /// Records that the recorded process has ended, with the entry of the history: what follows from a certificate is
    /// decided only after that, and by the next leader too.
    async fn record_end(&self, node: &NodeKey, ended: Incarnation, how: &str) -> Result<(), CommitError> {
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
        let told = event::process_ended(node, how);
        let revision = match self
            .writer
            .commit([write].into_iter().chain(self.writer.timeline_entry(vec![told])).collect())
            .await
        {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    self.relearn_node(node, found.first().and_then(Option::as_ref));
                }
                return Err(error);
            }
        };
        let mut entry = self.nodes.entry(*node).or_default();
        entry.record_revision = revision;
        entry.certificate = Some(Box::new(Certificate { ended, proof: Proof::Reaped }));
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
                self.relearn_node(node, found.first().and_then(Option::as_ref));
            }
        })?;
        if let Some(mut entry) = self.nodes.get_mut(node) {
            (entry.record_revision, entry.storage) = (revision, storage);
            entry.sort_out_data();
        }
        Ok(())
    }

    /// Returns the record of a node's recorded process, while that is alive.
    fn node_record(&self, entry: &Node, process: Incarnation) -> NodeRecord {
        NodeRecord {
            node_epoch: process.epoch,
            incarnation_nonce: process.nonce,
            addr: entry.addr.clone(),
            term: self.leadership.term.0,
            directory_lock: entry.directory_lock.as_deref().cloned(),
            ended: String::new(),
            storage: entry.storage.to_string(),
            storage_instance: entry.storage_instance().to_owned(),
        }
    }

    fn node_write(&self, node: &NodeKey, entry: &Node, record: &NodeRecord) -> Write {
        Write {
            change: Change::Put { key: self.writer.keys.node(node), value: record::encode(record) },
            expected_mod_revision: entry.record_revision,
        }
    }

    /// The route that shall be: this region's, under this epoch, to this node.
    pub(super) fn route_record(&self, node: &NodeKey, epoch: Epoch, region: &Region) -> RouteRecord {
        RouteRecord {
            cluster_id: node.cluster.0,
            node_id: node.id.0,
            epoch: epoch.0,
            term: self.leadership.term.0,
            created_at_ms: region.created_at_ms,
            reason: region.about.reason.clone(),
            group: region.group().map(|group| (**group).to_owned()).unwrap_or_default(),
            storage: region.about.storage.as_deref().unwrap_or_default().to_owned(),
            loss_accepted_epoch: region.about.loss_accepted.0,
            range: region.range().map(|range| range.unpack()),
            takes_over: region.about.takes_over.as_deref().cloned(),
            bound_is_kept: region.about.bound_is_kept,
            restored_epoch: region.about.restored.0,
        }
    }
}

impl Leader {
    /// Leaves an event for the control loop to write into the history.
    pub fn record_event(&self, event: StoredEvent) {
        self.writer.queue_event(event);
        self.control.wake();
    }
}
