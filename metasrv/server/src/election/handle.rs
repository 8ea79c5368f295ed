//! A handle for sending requests to the election loop and checking its liveness.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::election::Leave;
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::Candidate;
use tokio::sync::{mpsc, watch};

/// Time without an iteration after which probes report the election loop as stalled. The loop normally runs
/// every 50 ms, and a leader that stalls for one second is deposed.
const STALL_THRESHOLD: Duration = Duration::from_millis(250);

/// Requests that this replica give up leadership, and checks that its election loop is running.
#[derive(Clone)]
pub struct ElectionHandle {
    leave: mpsc::Sender<Leave>,
    last_tick: watch::Receiver<BootTime>,
    taking_over: watch::Receiver<bool>,
    clock: Arc<dyn Clock>,
    liveness_timeout: Duration,
}

/// The election loop's ends of the channels of an [`ElectionHandle`].
pub(super) struct ElectorChannels {
    /// Requests to give up leadership or the place in the election queue.
    pub(super) inbox: mpsc::Receiver<Leave>,
    /// Time of the election loop's last iteration.
    pub(super) last_tick: watch::Sender<BootTime>,
    /// Whether this replica has apparently won the election but does not lead yet.
    pub(super) taking_over: watch::Sender<bool>,
}

impl ElectionHandle {
    /// Creates a handle and the matching channel ends for the election loop.
    pub(super) fn new(candidate: &Candidate) -> (ElectionHandle, ElectorChannels) {
        // At most two callers send requests: an administrator and the signal handler.
        let (leave, inbox) = mpsc::channel(4);
        let clock = Arc::clone(&candidate.clock);
        let (turning, turned) = watch::channel(clock.now());
        let (taking, taking_over) = watch::channel(false);
        // The election loop has work five times per TTL, and never waits for more than one TTL.
        let patience = candidate.timing.election_ttl * 2;
        let handle =
            ElectionHandle { leave, last_tick: turned, taking_over, clock, liveness_timeout: patience };
        (handle, ElectorChannels { inbox, last_tick: turning, taking_over: taking })
    }

    /// Requests that the replica give up leadership. Repeating the request has no further effect.
    pub async fn leave(&self, leave: Leave) {
        // The send fails only if the election loop has already exited.
        let _ = self.leave.send(leave).await;
    }

    /// Waits until a takeover in progress has succeeded or failed, but no longer than `patience`. Returns at
    /// once if there is no takeover.
    pub async fn wait_for_takeover(&self, patience: Duration) {
        let mut taking_over = self.taking_over.clone();
        // The result is not needed: the caller checks the leadership afterwards in any case.
        let _ = tokio::time::timeout(patience, taking_over.wait_for(|taking| !taking))
            .await
            .map(|seen| seen.is_ok());
    }

    /// Checks that the election loop has run within the last two election TTLs.
    ///
    /// # Errors
    /// Returns a message with the duration of the stall.
    pub fn check_alive(&self) -> Result<(), String> {
        self.check_ticked_within(self.liveness_timeout)
    }

    /// Checks that the election loop has run within the last 250 ms, plus the replica's `lag`. Probe heartbeats
    /// use this stricter check.
    ///
    /// # Errors
    /// Returns a message with the duration of the stall.
    pub fn check_responsive(&self, lag: Duration) -> Result<(), String> {
        self.check_ticked_within(STALL_THRESHOLD + lag)
    }

    fn check_ticked_within(&self, bound: Duration) -> Result<(), String> {
        let still = self.clock.now().since(*self.last_tick.borrow());
        if still < bound {
            return Ok(());
        }
        Err(format!("the election loop has been stalled for {still:.1?} (limit: {bound:?})"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    struct FakeClock(AtomicU64);

    impl Clock for FakeClock {
        fn now(&self) -> BootTime {
            BootTime::from_millis(self.0.load(Ordering::SeqCst))
        }
    }

    #[test]
    fn a_loop_that_stands_still_is_noticed_and_one_that_turns_again_is_well() {
        let clock = Arc::new(FakeClock(AtomicU64::new(1_000)));
        let (turning, turned) = watch::channel(clock.now());
        let (leave, _inbox) = mpsc::channel(1);
        let (_taking, taking_over) = watch::channel(false);
        let patience = Duration::from_secs(10);
        let handle = ElectionHandle {
            leave,
            last_tick: turned,
            taking_over,
            clock: clock.clone(),
            liveness_timeout: patience,
        };
        clock.0.store(10_999, Ordering::SeqCst);
        assert_eq!(handle.check_alive(), Ok(()));
        clock.0.store(11_000, Ordering::SeqCst);
        assert!(handle.check_alive().unwrap_err().contains("10.0s"));
        turning.send_replace(clock.now());
        assert_eq!(handle.check_alive(), Ok(()));
    }

    /// Checks that a caller waits for a takeover to finish, and times out if the takeover hangs.
    #[tokio::test(start_paused = true)]
    async fn who_comes_during_a_takeover_waits_for_its_end_and_not_for_ever() {
        let (taking, taking_over) = watch::channel(false);
        let (leave, _inbox) = mpsc::channel(1);
        let clock = Arc::new(FakeClock(AtomicU64::new(0)));
        let (_turning, turned) = watch::channel(clock.now());
        let handle =
            ElectionHandle { leave, last_tick: turned, taking_over, clock, liveness_timeout: Duration::ZERO };
        let took = async |patience: u64| {
            let began = tokio::time::Instant::now();
            handle.wait_for_takeover(Duration::from_millis(patience)).await;
            began.elapsed().as_millis()
        };
        assert_eq!(took(500).await, 0, "nothing is taken over");
        taking.send_replace(true);
        assert_eq!(took(500).await, 500);
        let ends = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            taking.send_replace(false);
        };
        assert_eq!(tokio::join!(took(5_000), ends).0, 1_000);
    }
}
