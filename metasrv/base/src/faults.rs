//! Fault injection for tests, which is available only with `metasrv serve --fault-injection`.
//!
//! Each fault stalls one part of the replica for N milliseconds, while the rest keeps running.
//!
//! | POST request | effect |
//! | --- | --- |
//! | `/faults/block-loop?ms=N` | stalls the election loop |
//! | `/faults/hold-heartbeats?ms=N` | holds back all heartbeat responses |
//! | `/faults/delay-heartbeats?ms=N` | imitates a growing backlog: each heartbeat waits for half of the time since the fault began |
//! | `/faults/hold-writes?ms=N` | delays each write of the leader after its last lease check; needs the feature `failpoints`, which test builds have |

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metasrv_core::time::{BootTime, Clock};

/// Maximum duration of an injected fault. A longer fault would reveal nothing new.
pub const MAX_FAULT_DURATION: Duration = Duration::from_secs(60);

const NANOS_PER_MILLI: u64 = 1_000_000;

/// The faults that are injected into a replica. Clones share the state.
#[derive(Clone, Default, Debug)]
pub struct Faults {
    block_ms: Arc<AtomicU64>,
    /// Time until which heartbeats are held, in milliseconds of the boot-time clock.
    held_until_ms: Arc<AtomicU64>,
    /// Time since which heartbeats are delayed, in milliseconds of the boot-time clock. 0 if they are held until the end.
    delayed_since_ms: Arc<AtomicU64>,
}

impl Faults {
    /// Injects the fault with the given name for `duration`.
    ///
    /// # Errors
    /// The name is unknown, or this build does not support the fault.
    pub fn inject(&self, fault: &str, duration: Duration, now: BootTime) -> Result<(), String> {
        match fault {
            "block-loop" => self.block_loop(duration),
            "hold-heartbeats" => self.hold_heartbeats(duration, now),
            "delay-heartbeats" => self.delay_heartbeats(duration, now),
            "hold-writes" => return hold_writes(duration),
            _ => return Err(format!("unknown fault {fault}")),
        }
        Ok(())
    }

    /// Stalls the election loop for `duration`, capped at [`MAX_FAULT_DURATION`]. The rest of the process
    /// keeps running.
    ///
    /// The loop awaits a timer instead of blocking its thread. A blocked thread could stall the whole
    /// runtime, which would resemble a stopped process.
    pub fn block_loop(&self, duration: Duration) {
        let millis = duration.min(MAX_FAULT_DURATION).as_millis();
        self.block_ms.store(u64::try_from(millis).unwrap_or(u64::MAX), Ordering::Release);
    }

    /// Holds back heartbeat responses until `duration` has passed, capped at [`MAX_FAULT_DURATION`]. The rest
    /// of the process keeps running, including the election loop.
    pub fn hold_heartbeats(&self, duration: Duration, now: BootTime) {
        let until = now + duration.min(MAX_FAULT_DURATION);
        self.delayed_since_ms.store(0, Ordering::Release);
        self.held_until_ms.store(until.as_nanos() / NANOS_PER_MILLI, Ordering::Release);
    }

    /// Like [`Faults::hold_heartbeats`], but holds each heartbeat only for half of the time since `now`.
    pub fn delay_heartbeats(&self, duration: Duration, now: BootTime) {
        self.hold_heartbeats(duration, now);
        self.delayed_since_ms.store((now.as_nanos() / NANOS_PER_MILLI).max(1), Ordering::Release);
    }

    /// Returns whether heartbeat responses are being held back at `now`.
    pub fn holds_heartbeats(&self, now: BootTime) -> bool {
        now < BootTime::from_millis(self.held_until_ms.load(Ordering::Acquire))
    }

    /// Waits while heartbeats are held. Each stream calls this for each heartbeat. Without a fault, it costs
    /// one atomic load.
    pub async fn hold_here(&self, clock: &dyn Clock) {
        let until = self.held_until_ms.load(Ordering::Acquire);
        if until > 0 {
            let (now, since) = (clock.now(), self.delayed_since_ms.load(Ordering::Acquire));
            let delay = if since > 0 { now.since(BootTime::from_millis(since)) / 2 } else { Duration::MAX };
            tokio::time::sleep(BootTime::from_millis(until).since(now).min(delay)).await;
        }
    }

    /// Sleeps if a stall of the election loop was requested. The loop calls this on each iteration.
    pub async fn block_here(&self) {
        let millis = self.block_ms.swap(0, Ordering::AcqRel);
        if millis > 0 {
            tracing::warn!(millis, "fault injected: the election loop is stalled");
            tokio::time::sleep(Duration::from_millis(millis)).await;
        }
    }
}

#[cfg(feature = "failpoints")]
const WRITE_FAILPOINT: &str = "fenced-write";

/// Delays each write of a leader by `duration`, capped at [`MAX_FAULT_DURATION`], between its last lease
/// check and sending. Applies to the whole process.
fn hold_writes(duration: Duration) -> Result<(), String> {
    #[cfg(feature = "failpoints")]
    return fail::cfg(WRITE_FAILPOINT, &format!("return({})", duration.min(MAX_FAULT_DURATION).as_millis()));
    #[cfg(not(feature = "failpoints"))]
    Err(format!("cannot delay a write for {duration:?}, because this build lacks the feature failpoints"))
}

/// Sleeps if writes are being delayed. Called between the leader's last lease check and sending a write,
/// whose first key is `key`.
#[cfg(feature = "failpoints")]
pub async fn hold_write_here(key: Option<&str>) {
    if let Some(pause) = failpoint_delay(WRITE_FAILPOINT) {
        tracing::warn!(key, ?pause, "fault injected: a write is delayed");
        tokio::time::sleep(pause).await;
    }
}

#[cfg(feature = "failpoints")]
fn failpoint_delay(point: &str) -> Option<Duration> {
    fail::fail_point!(point, |millis| millis?.parse().ok().map(Duration::from_millis));
    None
}
