//! Pings the application, and decides whether it hangs.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use datanode::internal::CallError;
use futures_util::StreamExt as _;
use futures_util::future::{Fuse, FusedFuture as _, FutureExt as _};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};

use crate::regions::Host;

const PING_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between pings until the first response.
const START_POLL: Duration = Duration::from_millis(20);

/// Time without a first response after which the log says what the sidecar waits for.
const START_NOTICE: Duration = Duration::from_secs(5);

/// The evidence that the application runs. A server with one thread answers no ping while it handles a request.
#[derive(Default)]
pub(crate) struct Liveness {
    /// Whether a response or a chunk has passed since the last check.
    has_progressed: AtomicBool,
    busy_calls: AtomicUsize,
    /// Whether the sidecar has given up on a call since the last answered ping. Its handler may still run.
    may_be_busy: AtomicBool,
}

/// Excuses the application's silence until it is dropped.
pub(crate) struct Busy {
    liveness: Arc<Liveness>,
    is_answered: bool,
}

impl Busy {
    /// Ends the call after its whole response.
    pub fn answered(mut self) {
        self.is_answered = true;
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.liveness.busy_calls.fetch_sub(1, Ordering::Relaxed);
        self.liveness.may_be_busy.fetch_or(!self.is_answered, Ordering::Relaxed);
    }
}

impl Liveness {
    pub fn record_progress(&self) {
        self.has_progressed.store(true, Ordering::Relaxed);
    }

    pub fn begin_call(self: &Arc<Self>) -> Busy {
        self.busy_calls.fetch_add(1, Ordering::Relaxed);
        Busy { liveness: Arc::clone(self), is_answered: false }
    }

    /// Resolves after a silence of `hang_timeout`. While the application is busy and not paused, the first `call_timeout`
    /// of a silence does not count. Counts intervals and not time, so that a pause of this process does not count either.
    async fn hangs(
        &self,
        (hang_timeout, call_timeout): (Duration, Duration),
        is_paused: impl Fn() -> bool,
        ping: impl AsyncFn() -> bool,
    ) {
        let mut ticks = interval(PING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut answer, mut silence, mut unexcused) =
            (pin!(Fuse::terminated()), Duration::ZERO, Duration::ZERO);
        while unexcused < hang_timeout {
            tokio::select! {
                biased;
                is_answered = &mut answer => {
                    if is_answered {
                        self.may_be_busy.store(false, Ordering::Relaxed);
                        self.record_progress();
                    }
                    continue;
                }
                _ = ticks.tick() => {}
            }
            if self.has_progressed.swap(false, Ordering::Relaxed) {
                (silence, unexcused) = (Duration::ZERO, Duration::ZERO);
            } else {
                silence += PING_INTERVAL;
                let is_busy =
                    self.busy_calls.load(Ordering::Relaxed) > 0 || self.may_be_busy.load(Ordering::Relaxed);
                if !is_busy || silence > call_timeout || is_paused() {
                    unexcused += PING_INTERVAL;
                }
            }
            if answer.is_terminated() {
                answer.set(ping().fuse());
            }
        }
    }
}

impl Host {
    async fn ping(&self) -> Result<(), String> {
        // Some servers that know nothing of hooks drop the connection of a POST.
        let json = self.config.has_hooks.then(|| Bytes::from_static(b"{}"));
        match self.app.call("/metasrv/v1/ping", json).await {
            Ok(response) => {
                // A server logs an error if its client leaves early. The body may be endless.
                let read = response.into_body().into_data_stream().for_each(|_| std::future::ready(()));
                let _ = timeout(START_POLL, read).await;
                Ok(())
            }
            Err(CallError::Reset(_)) => Ok(()),
            Err(CallError::NotSent(_)) => Err(format!(
                "it does not listen on {}. It must serve HTTP on 127.0.0.1, at the port in the variable PORT. For a \
                 fixed port, pass --app-port",
                self.app.addr
            )),
            Err(CallError::Broken(why)) => Err(match self.app.is_http2 {
                true => format!("its port {} does not speak HTTP/2: {why}. Omit --app-http2", self.app.addr),
                false => format!(
                    "its port {} does not speak HTTP/1: {why}. For gRPC, pass --app-http2. If it accepts only GET, pass \
                     --no-hooks",
                    self.app.addr
                ),
            }),
        }
    }

    /// Waits for the application's first response. The error says why there was none in time.
    pub async fn first_response(&self) -> Result<(), String> {
        let (began, limit, mut notice) = (Instant::now(), self.config.start_timeout, Some(START_NOTICE));
        loop {
            let why = match timeout_at(began + limit + PING_INTERVAL, self.ping()).await {
                Ok(Ok(())) => {
                    self.has_responded.send_replace(true);
                    return Ok(());
                }
                Ok(Err(why)) => why,
                Err(_) => format!(
                    "it accepts connections on {}, but does not respond to /metasrv/v1/ping",
                    self.app.addr
                ),
            };
            if began.elapsed() >= limit {
                return Err(format!("did not start within {limit:?} (--start-timeout): {why}"));
            }
            if notice.take_if(|after| began.elapsed() >= *after).is_some() {
                tracing::warn!("waiting for the application: {why}");
            }
            sleep(START_POLL).await;
        }
    }

    /// Resolves when the application has responded once, and then hangs.
    pub async fn hangs(&self) {
        // The sender is a field of `self`.
        let _ = self.has_responded.subscribe().wait_for(|has_responded| *has_responded).await;
        let limits = (self.config.hang_timeout, self.config.call_timeout);
        self.app.liveness.hangs(limits, || self.child.is_paused(), async || self.ping().await.is_ok()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which an application counts as hung. It answers pings for `answers` seconds, and a request
    /// is in progress for `busy` seconds.
    async fn hung_at(answers: u64, busy: Option<u64>, is_paused: bool) -> u64 {
        let (liveness, began) = (Arc::<Liveness>::default(), Instant::now());
        if let Some((seconds, call)) = busy.map(|seconds| (seconds, liveness.begin_call())) {
            tokio::spawn(sleep(Duration::from_secs(seconds)).map(|()| drop(call)));
        }
        let limits = (Duration::from_secs(5), Duration::from_secs(30));
        liveness.hangs(limits, || is_paused, async || began.elapsed().as_secs() < answers).await;
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_excuses_silence_up_to_its_limit() {
        assert_eq!(hung_at(10, None, false).await, 15);
        assert_eq!(hung_at(10, Some(2), false).await, 15, "a ping was answered after the request");
        assert_eq!(hung_at(10, Some(1_000), false).await, 45);
        assert_eq!(hung_at(10, Some(12), false).await, 45, "the sidecar has given up, but the handler runs");
        assert_eq!(hung_at(10, Some(1_000), true).await, 15);
    }
}
