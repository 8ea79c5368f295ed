//! Handles two processes that use the same node id. The serving process keeps the id, and a newer process
//! replaces it only after its heartbeats stop.
//!
//! A copied data directory or start command creates such a second process. Without this check, the newer
//! process would terminate the serving one. With supervisors that restart both, each would keep terminating
//! the other.

use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_core::incarnation::{Presence, may_replace};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::DirectoryLock;
use metasrv_store::schema::event;

use super::Registrar;

/// Time that a new process waits for its predecessor's stream to close. A killed process can be restarted
/// before the leader notices that its stream has ended.
const DISCONNECT_GRACE: Duration = Duration::from_millis(500);

/// Interval between checks whether the previous process has disconnected.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The error for a process whose node id is in use by another live process.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
#[error(
    "the id of {node:#} is in use by the running process at {serves}, so the process at {refused} is \
     refused. Start one of them with another --node-id and an empty --data directory"
)]
pub struct NodeIdInUse {
    node: NodeKey,
    /// Address of the process that keeps serving.
    serves: String,
    /// Address of the rejected process.
    refused: String,
}

impl Registrar {
    /// Waits until a new process of a datanode may replace the previous one.
    ///
    /// # Errors
    /// [`NodeIdInUse`] if the previous process is still serving.
    pub async fn wait_for_predecessor(
        &self,
        node: &NodeKey,
        process: Incarnation,
        addr: &str,
        lock: Option<&DirectoryLock>,
    ) -> Result<(), NodeIdInUse> {
        if node.role != Role::Datanode {
            return Ok(());
        }
        let began = self.term.now();
        loop {
            let now = self.term.now();
            let (presence, serves) = {
                let Some(entry) = self.nodes.get(node) else { return Ok(()) };
                let presence = self.nodes.presence(&entry, now);
                // A process that is already known, or is not newer than the known one, is handled by its
                // epoch in `identify`.
                let is_newcomer =
                    entry.process.holder().newest().is_some_and(|newest| newest.epoch < process.epoch);
                let (directory, interval) =
                    (entry.process.compare_directory(lock), self.nodes.heartbeat_interval());
                if !is_newcomer || entry.is_dead() || may_replace(presence, directory, interval) {
                    return Ok(());
                }
                (presence, entry.labels.addr().to_owned())
            };
            if presence == Presence::Serves && now.since(began) >= DISCONNECT_GRACE {
                let in_use = NodeIdInUse { node: *node, serves, refused: addr.to_owned() };
                self.report_duplicate(&in_use, process, now);
                return Err(in_use);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn report_duplicate(&self, in_use: &NodeIdInUse, process: Incarnation, now: BootTime) {
        let why = in_use.to_string();
        self.term.found().raise(Kind::DuplicateNodeId, &in_use.node.to_string(), &why, now);
        let Some(mut entry) = self.nodes.get_mut(&in_use.node) else { return };
        // The rejected process keeps reconnecting, so record the event only once per process.
        if entry.process.reject(process) {
            self.term.writer.record_event(event::duplicate_node_id(&in_use.node, &why));
        }
    }
}
