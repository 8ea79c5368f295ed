//! Waiting on conditions. A test never sleeps and hopes: it names what it waits for, and until when.

use std::fmt::Display;
use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_core::time::{BootTime, Clock as _};

use crate::metactl;

/// Time between two looks at a condition.
const POLL: Duration = Duration::from_millis(20);

/// Longest time between two looks at a condition that starts `metactl`.
const SLOWEST_POLL: Duration = Duration::from_millis(200);

/// The present instant of the clock that all processes of this machine share.
pub fn now() -> BootTime {
    SystemClock.now()
}

/// Looks at a condition until it holds, and returns what it yields. Panics at the deadline with what was waited for
/// and with the last reason why it did not hold.
pub async fn eventually<T, E: Display>(
    limit: Duration,
    what: &str,
    condition: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    poll(limit, what, condition).await.unwrap_or_else(|why| panic!("{why}"))
}

/// Looks at something for a while and panics as soon as it does not hold: for what must not happen.
pub async fn throughout<E: Display>(
    period: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> Result<(), E>,
) {
    let started = now();
    while now().since(started) < period {
        if let Err(why) = condition().await {
            panic!("after {:.1?} this no longer held: {what}; because: {why}", now().since(started));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// A future that must end within a limit.
pub async fn within<T>(limit: Duration, what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(limit, future).await {
        Ok(value) => value,
        Err(_) => panic!("waited {limit:?} for this: {what}"),
    }
}

/// Time limit of [`reach`].
pub const PATIENCE: Duration = Duration::from_secs(90);

/// Like [`eventually`] with the limit [`PATIENCE`], but returns an error instead of panicking.
///
/// # Errors
/// The condition did not hold in time. The message has `what`, and the condition's last error.
pub async fn reach<T>(what: &str, condition: impl AsyncFnMut() -> Result<T, String>) -> Result<T, String> {
    poll(PATIENCE, what, condition).await
}

async fn poll<T, E: Display>(
    limit: Duration,
    what: &str,
    mut condition: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, String> {
    let started = now();
    loop {
        let runs = metactl::runs();
        let why = match tokio::time::timeout(limit, condition()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(why)) => why.to_string(),
            Err(_) => "looking at the condition took too long".to_owned(),
        };
        let waited = now().since(started);
        if waited >= limit {
            return Err(format!("waited {waited:.1?} for this: {what}; still: {why}"));
        }
        // A debug build of `metactl` is costly to start, so such a wait backs off, and ends at most a fifth later. A release build
        // keeps the short interval, because it measures times with these waits.
        let backs_off = cfg!(debug_assertions) && metactl::runs() != runs;
        tokio::time::sleep(if backs_off { (waited / 5).clamp(POLL, SLOWEST_POLL) } else { POLL }).await;
    }
}
