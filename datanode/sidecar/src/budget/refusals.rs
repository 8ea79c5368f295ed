//! [`Refusals`]: counts what each limit has refused or ended, and logs that at a limited rate.

use parking_lot::Mutex;
use std::time::Duration;

use tokio::time::Instant;

/// Minimum time between two log lines about one limit.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The reason for which a request is refused, or a client is ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Limit {
    /// The slots of requests.
    Requests,
    /// The slots of streams.
    Streams,
    /// The budget of bytes.
    Memory,
    /// The descriptors for accepted connections.
    Connections,
    /// The time for a request's head.
    Head,
    /// A client that blocks the application.
    Application,
}

const LABELS: [&str; 6] = ["requests", "streams", "memory", "connections", "head", "application"];

#[derive(Clone, Copy, Default)]
struct Count {
    total: u64,
    logged: u64,
    logged_at: Option<Instant>,
    cause: &'static str,
}

/// The number of refusals for each [`Limit`].
#[derive(Default)]
pub struct Refusals(Mutex<[Count; LABELS.len()]>);

impl Refusals {
    /// Counts a refusal. The next log line names its cause.
    pub fn count(&self, limit: Limit, cause: &'static str) {
        let count = &mut self.0.lock()[limit as usize];
        (count.total, count.cause) = (count.total + 1, cause);
    }

    /// Returns the label and the total of each limit.
    pub fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        LABELS.into_iter().zip(self.0.lock().map(|count| count.total))
    }

    pub(super) fn log(&self) {
        for (limit, count) in LABELS.into_iter().zip(&mut *self.0.lock()) {
            if count.total > count.logged && count.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                tracing::warn!(
                    limit,
                    count = count.total - count.logged,
                    "refused or ended clients: {}",
                    count.cause
                );
                (count.logged, count.logged_at) = (count.total, Some(Instant::now()));
            }
        }
    }
}
