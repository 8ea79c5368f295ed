//! Live migration of one region from its leader, node `from`, to node `to`.
//!
//! The *gap* is the time in which the region has no writer.
//!
//! | state | stored? | instruction | completes when | purpose | next |
//! | --- | --- | --- | --- | --- | --- |
//! | Preparing | at the start | `to`: open read-only as a candidate | `to` reports the region open | does the slow part while `from` writes | Flushing |
//! | Flushing | no | `from`: flush | `from` replies or times out, and both nodes have room for a gap | shortens the catch-up, and lets a singleton finish under its lease; not needed for safety | Downgrading |
//! | Downgrading | before the instruction | `from`: stop writing; once this state is stored, `from` gets no grant for this epoch | the recorded process of `from` confirms for this epoch, or its leases have expired | ensures a single writer; the gap begins | CatchingUp |
//! | CatchingUp | no | `to`: read up to the last position | `to` replies | loses no acknowledged write | the commit: the route and Upgrading in one fenced transaction |
//! | Upgrading | with the route | `to`: lead under the new epoch | `to` reports that it leads, or is lost and failover takes over | sent only after the commit; the gap ends | Closing |
//! | Closing | no | `from`: close | `from` reports the region closed, or is lost | cleanup | Done |
//! | Undoing | before the instruction | if Downgrading was reached, first raise the epoch for `from`; then `to`: close | `to` reports the region closed, or is lost | `from` permanently rejects its old epoch, so it needs a new one | Undone |
//!
//! If the storage rejects older writers ([`Observed::storage_refuses`]), two other states replace Downgrading
//! and CatchingUp. The gap then includes no store transaction, and a leader failure cannot leave the region
//! without a writer:
//!
//! | state | stored? | instruction | completes when | purpose | next |
//! | --- | --- | --- | --- | --- | --- |
//! | Following | no | `to`: read to the end | `to` replies, and there is room for a gap | leaves little to read in the gap | the commit, while `from` writes |
//! | Pausing | with the route, as Upgrading | `from`: pause | `from` replies, is lost or times out | lets writes in progress succeed | Upgrading |
//!
//! A state is stored if it changes which node may be granted the region, and it is stored before that change
//! takes effect. A later leader rediscovers the other states by repeating idempotent instructions. The gap
//! includes at most one store transaction.
//!
//! Before the commit, the migration is rolled back (Undoing) if:
//!
//! - an operator cancels it, or the route changes;
//! - `to` is lost, restarts, closes the region, is too slow, or cannot open the region ([`Attempt`]);
//! - `from` is lost or restarts before Downgrading. Failover then takes over, and `to` is a good target.
//!
//! Nothing is rolled back after the commit. Losing `from` during the gap causes no rollback either, because
//! its lease expires soon and `to` is ready. Nor does a source that replies that it is still stopping, as a
//! sidecar does while its application saves. The migration waits while those replies last, and then for the lease.
//!
//! A commit with an unknown outcome and a rollback exclude each other, because both change the migration's
//! record and compare its revision. On a conflict, the caller reads the record again and passes it to
//! [`Migrating::persisted`].

mod attempts;
mod step;

use std::fmt;
use std::time::Duration;

use super::instruction::{AddressedInstruction, Answer, HeldAs, NodeView, OpenRegion, RegionWriter, Reply};
use super::{Claim, InFlight, Kind, Procedure, ProcedureId};
use crate::guard::{Rule, carried, holds};
use crate::id::{Epoch, Incarnation, NodeId, RegionId};
use crate::time::BootTime;

pub use attempts::Attempt;
use attempts::Attempts;

/// The persistent record of a migration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Migration {
    /// Id of the migration procedure.
    pub id: ProcedureId,
    /// Id of the region to migrate.
    pub region: RegionId,
    /// The source: the node that owns the region at the start.
    pub from: NodeId,
    /// The source's process that owns the region. Replies from other processes of the source are ignored.
    pub leader: Incarnation,
    /// The target: the node that will own the region.
    pub to: NodeId,
    /// The target's process that opened the region. `None` in [`State::Preparing`].
    pub candidate: Option<Incarnation>,
    /// The epoch under which the source leads. The target will lead under the next epoch.
    pub epoch: Epoch,
    /// The current state of the migration.
    pub state: State,
    /// Human-readable reason for the migration.
    pub reason: String,
}

