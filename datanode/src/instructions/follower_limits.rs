//! Limits the background work of followers, and lets regions without a writer go first.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, timeout_at};

use crate::instructions::region_work::WorkLimiter;

/// Number of followers that load at once.
const CONCURRENT_LOADS: usize = 4;

/// Number of concurrent `follow` calls, and the number of additional ones that may keep running once they are
/// slow. At 20 ms a call and one call a second, the first number suffices for 3,200 followers.
const FOLLOW_CONCURRENCY: (usize, usize) = (64, 256);

/// Time for which an open for writing delays the loads of followers. A hung open must not block them forever.
const WRITER_PRIORITY: Duration = Duration::from_secs(30);

/// The concurrency limits of followers.
pub(crate) struct FollowerLimits {
    pub(crate) follows: WorkLimiter,
    loads: Semaphore,
    opens: Arc<watch::Sender<WriterOpens>>,
}

/// The queued and running opens for writing.
#[derive(Default)]
struct WriterOpens {
    count: usize,
    /// Time at which the newest open was queued.
    newest: Option<Instant>,
}

/// Delays the loads of followers until it is dropped.
pub(crate) struct WriterPriority(Arc<watch::Sender<WriterOpens>>);

impl Default for FollowerLimits {
    fn default() -> FollowerLimits {
        FollowerLimits {
            follows: WorkLimiter::new(FOLLOW_CONCURRENCY.0, FOLLOW_CONCURRENCY.1),
            loads: Semaphore::new(CONCURRENT_LOADS),
            opens: Arc::default(),
        }
    }
}

impl FollowerLimits {
    /// Registers an open for writing.
    pub(crate) fn prioritize_writer(&self) -> WriterPriority {
        self.opens.send_modify(|opens| (opens.count, opens.newest) = (opens.count + 1, Some(Instant::now())));
        WriterPriority(Arc::clone(&self.opens))
    }

    /// Waits until a follower may load. Hold the result during the load.
    pub(crate) async fn admit_load(&self) -> Option<SemaphorePermit<'_>> {
        // Acquiring cannot fail, because the semaphore is never closed.
        let permit = self.loads.acquire().await.ok();
        let mut opens = self.opens.subscribe();
        let newest = opens.borrow().newest;
        if let Some(newest) = newest {
            let _ = timeout_at(newest + WRITER_PRIORITY, opens.wait_for(|opens| opens.count == 0)).await;
        }
        permit
    }
}

impl Drop for WriterPriority {
    fn drop(&mut self) {
        self.0.send_modify(|opens| opens.count -= 1);
    }
}
