//! Limits the time for which loading followers keep a new process from being ready.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use datanode::HeartbeatTask;

/// Interval between checks whether the process has shown that it can serve.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Whether `--warm-up-limit` has passed. By default, it never does.
#[derive(Default)]
pub struct WarmUpLimit(AtomicBool);

impl WarmUpLimit {
    /// Starts the limit once the process has shown that it can serve, so that the limit cannot hide a wrong setting.
    pub fn start(task: Arc<HeartbeatTask>, limit: Duration) -> Arc<WarmUpLimit> {
        let state = Arc::new(WarmUpLimit(AtomicBool::new(limit.is_zero())));
        let shared = Arc::clone(&state);
        tokio::spawn(async move {
            while task.keeper().readiness_obstacle().is_some() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            if !task.warmed_up(limit).await && !limit.is_zero() {
                tracing::warn!(
                    ?limit,
                    "--warm-up-limit has passed: reporting ready, although followers may still be loading"
                );
            }
            shared.0.store(true, Ordering::Relaxed);
        });
        state
    }

    /// Returns whether the limit has passed.
    pub fn is_over(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