/// The state of a migration. The [module documentation](self) lists the transitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum State {
    /// The target opens the region read-only, while the source still writes.
    Preparing,
    /// The source flushes its in-memory data, to shorten the target's catch-up.
    Flushing,
    /// The source stops writing, which begins the write gap.
    Downgrading,
    /// The target reads the source's last writes.
    CatchingUp {
        /// The last position that the source wrote, if known.
        position: Option<u64>,
    },
    /// With fencing: the target reads to the end, while the source still writes.
    Following,
    /// With fencing: the route is committed, and the source finishes its writes in progress.
    Pausing,
    /// The route is committed, and the target becomes the region's writer.
    Upgrading,
    /// The source closes its copy of the region.
    Closing,
    /// The migration is being rolled back.
    Undoing {
        /// The reason for the rollback.
        why: RollbackReason,
        /// Whether the route's epoch must still be raised, so that the source can write again.
        owes_epoch: bool,
    },
}

/// The reason why a migration is rolled back.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RollbackReason {
    /// An operator cancelled the migration, with this reason.
    Cancelled(String),
    /// The region has no route any more.
    RegionDropped,
    /// Another operation reassigned the region or raised its epoch.
    RouteChanged,
    /// The source was lost before it was instructed to stop writing.
    SourceLost,
    /// The source node restarted.
    SourceRestarted,
    /// The source did not finish flushing within the overall timeout.
    SourceSlow,
    /// The source did not confirm in time that it stopped writing.
    SourceSilent,
    /// The target node was lost.
    TargetLost,
    /// The target node restarted, and its new process does not have the region open.
    TargetRestarted,
    /// The target closed the region.
    TargetLeft,
    /// The target did not open the region in time.
    TargetSlow,
    /// The target did not catch up in time.
    TargetBehind,
    /// The target reported that it cannot open the region, or cannot catch up.
    TargetFailed,
}

impl fmt::Display for RollbackReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RollbackReason::Cancelled(reason) => return write!(f, "cancelled: {reason}"),
            RollbackReason::RegionDropped => "the region was dropped",
            RollbackReason::RouteChanged => "another operation changed the route",
            RollbackReason::SourceLost => "the source was lost",
            RollbackReason::SourceRestarted => "the source restarted",
            RollbackReason::SourceSlow => "the source did not flush in time",
            RollbackReason::SourceSilent => "the source did not confirm in time that it stopped",
            RollbackReason::TargetLost => "the target was lost",
            RollbackReason::TargetRestarted => "the target restarted",
            RollbackReason::TargetLeft => "the target closed the region",
            RollbackReason::TargetSlow => "the target did not open the region in time",
            RollbackReason::TargetBehind => "the target did not catch up in time",
            RollbackReason::TargetFailed => "the target cannot catch up",
        })
    }
}

/// How a migration ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum End {
    /// The region was assigned to the target.
    Done,
    /// The migration was rolled back. The source kept the region, unless another operation reassigned it.
    Undone(RollbackReason),
}

/// Timeouts and resend intervals for the states of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MigrationTimeouts {
    /// Timeout from the start of the migration to the end of Flushing or Following. Also limits Upgrading
    /// unless the target returns an error, and each state of the write gap if the source is lost or still
    /// stopping, since a rollback would then restore no writer.
    pub overall: Duration,
    /// Time to wait for the source's flush before the migration continues without it. It begins again with each
    /// reply that the source is still flushing.
    pub flush: Duration,
    /// Time to wait for a reply in Downgrading, and again in CatchingUp. The region has no writer meanwhile.
    pub gap: Duration,
    /// Time to wait for the source to confirm a pause. Shorter than the pause itself.
    pub pause: Duration,
    /// Timeout for Closing, for Upgrading after an error, and for closing the target's copy in Undoing.
    /// Afterwards, heartbeats complete the remaining work.
    pub cleanup: Duration,
    /// Interval at which an instruction is resent outside the write gap.
    pub repeat: Duration,
    /// Interval at which an instruction is resent during the write gap, including Upgrading.
    pub repeat_in_gap: Duration,
}

