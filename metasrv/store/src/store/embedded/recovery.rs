//! The background task that recovers the embedded store after a disk failure or a full disk, and reports the
//! problem meanwhile.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::metrics::Metrics;
use metasrv_core::backoff::Backoff;
use metasrv_core::time::Clock;

use super::EmbeddedStore;
use crate::store::StoreError;

/// Backoff between recovery attempts. Each attempt reads the whole file and performs a test write.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// Time that the store must stay healthy before the recovery backoff is reset.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// Time after which recovery of an unreadable store is abandoned. The process must then restart, because the
/// file may have been replaced.
///
/// Until then, heartbeats are answered from memory and regions keep their writers, so the timeout can be long
/// enough for a volume to come back.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Recovers the store in `dir` whenever it fails. While writes are rejected, reports the cause in the
/// `store_failed` condition and in metrics.
///
/// Returns the error once the store has been unreadable for [`UNREADABLE_TIMEOUT`].
pub async fn run_recovery(
    store: Arc<EmbeddedStore>,
    dir: &Path,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
) -> StoreError {
    let (mut told, subject) = (store.subscribe_failure(), dir.display().to_string());
    let (mut pause, mut recovered) = (BACKOFF.delay(0), None);
    loop {
        // The wait cannot fail, because `store` owns the sender.
        let _ = told.wait_for(Option::is_some).await.map(drop);
        let mut readable = clock.now();
        if recovered.is_none_or(|recovered| readable.since(recovered) > BACKOFF_RESET_AFTER) {
            pause = BACKOFF.delay(0);
        }
        loop {
            let Some(trouble) = told.borrow_and_update().clone() else { break };
            let now = clock.now();
            metrics.store_out_of_space.set(i64::from(trouble.error == StoreError::OutOfSpace));
            metrics.found.raise(Kind::StoreFailed, &subject, &describe_disk_error(&trouble.error), now);
            if trouble.readable {
                readable = now;
            } else if now.since(readable) >= UNREADABLE_TIMEOUT {
                return trouble.error;
            }
            tokio::time::sleep(pause).await;
            pause = BACKOFF.after(pause);
            // A failed recovery also shows up in the watch channel, which the next iteration reads.
            let _ = store.recover().await;
        }
        recovered = Some(clock.now());
        metrics.store_out_of_space.set(0);
        metrics.found.clear(Kind::StoreFailed, &subject);
    }
}

/// Returns a description of a disk error for operators.
pub fn describe_disk_error(error: &StoreError) -> String {
    match error {
        StoreError::OutOfSpace => "no space is left on the disk of the embedded store".to_owned(),
        error => error.to_string(),
    }
}
