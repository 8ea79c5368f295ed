//! Instructions that the leader sends to a node about one region, and the node's replies and reports.
//!
//! An instruction may be lost, duplicated or delayed. Each is idempotent and names its epoch, and a node
//! rejects it after it has seen a newer term or a newer epoch of the region. No instruction grants a lease.

use std::time::Duration;

use crate::id::{Epoch, Incarnation, NodeId, RegionId};
use crate::time::BootTime;

/// How long a migration's source holds back new writes after [`Instruction::Pause`]. If the target never
/// takes over, writes resume after this time.
pub const PAUSE: Duration = Duration::from_millis(200);

/// A command from the leader to a node, about one region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Instruction {
    /// Open the region read-only and without a lease, in preparation for leading it.
    OpenCandidate {
        /// Id of the region to open.
        region: RegionId,
        /// The epoch of the region's current writer.
        epoch: Epoch,
    },
    /// Write the region's in-memory data to the storage. The reply is [`Answer::Flushed`].
    Flush {
        /// Id of the region to flush.
        region: RegionId,
        /// The epoch under which the node owns the region.
        epoch: Epoch,
    },
    /// Stop writing under this epoch and all older ones, finish the writes in progress, and reject all
    /// further grants for these epochs. Older epochs are included because the node may not yet know of a
    /// raised epoch, and may still hold the older lease.
    ///
    /// The reply is [`Answer::Stopped`], even from a process that does not hold the region. A process that
    /// holds the region under a newer epoch does not send that reply.
    Downgrade {
        /// Id of the region to stop writing to.
        region: RegionId,
        /// The epoch under which the node owns the region.
        epoch: Epoch,
    },
    /// Finish the writes in progress, hold back new ones for [`PAUSE`], then resume. The reply is
    /// [`Answer::Paused`].
    ///
    /// Safety does not depend on the pause. It only keeps writes from ending with an unknown outcome when the
    /// storage starts to reject them.
    Pause {
        /// Id of the region whose writes are paused.
        region: RegionId,
        /// The epoch under which the node owns the region.
        epoch: Epoch,
    },
    /// Read the region's writes up to `position`. The reply is [`Answer::CaughtUp`] or
    /// [`Answer::CannotCatchUp`].
    CatchUp {
        /// Id of the region to catch up on.
        region: RegionId,
        /// The epoch under which the node opened the region as a candidate.
        epoch: Epoch,
        /// The last position that the source wrote, or `None` to read to the end.
        position: Option<u64>,
    },
    /// Become the region's writer under `epoch`, which is already committed to the route.
    Upgrade {
        /// Id of the region to lead.
        region: RegionId,
        /// The region's new epoch.
        epoch: Epoch,
    },
    /// Close the region, if it is open under `epoch` or an older epoch.
    Close {
        /// Id of the region to close.
        region: RegionId,
        /// The newest epoch to which the instruction applies.
        epoch: Epoch,
    },
}

/// An instruction together with its recipient.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AddressedInstruction {
    /// Id of the node that receives the instruction.
    pub node: NodeId,
    /// The process that must execute the instruction. Any other process of the node rejects it, because that
    /// process missed the earlier steps.
    pub process: Incarnation,
    /// The instruction to send.
    pub instruction: Instruction,
}

/// A node's reply to an instruction about a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Reply {
    /// Id of the node that replied.
    pub node: NodeId,
    /// The process that replied.
    pub process: Incarnation,
    /// The epoch that the instruction named.
    pub epoch: Epoch,
    /// The result of the instruction.
    pub answer: Answer,
}

/// The result that a node returns for an [`Instruction`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The region's in-memory data was written to the storage.
    Flushed,
    /// The process has permanently stopped writing under the instruction's epoch and all older ones.
    Stopped {
        /// The last position that the process wrote, if known.
        position: Option<u64>,
    },
    /// The writes in progress have finished, and new ones are briefly held back.
    Paused,
    /// The node has read all writes up to the requested position.
    CaughtUp,
    /// The node does not have the region open as a candidate, or cannot read the writes.
    CannotCatchUp,
}

/// The role in which a node has a region open.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum HeldAs {
    /// The node writes to the region while it has a lease.
    Writer,
    /// The node was the writer, and has stopped writing.
    Downgraded,
    /// The region is open read-only, in preparation for the node to become its writer.
    Candidate,
    /// The region is open read-only, to serve reads.
    Follower,
}

/// The role and epoch under which a node has a region open.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct OpenRegion {
    /// The node's role for the region.
    pub role: HeldAs,
    /// The epoch under which the region is open.
    pub epoch: Epoch,
}

/// The latest report about one region from a node's recorded process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    /// When the leader received the report.
    pub at: BootTime,
    /// The region's role and epoch on the node, or `None` if the region is not open there.
    pub held: Option<OpenRegion>,
}

/// Whether the leader considers a node reachable or lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    /// The node sends heartbeats, or has not been silent long enough to count as lost.
    Reachable,
    /// The current leader has found the node lost, or has proof that its process exited.
    Lost,
}

/// The leader's view of one node that takes part in a procedure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeView {
    /// The node's process as recorded in the store, or `None` if none was ever recorded.
    pub process: Option<Incarnation>,
    /// Whether the node is reachable or lost.
    pub presence: Presence,
    /// The node's latest report about the region, or `None` if there was none in this term.
    pub report: Option<Report>,
    /// Unique id of the process's current stream to this leader. `None` if there is no stream, in which case
    /// no instruction can be sent.
    pub stream: Option<u64>,
}

impl NodeView {
    /// Returns the region's state from a report received at or after `since`. Returns `None` if there is no
    /// such report, and `Some(None)` if the region is not open.
    pub fn held_since(&self, since: BootTime) -> Option<Option<OpenRegion>> {
        self.report.filter(|report| report.at >= since).map(|report| report.held)
    }

    /// Returns whether the node is lost.
    pub fn is_lost(&self) -> bool {
        self.presence == Presence::Lost
    }
}

/// The node that owns a region and its epoch, as stored in the route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RegionWriter {
    /// Id of the node that owns the region.
    pub node: NodeId,
    /// The epoch under which the node owns the region.
    pub epoch: Epoch,
}
