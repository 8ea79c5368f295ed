//! Carrying out what metasrv says: instructions, and closings of regions that no route gives to this node.
//!
//! | instruction | done when | the keeper then |
//! | --- | --- | --- |
//! | open | the embedder has opened it, and it has taken over what it was given of another region | holds it under the epoch, without a lease |
//! | open as a candidate | the same | holds it, and takes no lease for it |
//! | flush | what was written is durable | |
//! | downgrade | no write is under way and the embedder has made all of them durable | refuses the epoch for good, from the arrival of the instruction on |
//! | pause | no write is under way | gives no guard for 200 ms plus twice a remote storage's open time |
//! | catch up | the embedder has read up to the position | |
//! | upgrade | the embedder has raised the storage's epoch and read to the end | holds it under the epoch, without a lease |
//! | close | the embedder has closed it | forgets it, but not the epochs that it refuses |
//!
//! What an instruction changed is reported with a heartbeat at once, after its reply: for a region that moves, that
//! heartbeat's answer is the lease. Where the storage refuses older writers and the instruction says so, a region is written to before that.

mod opening;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use metasrv_client::MetaClient;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{InstructionReply, RegionOutcome, RegionTarget};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::Instrument as _;
use tracing::field::Empty;

use crate::action::{self, Action, Lanes, What};
use crate::alive_keeper::RegionAliveKeeper;
use crate::instruction_queue::{Order, OrderReceiver};
use crate::mailbox::{HeartbeatMailbox, IncomingMessage};
use crate::queries;
use crate::region_server::{
    OpenAs, OpenOptions, Position, RegionError, RegionEventSender, RegionServer, RegionServerEvent,
};
use crate::region_work::{Asked, Done, Works};

/// Instructions of a queue that wait for their regions at the same time. Each has its reply within [`REPLY`].
const INSTRUCTIONS: usize = 256;

/// A reply does not wait longer than this for the slowest region. It leaves that one out.
const REPLY: Duration = Duration::from_secs(5);

/// The same in the gap: metasrv does not listen any longer.
const REPLY_IN_GAP: Duration = Duration::from_secs(2);

/// A large region opens within a minute. From then on, replies call it an error that one is still being worked on.
const LONG: Duration = Duration::from_secs(60);

/// A region that stops waits so long for the writes that are under way. Below the time after which metasrv undoes the
/// migration, so that it hears why.
const WRITES_END: Duration = Duration::from_secs(1);

/// Requests carry their time in milliseconds, rounded down.
const CLOCK_STEP: Duration = Duration::from_millis(1);

/// Carries orders out.
pub(crate) struct InstructionExecutor {
    pub(crate) server: Arc<dyn RegionServer>,
    pub(crate) keeper: Arc<RegionAliveKeeper>,
    /// Kept, because the keeper ends when nobody can tell it of openings any more.
    pub(crate) _events: RegionEventSender,
    pub(crate) mailbox: HeartbeatMailbox,
    pub(crate) client: MetaClient,
    /// Names this process among those of its node.
    pub(crate) nonce: u64,
    pub(crate) works: Works<What>,
    pub(crate) lanes: Lanes,
}

/// Ends what goes on when nobody gives orders any more.
struct Ending<'a>(&'a InstructionExecutor);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.works.abort();
    }
}

impl InstructionExecutor {
    /// Works until nobody can give orders any more.
    pub(crate) async fn run(self, orders: OrderReceiver) {
        let OrderReceiver { usual, in_gap } = orders;
        let this = Arc::new(self);
        let _ending = Ending(&this);
        tokio::join!(this.take(usual), this.take(in_gap));
    }

    async fn take(self: &Arc<Self>, mut orders: mpsc::Receiver<Order>) {
        let mut working = JoinSet::new();
        while let Some(order) = orders.recv().await {
            while working.len() >= INSTRUCTIONS {
                working.join_next().await;
            }
            while working.try_join_next().is_some() {}
            match order {
                Order::Close(regions, sent_at) => self.close_unrouted(&regions, sent_at),
                Order::Instruction(message) => {
                    let this = Arc::clone(self);
                    let mut obeying: Pin<Box<dyn Future<Output = ()> + Send>> =
                        Box::pin(async move { this.obey(*message).await });
                    // Its regions are in line before those of the next one.
                    if obeying.as_mut().now_or_never().is_none() {
                        working.spawn(obeying);
                    }
                }
            }
        }
    }

