//! The channel from the leader to its control loop: wake-ups, requests, and the error type shared by all
//! commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::placement::SchedulingState;
use metasrv_core::time::BootTime;
use metasrv_store::store::fenced::CommitError;
use tokio::sync::{Notify, mpsc, oneshot};

/// Maximum number of commands queued for the control loop. The loop never blocks, so the queue drains
/// quickly.
pub const QUEUE_CAPACITY: usize = 1_024;

/// Time to wait for the reply to a command. After a timeout, the outcome of the command is unknown.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest gap between two iterations of the control loop that does not count as a stall.
pub const MAX_TICK_GAP: Duration = Duration::from_millis(300);

/// The channel on which the control loop returns the result of a command.
pub type Reply<T> = oneshot::Sender<Result<T, ControlError>>;

/// Sends the result of a command. The caller may have stopped waiting.
pub fn answer<T>(reply: Reply<T>, result: Result<T, ControlError>) {
    let _ = reply.send(result);
}

/// Queues a message for the control loop and waits for the reply.
pub async fn call<M, T>(
    queue: &mpsc::Sender<M>,
    message: impl FnOnce(Reply<T>) -> M,
) -> Result<T, ControlError> {
    let (reply, result) = oneshot::channel();
    queue.try_send(message(reply)).map_err(|refused| match refused {
        mpsc::error::TrySendError::Full(_) => ControlError::Busy,
        mpsc::error::TrySendError::Closed(_) => ControlError::NotLeading,
    })?;
    match tokio::time::timeout(COMMAND_TIMEOUT, result).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(ControlError::Ended),
        Err(_) => Err(ControlError::TimedOut),
    }
}

/// A request of the leader itself to its control loop.
#[derive(Debug)]
pub enum LeaderRequest {
    /// Returns the scheduling state of all datanodes, for placing new regions.
    ListScheduling(Reply<BTreeMap<NodeKey, NodeScheduling>>),
    /// Fences the last writers of dropped regions. Each entry has the writer, the region and the epoch of the fence.
    FenceDropped(Vec<(NodeKey, RegionId, Epoch)>, Reply<()>),
    /// Adds entries to the catalogs of the storages with these ids.
    RecordDrops(BTreeMap<Arc<str>, BTreeSet<String>>, Reply<()>),
}

/// The scheduling state of one datanode, as tracked by the control loop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeScheduling {
    /// The operator setting for the datanode: schedulable, cordoned or draining.
    pub state: SchedulingState,
    /// Time until which failover is deferred for an announced restart. `None` if it is not deferred.
    pub restarting_until: Option<BootTime>,
    /// Number of regions that are moving to the datanode.
    pub incoming: usize,
    /// Number of regions that are moving away from the datanode.
    pub outgoing: usize,
}

impl NodeScheduling {
    /// Returns the name of the scheduling state: `open`, `cordoned` or `draining`.
    pub fn name(&self) -> &'static str {
        match self.state {
            SchedulingState::Schedulable => "open",
            SchedulingState::Cordoned => "cordoned",
            SchedulingState::Draining => "draining",
        }
    }
}

/// The reason why a command to the control loop failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ControlError {
    /// The term ended before the command started. Nothing was changed.
    #[error("{}", metasrv_base::wire::NOT_LEADING)]
    NotLeading,
    /// The term ended while the command was running. The outcome is unknown.
    #[error("the leader changed during the command, so its outcome is unknown")]
    Ended,
    /// The command queue is full. Nothing was changed.
    #[error("the leader is busy with other commands, and changed nothing. Retry in a few seconds")]
    Busy,
    /// The control loop did not reply in time. The outcome is unknown.
    #[error("the leader did not finish the command within {COMMAND_TIMEOUT:?}, so its outcome is unknown")]
    TimedOut,
    /// The object that the command refers to does not exist.
    #[error("{0}")]
    NotFound(String),
    /// A field of the request has an invalid value.
    #[error("{field}: {why}")]
    Invalid {
        /// Name of the invalid field.
        field: &'static str,
        /// The reason why the value is invalid.
        why: String,
    },
    /// A safety check rejected the command.
    #[error("{0}")]
    Refused(String),
    /// No datanode is eligible for the regions to be placed.
    #[error("{0}")]
    Exhausted(String),
    /// The store rejected the write.
    #[error("{0}")]
    Store(CommitError),
}

impl From<CommitError> for ControlError {
    fn from(error: CommitError) -> ControlError {
        match error {
            CommitError::TermOver => ControlError::NotLeading,
            CommitError::LeadershipEnded => ControlError::Ended,
            CommitError::Conflict { .. } | CommitError::Refused(_) => ControlError::Store(error),
        }
    }
}

/// A handle for waking the control loop and sending requests to it. Clones refer to the same loop.
#[derive(Clone)]
pub struct LoopHandle {
    requests: mpsc::Sender<LeaderRequest>,
    wake: Arc<Notify>,
    /// Set when the control loop must re-evaluate the health of all nodes.
    recount: Arc<AtomicBool>,
}

impl LoopHandle {
    /// Creates a handle and the receiver that the control loop reads requests from.
    pub fn new() -> (LoopHandle, mpsc::Receiver<LeaderRequest>) {
        let (requests, receiver) = mpsc::channel(QUEUE_CAPACITY);
        (LoopHandle { requests, wake: Arc::default(), recount: Arc::default() }, receiver)
    }

    /// Wakes the control loop and makes it re-evaluate node health. Use this for events that may mean that a
    /// node is lost.
    pub fn wake(&self) {
        self.recount.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// Wakes the control loop so that procedures can advance. Node health is not re-evaluated.
    pub fn wake_procedures(&self) {
        self.wake.notify_one();
    }

    /// Returns whether a re-evaluation of node health was requested since the last call, and clears the
    /// request.
    pub fn take_recount_request(&self) -> bool {
        self.recount.swap(false, Ordering::AcqRel)
    }

    /// Sends a request to the loop and waits for the reply.
    pub(crate) async fn request<T>(
        &self,
        request: impl FnOnce(Reply<T>) -> LeaderRequest,
    ) -> Result<T, ControlError> {
        call(&self.requests, request).await
    }

    /// Resolves when the control loop is woken.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_counted_anew_once_for_what_may_tell_of_one_that_is_gone() {
        let (handle, _commands) = LoopHandle::new();
        handle.wake_procedures();
        assert!(!handle.take_recount_request(), "a step of a procedure tells nothing of nodes");
        handle.wake();
        handle.wake_procedures();
        assert!(handle.clone().take_recount_request());
        assert!(!handle.take_recount_request(), "once is enough");
    }
}
