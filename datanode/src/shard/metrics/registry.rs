//! Records a node's metrics, and renders them in the text format of Prometheus.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use prometheus::core::Collector;
use prometheus::local::LocalHistogram;
use prometheus::{HistogramOpts, HistogramVec, IntCounterVec, IntGauge, Opts, Registry, TextEncoder};
use tokio::time::Instant;

use super::{Operation, ReloadCause};
use crate::shard::{Error, Node, Shard, Store as _};

/// The label of each [`Operation`], in the order of its variants.
const OPERATIONS: [&str; 7] = ["write", "read", "queue", "forward", "load", "work", "request"];

const ERROR_KINDS: [&str; 6] = ["retry", "overloaded", "fenced", "rejected", "failed", "unknown"];

const RELOAD_CAUSES: [ReloadCause; 5] = [
    ReloadCause::UnknownOutcome,
    ReloadCause::Panic,
    ReloadCause::Rewind,
    ReloadCause::Request,
    ReloadCause::FollowerGap,
];

/// Upper bounds of the duration buckets, in seconds.
const BUCKETS: [f64; 15] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0];

const VALID: &str = "the names and labels of the metrics are valid and distinct";

/// Number of buffers for durations. Threads that share one contend for its lock.
const STRIPES: usize = 16;

thread_local! {
    /// Index of the calling thread's stripe.
    static STRIPE: usize = {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES
    };
}

/// Buffers the durations of each operation until the metrics are rendered. It shares no cache line with another stripe.
#[repr(align(128))]
struct Stripe(Mutex<[Option<LocalHistogram>; OPERATIONS.len()]>);

/// The durations and errors of a node's operations.
pub struct Metrics {
    durations: HistogramVec,
    stripes: Box<[Stripe]>,
    errors: IntCounterVec,
    reloads: IntCounterVec,
}

impl Metrics {
    /// Creates the metrics of a process that has these operations.
    pub fn new(operations: &[Operation]) -> Metrics {
        let durations =
            HistogramOpts::new("datanode_shard_duration_seconds", "Duration of finished operations.");
        let durations = HistogramVec::new(durations.buckets(BUCKETS.into()), &["operation"]).expect(VALID);
        let errors = Opts::new("datanode_shard_errors_total", "Operations that returned an error.");
        let errors = IntCounterVec::new(errors, &["operation", "kind"]).expect(VALID);
        let reloads =
            Opts::new("datanode_shard_reloads_total", "States that were discarded, to be loaded again.");
        let reloads = IntCounterVec::new(reloads, &["cause"]).expect(VALID);
        // Each series starts at 0, so that a rate includes its first increment.
        let mut buffers = [const { None }; OPERATIONS.len()];
        for index in operations.iter().map(|operation| *operation as usize) {
            let operation = OPERATIONS[index];
            buffers[index] = Some(durations.with_label_values(&[operation]).local());
            ERROR_KINDS.iter().for_each(|kind| errors.with_label_values(&[operation, kind]).reset());
        }
        RELOAD_CAUSES.iter().for_each(|cause| reloads.with_label_values(&[cause.name()]).reset());
        let stripes = (0..STRIPES).map(|_| Stripe(Mutex::new(buffers.clone()))).collect();
        Metrics { durations, stripes, errors, reloads }
    }

    /// Records an operation that has just ended.
    pub fn observe(&self, operation: Operation, began: Instant, error: Option<&Error>) {
        let seconds = began.elapsed().as_secs_f64();
        if let Some(buffer) = &self.stripes[STRIPE.with(|index| *index)].0.lock()[operation as usize] {
            buffer.observe(seconds);
        }
        error.into_iter().for_each(|error| self.count_error(operation, error));
    }

    /// Counts an error of an operation whose duration is already recorded.
    pub fn count_error(&self, operation: Operation, error: &Error) {
        let kind = match error {
            error if error.is_overloaded() => "overloaded",
            Error::Retry(_) => "retry",
            Error::Fenced { .. } => "fenced",
            Error::Rejected(_) => "rejected",
            Error::Failed(_) => "failed",
            Error::Unknown(_) => "unknown",
        };
        self.errors.with_label_values(&[OPERATIONS[operation as usize], kind]).inc();
    }

    pub(in crate::shard) fn count_reload(&self, cause: ReloadCause) {
        self.reloads.with_label_values(&[cause.name()]).inc();
    }

    /// Renders the recorded metrics, the number of regions, and further gauges given by name, help and value.
    pub fn render(&self, regions: usize, gauges: &[(&str, &str, usize)]) -> String {
        for stripe in &self.stripes {
            stripe.0.lock().iter().flatten().for_each(LocalHistogram::flush);
        }
        let registry = Registry::new();
        let register = |metric: Box<dyn Collector>| registry.register(metric).expect(VALID);
        register(Box::new(self.durations.clone()));
        register(Box::new(self.errors.clone()));
        register(Box::new(self.reloads.clone()));
        for (name, help, value) in [("regions", "Regions that this node owns.", regions)].iter().chain(gauges)
        {
            let gauge = IntGauge::new(format!("datanode_shard_{name}"), *help).expect(VALID);
            gauge.set(i64::try_from(*value).unwrap_or(i64::MAX));
            register(Box::new(gauge));
        }
        TextEncoder::new().encode_to_string(&registry.gather()).unwrap_or_default()
    }
}

impl<S: Shard> Node<S> {
    /// Returns this node's metrics in the text format of Prometheus. Needs the feature `metrics`. With axum, use
    /// `http::metrics`.
    pub fn metrics(&self) -> String {
        let server = &self.shared.server;
        let regions = server.regions();
        let queued = || regions.iter().map(|region| region.queue.len());
        let reloading = regions.iter().filter(|region| !region.has_state()).count();
        let mut gauges = vec![
            ("reloading_regions", "Owned regions that wait for a reload.", reloading),
            ("queued_writes", "Running and waiting writes of all regions.", queued().sum()),
            (
                "longest_queue",
                "Running and waiting writes of the busiest region.",
                queued().max().unwrap_or(0),
            ),
        ];
        if let Some(pool) = server.store.pool_status() {
            gauges.extend([
                ("pool_max_connections", "Size limit of the store's pool.", pool.max_connections),
                ("pool_connections", "Open connections of the pool.", pool.connections),
                ("pool_idle_connections", "Open connections that are not in use.", pool.idle_connections),
                ("pool_waiting", "Calls that wait for a connection.", pool.waiting),
            ]);
        }
        server.metrics.render(regions.len(), &gauges)
    }
}
