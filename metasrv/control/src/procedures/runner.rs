//! Admits and executes procedures. The runner depends on no particular procedure.
//!
//! A procedure has at most one transaction in flight and takes no step meanwhile, so each step starts from
//! what is known to be stored.
//!
//! | transaction | stored | then |
//! | --- | --- | --- |
//! | committed | everything | the procedure continues at once |
//! | the record has another revision | nothing | the procedure receives the record that was found |
//! | the route has changed, or the store refused | nothing | the procedure is stepped again after a back-off |
//! | leadership ended | unknown | nothing: the next leader continues from the store |
//!
//! If the first transaction fails, the procedure ends and its caller gets the error.

use std::collections::BTreeMap;
use std::sync::Arc;

use metasrv_base::actor;
use metasrv_base::format::format_list;
use metasrv_core::id::{ClusterId, Epoch, RegionId};
use metasrv_core::procedure::{self as rules, Kind, ProcedureId, Refusal};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CancelProcedureResponse, ProcedureView};

use super::instructions::Delivery;
use super::transaction::{Batch, CommitFailure, DeferredQueue, RetryTimer, Transaction};
use super::{Action, Event, Outcome, Procedure, Receipt, Step};
use crate::context::claims::Claim;
use crate::context::tasks::Tasks;
use crate::context::{Context, view};
use metasrv_leader::{ControlError, Reply, answer};

/// Receives the receipt once a procedure's first change is stored, or the reason why it was not.
pub type Caller = Box<dyn FnOnce(Result<Receipt, ControlError>) + Send>;

/// The submitter of an action.
pub enum Origin {
    /// An operator's command or a monitor.
    Caller(Caller),
    /// Another procedure, which receives [`Event::ChildEnded`].
    Parent(ProcedureId),
    /// A scheduler, with the epochs that its plan assumed. The outcome goes to
    /// [`ProcedureRunner::take_outcomes`].
    Scheduler { cluster: ClusterId, planned: Vec<(RegionId, Epoch)> },
}

impl Origin {
    /// Returns an origin that answers a command with the response that `respond` makes of the receipt.
    pub fn reply<T: Send + 'static>(
        reply: Reply<T>,
        respond: impl FnOnce(Receipt) -> T + Send + 'static,
    ) -> Origin {
        Origin::Caller(Box::new(move |result| answer(reply, result.map(respond))))
    }

    /// Returns an origin that does not wait for the procedure to be stored.
    pub fn detached() -> Origin {
        Origin::Caller(Box::new(drop))
    }
}

/// The reason why an action was not started.
#[derive(Debug, thiserror::Error)]
pub enum SubmitError {
    /// Scheduling was paused, or a route changed, after the scheduler made its plan.
    #[error("the plan is out of date")]
    Outdated,
    /// A precondition, a claim or a limit refuses the action.
    #[error(transparent)]
    Refused(ControlError),
}

impl From<SubmitError> for ControlError {
    fn from(error: SubmitError) -> ControlError {
        match error {
            SubmitError::Outdated => ControlError::Refused(error.to_string()),
            SubmitError::Refused(error) => error,
        }
    }
}

/// A procedure that an earlier term has stored.
pub struct Resumed {
    pub procedure: Box<dyn Procedure>,
    /// Revision of the procedure's record.
    pub revision: i64,
    pub parent: Option<ProcedureId>,
}

/// A running procedure.
struct Run {
    procedure: Box<dyn Procedure>,
    /// Revision of the procedure's record, or 0 before the first transaction is committed.
    revision: i64,
    in_flight: Option<InFlight>,
    retry: RetryTimer,
    caller: Option<Caller>,
    parent: Option<ProcedureId>,
    is_scheduled: bool,
    /// The reason and the reply of a cancellation that is not stored yet.
    cancel: Option<(String, Reply<CancelProcedureResponse>)>,
}

/// The transaction, or the future of [`Step::Run`], that a procedure waits for.
#[derive(Clone, Copy, Default)]
struct InFlight {
    deletes_record: bool,
    cancels: bool,
}

impl Run {
    fn new(Resumed { procedure, revision, parent }: Resumed) -> Run {
        Run {
            procedure,
            revision,
            in_flight: None,
            retry: RetryTimer::default(),
            caller: None,
            parent,
            is_scheduled: false,
            cancel: None,
        }
    }

    fn deliver(&mut self, cx: &mut Context, event: Event<'_>, now: BootTime) {
        self.procedure.on_event(cx, event, now);
        self.update_claims(cx);
    }

