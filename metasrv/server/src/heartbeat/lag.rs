//! Measures the replica's [lag](metasrv_core::overload), and admits new streams at a rate that it can serve.
//!
//! Ten times per second, a *marker* task joins the queue of the runtime that serves connections. The lag is the time
//! until a marker runs, or the time by which the sampler itself woke up late.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::faults::Faults;
use metasrv_base::metrics::Metrics;
use metasrv_core::overload::{BEHIND, FAR_BEHIND};
use metasrv_core::time::{BootTime, Clock};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// Range of the pause between two samples, in milliseconds. A fixed pause could miss a CPU quota with the same period.
const PAUSE_MS: Range<u64> = 50..150;

/// Maximum number of markers that have not run yet.
const MAX_MARKERS: usize = 256;

/// Number of streams that are admitted with each sample while the replica is far behind.
const ADMISSIONS_PER_SAMPLE: usize = 16;

/// Interval between updates of `metasrv_busy_ratio`.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);

/// Samples the lag into [`Metrics::lags`].
pub struct LagMonitor {
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    faults: Faults,
    /// The time at which the newest finished marker was queued, and for how long it waited.
    finished: Mutex<(BootTime, Duration)>,
    admissions: Notify,
}

/// Counts a stream as waiting until it is dropped.
struct Waiting<'a>(&'a Metrics);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.lags.update(|lags| lags.waiting_streams -= 1);
    }
}

impl LagMonitor {
    /// Creates a monitor, which measures nothing until [`LagMonitor::run`] is called.
    pub fn new(clock: Arc<dyn Clock>, metrics: Arc<Metrics>, faults: Faults) -> Arc<LagMonitor> {
        Arc::new(LagMonitor { clock, metrics, faults, finished: Mutex::default(), admissions: Notify::new() })
    }

    /// Waits until the leader can afford a new stream. The connected datanodes would otherwise time out and reconnect too.
    pub async fn admit(&self) {
        if self.metrics.lags.is_shedding() && self.metrics.lags.get().own.latest() >= FAR_BEHIND {
            self.metrics.lags.update(|lags| lags.waiting_streams += 1);
            let _waiting = Waiting(&self.metrics);
            self.admissions.notified().await;
        }
    }

    /// Samples the lag of `connections`. Never returns, and must run on another runtime to see a backlog while it lasts.
    pub async fn run(self: Arc<Self>, connections: Handle) {
        let (mut queued, mut busy) = (VecDeque::new(), (self.clock.now(), Duration::ZERO));
        let mut handled = 0;
        loop {
            let pause = Duration::from_millis(rand::random_range(PAUSE_MS));
            let due = self.clock.now() + pause;
            tokio::time::sleep(pause).await;
            let (now, (finished, waited)) = (self.clock.now(), *self.finished.lock());
            queued.retain(|at| *at > finished);
            let lag = queued.front().map_or(waited, |oldest| waited.max(now.since(*oldest)));
            let handled_before =
                std::mem::replace(&mut handled, self.metrics.heartbeat_duration.get_sample_count());
            self.record(lag.max(now.since(due)), handled > handled_before, now);
            if queued.len() < MAX_MARKERS {
                queued.push_back(now);
                connections.spawn(Arc::clone(&self).marker(now));
            }
            if now.since(busy.0) >= BUSY_INTERVAL {
                let (since, before) = std::mem::replace(&mut busy, (now, mean_busy_time(&connections)));
                self.metrics
                    .busy
                    .set(busy.1.saturating_sub(before).div_duration_f64(now.since(since)).min(1.0));
            }
        }
    }

    fn record(&self, lag: Duration, has_handled_heartbeats: bool, now: BootTime) {
        self.metrics.lags.update(|lags| {
            lags.own.observe(lag, now);
            if has_handled_heartbeats && (lag >= BEHIND || lags.own.is_shedding()) {
                lags.progress_at = Some(now);
            }
        });
        let lags = self.metrics.lags.get();
        self.metrics.lag.set(lags.own.peak().as_secs_f64());
        // The limit grows as the lag falls.
        let admitted =
            ADMISSIONS_PER_SAMPLE as f64 * FAR_BEHIND.div_duration_f64(lag.max(BEHIND / 4)).max(1.0);
        (0..lags.waiting_streams.min(admitted as usize)).for_each(|_| self.admissions.notify_one());
    }

    async fn marker(self: Arc<Self>, queued_at: BootTime) {
        self.faults.hold_here(self.clock.as_ref()).await;
        let now = self.clock.now();
        let waited = now.since(queued_at);
        let mut finished = self.finished.lock();
        *finished = (queued_at, waited).max(*finished);
        if waited >= BEHIND || self.metrics.lags.is_shedding() {
            self.metrics.lags.update(|lags| lags.progress_at = Some(now));
        }
    }
}

fn mean_busy_time(runtime: &Handle) -> Duration {
    let metrics = runtime.metrics();
    let total: Duration =
        (0..metrics.num_workers()).map(|worker| metrics.worker_total_busy_duration(worker)).sum();
    total.div_f64(metrics.num_workers() as f64)
}
