//! Pings the application, and decides whether it hangs.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::uri::PathAndQuery;
use datanode::internal::CallError;
use futures_util::StreamExt as _;
use futures_util::future::{Fuse, FusedFuture as _, FutureExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};

use crate::budget::{Account, Limit, STALL};
use crate::regions::Host;
use crate::{Config, Rule};

const PING_PATH: &str = "/metasrv/v1/ping";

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
    /// Whether the application counts as busy without a call.
    may_compute: bool,
    /// Whether the results of pings count even without a `hang_timeout`.
    checks_health: bool,
    ends_stalled_clients: bool,
}

/// The reason why a ping has failed.
struct PingFailure {
    why: String,
    /// Whether the application has responded, and so does not hang.
    has_responded: bool,
}

/// Parses the value of `--ping-path`.
///
/// # Errors
/// The text is no absolute path.
pub fn parse_ping_path(text: &str) -> Result<PathAndQuery, String> {
    let path = text.parse::<PathAndQuery>().ok().filter(|it| text.starts_with('/') && it.as_str() == text);
    path.ok_or_else(|| "must be a path, such as /healthz".to_owned())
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
        self.0.clients.lock().remove(&self.1);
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
        self.clients.lock().insert(number, Arc::clone(client));
        Watch(Arc::clone(self), number)
    }

    /// Returns the clients that have let their exchange with the application wait for at least this time.
    fn waiting_clients(&self, time: Duration) -> Vec<Arc<Account>> {
        self.clients
            .lock()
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
        Limits { hang_timeout, call_timeout, has_work, may_compute, checks_health, ends_stalled_clients }: Limits,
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
                let is_busy = may_compute
                    || self.busy_calls.load(Ordering::Relaxed) > 0
                    || self.may_be_busy.load(Ordering::Relaxed);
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
            if hang_timeout.is_zero() && !checks_health && self.waiting_clients(STALL).is_empty() {
                self.record_progress();
            } else if answer.is_terminated() {
                answer.set(ping().fuse());
            }
        }
    }
}

impl Host {
    /// Sends one ping. The result of a health check also counts as that of a call.
    async fn ping(&self) -> Result<(), PingFailure> {
        let began = Instant::now();
        let result = self.send_ping().await;
        if let Some(keeper) = self.keeper().filter(|_| self.config.ping_path.is_some()) {
            // Only `work` shows that a worker works.
            keeper.record_check(
                began,
                result.as_ref().err().map(|it| it.why.as_str()),
                !self.config.has_work,
            );
        }
        result
    }

    async fn send_ping(&self) -> Result<(), PingFailure> {
        let (addr, checked) = (self.app.addr, self.config.ping_path.as_ref());
        let response = match checked {
            Some(path) => self.app.get(path.clone()).await,
            // Some servers that know nothing of hooks drop the connection of a POST.
            None => self.app.call(PING_PATH, self.config.has_hooks.then(|| Bytes::from_static(b"{}"))).await,
        };
        let (why, has_responded) = match (response, checked) {
            (Ok(response), _) => {
                let status = response.status();
                // A server logs an error if its client leaves early. The body may be endless.
                let read = response.into_body().into_data_stream().for_each(|_| std::future::ready(()));
                let _ = timeout(START_POLL, read).await;
                let Some(path) = checked.filter(|_| status.as_u16() >= 400) else { return Ok(()) };
                (format!("{path} returns status {status} (--ping-path)"), true)
            }
            (Err(CallError::Reset(..)), None) => return Ok(()),
            (Err(CallError::Reset(why, _)), Some(path)) => {
                (format!("{path} was reset: {why} (--ping-path)"), true)
            }
            (Err(CallError::NotSent(_)), _) => (
                format!(
                    "it does not listen on {addr}. It must serve HTTP on 127.0.0.1, at the port in the variable PORT. \
                     For a fixed port, pass --app-port"
                ),
                false,
            ),
            (Err(CallError::Broken(why)), _) if self.app.is_http2 => {
                (format!("its port {addr} does not speak HTTP/2: {why}. Omit --app-http2"), false)
            }
            (Err(CallError::Broken(why)), _) => (
                format!(
                    "its port {addr} does not speak HTTP/1: {why}. For gRPC, pass --app-http2. If it accepts only GET, \
                     pass --no-hooks"
                ),
                false,
            ),
        };
        Err(PingFailure { why, has_responded })
    }

    /// Waits for the application's first good response. The error says why there was none in time.
    pub async fn first_response(&self) -> Result<(), String> {
        let (began, limit, mut notice) = (Instant::now(), self.config.start_timeout, Some(START_NOTICE));
        loop {
            let (why, pause) = match timeout_at(began + limit + PING_INTERVAL, self.ping()).await {
                Ok(Ok(())) => {
                    self.has_responded.send_replace(true);
                    return Ok(());
                }
                // A health check may be expensive.
                Ok(Err(failure)) => {
                    (failure.why, if failure.has_responded { PING_INTERVAL } else { START_POLL })
                }
                Err(_) => {
                    let path = self.config.ping_path.as_ref().map_or(PING_PATH, PathAndQuery::as_str);
                    (
                        format!(
                            "it accepts connections on {}, but does not respond to {path}",
                            self.app.addr
                        ),
                        START_POLL,
                    )
                }
            };
            if began.elapsed() >= limit {
                return Err(format!("did not start within {limit:?} (--start-timeout): {why}"));
            }
            if notice.take_if(|after| began.elapsed() >= *after).is_some() {
                tracing::warn!(
                    "the application may still be starting, and the sidecar waits up to {limit:?} (--start-timeout). \
                     So far, {why}"
                );
            }
            sleep(pause).await;
        }
    }

    /// Resolves when the application has responded since its latest start, and then hangs.
    pub async fn hangs(&self) {
        let mut has_responded = self.has_responded.subscribe();
        loop {
            // The sender is a field of `self`.
            let _ = has_responded.wait_for(|it| *it).await;
            tokio::select! {
                biased;
                _ = has_responded.wait_for(|it| !*it) => {}
                () = self.stops_responding() => return,
            }
        }
    }

    async fn stops_responding(&self) {
        let Config { hang_timeout, call_timeout, has_work, may_compute, .. } = self.config;
        let (checks_health, ends_stalled_clients) =
            (self.config.ping_path.is_some(), self.config.has(Rule::StalledClientsEndFirst));
        let limits =
            Limits { hang_timeout, call_timeout, has_work, may_compute, checks_health, ends_stalled_clients };
        let responds = async || self.ping().await.err().is_none_or(|failure| failure.has_responded);
        self.app.liveness.hangs(limits, || self.child.is_paused(), responds).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        hang_timeout: Duration::from_secs(5),
        call_timeout: Duration::from_secs(30),
        has_work: false,
        may_compute: false,
        checks_health: false,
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
    async fn a_server_may_compute_without_a_request_unless_it_is_paused() {
        for (is_paused, expected) in [(false, 45), (true, 15)] {
            let (limits, began) = (Limits { may_compute: true, ..LIMITS }, Instant::now());
            Liveness::default().hangs(limits, || is_paused, async || began.elapsed().as_secs() < 10).await;
            assert_eq!(began.elapsed().as_secs(), expected);
        }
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
