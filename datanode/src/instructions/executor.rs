//! Executes metasrv's instructions, and closes regions that are no longer routed to this datanode.
//!
//! | instruction | complete when | effect on the keeper |
//! | --- | --- | --- |
//! | open | the region server has opened the region and finished any take-over | registers the region under the epoch, without a lease |
//! | open as a candidate | the region server has opened the region | registers the region, and ignores leases for it |
//! | flush | all writes are durable | none |
//! | downgrade | no write is in flight and all writes are durable | permanently stops writes under the epoch, as soon as the instruction arrives |
//! | pause | no write is in flight | issues no guard for 200 ms plus twice a remote storage's open time |
//! | catch up | the region server has read up to the position | none |
//! | upgrade | the region server has raised the storage's epoch and read to the end | registers the region under the epoch, without a lease |
//! | close | the region server has closed the region | forgets the region, but keeps its stopped epoch |
//! | follow | the follower is registered, before it has loaded | forgets the region, and tracks the follower instead |
//!
//! A heartbeat follows the reply immediately and reports the change. In a migration, the response to that
//! heartbeat grants the new writer's lease. If the storage fences and the instruction allows it, the region
//! is writable before that response.

mod follower_task;
mod following;
mod opening;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use metasrv_client::MetaClient;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{InstructionReply, RegionOutcome, RegionTarget, instruction};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument as _;
use tracing::field::Empty;

use crate::fit_check::FitCheck;
use crate::instructions::action::{self, Action, ActionLimiters, WorkKey};
use crate::instructions::follower_limits::FollowerLimits;
use crate::instructions::mailbox::{HeartbeatMailbox, IncomingMessage};
use crate::instructions::queries;
use crate::instructions::queue::{ExecutorCommand, ExecutorReceiver};
use crate::instructions::region_work::{RegionWorkQueues, WorkHandle, WorkResult};
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::open_mode::{OpenAs, OpenMode};
use crate::region_server::{Position, RegionError, RegionEventSender, RegionServer, RegionServerEvent};

/// Maximum number of instructions from one queue that run concurrently. Each replies within
/// [`REPLY_TIMEOUT`].
const MAX_CONCURRENT_INSTRUCTIONS: usize = 256;

/// Maximum time that a reply waits for the instruction's regions. Unfinished regions are omitted from the
/// reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time that the reply to an urgent instruction waits for its regions. metasrv has stopped waiting by
/// then.
const URGENT_REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Time after which a server with a slow stop replies that it is still stopping a region. metasrv then waits for it.
///
/// Other datanodes send no such reply. metasrv would move their region once the replies cease and the lease has ended,
/// although writes that only [`RegionServer::end_writes`] makes durable may be missing.
const SLOW_STOP_AGE: Duration = Duration::from_millis(500);

/// Time after which replies report unfinished work as an error. Even a large region opens within a minute.
const OVERDUE_AGE: Duration = Duration::from_secs(60);

/// Time that a stopped region waits for its in-flight writes. It is shorter than metasrv's timeout for
/// rolling a migration back, so that metasrv receives the reason.
const WRITE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Resolution of heartbeat timestamps, which are rounded down to milliseconds.
const TIMESTAMP_RESOLUTION: Duration = Duration::from_millis(1);

/// Executes queued instructions by calling the region server, and replies to metasrv.
pub(crate) struct InstructionExecutor {
    pub(crate) server: Arc<dyn RegionServer>,
    pub(crate) keeper: Arc<RegionAliveKeeper>,
    /// Keeps the event channel open, because the keeper's task ends when all senders are dropped.
    pub(crate) _events: RegionEventSender,
    pub(crate) mailbox: HeartbeatMailbox,
    pub(crate) client: MetaClient,
    /// The nonce of this process's incarnation, used to reject instructions for another process of the node.
    pub(crate) nonce: u64,
    pub(crate) work_queues: RegionWorkQueues<WorkKey>,
    pub(crate) limiters: ActionLimiters,
    pub(crate) follower_limits: FollowerLimits,
    pub(crate) follower_tasks: Mutex<JoinSet<()>>,
    /// The names of keyspaces that this process has added to the storage's catalog, with the epoch of that open.
    pub(crate) named: Mutex<BTreeMap<String, Epoch>>,
    pub(crate) fit: FitCheck,
}

/// Aborts all region tasks when the executor ends or is cancelled.
struct AbortWorkOnDrop<'a>(&'a InstructionExecutor);

impl Drop for AbortWorkOnDrop<'_> {
    fn drop(&mut self) {
        self.0.work_queues.abort();
        if let Some(followers) = &self.0.keeper.followers {
            followers.abandon();
        }
        self.0.follower_tasks.lock().abort_all();
    }
}