    async fn obey(self: &Arc<Self>, message: IncomingMessage) {
        let span = metasrv_trace::of_message(&message.meta.tracing_context, || {
            tracing::info_span!("instruction", trace_id = Empty, subject = message.meta.subject)
        });
        let (action, reply) = self.carry_out(&message).instrument(span).await;
        // Without a heartbeat task there is nobody to reply to.
        let _ = self.mailbox.send(message.answer(reply)).await;
        if action.is_some_and(Action::reply_says_all) {
            return;
        }
        // A heartbeat of the same millisecond could be older than what was done, so that its lease would not count.
        tokio::time::sleep(CLOCK_STEP).await;
        self.keeper.report_now();
    }

    /// Returns what was done with its regions, if anything, and the reply.
    async fn carry_out(self: &Arc<Self>, message: &IncomingMessage) -> (Option<Action>, InstructionReply) {
        if let Some(action) = &message.instruction.action
            && let Some(outcomes) = queries::answer(&*self.server, &self.keeper, action).await
        {
            return (None, InstructionReply { outcomes });
        }
        let Some((action, targets)) = action::of(&message.instruction) else {
            tracing::warn!(
                id = message.meta.id,
                "an instruction that asks for nothing known here is left alone"
            );
            return (None, InstructionReply::default());
        };
        let term = message.instruction.term;
        let deadline = Instant::now() + if action.is_in_gap() { REPLY_IN_GAP } else { REPLY };
        let meant = self.is_meant(term, message.instruction.incarnation_nonce);
        // All are in line before any of them is waited for.
        let asked: Vec<_> = targets
            .into_iter()
            .map(|target| {
                let asked = meant.clone().and_then(|()| self.ask(action, term, &target));
                (target, asked)
            })
            .collect();
        let outcomes = asked.into_iter().map(|(target, asked)| async move {
            let done = match asked {
                Ok(asked) => match asked.until(deadline).await {
                    None if asked.age() < LONG => return None,
                    None => Err(RegionError::new(action.goes_on(asked.age()))),
                    Some(done) => done,
                },
                Err(error) => Err(error),
            };
            Some(self.outcome(action, term, &target, done))
        });
        let outcomes = join_all(outcomes).await.into_iter().flatten().collect();
        tracing::debug!(term, ?action, "carried out");
        (Some(action), InstructionReply { outcomes })
    }

    fn outcome(&self, action: Action, term: u64, target: &RegionTarget, done: Done) -> RegionOutcome {
        let region = RegionId(target.region_id);
        let held = self.keeper.region(region).map_or(Epoch(0), |open| open.epoch());
        let epoch = if done.is_ok() { held.max(Epoch(target.epoch)) } else { held };
        let (position, storage_epoch, error) = match done {
            Ok(position) => (position, None, String::new()),
            Err(error) => (0, error.storage_epoch, error.into_message()),
        };
        if !error.is_empty() {
            tracing::warn!(term, %region, %epoch, ?action, error, "an instruction was not carried out");
        }
        let storage_epoch = storage_epoch.unwrap_or_default().0;
        let open_time = if target.candidate { self.server.abilities().open_time() } else { Duration::ZERO };
        RegionOutcome {
            region_id: region.0,
            epoch: epoch.0,
            error,
            position,
            storage_epoch,
            open_time_ms: u32::try_from(open_time.as_millis()).unwrap_or(u32::MAX),
            ..RegionOutcome::default()
        }
    }

    fn is_meant(&self, term: u64, nonce: u64) -> Result<(), RegionError> {
        let highest = self.client.highest_term();
        if term < highest {
            return Err(RegionError::new(format!(
                "the instruction is of term {term}, but term {highest} has been seen"
            )));
        }
        if nonce != 0 && nonce != self.nonce {
            return Err(RegionError::new("the instruction is meant for another process of this node"));
        }
        Ok(())
    }

    /// Has it done, behind what is done with the region at present.
    fn ask(self: &Arc<Self>, action: Action, term: u64, target: &RegionTarget) -> Result<Asked, RegionError> {
        let (region, epoch) = (RegionId(target.region_id), Epoch(target.epoch));
        self.not_older(region, epoch)?;
        if let Action::Downgrade = action {
            // At once, and before its turn: what is begun from here on would have to be waited for.
            self.keeper.stop(region, epoch);
        }
        let (this, wanted) = (Arc::clone(self), target.clone());
        let work = || async move { this.on_region(action, term, wanted).await };
        self.works.ask(region, What::Obey(term, action, target.clone()), self.lanes.of(action), work)
    }