    /// Takes the first claims, and records whether operators can see the procedure.
    fn register(&self, cx: &mut Context) {
        self.update_claims(cx);
        if self.procedure.describe().is_some() {
            cx.claims.mark_listed(self.procedure.id());
        }
    }

    fn update_claims(&self, cx: &mut Context) {
        cx.claims.set(self.procedure.id(), self.procedure.claims());
    }

    /// Returns the transaction of a pending cancellation. Answers the operator if it is too late for one.
    fn cancellation(&mut self, cx: &Context) -> Option<Transaction> {
        let (reason, reply) = self.cancel.take()?;
        match self.procedure.cancel(cx, &reason) {
            Ok(transaction) => {
                self.cancel = Some((reason, reply));
                Some(transaction)
            }
            Err(error) => {
                answer(reply, Err(error));
                None
            }
        }
    }
}

enum TaskResult {
    /// The results of transactions that were sent together.
    Committed(Vec<(ProcedureId, Result<i64, CommitFailure>)>),
    Replied {
        id: ProcedureId,
        sent_at: BootTime,
        delivery: Delivery,
    },
    Completed(ProcedureId, Result<Receipt, ControlError>),
}

/// All running procedures.
#[derive(Default)]
pub struct ProcedureRunner {
    runs: BTreeMap<ProcedureId, Run>,
    deferred: DeferredQueue,
    /// Outcomes of scheduled procedures that the scheduler runner has not taken yet.
    outcomes: Vec<Outcome>,
    tasks: Tasks<TaskResult>,
}

impl ProcedureRunner {
    /// Creates a runner that continues the procedures of earlier terms.
    pub fn new(cx: &mut Context, resumed: Vec<Resumed>) -> ProcedureRunner {
        let mut runner = ProcedureRunner::default();
        for run in resumed.into_iter().map(Run::new) {
            run.register(cx);
            runner.runs.insert(run.procedure.id(), run);
        }
        runner
    }

    /// Starts a procedure. This is the only way to start one.
    ///
    /// # Errors
    /// Nothing was started. An [`Origin::Caller`] has received the error too.
    pub fn submit(
        &mut self,
        cx: &mut Context,
        action: Box<dyn Action>,
        origin: Origin,
        now: BootTime,
    ) -> Result<ProcedureId, SubmitError> {
        if let Origin::Scheduler { cluster, planned } = &origin {
            let holds = |(region, epoch): &(RegionId, Epoch)| {
                cx.leader.nodes().route_of(*region).is_some_and(|(node, current)| {
                    (node.cluster, current) == (*cluster, *epoch) && !view::is_paused(cx, &node, now)
                })
            };
            let has_lease = cx.leader.leadership().holds_lease(now);
            if !has_lease || !planned.iter().all(holds) {
                return Err(SubmitError::Outdated);
            }
        }
        let admitted =
            action.prepare(cx, now).and_then(|procedure| admit(cx, &procedure.claims()).map(|()| procedure));
        let mut run = match admitted {
            Ok(procedure) => Run::new(Resumed { procedure, revision: 0, parent: None }),
            Err(error) => {
                if let Origin::Caller(caller) = origin {
                    caller(Err(error.clone()));
                }
                return Err(SubmitError::Refused(error));
            }
        };
        match origin {
            Origin::Caller(caller) => run.caller = Some(caller),
            Origin::Parent(parent) => run.parent = Some(parent),
            Origin::Scheduler { .. } => run.is_scheduled = true,
        }
        let id = run.procedure.id();
        run.register(cx);
        self.runs.insert(id, run);
        // The first step runs here, so that its events name the operator who sent the command.
        self.step(cx, id, now);
        Ok(id)
    }

    /// Requests the cancellation of a procedure. Replies when the cancellation is stored.
    pub fn cancel(&mut self, id: ProcedureId, reason: String, reply: Reply<CancelProcedureResponse>) {
        match self.runs.get_mut(&id).filter(|run| run.procedure.describe().is_some()) {
            None => answer(reply, Err(ControlError::NotFound(self.describe_missing(id)))),
            Some(Run { cancel: Some(_), .. }) => answer(
                reply,
                Err(ControlError::Refused(format!("procedure {id} is already being cancelled"))),
            ),
            Some(run) => run.cancel = Some((reason, reply)),
        }
    }

