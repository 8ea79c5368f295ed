//! The background task of one follower: loads the copy, calls `follow` once per interval, and reopens the copy
//! after an error.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::Epoch;
use tokio::time::{Instant, sleep_until, timeout};

use super::InstructionExecutor;
use super::opening::Opener;
use crate::abilities::FollowOutcome;
use crate::instructions::region_work::catch_panic;
use crate::lease::followers::follower::{CopyPhase, FollowCall, Follower, Turn};
use crate::open_mode::OpenAs;
use crate::open_request::OpenRequest;
use crate::region_server::OpenOptions;
use crate::region_server::{RegionError, RegionServerEvent};

/// Delay before a copy is opened again after its first error, and the limit to which further errors double it.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));

/// Time limit of a `follow`, and the limit to which consecutive timeouts double it. A copy that is far behind
/// would never catch up under a fixed limit.
const FOLLOW_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(960));

impl InstructionExecutor {
    /// Keeps a copy current until its follower ends.
    pub(super) async fn run_follower(self: Arc<Self>, follower: Arc<Follower>) {
        let mut limit = FOLLOW_TIMEOUTS.0;
        let work = async {
            while let Some(phase) = follower.phase() {
                match phase {
                    CopyPhase::Closed => self.load(&follower).await,
                    // An instruction is opening the copy.
                    CopyPhase::Opening => follower.leaves(phase).await,
                    CopyPhase::Reopen => self.reopen(&follower).await,
                    CopyPhase::Open => self.follow_and_wait(&follower, &mut limit).await,
                }
            }
        };
        tokio::select! {
            biased;
            () = work => {}
            () = follower.watch_lag() => {}
        }
    }

    /// Opens a copy as a candidate, and closes it if that fails.
    pub(super) async fn open_copy(
        &self,
        follower: &Follower,
        epoch: Epoch,
        turn: &Turn<'_>,
    ) -> Result<(), RegionError> {
        follower.set_phase(CopyPhase::Opening);
        let options = OpenOptions::new(epoch);
        let request = OpenRequest {
            range: follower.range().map(Arc::unwrap_or_clone),
            installation: self.client.installation(),
            ..OpenRequest::new(follower.region, epoch)
        };
        let open = async {
            self.check_fit(&request, Opener::Follower).await?;
            self.server.open(follower.region, options).await
        };
        let opened = catch_panic(open).await;
        match &opened {
            Ok(()) => follower.set_phase(CopyPhase::Open),
            Err(error) => self.discard_copy(follower, error.clone(), turn).await,
        }
        opened
    }

    /// Closes a copy after an error. A migration's candidate ends with it, because the data is gone.
    async fn discard_copy(&self, follower: &Follower, error: RegionError, _turn: &Turn<'_>) {
        let (region, epoch) = (follower.region, follower.epoch());
        tracing::warn!(%region, %epoch, %error, "a follower failed; it will be loaded again");
        follower.fail(error.into_message());
        self.keeper.apply_event(RegionServerEvent::Deregistered(region));
        self.close_unreported(region).await;
    }

    /// Takes the turn for the follower's task. Returns `None` if the copy is no longer in `phase`.
    async fn turn_in<'a>(&self, follower: &'a Arc<Follower>, phase: CopyPhase) -> Option<Turn<'a>> {
        let turn = follower.background_turn().await;
        // The application can register a writer through its event channel, without an instruction.
        if self.keeper.region(follower.region).is_some_and(|open| open.mode().kind == OpenAs::Writer) {
            follower.end();
            self.forget_follower(follower);
        }
        (follower.phase() == Some(phase)).then_some(turn)
    }

    async fn load(&self, follower: &Arc<Follower>) {
        let admitted = async {
            if let Some(doublings) = follower.failures().checked_sub(1) {
                let delay = RETRY_DELAYS.0.saturating_mul(2_u32.saturating_pow(doublings));
                let _ = timeout(delay.min(RETRY_DELAYS.1), follower.leaves_epoch(follower.epoch())).await;
            }
            let permit = self.follower_limits.admit_load().await;
            (permit, self.turn_in(follower, CopyPhase::Closed).await)
        };
        let (_permit, turn) = tokio::select! {
            biased;
            () = follower.leaves(CopyPhase::Closed) => return,
            admitted = admitted => admitted,
        };
        if let Some(turn) = turn {
            // `open_copy` has recorded any error in the follower.
            let _ = self.open_copy(follower, follower.epoch(), &turn).await;
        }
    }

    async fn reopen(&self, follower: &Arc<Follower>) {
        if let Some(turn) = self.turn_in(follower, CopyPhase::Reopen).await {
            // `open_copy` has recorded any error in the follower.
            let _ = self.open_copy(follower, follower.epoch(), &turn).await;
        }
    }

    /// Calls `follow` once, and waits until the next call is due. `limit` is the call's time limit.
    async fn follow_and_wait(&self, follower: &Arc<Follower>, limit: &mut Duration) {
        let Some(turn) = self.turn_in(follower, CopyPhase::Open).await else { return };
        let epoch = follower.epoch();
        let following = self.follower_limits.follows.run_limited(async {
            let (began, call) = (Instant::now(), follower.begin_follow());
            let result = timeout(*limit, catch_panic(self.call_follow(follower, &call))).await;
            (began, call, result)
        });
        let (began, call, result) = tokio::select! {
            biased;
            () = follower.interrupted(epoch) => return follower.cancel_follow(),
            followed = following => followed,
        };
        let next_limit = if result.is_ok() { FOLLOW_TIMEOUTS.0 } else { FOLLOW_TIMEOUTS.1.min(*limit * 2) };
        let limit = std::mem::replace(limit, next_limit);
        let result = match result {
            Ok(Ok(FollowOutcome::Current)) => Ok(()),
            Ok(Ok(FollowOutcome::OtherEpoch(newest))) => {
                Err(format!("the storage is at epoch {newest}, not {epoch}"))
            }
            Ok(Ok(FollowOutcome::Unavailable(why))) => Err(format!("the storage is unavailable: {why}")),
            Ok(Err(error)) => return self.discard_copy(follower, error, &turn).await,
            Err(_) => Err(format!("reading the storage took longer than {limit:?}")),
        };
        follower.finish_follow(&call, result);
        drop(turn);
        tokio::select! {
            biased;
            () = follower.needed(epoch) => {}
            () = sleep_until(began + follower.interval) => {}
        }
    }

    async fn call_follow(
        &self,
        follower: &Follower,
        call: &FollowCall,
    ) -> Result<FollowOutcome, RegionError> {
        let following = self.server.abilities().following;
        let following =
            following.ok_or_else(|| RegionError::new("the region server no longer offers `Following`"))?;
        following.follow(follower.region, call.attempt.epoch, call.range.as_deref()).await
    }
}