    /// Does it; returns the position, where there is one.
    async fn on_region(self: &Arc<Self>, action: Action, term: u64, target: RegionTarget) -> Done {
        let (region, epoch) = (RegionId(target.region_id), Epoch(target.epoch));
        // Something else may have been done meanwhile.
        self.is_meant(term, 0)?;
        let held = self.not_older(region, epoch)?;
        match action {
            Action::Open if target.candidate => self.open_candidate(held, &target).await.map(|()| 0),
            Action::Open => self.open_for_writing(held, &target, false).await.map(|()| 0),
            Action::Close => self.close(region).await.map(|()| 0),
            Action::Flush => self.server.flush(region).await.map(|()| 0),
            Action::Downgrade => self.downgrade(region, epoch).await,
            Action::Pause => self.pause(region).await.map(|()| 0),
            Action::CatchUp if held == Some(OpenOptions::candidate(epoch)) => {
                self.catch_up(region, target.position).await
            }
            Action::CatchUp => Err(RegionError::new(format!(
                "it is not open as a candidate beside the leader of epoch {epoch}"
            ))),
            // If the region was closed meanwhile, an ordinary open has the same effect.
            Action::Upgrade => self.open_for_writing(held, &target, held.is_some()).await.map(|()| 0),
        }
    }

    /// How the region is held, unless that is under a higher epoch.
    fn not_older(&self, region: RegionId, epoch: Epoch) -> Result<Option<OpenOptions>, RegionError> {
        let held = self.keeper.region(region).map(|open| open.options());
        match held {
            Some(higher) if higher.epoch > epoch => Err(RegionError::new(format!(
                "it is held under epoch {}, which is higher than {epoch}",
                higher.epoch
            ))),
            held => Ok(held),
        }
    }

    /// Returns the time to wait for running writes. On a remote storage a write may first have to open a database.
    fn writes_end(&self) -> Duration {
        WRITES_END + self.server.abilities().open_time()
    }

    /// The keeper refuses the epoch already.
    async fn downgrade(&self, region: RegionId, epoch: Epoch) -> Result<u64, RegionError> {
        // Also where the region was closed since: a write may have outlived that.
        let limit = self.writes_end();
        if let Some(writes) = self.keeper.writes(region)
            && tokio::time::timeout(limit, writes.ended()).await.is_err()
        {
            return Err(RegionError::new(format!("writes under way have not ended within {limit:?}")));
        }
        match self.keeper.region(region).map(|open| open.options().kind) {
            Some(OpenAs::Leader) => {
                self.server.end_writes(region, epoch).await.map(|position| position.map_or(0, Position::get))
            }
            // Nothing is written here, and nothing will be.
            Some(OpenAs::Candidate) | None => Ok(0),
        }
    }

    async fn pause(&self, region: RegionId) -> Result<(), RegionError> {
        let Some((open, writes)) = self.keeper.region(region).zip(self.keeper.writes(region)) else {
            return Ok(());
        };
        let pause = self.keeper.migration_pause();
        open.pause(pause);
        let ended = tokio::time::timeout(pause, writes.ended()).await;
        ended.map_err(|_| RegionError::new(format!("writes under way have not ended within {pause:?}")))
    }

    async fn catch_up(&self, region: RegionId, position: u64) -> Result<u64, RegionError> {
        let reached = self.server.read_up_to(region, Position::new(position)).await?.map_or(0, Position::get);
        if reached < position {
            return Err(RegionError::new(format!("it was read up to {reached}, and not to {position}")));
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
                tracing::info!(%region, epoch = %open.epoch(), "no route gives this region to this node: closing it");
                let closed = this.close(region).await;
                if let Err(error) = &closed {
                    tracing::warn!(%region, %error, "a region could not be closed; metasrv names it again");
                }
                closed.map(|()| 0)
            };
            // Where there is no room it is named again with the next answer.
            let _ = self.works.ask(region, What::CloseUnrouted, self.lanes.of(Action::Close), work);
        }
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.server.close(region).await?;
        self.keeper.take(RegionServerEvent::Deregistered(region));
        Ok(())
    }
}