impl InstructionExecutor {
    /// Executes commands from both queues until their senders are dropped.
    pub(crate) async fn run(self, orders: ExecutorReceiver) {
        let ExecutorReceiver { normal: usual, urgent: in_gap } = orders;
        let this = Arc::new(self);
        let _ending = AbortWorkOnDrop(&this);
        let commands = async { tokio::join!(this.process_queue(usual), this.process_queue(in_gap)) };
        tokio::select! {
            biased;
            _ = commands => {}
            () = this.dismiss_followers() => {}
        }
    }

    async fn process_queue(self: &Arc<Self>, mut orders: mpsc::Receiver<ExecutorCommand>) {
        let mut working = JoinSet::new();
        while let Some(order) = orders.recv().await {
            while working.len() >= MAX_CONCURRENT_INSTRUCTIONS {
                working.join_next().await;
            }
            while working.try_join_next().is_some() {}
            match order {
                ExecutorCommand::Close(regions, sent_at) => self.close_unrouted(&regions, sent_at),
                ExecutorCommand::Instruction(message) => {
                    let this = Arc::clone(self);
                    let mut execution: Pin<Box<dyn Future<Output = ()> + Send>> =
                        Box::pin(async move { this.execute_and_reply(*message).await });
                    // Poll once before spawning, so that this instruction's regions are queued before those
                    // of the next one.
                    if execution.as_mut().now_or_never().is_none() {
                        working.spawn(execution);
                    }
                }
            }
        }
    }

    async fn execute_and_reply(self: &Arc<Self>, message: IncomingMessage) {
        let span = metasrv_trace::message_span(&message.meta.tracing_context, || {
            tracing::info_span!("instruction", trace_id = Empty, subject = message.meta.subject)
        });
        // metasrv queries keys once a second for `metactl top`. Extra heartbeats would distort its figures.
        let is_key_query = matches!(message.instruction.action, Some(instruction::Action::FindBound(_)));
        let (action, reply) = self.execute(&message).instrument(span).await;
        // Sending fails only if the heartbeat task has ended, when no reply is needed.
        let _ = self.mailbox.send(message.answer(reply)).await;
        if is_key_query || action.is_some_and(Action::needs_no_heartbeat) {
            return;
        }
        // Wait for the next millisecond. A heartbeat's rounded timestamp could otherwise predate the change,
        // and its lease would be ignored.
        tokio::time::sleep(TIMESTAMP_RESOLUTION).await;
        self.keeper.report_now();
    }

    /// Executes an instruction. Returns its action, or `None` for a query or an unknown instruction, and the
    /// reply.
    async fn execute(self: &Arc<Self>, message: &IncomingMessage) -> (Option<Action>, InstructionReply) {
        if let Some(action) = &message.instruction.action
            && let Some(outcomes) =
                queries::answer_query(&*self.server, &self.keeper, self.client.installation(), action).await
        {
            return (None, InstructionReply { outcomes });
        }
        let Some((action, targets)) = action::decode_instruction(&message.instruction) else {
            tracing::warn!(id = message.meta.id, "ignoring an instruction of an unknown kind");
            return (None, InstructionReply::default());
        };
        let term = message.instruction.term;
        let may_stop_slowly =
            matches!(action, Action::Flush | Action::Downgrade) && self.server.abilities().stops_slowly;
        let (reply_timeout, overdue_age) = match (may_stop_slowly, action.is_urgent()) {
            (true, _) => (SLOW_STOP_AGE, Duration::ZERO),
            (false, true) => (URGENT_REPLY_TIMEOUT, OVERDUE_AGE),
            (false, false) => (REPLY_TIMEOUT, OVERDUE_AGE),
        };
        let deadline = Instant::now() + reply_timeout;
        let validated = self.check_term_and_nonce(term, message.instruction.incarnation_nonce);
        // Queue the work for all regions before waiting for any of them.
        let handle: Vec<_> = targets
            .into_iter()
            .map(|target| {
                let handle = validated
                    .clone()
                    .and_then(|()| self.submit_action(action.for_target(&target), term, &target));
                (target, handle)
            })
            .collect();
        let outcomes = handle.into_iter().map(|(target, handle)| async move {
            let result = match handle {
                Ok(handle) => match handle.wait_until(deadline).await {
                    None if handle.age() < overdue_age => return None,
                    None if may_stop_slowly => {
                        let error = action.overdue_message(handle.age());
                        return Some(RegionOutcome {
                            region_id: target.region_id,
                            error,
                            ..RegionOutcome::default()
                        });
                    }
                    None => Err(RegionError::new(action.overdue_message(handle.age()))),
                    Some(result) => result,
                },
                Err(error) => Err(error),
            };
            Some(self.outcome(action, term, &target, result))
        });
        let outcomes = join_all(outcomes).await.into_iter().flatten().collect();
        tracing::debug!(term, ?action, "executed an instruction");
        (Some(action), InstructionReply { outcomes })
    }

