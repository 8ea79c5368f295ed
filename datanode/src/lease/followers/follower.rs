//! [`Follower`]: the state of one read-only copy, shared by its background task, instructions and reads.
//!
//! A caller must hold the follower's [`Turn`] while it calls the region server for the region. An instruction
//! that wants the turn cancels a running `follow`, but waits for a running `open` or `close`.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::follower::{FollowAttempt, FollowerClock, FollowerState, MAX_FAILURES, WARM_INTERVALS};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin::KeyRange;
use tokio::sync::{Mutex, MutexGuard, watch};

use super::report::FollowerLedger;

/// The state of a follower on this datanode. Returned by
/// [`RegionAliveKeeper::followers`](crate::RegionAliveKeeper::followers).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FollowerStatus {
    /// Id of the region that is followed.
    pub region: RegionId,
    /// The epoch of the region's writer, as last announced by metasrv.
    pub epoch: Epoch,
    /// Whether the copy is loading, warm or failed.
    pub state: FollowerState,
    /// The time since the last successful `follow` began. `None` if none has succeeded under this epoch since
    /// the copy was opened.
    pub lag: Option<Duration>,
}

/// The state of a copy in the region server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CopyPhase {
    /// The copy must be loaded.
    Closed,
    /// `open` is running.
    Opening,
    /// The copy is open as a candidate.
    Open,
    /// The copy has data, but may be open as a writer. It must be opened as a candidate again.
    Reopen,
}

/// One follower. Every change wakes the tasks that wait for it, and is recorded for the next heartbeat.
pub(crate) struct Follower {
    pub(crate) region: RegionId,
    pub(crate) interval: Duration,
    pub(super) copy: watch::Sender<CopyState>,
    pub(super) clock: Arc<dyn Clock>,
    calls: Mutex<()>,
    ledger: Arc<FollowerLedger>,
}

/// The mutable part of a [`Follower`]. Calls of `follow` are numbered from 1.
pub(super) struct CopyState {
    pub(super) age: FollowerClock,
    pub(super) range: Option<Arc<KeyRange>>,
    pub(super) phase: CopyPhase,
    /// Whether the follower was closed or promoted.
    pub(super) has_ended: bool,
    /// Whether a `follow` has succeeded since the copy was last opened, under any epoch.
    pub(super) has_followed: bool,
    /// Incremented before anything but `follow` changes the data, which voids all guards.
    pub(super) generation: u64,
    /// Number of the latest `follow` that has begun.
    pub(super) begun: u64,
    /// Number of the latest `follow` that has returned or timed out.
    pub(super) finished: u64,
    /// Number of the latest `follow` that has succeeded.
    pub(super) succeeded: u64,
    /// Number of the first `follow` whose success admits reads.
    pub(super) first_valid: u64,
    /// Number of the latest `follow` that a read waits for.
    pub(super) wanted: u64,
    /// Start time of the running `follow`.
    pub(super) running_since: Option<BootTime>,
    /// The latest error, or the reason why the latest `follow` had no effect.
    pub(super) problem: String,
    /// Number of errors since the last successful `follow`.
    failures: u32,
    /// Number of instructions that hold the turn or wait for it.
    claims: usize,
    /// The epoch and state that the ledger has.
    recorded: Option<(Epoch, FollowerState)>,
}

/// The exclusive right to call the region server for a followed region.
pub(crate) struct Turn<'a> {
    _calls: MutexGuard<'a, ()>,
    _claim: Option<Claim<'a>>,
}

/// Counts in [`CopyState::claims`] until it is dropped.
struct Claim<'a>(&'a Follower);

/// A running call of `follow`.
pub(crate) struct FollowCall {
    pub(crate) attempt: FollowAttempt,
    pub(crate) range: Option<Arc<KeyRange>>,
    number: u64,
}

