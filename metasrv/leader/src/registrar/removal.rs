//! Removes datanodes. A node is deleted in the same fenced transaction that writes its event.

use metasrv_core::id::NodeKey;
use metasrv_proto::admin::{NodeOrderRecord, StoredEvent};
use metasrv_store::schema::event;
use metasrv_store::schema::record::Versioned;
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, StoreError};

use super::Registrar;
use crate::nodes::Node;
use crate::routes::RelocateError;

/// Maximum number of attempts to decommission a node. Asynchronous writes of its lease and stats records can
/// each cause at most one conflict.
const MAX_DECOMMISSION_ATTEMPTS: u32 = 3;

impl Registrar {
    /// Removes a node that has no regions and is not connected. `order` writes the operator setting that
    /// applies if the node returns. Returns the revision of that write.
    ///
    /// # Errors
    /// [`RelocateError::Commit`] if the write fails, for example because a new process of the node was
    /// recorded in the meantime. The node is then kept.
    pub async fn decommission(
        &self,
        node: &NodeKey,
        order: Write,
        events: Vec<StoredEvent>,
    ) -> Result<i64, RelocateError> {
        let recorded = self.nodes.get(node).map_or(0, |entry| entry.process.record_revision());
        self.fencing.record_lost_writers(&[*node]).await?;
        let mut writes = vec![order];
        if recorded != 0 {
            let change = Change::Delete { key: self.term.keys().node(node) };
            writes.push(Write { change, expected_mod_revision: recorded });
        }
        let mut attempts = 1;
        let revision = loop {
            let deletions = self.lease_and_stats_deletions(node).await.map_err(CommitError::Refused)?;
            let all = writes.iter().cloned().chain(deletions).collect();
            let error = match self.routes.change_routes(&[], all, events.clone()).await {
                Ok(revision) => break revision,
                Err(error) => error,
            };
            if let RelocateError::Commit(CommitError::Conflict { found }) = &error {
                let revisions =
                    found.iter().map(|found| found.as_ref().map_or(0, |found| found.mod_revision));
                let is_write_behind =
                    writes.iter().zip(revisions).all(|(write, found)| write.expected_mod_revision == found);
                if is_write_behind && attempts < MAX_DECOMMISSION_ATTEMPTS {
                    attempts += 1;
                    continue;
                }
                if recorded != 0 {
                    self.reconcile_node(node, found.get(1).and_then(Option::as_ref));
                }
            }
            return Err(error);
        };
        // Queue deletions, which replace any lease or stats writes that are still pending.
        self.term.writer.queue_node_deletions(node);
        if self.nodes.remove_if(node, |_| true).is_some() {
            self.storages.remove(node);
            self.term.writer.sidecar_names().retire(node);
        }
        self.fencing.note_removal();
        Ok(revision)
    }

    /// Returns the writes that delete a node's lease and stats records. A leftover lease record would keep
    /// the node visible on the standbys.
    async fn lease_and_stats_deletions(&self, node: &NodeKey) -> Result<Vec<Write>, StoreError> {
        let mut writes = Vec::new();
        for key in [self.term.keys().lease(node), self.term.keys().stats(node)] {
            let expected_mod_revision =
                self.term.writer.reader().get(&key).await?.map_or(0, |found| found.mod_revision);
            writes.push(Write { change: Change::Delete { key }, expected_mod_revision });
        }
        Ok(writes)
    }

    /// Removes decommissioned nodes for which only a lease record is left. Older versions deleted the lease
    /// after writing the operator setting, and could lose leadership in between.
    pub(crate) fn finish_decommissions(&self, orders: &[(NodeKey, Versioned<NodeOrderRecord>)]) {
        for (node, _) in orders.iter().filter(|(_, order)| order.value.decommissioned) {
            if self.nodes.remove_if(node, |entry| entry.process.record_revision() == 0).is_some() {
                self.term.writer.queue_node_deletions(node);
            }
        }
    }

    /// Removes up to one batch of datanodes that have no regions and are gone for good. A removed datanode that
    /// returns is treated as a new node.
    ///
    /// # Errors
    /// [`CommitError`] if the write fails. The nodes then stay in the table.
    pub async fn remove_departed(&self, departed: &[NodeKey]) -> Result<(), CommitError> {
        // The lock keeps the registrar from recording processes. A node that returns now is unknown, so it is
        // recorded again before any grant.
        let _serial = self.routes.lock().await;
        self.fencing.record_lost_writers(departed).await?;
        let (listening, now) = (self.nodes.silence_clock(), self.term.now());
        let is_gone = |node: &Node| {
            // A process that was just recorded counts as lost until its first heartbeat.
            let is_joining = node.liveness.heartbeats().is_none()
                && node.history.joined_at().is_some_and(|at| now.since(at) < listening.lease());
            !node.process.is_recording() && self.nodes.is_down(node, now) && (node.is_dead() || !is_joining)
        };
        departed.iter().for_each(|key| self.nodes.clear_unserved(key));
        let taken: Vec<(NodeKey, Box<Node>)> =
            departed.iter().filter_map(|key| Some((*key, self.nodes.remove_if(key, is_gone)?))).collect();
        let recorded = || taken.iter().filter(|(_, node)| node.process.record_revision() != 0);
        let mut writes: Vec<Write> = recorded()
            .map(|(key, node)| Write {
                change: Change::Delete { key: self.term.keys().node(key) },
                expected_mod_revision: node.process.record_revision(),
            })
            .collect();
        let events = taken.iter().map(|(key, _)| event::node_forgotten(key)).collect();
        writes.extend(self.term.writer.timeline_entry(events));
        if let Err(error) = self.term.writer.commit(writes).await {
            let changed: Vec<NodeKey> = recorded().map(|(key, _)| *key).collect();
            taken.into_iter().for_each(|(key, node)| self.nodes.restore(key, node));
            if let CommitError::Conflict { found } = &error {
                for (key, found) in changed.iter().zip(found) {
                    self.reconcile_node(key, found.as_ref());
                }
            }
            return Err(error);
        }
        for (node, _) in &taken {
            self.storages.remove(node);
            self.term.writer.sidecar_names().retire(node);
            self.term.writer.queue_node_deletions(node);
            tracing::info!(term = %self.term.number(), %node, "removed a datanode that has no regions and is gone");
        }
        self.fencing.note_removal();
        Ok(())
    }
}