    fn outcome(&self, action: Action, term: u64, target: &RegionTarget, result: WorkResult) -> RegionOutcome {
        let region = RegionId(target.region_id);
        let held = self.keeper.region(region).map_or(Epoch(0), |open| open.epoch());
        let epoch = if result.is_ok() { held.max(Epoch(target.epoch)) } else { held };
        let storage_is_behind = result.as_ref().is_err_and(RegionError::is_behind);
        let misfit = result.as_ref().err().map(RegionError::misfit).unwrap_or_default();
        let (position, storage_epoch, error) = match result {
            Ok(position) => (position, None, String::new()),
            Err(error) => (0, error.storage_epoch, error.into_message()),
        };
        if !error.is_empty() {
            tracing::warn!(term, %region, %epoch, ?action, error, "could not execute an instruction");
        }
        let storage_epoch = storage_epoch.unwrap_or_default().0;
        let open_time = if target.candidate { self.server.abilities().open_time() } else { Duration::ZERO };
        RegionOutcome {
            region_id: region.0,
            epoch: epoch.0,
            error,
            position,
            storage_epoch,
            storage_is_behind,
            misfit: misfit.into(),
            open_time_ms: u32::try_from(open_time.as_millis()).unwrap_or(u32::MAX),
            ..RegionOutcome::default()
        }
    }

    fn check_term_and_nonce(&self, term: u64, nonce: u64) -> Result<(), RegionError> {
        let highest = self.client.highest_term();
        if term < highest {
            return Err(RegionError::new(format!(
                "the instruction is from term {term}, but term {highest} has already started"
            )));
        }
        if nonce != 0 && nonce != self.nonce {
            return Err(RegionError::new("the instruction is addressed to another process of this datanode"));
        }
        Ok(())
    }

    /// Queues an action for one region, behind that region's earlier work. Fails if the epoch is outdated or
    /// the queue is full.
    fn submit_action(
        self: &Arc<Self>,
        action: Action,
        term: u64,
        target: &RegionTarget,
    ) -> Result<WorkHandle, RegionError> {
        let (region, epoch) = (RegionId(target.region_id), Epoch(target.epoch));
        let held = self.check_target(action, target)?;
        // Stop writes before queueing, because the work would have to wait for any write that began meanwhile.
        match action {
            Action::Downgrade => self.keeper.stop(region, epoch),
            Action::Follow => self.stop_writer(held, target)?,
            _ => {}
        }
        let (this, wanted) = (Arc::clone(self), target.clone());
        let work = || {
            let priority = action.opens_writer(target).then(|| self.follower_limits.prioritize_writer());
            async move {
                let _priority = priority;
                this.run_action(action, term, wanted).await
            }
        };
        self.work_queues.submit(
            region,
            WorkKey::Instruction(term, action, Box::new(target.clone())),
            self.limiter_for(action, target),
            work,
        )
    }

    /// Performs an action on one region. Returns the resulting log position, or 0 if there is none.
    async fn run_action(self: &Arc<Self>, action: Action, term: u64, target: RegionTarget) -> WorkResult {
        let (region, epoch) = (RegionId(target.region_id), Epoch(target.epoch));
        // Check the term and epoch again, because either may have risen while the work was queued.
        self.check_term_and_nonce(term, 0)?;
        let held = self.check_target(action, &target)?;
        match action {
            Action::Open if target.candidate => self.open_candidate(held, &target).await.map(|()| 0),
            Action::Open => self.open_for_writing(held, &target, false).await.map(|()| 0),
            Action::Close => self.close(region).await.map(|()| 0),
            Action::Follow => self.follow(held, &target).await.map(|()| 0),
            Action::CloseFollower => {
                self.close_follower(region).await;
                Ok(0)
            }
            // A follower has no writes, and its task may be calling the region server.
            Action::Flush if self.keeper.is_follower(region) => Ok(0),
            Action::Flush => self.server.flush(region).await.map(|()| 0),
            Action::Downgrade => self.downgrade(region, epoch).await,
            Action::Pause => self.pause(region).await.map(|()| 0),
            Action::CatchUp if held == Some(OpenMode::candidate(epoch)) => {
                self.catch_up(region, target.position).await
            }
            Action::CatchUp => Err(RegionError::new(format!(
                "the region is not open as a migration candidate for epoch {epoch}"
            ))),
            // If the region was closed meanwhile, an ordinary open has the same effect.
            Action::Upgrade => self.open_for_writing(held, &target, held.is_some()).await.map(|()| 0),
        }
    }

