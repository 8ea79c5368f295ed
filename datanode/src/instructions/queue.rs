//! Queues commands between the response handlers and the executor. A command is an instruction, or the
//! closing of regions that are no longer routed to this datanode.
//!
//! Queueing keeps slow region work from delaying the next heartbeat response. Urgent instructions, during
//! which a region has no writer, have a separate queue. Both queues are bounded and drop commands when full.
//! metasrv detects the missing effect in later heartbeats and repeats the command.

use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::instruction::Action;
use tokio::sync::mpsc;

use crate::instructions::mailbox::IncomingMessage;
use crate::response_handler::{HandleControl, HandlerError, HeartbeatResponseHandler, ResponseContext};

/// Capacity of each command queue. metasrv sends about one command per heartbeat, plus a few for each
/// migrating region.
const COMMAND_QUEUE_CAPACITY: usize = 64;

/// Work that a heartbeat response passes to the executor.
#[derive(Debug)]
pub(crate) enum ExecutorCommand {
    /// An instruction from metasrv, whose reply is sent through the mailbox.
    Instruction(Box<IncomingMessage>),
    /// Close these regions, which were not routed to this datanode at the given time. Regions opened after
    /// that time stay open.
    Close(Vec<RegionId>, BootTime),
}

/// The sending halves of the normal and urgent command queues.
#[derive(Clone)]
pub(crate) struct ExecutorSender {
    normal: mpsc::Sender<ExecutorCommand>,
    urgent: mpsc::Sender<ExecutorCommand>,
}

/// The receiving halves of the normal and urgent command queues.
pub(crate) struct ExecutorReceiver {
    /// Commands that may be slow, such as opens.
    pub(crate) normal: mpsc::Receiver<ExecutorCommand>,
    /// Instructions during which a region has no writer.
    pub(crate) urgent: mpsc::Receiver<ExecutorCommand>,
}

/// Creates the normal and urgent command queues.
pub(crate) fn command_queues() -> (ExecutorSender, ExecutorReceiver) {
    let (usual, slow) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
    let (in_gap, quick) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
    (ExecutorSender { normal: usual, urgent: in_gap }, ExecutorReceiver { normal: slow, urgent: quick })
}

/// Puts a response's instruction into the normal or the urgent queue.
pub(crate) struct InstructionHandler {
    pub(crate) commands: ExecutorSender,
}

impl HeartbeatResponseHandler for InstructionHandler {
    fn name(&self) -> &'static str {
        "Instruction"
    }

    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
        let Some(message) = &context.response.mailbox_message else { return Ok(HandleControl::Continue) };
        let Some(incoming) = IncomingMessage::from_wire(message) else {
            let why = format!(
                "message {} ({:?}) contains no instruction that this datanode supports",
                message.id, message.subject
            );
            return Err(HandlerError { handler: self.name(), why });
        };
        let in_gap = matches!(
            &incoming.instruction.action,
            Some(
                Action::DowngradeRegions(_)
                    | Action::PauseRegions(_)
                    | Action::CatchUpRegions(_)
                    | Action::UpgradeRegions(_)
            )
        );
        let queue = if in_gap { &self.commands.urgent } else { &self.commands.normal };
        let taken = queue.try_send(ExecutorCommand::Instruction(Box::new(incoming))).is_ok();
        if !taken {
            let why = format!("dropped instruction {} because the instruction queue is full", message.id);
            return Err(HandlerError { handler: self.name(), why });
        }
        Ok(HandleControl::Continue)
    }
}

/// Queues the closing of regions that metasrv no longer routes to this datanode.
pub(crate) struct CloseRegionsHandler {
    pub(crate) commands: ExecutorSender,
}

impl HeartbeatResponseHandler for CloseRegionsHandler {
    fn name(&self) -> &'static str {
        "CloseRegions"
    }

    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
        let lease =
            context.response.region_lease.as_ref().filter(|lease| !lease.closeable_region_ids.is_empty());
        if let (Some(lease), Some(sent_at)) = (lease, context.sent_at) {
            let regions = lease.closeable_region_ids.iter().copied().map(RegionId).collect();
            // If the queue is full, metasrv lists the regions again in its next response.
            let _ = self.commands.normal.try_send(ExecutorCommand::Close(regions, sent_at));
        }
        Ok(HandleControl::Continue)
    }
}
