//! The [lag](metasrv_core::overload) of this replica and of the leader, as all parts of a replica share them.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_core::id::Term;
use metasrv_core::overload::{BEHIND, Lag};
use metasrv_core::stamp::Stamp;
use metasrv_core::time::BootTime;
use metasrv_core::timing::usable_lease;
use parking_lot::Mutex;
use tokio::runtime::Handle;

/// The latest measurements of lag.
#[derive(Clone, Copy, Default, Debug)]
pub struct Lags {
    /// The lag of this replica.
    pub own: Lag,
    /// The peak lag that a leader has last reported. It is kept until the next leader reports.
    pub leader: Duration,
    /// The last time at which this replica finished an item of its backlog.
    pub progress_at: Option<BootTime>,
    /// The time since which new connections have been waiting to be served.
    pub connections_wait_since: Option<BootTime>,
    /// Number of new streams that wait for admission.
    pub waiting_streams: usize,
    /// The latest lengthened lease that this replica knows of.
    pub long_lease: Option<LongLease>,
    /// The term of the last leader that has reported its [`Lag::recovery_left`], and that value.
    pub recovery_left: Option<(Term, Duration)>,
    /// The last stamp of a leader that this replica knows, and a time at which that leader still led.
    pub stamp: Option<(Stamp, Option<BootTime>)>,
}

/// A lease longer than the setting, which a leader was granting at some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LongLease {
    /// The term of that leader.
    pub term: Term,
    /// The length of the lease.
    pub length: Duration,
    /// A time at or before which the leader was granting the lease.
    pub at: BootTime,
}

impl LongLease {
    /// Returns the time for which the lease remains valid. Its term's record must cover it until then.
    pub fn remaining(&self, now: BootTime) -> Duration {
        (self.at + usable_lease(self.length)).since(now)
    }
}

impl Lags {
    /// Returns whether heartbeats may be waiting, so that a datanode's silence is no evidence.
    pub fn is_behind(&self, now: BootTime) -> bool {
        self.own.is_behind(now)
            || self.waiting_streams > 0
            || self.connections_wait_since.is_some_and(|since| now.since(since) >= BEHIND)
    }
}

/// The current [`Lags`] of a replica.
#[derive(Default)]
pub struct SharedLags {
    lags: Mutex<Lags>,
    /// A copy that each heartbeat can read without the lock.
    is_shedding: AtomicBool,
}

impl SharedLags {
    /// Returns the current values.
    pub fn get(&self) -> Lags {
        *self.lags.lock()
    }

    /// Changes the values.
    pub fn update(&self, change: impl FnOnce(&mut Lags)) {
        let mut lags = self.lags.lock();
        change(&mut lags);
        self.is_shedding.store(lags.own.is_shedding(), Ordering::Relaxed);
    }

    /// Returns whether this replica sheds, or the leader has reported that it is behind.
    pub fn is_cluster_overloaded(&self) -> bool {
        self.is_shedding() || self.get().leader >= BEHIND
    }

    /// Returns whether routine work must be skipped.
    pub fn is_shedding(&self) -> bool {
        self.is_shedding.load(Ordering::Relaxed)
    }
}

/// Runs `future` in the current task, but places the tasks, sockets and timers that it creates on `runtime`.
pub async fn place_on<F: Future>(runtime: &Handle, future: F) -> F::Output {
    let mut future = pin!(future);
    std::future::poll_fn(|context| {
        let _entered = runtime.enter();
        future.as_mut().poll(context)
    })
    .await
}