    /// Returns the options with which the target is open, if it is. Fails if the instruction is outdated.
    fn check_target(&self, action: Action, target: &RegionTarget) -> Result<Option<OpenMode>, RegionError> {
        // Closing a follower is safe under any epoch. After a restore, metasrv may know only a lower one.
        if action == Action::CloseFollower {
            return Ok(None);
        }
        self.check_follower_epoch(action, target)?;
        self.check_epoch(RegionId(target.region_id), Epoch(target.epoch))
    }

    /// Returns the options with which the region is open, if it is. Fails if it is open under an epoch above
    /// `epoch`.
    fn check_epoch(&self, region: RegionId, epoch: Epoch) -> Result<Option<OpenMode>, RegionError> {
        let held = self.keeper.region(region).map(|open| open.mode());
        match held {
            Some(higher) if higher.epoch > epoch => Err(RegionError::new(format!(
                "the region is open under epoch {}, which is newer than epoch {epoch}",
                higher.epoch
            ))),
            held => Ok(held),
        }
    }

    /// Returns the time to wait for in-flight writes. On a remote storage, a write may first have to open a
    /// database. A server with a slow stop ends its writes by itself when their guards expire.
    fn write_drain_timeout(&self) -> Duration {
        if self.server.abilities().stops_slowly && !self.keeper.is_fenced() {
            return OVERDUE_AGE;
        }
        WRITE_DRAIN_TIMEOUT + self.server.abilities().open_time()
    }

    /// Waits for a region's in-flight writes and makes them durable. Returns the last position. The caller
    /// has already stopped new writes.
    async fn downgrade(&self, region: RegionId, epoch: Epoch) -> Result<u64, RegionError> {
        // Wait even if the region was closed, because a write may outlive the closing.
        let limit = self.write_drain_timeout();
        if let Some(writes) = self.keeper.writes(region)
            && tokio::time::timeout(limit, writes.drained()).await.is_err()
        {
            return Err(RegionError::new(format!("writes in flight did not finish within {limit:?}")));
        }
        match self.keeper.region(region).map(|open| open.mode().kind) {
            Some(OpenAs::Writer) => {
                self.server.end_writes(region, epoch).await.map(|position| position.map_or(0, Position::get))
            }
            // This process does not own the region, so it has no writes to make durable.
            Some(OpenAs::Candidate) | None => Ok(0),
        }
    }

    async fn pause(&self, region: RegionId) -> Result<(), RegionError> {
        let Some((open, writes)) = self.keeper.region(region).zip(self.keeper.writes(region)) else {
            return Ok(());
        };
        let pause = self.keeper.migration_pause();
        open.pause(pause);
        let ended = tokio::time::timeout(pause, writes.drained()).await;
        ended.map_err(|_| RegionError::new(format!("writes in flight did not finish within {pause:?}")))
    }

    async fn catch_up(&self, region: RegionId, position: u64) -> Result<u64, RegionError> {
        let follower = self.keeper.follower(region);
        let mut _turn = None;
        if let Some(follower) = &follower {
            _turn = Some(follower.interrupt().await);
            if self.keeper.region(region).is_none() {
                return Err(RegionError::new("the follower's copy failed and is being reloaded"));
            }
            // Unlike `follow`, `read_up_to` makes writes visible without checking the storage's epoch.
            follower.suspend_reads();
        }
        let reached = self.server.read_up_to(region, Position::new(position)).await?.map_or(0, Position::get);
        if reached < position {
            return Err(RegionError::new(format!(
                "the region has caught up only to position {reached} of {position}"
            )));
        }
        Ok(reached)
    }

    fn close_unrouted(self: &Arc<Self>, regions: &[RegionId], sent_at: BootTime) {
        for region in regions.iter().copied() {
            let this = Arc::clone(self);
            let work = || async move {
                let Some(open) = this.keeper.region(region).filter(|open| !open.is_newer_than(sent_at))
                else {
                    return Ok(0);
                };
                if this.keeper.is_follower(region) {
                    this.keeper.apply_event(RegionServerEvent::Deregistered(region));
                    return Ok(0);
                }
                tracing::info!(
                    %region,
                    epoch = %open.epoch(),
                    "closing a region that is no longer routed to this datanode"
                );
                let closed = this.close(region).await;
                if let Err(error) = &closed {
                    tracing::warn!(
                        %region,
                        %error,
                        "could not close a region; metasrv will request it again"
                    );
                }
                closed.map(|()| 0)
            };
            // If the queue is full, metasrv lists the region again in its next response.
            let _ = self.work_queues.submit(
                region,
                WorkKey::CloseUnrouted,
                self.limiters.for_action(Action::Close),
                work,
            );
        }
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        if self.end_follower(region).await.is_some() && self.keeper.region(region).is_none() {
            // The follower is no longer reported, so metasrv would not repeat a failed close.
            self.close_unreported(region).await;
            return Ok(());
        }
        self.server.close(region).await?;
        self.keeper.apply_event(RegionServerEvent::Deregistered(region));
        Ok(())
    }
}
