//! Tracks whether the console is in use. Expensive data is only kept current while it is.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// Time after the last request at which the console counts as idle.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Records the time of the last request. Clones share the same state.
#[derive(Clone, Default)]
pub struct ActivityTracker(watch::Sender<Option<Instant>>);

impl ActivityTracker {
    /// Records that a request has just arrived.
    pub fn record_request(&self) {
        self.0.send_replace(Some(Instant::now()));
    }

    /// Returns whether a request arrived within the last `IDLE_TIMEOUT`.
    pub fn is_active(&self) -> bool {
        is_recent(&self.0.borrow())
    }

    /// Waits until the console is in use.
    pub async fn wait_until_active(&self) {
        let _ = self.0.subscribe().wait_for(is_recent).await;
    }
}

fn is_recent(at: &Option<Instant>) -> bool {
    at.is_some_and(|at| at.elapsed() < IDLE_TIMEOUT)
}