    fn describe_missing(&self, id: ProcedureId) -> String {
        match &self.list()[..] {
            [] => format!("procedure {id} is not running. No procedure is running"),
            all => format!(
                "procedure {id} is not running. Running procedures: {}",
                format_list(all.iter().map(|it| it.id))
            ),
        }
    }

    /// Returns a running procedure that has a record.
    pub fn describe(&self, id: ProcedureId) -> Option<ProcedureView> {
        self.runs.get(&id)?.procedure.describe()
    }

    /// Returns the running procedures that have a record, oldest first.
    pub fn list(&self) -> Vec<ProcedureView> {
        self.runs.values().filter_map(|run| run.procedure.describe()).collect()
    }

    /// Returns the outcomes of the scheduled procedures that have ended since the last call.
    pub fn take_outcomes(&mut self) -> Vec<Outcome> {
        std::mem::take(&mut self.outcomes)
    }

    /// Steps every procedure. Returns the time at which the next step is due.
    pub fn tick(&mut self, cx: &mut Context, now: BootTime) -> BootTime {
        let ids: Vec<ProcedureId> = self.runs.keys().copied().collect();
        let due = ids.into_iter().map(|id| self.step(cx, id, now)).min().unwrap_or(BootTime::MAX);
        let migrations = cx.claims.count(Kind::Migration);
        if let Some(batch) = self.deferred.take_due(migrations, cx.leader.clock().now()) {
            self.send(cx, batch);
        }
        cx.leader.metrics().count_procedures(migrations, cx.claims.count(Kind::Drain));
        due.min(self.deferred.due(migrations))
    }

    /// Passes the results of background tasks to their procedures.
    pub fn collect(&mut self, cx: &mut Context, now: BootTime) {
        for result in self.tasks.take_results() {
            match result {
                TaskResult::Committed(results) => {
                    for (id, result) in results {
                        self.on_commit(cx, id, result, now);
                    }
                }
                TaskResult::Replied { id, sent_at, delivery } => {
                    self.notify(cx, id, Event::Replied { sent_at, delivery }, now)
                }
                TaskResult::Completed(id, result) => {
                    self.notify(cx, id, Event::Completed(&result), now);
                    if let Some(caller) = self.runs.get_mut(&id).and_then(|run| run.caller.take()) {
                        caller(result.clone());
                    }
                    self.end(cx, id, result.err(), now);
                }
            }
        }
    }

    fn notify(&mut self, cx: &mut Context, id: ProcedureId, event: Event<'_>, now: BootTime) {
        if let Some(run) = self.runs.get_mut(&id) {
            run.deliver(cx, event, now);
        }
    }

    /// Executes one step of a procedure. Returns the time at which its next step is due.
    fn step(&mut self, cx: &mut Context, id: ProcedureId, now: BootTime) -> BootTime {
        let Some(run) = self.runs.get_mut(&id) else { return BootTime::MAX };
        run.procedure.refresh_holds(cx);
        if run.in_flight.is_some() {
            return BootTime::MAX;
        }
        if now < run.retry.until() {
            return run.retry.until();
        }
        let cancellation = run.cancellation(cx);
        let cancels = cancellation.is_some();
        match cancellation.map_or_else(|| run.procedure.step(cx, now), Step::from) {
            Step::Wait(due) => due,
            Step::Continue => {
                run.update_claims(cx);
                now
            }
            Step::Send(instruction, due) => {
                let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
                self.tasks.spawn(&cx.leader, async move {
                    TaskResult::Replied {
                        id,
                        sent_at: now,
                        delivery: instruction.send(&leader, &mailbox, id).await,
                    }
                });
                due
            }
            Step::Commit(transaction) => {
                run.in_flight = Some(InFlight { deletes_record: transaction.record.is_none(), cancels });
                run.update_claims(cx);
                if let Some(batch) = self.deferred.add(&cx.leader, id, run.revision, *transaction) {
                    self.send(cx, batch);
                }
                BootTime::MAX
            }
            Step::Start(actions, due) => {
                for (index, action) in actions.into_iter().enumerate() {
                    if let Err(error) = self.submit(cx, action, Origin::Parent(id), now) {
                        self.notify(cx, id, Event::ChildRefused { index, error: &error.into() }, now);
                    }
                }
                due
            }
            Step::Run(future) => {
                run.in_flight = Some(InFlight::default());
                run.update_claims(cx);
                self.tasks.spawn(
                    &cx.leader,
                    actor::inherit(async move { TaskResult::Completed(id, future.await) }),
                );
                BootTime::MAX
            }
        }
    }

