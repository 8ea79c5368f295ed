//! Lets tests on Tokio's paused clock use a real store.

/// Awaits a request to a real server. For implementers of [`Store`](super::Store).
///
/// Tokio's paused clock jumps to the next timer whenever all tasks wait, so every request would time out at
/// once. With the feature `testing` and a paused clock, this function lets virtual time pass five times
/// slower than real time until `request` ends. Otherwise it only awaits `request`.
pub fn wait_for_io<T>(request: impl Future<Output = T>) -> impl Future<Output = T> {
    // Without the box, each nested call would multiply the size of the future.
    #[cfg(feature = "testing")]
    let request = paused::slow_clock_during(Box::pin(request));
    request
}

#[cfg(feature = "testing")]
mod paused {
    use std::convert::Infallible;
    use std::time::Duration;

    use tokio::runtime::{Handle, RuntimeFlavor};
    use tokio::time::Instant;

    /// Real time for which Tokio's paused clock is held between two steps while a request is pending.
    const HOLD: Duration = Duration::from_millis(50);
    /// Virtual time by which the clock advances after each [`HOLD`]. Timers must still fire, because the
    /// request may wait for a lock that a timer releases.
    const STEP: Duration = Duration::from_millis(10);

    pub(super) async fn slow_clock_during<T>(request: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            output = request => output,
            never = slow_down_clock(), if is_clock_paused() => match never {},
        }
    }

    /// Guesses whether Tokio's clock is paused, because Tokio has no API for that. A false positive only
    /// costs a thread for the duration of the request.
    fn is_clock_paused() -> bool {
        Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
            && Instant::now().elapsed().is_zero()
    }

    async fn slow_down_clock() -> Infallible {
        loop {
            // Tokio does not advance the clock while a blocking task runs. Dropping the sender ends that
            // task.
            let (_sender, receiver) = std::sync::mpsc::sync_channel::<()>(0);
            let _ = tokio::task::spawn_blocking(move || receiver.recv_timeout(HOLD)).await;
            tokio::time::sleep(STEP).await;
        }
    }
}