impl Default for MigrationTimeouts {
    /// A large region opens within a minute. The gap timeout is shorter than a lease, so that a rollback
    /// costs less than a failover.
    fn default() -> MigrationTimeouts {
        MigrationTimeouts {
            overall: Duration::from_secs(120),
            flush: Duration::from_secs(10),
            gap: Duration::from_secs(2),
            pause: Duration::from_millis(100),
            cleanup: Duration::from_secs(15),
            repeat: Duration::from_secs(2),
            repeat_in_gap: Duration::from_millis(250),
        }
    }
}

/// The leader's state that one step of a migration is decided on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Observed {
    /// The region's current route, or `None` if the region was dropped.
    pub route: Option<RegionWriter>,
    /// The leader's view of the source node.
    pub from: NodeView,
    /// The leader's view of the target node.
    pub to: NodeView,
    /// Replies received in this term, in any order. Replies from other processes or for other epochs are
    /// ignored.
    pub replies: Vec<Reply>,
    /// When the source's leases have expired, so that the region can move without its confirmation
    /// ([`crate::failover::release`]). [`BootTime::ZERO`] means now, and [`BootTime::MAX`] means unknown.
    pub free_at: BootTime,
    /// Whether both nodes may start another write gap now ([`super::Running::next_gap`]).
    pub has_room_for_gap: bool,
    /// Whether fencing is relied on: the storage rejects the source's writes as soon as the target leads.
    pub storage_refuses: bool,
}

/// The action that the leader takes after one step of a migration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// Remain in the current state until a node reports or a timer expires.
    Stay {
        /// The instruction to send now, if any. Call [`Migrating::record_sent`] after sending it.
        tell: Option<AddressedInstruction>,
        /// When to step the migration again if no report arrives earlier.
        look_at: BootTime,
    },
    /// Enter this state immediately with [`Migrating::advance`], without storing it.
    GoOn(Migration),
    /// Store this record, in a fenced transaction that compares the record's revision.
    Persist(Migration),
    /// Store the route and the migration's record in one fenced transaction that compares both revisions.
    CommitRoute {
        /// The region's new route.
        route: RegionWriter,
        /// The migration's new record.
        then: Migration,
    },
    /// Delete the migration's record, in one fenced transaction with the event that reports the outcome.
    Finish(End),
}

/// The reason why a migration can no longer be cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CannotCancel {
    /// The route to the target is already committed.
    Committed,
    /// The migration is already being rolled back.
    Undoing,
}

impl fmt::Display for CannotCancel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CannotCancel::Committed => "the region has already moved to the target",
            CannotCancel::Undoing => "the migration is already being rolled back",
        })
    }
}

impl Migration {
    /// Returns the node and epoch for which no lease on this region may be granted, if any.
    pub fn withholds(&self) -> Option<RegionWriter> {
        let withheld =
            self.is_past_downgrade().then_some(RegionWriter { node: self.from, epoch: self.epoch });
        carried(Rule::GapIsWithheld, withheld, || None)
    }

    /// Returns whether the migration needs `node`'s copy of the region. Such a copy must not be closed as a
    /// stray, even though the route names another node.
    pub fn keeps_open(&self, node: NodeId) -> bool {
        match self.state {
            State::Undoing { .. } | State::Closing => false,
            State::Pausing | State::Upgrading if node == self.from => {
                carried(Rule::SourceStaysOpen, true, || false)
            }
            _ => node == self.to,
        }
    }

    /// Returns the summary that is used to check conflicts and limits.
    pub fn in_flight(&self) -> InFlight {
        let nodes = vec![self.from, self.to];
        InFlight { kind: Kind::Migration, claim: self.claim(), nodes, in_gap: self.is_in_gap() }
    }

    /// Returns whether the migration currently leaves the region without a writer.
    pub fn is_in_gap(&self) -> bool {
        matches!(
            self.state,
            State::Downgrading | State::CatchingUp { .. } | State::Pausing | State::Upgrading
        )
    }

