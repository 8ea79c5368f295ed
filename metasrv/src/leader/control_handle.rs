//! The way to the control loop: commands with answers, and a word that there is something to look at.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::placement::SchedulingState;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    AcceptLossRequest, AcceptLossResponse, AdviseRequest, AdviseResponse, AnnounceRestartRequest,
    AnnounceRestartResponse, Assessment, CancelProcedureRequest, CancelProcedureResponse,
    ConfirmRestoreRequest, ConfirmRestoreResponse, CordonNodeRequest, CordonNodeResponse,
    DecommissionNodeRequest, DecommissionNodeResponse, DrainNodeRequest, DrainNodeResponse,
    DropRegionRequest, DropRegionResponse, ExplainRegionRequest, ExplainRegionResponse, FencingRequest,
    FencingResponse, GetFailoverRequest, GetFailoverResponse, LeaveRequest, ListProceduresRequest,
    ListProceduresResponse, MergeRequest, MergeResponse, MigrateRegionRequest, MigrateRegionResponse,
    RebalanceRequest, RebalanceResponse, SetFailoverRequest, SetMaintenanceRequest, SplitRequest,
    SplitResponse,
};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::actor::Actor;
use crate::store::fenced::CommitError;

/// Commands that wait for the loop, which waits for nothing.
const QUEUE: usize = 1_024;

/// A command is answered within this time, or its outcome is not known.
const PATIENCE: Duration = Duration::from_secs(10);

/// Two turns of the loop so far apart are no stall.
pub const BOUND: Duration = Duration::from_millis(300);

/// Where the answer goes.
pub type Reply<T> = oneshot::Sender<Result<T, ControlError>>;

/// What an operator asks for.
#[derive(Debug)]
#[allow(missing_docs)] // The service says what they mean.
pub enum Command {
    MigrateRegion(MigrateRegionRequest, Reply<MigrateRegionResponse>),
    DropRegion(DropRegionRequest, Reply<DropRegionResponse>),
    AcceptLoss(AcceptLossRequest, Reply<AcceptLossResponse>),
    ExplainRegion(ExplainRegionRequest, Reply<ExplainRegionResponse>),
    CordonNode(CordonNodeRequest, Reply<CordonNodeResponse>),
    DrainNode(DrainNodeRequest, Reply<DrainNodeResponse>),
    Leave(LeaveRequest, Reply<()>),
    DecommissionNode(DecommissionNodeRequest, Reply<DecommissionNodeResponse>),
    AnnounceRestart(AnnounceRestartRequest, Reply<AnnounceRestartResponse>),
    GetFailover(GetFailoverRequest, Reply<GetFailoverResponse>),
    SetFailover(SetFailoverRequest, Reply<GetFailoverResponse>),
    SetMaintenance(SetMaintenanceRequest, Reply<GetFailoverResponse>),
    Fencing(FencingRequest, Reply<FencingResponse>),
    ConfirmRestore(ConfirmRestoreRequest, Reply<ConfirmRestoreResponse>),
    Split(SplitRequest, Reply<SplitResponse>),
    Merge(MergeRequest, Reply<MergeResponse>),
    Rebalance(RebalanceRequest, Reply<RebalanceResponse>),
    Advise(AdviseRequest, Reply<AdviseResponse>),
    ListProcedures(ListProceduresRequest, Reply<ListProceduresResponse>),
    CancelProcedure(CancelProcedureRequest, Reply<CancelProcedureResponse>),
    ListScheduling(Reply<BTreeMap<NodeKey, NodeScheduling>>),
    FenceDropped(Vec<(NodeKey, RegionId, Epoch)>, Reply<()>),
    GetFailoverVerdict(Reply<GetFailoverResponse>),
    Assess(Reply<Assessment>),
    By(Actor, Box<Command>),
}

/// What the loop knows of a node that others list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeScheduling {
    /// What an operator wants of it.
    pub state: SchedulingState,
    /// Until when its regions wait for its announced restart. `None`: they do not.
    pub restarting_until: Option<BootTime>,
    /// Regions on their way to it.
    pub incoming: usize,
    /// Regions on their way from it.
    pub outgoing: usize,
}

impl NodeScheduling {
    /// The name of what is wanted of it.
    pub fn name(&self) -> &'static str {
        match self.state {
            SchedulingState::Schedulable => "open",
            SchedulingState::Cordoned => "cordoned",
            SchedulingState::Draining => "draining",
        }
    }
}

/// Why a command is not carried out.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ControlError {
    /// The term was over before anything was done.
    #[error("this replica does not lead any more; nothing was done")]
    NotLeading,
    /// The term ended meanwhile; whether the command was carried out is not known.
    #[error("leadership ended; whether this was done is unknown")]
    Ended,
    /// Too many wait.
    #[error("too many commands wait; nothing was done")]
    Busy,
    /// No answer came in time.
    #[error("no answer within {PATIENCE:?}; whether this was done is unknown")]
    TimedOut,
    /// There is no such thing.
    #[error("{0}")]
    NotFound(String),
    /// A field makes no sense.
    #[error("{field}: {why}")]
    Invalid {
        /// Which.
        field: &'static str,
        /// Why not.
        why: String,
    },
    /// A safety check refuses it.
    #[error("{0}")]
    Refused(String),
    /// No node can take what is to be placed.
    #[error("{0}")]
    Exhausted(String),
    /// The store did not take it.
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

/// Clones reach the same loop.
#[derive(Clone)]
pub struct ControlHandle {
    commands: mpsc::Sender<Command>,
    wake: Arc<Notify>,
    /// The nodes are to be counted anew.
    recount: Arc<AtomicBool>,
}

impl ControlHandle {
    /// A handle, and the end that the loop takes.
    pub fn new() -> (ControlHandle, mpsc::Receiver<Command>) {
        let (commands, receiver) = mpsc::channel(QUEUE);
        (ControlHandle { commands, wake: Arc::default(), recount: Arc::default() }, receiver)
    }

    /// Something happened that the loop should look at now, and that may tell of a node that it is gone.
    pub fn wake(&self) {
        self.recount.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// A procedure may go on. Nothing is known of nodes that was not known before, so that they are not counted for it.
    pub fn wake_procedures(&self) {
        self.wake.notify_one();
    }

    /// Whether the nodes are to be counted anew since this was asked last.
    pub(crate) fn takes_recount(&self) -> bool {
        self.recount.swap(false, Ordering::AcqRel)
    }

    /// Resolves when there is something to look at.
    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Hands a command to the loop and waits for the answer.
    ///
    /// # Errors
    /// [`ControlError`].
    pub async fn ask<T>(&self, command: impl FnOnce(Reply<T>) -> Command) -> Result<T, ControlError> {
        let (reply, answer) = oneshot::channel();
        let command = Command::By(Actor::current(), Box::new(command(reply)));
        self.commands.try_send(command).map_err(|refused| match refused {
            mpsc::error::TrySendError::Full(_) => ControlError::Busy,
            mpsc::error::TrySendError::Closed(_) => ControlError::NotLeading,
        })?;
        match tokio::time::timeout(PATIENCE, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(ControlError::Ended),
            Err(_) => Err(ControlError::TimedOut),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_counted_anew_once_for_what_may_tell_of_one_that_is_gone() {
        let (handle, _commands) = ControlHandle::new();
        handle.wake_procedures();
        assert!(!handle.takes_recount(), "a step of a procedure tells nothing of nodes");
        handle.wake();
        handle.wake_procedures();
        assert!(handle.clone().takes_recount());
        assert!(!handle.takes_recount(), "once is enough");
    }
}
