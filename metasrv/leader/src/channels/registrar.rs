//! The requests that the registrar task receives.

use std::sync::Arc;

use metasrv_core::grant::Reported;
use metasrv_core::id::{Incarnation, NodeKey, Term};
use metasrv_proto::admin::NodeRecord;
use tokio::sync::oneshot;

/// A process that waits to be recorded.
pub struct PendingProcess {
    pub node: NodeKey,
    pub process: Incarnation,
    /// The record to store. The registrar decides its storage id, and adds the former storage.
    pub record: NodeRecord,
    /// Completed once the process is recorded. Dropped if it could not be recorded.
    pub done: oneshot::Sender<()>,
}

/// A request to the registrar task.
pub enum RegistrarRequest {
    /// Records a process as the node's lease holder.
    Record(Box<PendingProcess>),
    /// Changes the storage id of a recorded process. The process keeps its regions.
    RenameStorage {
        /// The node whose storage id changes.
        node: NodeKey,
        /// The node's recorded process.
        process: Incarnation,
        /// The new storage id.
        storage: Arc<str>,
    },
    /// Records that a process has exited.
    Ended {
        /// The node that the process belonged to.
        node: NodeKey,
        /// The process that exited.
        ended: Incarnation,
        /// Exit code or signal of the process.
        how: String,
        /// Completed once the exit is recorded. Dropped if it could not be recorded.
        done: oneshot::Sender<()>,
    },
    /// Raises the epochs of routes above the epochs that the node reported.
    RaiseAbove {
        /// The node that reported the higher epochs.
        node: NodeKey,
        /// The regions and epochs that the node reported.
        held: Vec<Reported>,
    },
    /// Raises the term counter to a term that a node has seen.
    RaiseTerm(Term),
}

impl RegistrarRequest {
    pub(crate) fn node(&self) -> Option<NodeKey> {
        match self {
            RegistrarRequest::Record(pending) => Some(pending.node),
            RegistrarRequest::RaiseAbove { node, .. } => Some(*node),
            RegistrarRequest::Ended { .. }
            | RegistrarRequest::RenameStorage { .. }
            | RegistrarRequest::RaiseTerm(_) => None,
        }
    }
}