    /// Returns the record to store in order to cancel the migration. If storing it conflicts, the route's
    /// commit came first: reload the record and call this again.
    ///
    /// # Errors
    /// Returns [`CannotCancel`] if the route is committed, or if a rollback is in progress.
    pub fn cancel(&self, reason: &str) -> Result<Migration, CannotCancel> {
        match self.state {
            State::Pausing | State::Upgrading | State::Closing => Err(CannotCancel::Committed),
            State::Undoing { .. } => Err(CannotCancel::Undoing),
            _ => Ok(self.undoing(RollbackReason::Cancelled(reason.to_owned()))),
        }
    }

    /// Returns a human-readable description of the rollback reason `why`.
    pub fn describe(&self, why: &RollbackReason) -> String {
        match why {
            // A failed open and a failed catch-up are stored as the same reason.
            RollbackReason::TargetFailed if self.candidate.is_none() => {
                "the target failed to open the region".to_owned()
            }
            why => why.to_string(),
        }
    }

    fn claim(&self) -> Claim {
        match self.state {
            State::Closing | State::Undoing { owes_epoch: false, .. } => Claim::Remains(self.region),
            _ => Claim::Route(self.region),
        }
    }

    /// Returns whether the source may have been instructed to stop under the old epoch. Becomes false again
    /// once a rollback has raised the route's epoch.
    fn is_past_downgrade(&self) -> bool {
        match self.state {
            State::Preparing
            | State::Flushing
            | State::Following
            | State::Undoing { owes_epoch: false, .. } => false,
            State::Downgrading
            | State::CatchingUp { .. }
            | State::Pausing
            | State::Upgrading
            | State::Closing => true,
            State::Undoing { owes_epoch: true, .. } => true,
        }
    }

    fn with_state(&self, state: State) -> Migration {
        Migration { state, ..self.clone() }
    }

    fn undoing(&self, why: RollbackReason) -> Migration {
        let owes_epoch = carried(Rule::UndoRaisesEpoch, self.is_past_downgrade(), || false);
        self.with_state(State::Undoing { why, owes_epoch })
    }

    /// Returns the route before the commit.
    fn old_route(&self) -> RegionWriter {
        RegionWriter { node: self.from, epoch: self.epoch }
    }

    /// Returns the route after the commit.
    fn new_route(&self) -> RegionWriter {
        RegionWriter { node: self.to, epoch: self.epoch.next() }
    }

    /// Returns the first value that `pick` extracts from a reply of `process` for this migration's epoch.
    fn find_reply<T>(
        &self,
        seen: &Observed,
        node: NodeId,
        process: Option<Incarnation>,
        pick: impl Fn(Answer) -> Option<T>,
    ) -> Option<T> {
        let counts = |reply: &&Reply| {
            reply.node == node
                && holds(Rule::ReplyNamesProcess, Some(reply.process) == process)
                && holds(Rule::ReplyNamesEpoch, reply.epoch == self.epoch)
        };
        seen.replies.iter().filter(counts).find_map(|reply| pick(reply.answer))
    }

    fn is_candidate(&self, held: Option<OpenRegion>) -> bool {
        held == Some(OpenRegion { role: HeldAs::Candidate, epoch: self.epoch })
    }
}

/// The state machine of a running migration: its record, and this leader's timers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Migrating {
    /// The migration's record. May be ahead of the store, in a state that is not persisted.
    stored: Migration,
    timeouts: MigrationTimeouts,
    /// When this leader started or resumed the migration.
    started_at: BootTime,
    /// When the current state was entered.
    entered_at: BootTime,
    /// When the current state's instruction was last sent, and on which stream.
    last_sent: Option<(BootTime, Option<u64>)>,
    /// The attempts to open, upgrade or downgrade the region in this state.
    attempts: Attempts,
}

impl Procedure for Migrating {
    type Stored = Migration;
    type Settings = MigrationTimeouts;
    const KIND: Kind = Kind::Migration;

    fn on_leader_change(stored: Migration, patience: MigrationTimeouts, now: BootTime) -> Migrating {
        let attempts = Attempts::default();
        Migrating { stored, timeouts: patience, started_at: now, entered_at: now, last_sent: None, attempts }
    }

    fn stored(&self) -> &Migration {
        &self.stored
    }

    fn claim(&self) -> Claim {
        self.stored.claim()
    }
}

#[cfg(test)]
mod tests;
