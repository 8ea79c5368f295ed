//! Procedures change routes on purpose: migration, drain, split, merge, the undo of a split or merge, and unpinning.
//!
//! To add one, write an [`Action`] that checks its preconditions and a [`Procedure`] that decides its steps.
//! [`runner::ProcedureRunner`] executes every procedure in the same way. A procedure with a record in the
//! store also needs an arm in [`resume`], so that the next leader continues it.

pub mod drain;
mod events;
mod instructions;
pub mod merge;
pub mod migration;
pub mod preload;
pub mod ranges;
pub mod resume;
pub mod runner;
pub mod split;
#[cfg(test)]
pub(crate) mod tests;
pub mod transaction;
pub mod undo;
pub mod unpin;

use futures_util::future::BoxFuture;
use metasrv_core::id::{Epoch, NodeId, RegionId};
use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{ProcedureRecord, ProcedureView};

use crate::context::Context;
use crate::context::claims::Claim;
use instructions::{Delivery, OutgoingInstruction};
use metasrv_leader::ControlError;
use transaction::Transaction;

/// A request to start a procedure, from an operator, a scheduler or another procedure.
pub trait Action: Send {
    /// Checks the preconditions and builds the procedure. The runner then checks its claims against the
    /// others.
    ///
    /// # Errors
    /// The reason why the procedure cannot start. Nothing has changed in that case.
    fn prepare(self: Box<Self>, cx: &Context, now: BootTime) -> Result<Box<dyn Procedure>, ControlError>;
}

/// A state machine that decides the steps of one procedure. It does no I/O in the control loop.
pub trait Procedure: Send {
    /// Returns the id, which is also the key of the procedure's record.
    fn id(&self) -> ProcedureId;

    /// Returns the regions and datanodes that the procedure works on. The runner reads them again after each
    /// event and each step that can change them.
    fn claims(&self) -> Vec<Claim>;

    /// Decides the next step. Not called while a transaction is in flight, or before a failed one may be
    /// retried.
    fn step(&mut self, cx: &mut Context, now: BootTime) -> Step;

    /// Receives the result of an earlier step.
    fn on_event(&mut self, _cx: &mut Context, _event: Event<'_>, _now: BootTime) {}

    /// Returns the procedure as operators see it. `None` for one without a record, which cannot be cancelled.
    fn describe(&self) -> Option<ProcedureView> {
        None
    }

    /// Returns the details for the caller and the parent.
    fn receipt(&self) -> Receipt {
        Receipt { id: self.id(), ..Receipt::default() }
    }

    /// Returns the transaction that cancels the procedure. Called in place of [`Procedure::step`].
    ///
    /// # Errors
    /// The procedure cannot be cancelled any more.
    fn cancel(&mut self, _cx: &Context, _reason: &str) -> Result<Transaction, ControlError> {
        Err(ControlError::Refused(format!("procedure {} cannot be cancelled", self.id())))
    }

    /// Returns whether the procedure's stored record is that of a cancelled procedure.
    fn is_cancelled(&self) -> bool {
        false
    }

    /// Updates the procedure's holds on heartbeats. Called on every tick, also while a transaction is in
    /// flight.
    fn refresh_holds(&mut self, _cx: &Context) {}

    /// Releases all holds. Called once, however the procedure ends.
    ///
    /// # Errors
    /// The reason why the procedure did not achieve its goal.
    fn finish(&mut self, _cx: &mut Context, _now: BootTime) -> Result<(), String> {
        Ok(())
    }
}

/// The next thing that the runner does for a procedure.
pub enum Step {
    /// Do nothing. The procedure is stepped again on every tick, and at this time at the latest.
    Wait(BootTime),
    /// The state has changed in memory. Step all procedures again at once, because this one may have blocked
    /// others.
    Continue,
    /// Send an instruction to a datanode, then wait as for [`Step::Wait`]. The result is [`Event::Replied`].
    Send(OutgoingInstruction, BootTime),
    /// Commit a transaction. The procedure ends when one that deletes its record is committed.
    Commit(Box<Transaction>),
    /// Submit child procedures, then wait as for [`Step::Wait`].
    Start(Vec<Box<dyn Action>>, BootTime),
    /// Run the rest of a procedure that has no record in the background. The procedure ends with the future.
    Run(BoxFuture<'static, Result<Receipt, ControlError>>),
}

impl From<Transaction> for Step {
    fn from(transaction: Transaction) -> Step {
        Step::Commit(Box::new(transaction))
    }
}

/// The result of an earlier [`Step`].
pub enum Event<'a> {
    /// The transaction was committed at this revision.
    Committed(i64),
    /// The transaction was not committed. The next step follows after a back-off.
    Failed,
    /// The transaction was not committed, because another writer has replaced the procedure's record with
    /// this one.
    RecordChanged(&'a ProcedureRecord),
    /// An instruction was answered or timed out.
    Replied { sent_at: BootTime, delivery: Delivery },
    /// The action at this index of [`Step::Start`] was refused.
    ChildRefused { index: usize, error: &'a ControlError },
    /// A child procedure has ended.
    ChildEnded(&'a Outcome),
    /// The future of [`Step::Run`] has ended.
    Completed(&'a Result<Receipt, ControlError>),
}

/// The details of a stored change. A procedure fills in the fields that apply to it.
#[derive(Clone, Default, Debug)]
pub struct Receipt {
    pub id: ProcedureId,
    /// The region that moves, or that receives keys.
    pub region: RegionId,
    /// The source of a migration.
    pub from: NodeId,
    /// The target of a migration.
    pub to: NodeId,
    /// The region's epoch after a change of ranges.
    pub epoch: Epoch,
    /// The first key of the new region of a split.
    pub key: Vec<u8>,
}

/// The end of a procedure.
#[derive(Debug)]
pub struct Outcome {
    pub receipt: Receipt,
    /// The error explains why the procedure did not achieve its goal.
    pub result: Result<(), String>,
}