impl Follower {
    pub(super) fn new(
        region: RegionId,
        epoch: Epoch,
        range: Option<KeyRange>,
        phase: CopyPhase,
        interval: Duration,
        ledger: Arc<FollowerLedger>,
        clock: Arc<dyn Clock>,
    ) -> Follower {
        let copy = watch::Sender::new(CopyState {
            age: FollowerClock::new(epoch),
            range: range.map(Arc::new),
            phase,
            has_ended: false,
            has_followed: false,
            generation: 0,
            begun: 0,
            finished: 0,
            succeeded: 0,
            first_valid: 1,
            wanted: 0,
            running_since: None,
            problem: String::new(),
            failures: 0,
            claims: 0,
            recorded: None,
        });
        let follower = Follower { region, interval, copy, clock, calls: Mutex::new(()), ledger };
        follower.update(|_| {});
        follower
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.copy.borrow().age.epoch()
    }

    pub(crate) fn range(&self) -> Option<Arc<KeyRange>> {
        self.copy.borrow().range.clone()
    }

    /// Returns the copy's phase, or `None` if the follower has ended.
    pub(crate) fn phase(&self) -> Option<CopyPhase> {
        self.copy.borrow().live_phase()
    }

    /// Returns whether the copy is open as a candidate, even if the follower has ended.
    pub(crate) fn is_loaded(&self) -> bool {
        self.copy.borrow().phase == CopyPhase::Open
    }

    /// Returns the number of errors since the last successful `follow`.
    pub(crate) fn failures(&self) -> u32 {
        self.copy.borrow().failures
    }

    /// Returns the current status, or `None` if the follower has ended.
    pub(crate) fn status(&self) -> Option<FollowerStatus> {
        let (copy, now) = (self.copy.borrow(), self.clock.now());
        let (epoch, state) = copy.reported(now, self.interval)?;
        Some(FollowerStatus { region: self.region, epoch, state, lag: copy.age.lag(now) })
    }