    fn send(&mut self, cx: &Context, batch: Batch) {
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        self.tasks
            .spawn(&cx.leader, async move { TaskResult::Committed(batch.commit(&leader, &mailbox).await) });
    }

    fn on_commit(
        &mut self,
        cx: &mut Context,
        id: ProcedureId,
        result: Result<i64, CommitFailure>,
        now: BootTime,
    ) {
        let Some(run) = self.runs.get_mut(&id) else { return };
        let Some(sent) = run.in_flight.take() else { return };
        let term = cx.leader.leadership().term();
        let result = match result {
            Err(CommitFailure::RecordMissing) if sent.deletes_record => Ok(run.revision),
            result => result,
        };
        match result {
            Ok(revision) => {
                run.revision = revision;
                run.retry.reset();
                run.deliver(cx, Event::Committed(revision), now);
                if let Some(caller) = run.caller.take() {
                    caller(Ok(run.procedure.receipt()));
                }
                if let Some((_, reply)) = run.cancel.take_if(|_| sent.cancels) {
                    answer(reply, Ok(CancelProcedureResponse {}));
                }
                if sent.deletes_record {
                    self.end(cx, id, None, now);
                }
            }
            Err(failure) if run.revision == 0 => {
                let error = ControlError::from(failure);
                tracing::warn!(%term, procedure = %id, why = %error, "a procedure could not start");
                self.end(cx, id, Some(error), now);
            }
            Err(CommitFailure::TermEnded(_)) => {
                run.retry.stop_retrying();
                run.deliver(cx, Event::Failed, now);
            }
            Err(CommitFailure::RecordChanged(found)) => {
                tracing::warn!(%term, procedure = %id, "another writer changed the record of a procedure");
                run.revision = found.revision;
                run.retry.record_failure(now);
                run.deliver(cx, Event::RecordChanged(&found.value), now);
                // A cancellation whose response was lost conflicts with its own record.
                if run.procedure.is_cancelled()
                    && let Some((_, reply)) = run.cancel.take()
                {
                    answer(reply, Ok(CancelProcedureResponse {}));
                }
            }
            Err(CommitFailure::RecordMissing) => {
                tracing::error!(%term, procedure = %id, "another writer deleted the record of a procedure");
                self.end(
                    cx,
                    id,
                    Some(ControlError::Refused(format!(
                        "the record of procedure {id} was deleted from the store"
                    ))),
                    now,
                );
            }
            Err(CommitFailure::NotWritten(error)) => {
                tracing::warn!(%term, procedure = %id, %error, "a step of a procedure was not stored; retrying");
                run.retry.record_failure(now);
                run.deliver(cx, Event::Failed, now);
            }
        }
    }

    /// Removes a procedure, releases its claims, and reports its outcome. `aborted` overrides its own result.
    fn end(&mut self, cx: &mut Context, id: ProcedureId, aborted: Option<ControlError>, now: BootTime) {
        let Some(mut run) = self.runs.remove(&id) else { return };
        let finished = run.procedure.finish(cx, now);
        cx.claims.release(id);
        let result = aborted.as_ref().map_or(finished, |error| Err(error.to_string()));
        let outcome = Outcome { receipt: run.procedure.receipt(), result };
        if let (Some(caller), Some(error)) = (run.caller, aborted) {
            caller(Err(error));
        }
        if let Some((_, reply)) = run.cancel {
            answer(
                reply,
                Err(ControlError::Refused(format!("procedure {id} finished before it could be cancelled"))),
            );
        }
        if let Some(parent) = run.parent {
            self.notify(cx, parent, Event::ChildEnded(&outcome), now);
        }
        if run.is_scheduled {
            self.outcomes.push(outcome);
        }
    }
}

/// Checks that a procedure with these claims may start.
fn admit(cx: &Context, claims: &[Claim]) -> Result<(), ControlError> {
    let Err(refusal) = cx.claims.admit(claims) else { return Ok(()) };
    // The core names the owner of the claim, but operators cannot use the id of a split or a failover.
    let busy = |claim: &Claim| match (&refusal, claim.work.claim) {
        (Refusal::RegionBusy(_), rules::Claim::Route(region) | rules::Claim::Remains(region)) => {
            view::busy_reason(cx, region)
        }
        _ => None,
    };
    Err(ControlError::Refused(claims.iter().find_map(busy).unwrap_or_else(|| refusal.to_string())))
}
