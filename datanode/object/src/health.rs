//! Tracks whether the bucket works, and how long a request takes.

use parking_lot::Mutex;
use std::time::Duration;

use tokio::time::Instant;

/// Requests must fail for this long, with no success, before that counts as an outage.
const OUTAGE_AFTER: Duration = Duration::from_secs(2);

/// Reads and writes are tracked separately, because a full or read-only bucket still answers reads.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Access {
    Read,
    Write,
}

#[derive(Default, Debug)]
pub(crate) struct Health(Mutex<State>);

#[derive(Default, Debug)]
struct State {
    /// For each kind of [`Access`]: the first failure since the last success, and the latest message.
    failures: [Option<(Instant, String)>; 2],
    last_success: Option<Instant>,
    latency: Option<Duration>,
    /// The latest start of a commit that succeeded.
    last_commit: Option<Instant>,
}

impl Health {
    /// Notes an answer. `latency` is given for small requests only.
    pub fn succeeded(&self, access: Access, latency: Option<Duration>) {
        let mut state = self.0.lock();
        state.failures[access as usize] = None;
        state.last_success = Some(Instant::now());
        // The estimate falls quickly and rises slowly: it should show the distance to the bucket, not a queue on this machine.
        state.latency = match (state.latency, latency) {
            (Some(old), Some(new)) if new < old => Some((old * 3 + new) / 4),
            (Some(old), Some(new)) => Some((old * 15 + new.min(old * 8 + Duration::from_millis(10))) / 16),
            (old, new) => old.or(new),
        };
    }

    pub fn failed(&self, access: Access, message: String) {
        let failure = &mut self.0.lock().failures[access as usize];
        *failure = Some((failure.as_ref().map_or_else(Instant::now, |(since, _)| *since), message));
    }

    /// Notes that a commit which began at `began` is durable.
    pub fn committed(&self, began: Instant) {
        let mut state = self.0.lock();
        state.last_commit = state.last_commit.max(Some(began));
    }

    /// Returns the time since the latest successful commit began.
    pub fn last_commit_age(&self) -> Option<Duration> {
        self.0.lock().last_commit.map(|began| began.elapsed())
    }

    /// The latest failure that no success has followed.
    pub fn failure(&self) -> Option<String> {
        self.0.lock().failures.iter().flatten().next().map(|(_, message)| message.clone())
    }

    /// Returns the message of the last write, if the bucket has refused it for lack of space.
    pub fn full(&self) -> Option<String> {
        let failure = self.0.lock().failures[Access::Write as usize].clone();
        failure.map(|(_, message)| message).filter(|message| crate::diagnosis::is_full(message))
    }

    /// Returns whether the bucket has ever answered a request.
    pub fn has_answered(&self) -> bool {
        self.0.lock().last_success.is_some()
    }

    /// Describes the current outage, if there is one.
    pub fn outage(&self) -> Option<String> {
        let state = self.0.lock();
        let (since, message) = state.failures.iter().flatten().min_by_key(|(since, _)| *since)?;
        let length = since.elapsed();
        (length >= OUTAGE_AFTER)
            .then(|| format!("requests to the bucket have failed for {} s: {message}", length.as_secs()))
    }

    pub fn is_quiet_for(&self, length: Duration) -> bool {
        self.0.lock().last_success.is_none_or(|at| at.elapsed() >= length)
    }

    /// The typical time of a small request.
    pub fn latency(&self) -> Duration {
        self.0.lock().latency.unwrap_or_default()
    }
}
