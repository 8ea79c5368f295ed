//! Pings the application, and decides whether it hangs.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Bytes;
use datanode::internal::budget::{Account, Limit, STALL};
use datanode::internal::{CallError, lock};
use futures_util::StreamExt as _;
use futures_util::future::{Fuse, FusedFuture as _, FutureExt as _};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};

use crate::regions::Host;
use crate::{Config, Rule};

const PING_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between pings until the first response.
const START_POLL: Duration = Duration::from_millis(20);

/// Time without a first response after which the log says what the sidecar waits for.
const START_NOTICE: Duration = Duration::from_secs(5);

/// Time without a response after which stalled clients are ended, if other calls wait for the application.
const BLOCKED: Duration = Duration::from_secs(2);

/// The rules by which an application hangs.
#[derive(Clone, Copy)]
struct Limits {
    /// Zero means never.
    hang_timeout: Duration,
    call_timeout: Duration,
    /// Whether work calls may wait for the application at any time.
    has_work: bool,
    ends_stalled_clients: bool,
}

/// The evidence that the application runs. A server with one thread answers no ping while it handles a request.
#[derive(Default)]
pub(crate) struct Liveness {
    /// Whether a response or a chunk has passed since the last check.
    has_progressed: AtomicBool,
    /// The same without the chunks of uploads, which a client can trickle into a server that it blocks.
    has_responded: AtomicBool,
    busy_calls: AtomicUsize,
    /// Whether the sidecar has given up on a call since the last answered ping. Its handler may still run.
    may_be_busy: AtomicBool,
    /// The clients for which the application may wait, by the numbers of their [`Watch`].
    clients: Mutex<HashMap<usize, Arc<Account>>>,
    watches: AtomicUsize,
}

/// Marks a client whose body or stream passes to or from the application, until it is dropped.
pub(crate) struct Watch(Arc<Liveness>, usize);

impl Drop for Watch {
    fn drop(&mut self) {
        lock(&self.0.clients).remove(&self.1);
    }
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
        self.has_responded.store(true, Ordering::Relaxed);
        self.record_upload();
    }

    pub fn record_upload(&self) {
        self.has_progressed.store(true, Ordering::Relaxed);
    }

    pub fn begin_call(self: &Arc<Self>) -> Busy {
        self.busy_calls.fetch_add(1, Ordering::Relaxed);
        Busy { liveness: Arc::clone(self), is_answered: false }
    }

    pub fn watch(self: &Arc<Self>, client: &Arc<Account>) -> Watch {
        let number = self.watches.fetch_add(1, Ordering::Relaxed);
        lock(&self.clients).insert(number, Arc::clone(client));
        Watch(Arc::clone(self), number)
    }

    /// Returns the clients that have let their exchange with the application wait for at least this time.
    fn waiting_clients(&self, time: Duration) -> Vec<Arc<Account>> {
        lock(&self.clients)
            .values()
            .filter(|it| it.waits_for().is_some_and(|it| it >= time))
            .cloned()
            .collect()
    }

    /// Ends the clients that may be the cause of a silence, and returns whether there was any. Unless the application
    /// `is_doomed`, they stay while they delay no other call.
    fn end_stalled_clients(&self, is_doomed: bool, has_work: bool) -> bool {
        let clients = self.waiting_clients(if is_doomed { Duration::ZERO } else { STALL });
        let must_end = is_doomed || has_work || self.busy_calls.load(Ordering::Relaxed) > clients.len();
        clients.iter().filter(|_| must_end).map(|client| client.end(Limit::Application)).count() > 0
    }

    /// Resolves after a silence of `hang_timeout`. While the application is busy and not paused, the first `call_timeout`
    /// of a silence does not count. Counts intervals and not time, so that a pause of this process does not count either.
    /// The silence begins again, once, after stalled clients were ended.
    async fn hangs(
        &self,
        Limits { hang_timeout, call_timeout, has_work, ends_stalled_clients }: Limits,
        is_paused: impl Fn() -> bool,
        ping: impl AsyncFn() -> bool,
    ) {
        let mut ticks = interval(PING_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut answer, mut silence, mut unexcused) =
            (pin!(Fuse::terminated()), Duration::ZERO, Duration::ZERO);
        let (mut may_restart, mut unanswered) = (true, Duration::ZERO);
        loop {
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
                (silence, unexcused, may_restart) = (Duration::ZERO, Duration::ZERO, true);
            } else {
                silence += PING_INTERVAL;
                let is_busy =
                    self.busy_calls.load(Ordering::Relaxed) > 0 || self.may_be_busy.load(Ordering::Relaxed);
                if !is_busy || silence > call_timeout || is_paused() {
                    unexcused += PING_INTERVAL;
                }
            }
            let has_responded = self.has_responded.swap(false, Ordering::Relaxed);
            unanswered = if has_responded { Duration::ZERO } else { unanswered + PING_INTERVAL };
            let is_doomed = !hang_timeout.is_zero() && unexcused >= hang_timeout;
            let may_be_blocked = ends_stalled_clients && (is_doomed || unanswered >= BLOCKED) && !is_paused();
            if may_be_blocked
                && self.end_stalled_clients(is_doomed, has_work)
                && std::mem::take(&mut may_restart)
            {
                (silence, unexcused) = (Duration::ZERO, Duration::ZERO);
            } else if is_doomed {
                return;
            }
            // Without a time limit, a ping only shows whether a stalled client blocks the application.
            if hang_timeout.is_zero() && self.waiting_clients(STALL).is_empty() {
                self.record_progress();
            } else if answer.is_terminated() {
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
        let Config { hang_timeout, call_timeout, has_work, .. } = self.config;
        let ends_stalled_clients = self.config.has(Rule::StalledClientsEndFirst);
        let limits = Limits { hang_timeout, call_timeout, has_work, ends_stalled_clients };
        self.app.liveness.hangs(limits, || self.child.is_paused(), async || self.ping().await.is_ok()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        hang_timeout: Duration::from_secs(5),
        call_timeout: Duration::from_secs(30),
        has_work: false,
        ends_stalled_clients: true,
    };

    /// Returns the second at which an application counts as hung. It answers pings for `answers` seconds, and a request
    /// is in progress for `busy` seconds.
    async fn hung_at(answers: u64, busy: Option<u64>, is_paused: bool) -> u64 {
        let (liveness, began) = (Arc::<Liveness>::default(), Instant::now());
        if let Some((seconds, call)) = busy.map(|seconds| (seconds, liveness.begin_call())) {
            tokio::spawn(sleep(Duration::from_secs(seconds)).map(|()| drop(call)));
        }
        liveness.hangs(LIMITS, || is_paused, async || began.elapsed().as_secs() < answers).await;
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