    /// Takes the turn for an instruction. Cancels a running `follow`, and prevents the next one.
    pub(crate) async fn interrupt(&self) -> Turn<'_> {
        self.update(|copy| copy.claims += 1);
        let claim = Some(Claim(self));
        Turn { _calls: self.calls.lock().await, _claim: claim }
    }

    /// Takes the turn for the follower's own task, after all waiting instructions.
    pub(crate) async fn background_turn(&self) -> Turn<'_> {
        self.wait_for(|copy| copy.claims == 0).await;
        Turn { _calls: self.calls.lock().await, _claim: None }
    }

    /// Adopts a higher epoch and its range. Does nothing for another epoch.
    pub(crate) fn raise(&self, epoch: Epoch, range: Option<KeyRange>) {
        self.update(|copy| {
            if copy.age.raise(epoch) {
                copy.range = range.map(Arc::new);
                copy.first_valid = copy.begun + 1;
            }
        });
    }

    /// Permanently voids all guards, and stops the background task once its running `open` or `close` returns.
    pub(crate) fn end(&self) {
        self.update(|copy| copy.has_ended = true);
    }

    /// Voids all guards, and admits no read before the next successful `follow`. Hold the turn.
    pub(crate) fn suspend_reads(&self) {
        self.update(CopyState::suspend_reads);
    }

    /// Changes the phase, voids all guards and forgets the lag. Hold the turn.
    pub(crate) fn set_phase(&self, phase: CopyPhase) {
        self.update(|copy| copy.set_phase(phase));
    }

    /// Records an error of `open` or `follow`. Hold the turn, and close the copy afterwards.
    pub(crate) fn fail(&self, error: String) {
        self.update(|copy| {
            copy.set_phase(CopyPhase::Closed);
            copy.failures = copy.failures.saturating_add(1);
            copy.problem = error;
        });
    }

    /// Starts a `follow`. Hold the turn, and call it before the storage is read.
    pub(crate) fn begin_follow(&self) -> FollowCall {
        let call = {
            let copy = self.copy.borrow();
            let attempt = copy.age.begin(self.clock.now());
            FollowCall { attempt, range: copy.range.clone(), number: copy.begun + 1 }
        };
        self.update(|copy| (copy.begun, copy.running_since) = (call.number, Some(call.attempt.began)));
        call
    }

    /// Records that a `follow` has made the copy current, or else the reason why it had no effect.
    pub(crate) fn finish_follow(&self, call: &FollowCall, result: Result<(), String>) {
        self.update(|copy| {
            copy.running_since = None;
            // Reads that wait across a change of epoch need the next call, whatever this one returned.
            if call.attempt.epoch == copy.age.epoch() {
                copy.finished = call.number;
            }
            match result {
                Ok(()) if copy.age.finish(call.attempt, self.clock.now()) => {
                    (copy.succeeded, copy.has_followed, copy.failures) = (call.number, true, 0);
                    copy.problem.clear();
                }
                Ok(()) => {}
                Err(problem) => copy.problem = problem,
            }
        });
    }

    /// Records that the running `follow`, if there is one, was dropped.
    pub(crate) fn cancel_follow(&self) {
        self.update(|copy| copy.running_since = None);
    }

    /// Waits until the follower has ended or is in another phase.
    pub(crate) async fn leaves(&self, phase: CopyPhase) {
        self.wait_for(|copy| copy.live_phase() != Some(phase)).await;
    }

    /// Waits until the follower has another epoch.
    pub(crate) async fn leaves_epoch(&self, epoch: Epoch) {
        self.wait_for(|copy| copy.age.epoch() != epoch).await;
    }

    /// Waits until a `follow` under `epoch` must be cancelled.
    pub(crate) async fn interrupted(&self, epoch: Epoch) {
        self.wait_for(|copy| copy.claims > 0 || !copy.is_open_under(epoch)).await;
    }

    /// Waits until the task must not wait for its interval: a read needs a `follow`, or the copy has changed.
    pub(crate) async fn needed(&self, epoch: Epoch) {
        self.wait_for(|copy| copy.wanted > copy.finished || !copy.is_open_under(epoch)).await;
    }

    /// Reports the copy as loading whenever its lag reaches the limit, for example while `follow` hangs. Never
    /// returns.
    pub(crate) async fn watch_lag(&self) {
        let limit = self.interval.saturating_mul(WARM_INTERVALS);
        loop {
            self.wait_for(|copy| matches!(copy.recorded, Some((_, FollowerState::Warm)))).await;
            let lag = self.copy.borrow().age.lag(self.clock.now());
            tokio::time::sleep(limit.saturating_sub(lag.unwrap_or(limit))).await;
            self.update(|_| {});
        }
    }

    async fn wait_for(&self, condition: impl FnMut(&CopyState) -> bool) {
        // Waiting cannot fail, because `self` owns the sender.
        let _ = self.copy.subscribe().wait_for(condition).await;
    }

    /// Applies a change, and records the resulting epoch and state in the ledger if they are new.
    fn update(&self, change: impl FnOnce(&mut CopyState)) {
        self.copy.send_modify(|copy| {
            change(copy);
            let (region, reported) = (self.region, copy.reported(self.clock.now(), self.interval));
            if std::mem::replace(&mut copy.recorded, reported) == reported {
                return;
            }
            self.ledger.record(region, reported, &copy.problem);
            match reported {
                Some((epoch, state)) => {
                    let problem = Some(copy.problem.as_str()).filter(|problem| !problem.is_empty());
                    tracing::info!(%region, %epoch, state = state.name(), problem, "follower state changed");
                }
                None => tracing::info!(%region, epoch = %copy.age.epoch(), "follower closed"),
            }
        });
    }
}

impl CopyState {
    fn live_phase(&self) -> Option<CopyPhase> {
        (!self.has_ended).then_some(self.phase)
    }

    fn is_open_under(&self, epoch: Epoch) -> bool {
        self.live_phase() == Some(CopyPhase::Open) && self.age.epoch() == epoch
    }

    fn reported(&self, now: BootTime, interval: Duration) -> Option<(Epoch, FollowerState)> {
        let state = if self.failures >= MAX_FAILURES {
            FollowerState::Failed
        } else if self.age.is_warm(now, interval) {
            FollowerState::Warm
        } else {
            FollowerState::Loading
        };
        (!self.has_ended).then_some((self.age.epoch(), state))
    }

    fn suspend_reads(&mut self) {
        self.generation += 1;
        self.first_valid = self.begun + 1;
    }

    fn set_phase(&mut self, phase: CopyPhase) {
        self.suspend_reads();
        self.age.reset();
        (self.phase, self.has_followed, self.running_since) = (phase, false, None);
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.update(|copy| copy.claims -= 1);
    }
}
