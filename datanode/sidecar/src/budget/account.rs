//! [`Account`]: what one connection or HTTP/2 stream holds, and since when it has waited for its client.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use axum::http::Extensions;
use datanode::internal::meter::{ConnectionMeter, ExchangeMeter, Farewell, UploadMeter};
use datanode::internal::stream::Direction;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::{Instant, timeout};

use super::{Budget, Flow, Limit, Priority, SMALL_BYTES, STALL};

/// Time limit from the first byte of an HTTP/1 head to its end.
const HEAD_TIMEOUT: Duration = Duration::from_secs(20);

/// Time limit for a connection's first byte. It exceeds the idle time of a sidecar's pool, which may keep a connection that
/// it has never used.
const SILENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The first bytes of an HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Number of successful exchanges after which a connection counts as one that its client reuses.
const REUSED: u32 = 2;

/// Idle time after which a connection may be closed for another: one that its client reuses, any other on the public
/// port, and any other on a port for sidecars.
const REUSED_IDLE: Duration = Duration::from_secs(5);
const PUBLIC_IDLE: Duration = Duration::from_millis(250);
const PEER_IDLE: Duration = Duration::from_secs(1);

/// The party for which an exchange waits. Exchanges are ended in the reverse of this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Culprit {
    /// The application, or another sidecar that may be the slow one. No newcomer ends such an exchange.
    Other,
    /// A client whose connection has had a successful request.
    Regular,
    /// Any other client.
    Newcomer,
}

#[derive(Default)]
struct State {
    /// Number of exchanges in progress.
    exchanges: usize,
    /// Number of exchanges that have ended with a status below 500.
    successes: u32,
    /// The end of the last exchange.
    idle_since: Option<Instant>,
    /// The start and the size of an unfinished head.
    head: Option<(Instant, usize)>,
    /// The bytes that are charged for the largest head, whose buffer hyper keeps.
    head_charge: usize,
    /// Number of bytes of [`PREFACE`] that have arrived, or `None` after any other.
    preface: Option<usize>,
    /// Whether another node has sent a request. Its connection carries the exchanges of many clients.
    is_peer: bool,
    /// The party behind a wait for the client, if another sidecar has forwarded the current request.
    forwarded_for: Option<Culprit>,
    /// Whether the current request may have had an effect, or a response.
    is_sent: bool,
    /// Whether the current request may pause for any time.
    may_be_quiet: bool,
    /// The time since which the client has sent too little of its request's body.
    unsent_since: Option<Instant>,
    /// The time since which the socket has taken no data, and the task that writes.
    blocked: Option<(Instant, Waker)>,
    /// The latest body in each [`Direction`].
    flows: [Weak<Flow>; 2],
    ended: Option<(Instant, Limit)>,
}

impl State {
    fn is_http2(&self) -> bool {
        self.preface == Some(PREFACE.len())
    }
}

/// The resources of an HTTP/1 connection, an HTTP/2 connection, or one of its streams.
pub struct Account {
    /// A number that no other account has.
    pub id: usize,
    budget: Arc<Budget>,
    /// The connection of a stream.
    connection: Option<Arc<Account>>,
    pub(super) is_public: bool,
    opened_at: Instant,
    bytes: AtomicUsize,
    state: Mutex<State>,
    /// Makes the task of the connection or stream end.
    end_signal: Arc<Notify>,
}

impl Account {
    /// Opens the account of an accepted connection.
    pub fn for_connection(budget: &Arc<Budget>, is_public: bool) -> Arc<Account> {
        Account::open(budget, None, is_public, Arc::default())
    }

    fn open(
        budget: &Arc<Budget>,
        connection: Option<Arc<Account>>,
        is_public: bool,
        end_signal: Arc<Notify>,
    ) -> Arc<Account> {
        let (id, opened_at) = (budget.next_id.fetch_add(1, Relaxed), Instant::now());
        let (bytes, state) = (0.into(), State { preface: Some(0), ..State::default() }.into());
        let account = Arc::new(Account {
            id,
            budget: Arc::clone(budget),
            connection,
            is_public,
            opened_at,
            bytes,
            state,
            end_signal,
        });
        budget.accounts.lock().insert(id, Arc::downgrade(&account));
        account
    }

    /// Begins an exchange on this connection. In HTTP/2, `stream` ends the exchange's task.
    pub fn begin(self: &Arc<Self>, stream: Option<Arc<Notify>>) -> Arc<Exchange> {
        let has_succeeded = {
            let state = &mut *self.state.lock();
            state.exchanges += 1;
            (state.head, state.forwarded_for, state.is_sent, state.may_be_quiet) = (None, None, false, false);
            state.successes > 0
        };
        let account = match stream {
            Some(signal) => Account::open(&self.budget, Some(Arc::clone(self)), self.is_public, signal),
            None => Arc::clone(self),
        };
        Arc::new(Exchange { account, is_newcomer: !has_succeeded, is_success: false.into() })
    }

    fn connection(&self) -> &Account {
        self.connection.as_deref().unwrap_or(self)
    }

    /// Returns the id of the connection, if this is a stream that shares it with others.
    pub fn shared_connection(&self) -> Option<usize> {
        self.connection.as_ref().map(|connection| connection.id)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Relaxed);
        self.budget.used.fetch_add(bytes, Relaxed);
    }

    pub(super) fn set_flow(&self, direction: Direction, flow: &Arc<Flow>) {
        self.state.lock().flows[direction as usize] = Arc::downgrade(flow);
    }

    fn flow(&self, direction: Direction) -> Option<Arc<Flow>> {
        self.state.lock().flows[direction as usize].upgrade()
    }

    fn unread_since(&self, direction: Direction) -> Option<Instant> {
        self.flow(direction)?.unread_since()
    }

    /// Returns the time for which an exchange has waited for its client, unless it is ended.
    pub fn waits_for(&self) -> Option<Duration> {
        let unread = self.unread_since(Direction::ToClient);
        let state = self.state.lock();
        let (unsent, blocked) = (state.unsent_since.filter(|_| !state.may_be_quiet), state.blocked.as_ref());
        let since = [unread, unsent, blocked.map(|(since, _)| *since)].into_iter().flatten().min();
        since.filter(|_| state.ended.is_none()).map(|since| since.elapsed())
    }

    /// Returns the party behind a wait for the client.
    fn client(&self) -> Culprit {
        let forwarded_for = self.state.lock().forwarded_for;
        let is_new = || self.connection().state.lock().successes == 0;
        forwarded_for.unwrap_or_else(|| if is_new() { Culprit::Newcomer } else { Culprit::Regular })
    }

    /// A newcomer gets no allowance for this process's delay, so that a crowd is ended as early as possible.
    fn stall_time(&self) -> Duration {
        if self.client() == Culprit::Newcomer { STALL } else { self.budget.stall_time() }
    }

    /// Like [`Account::waits_for`], if the client has stalled. Also returns who may have caused that.
    pub fn stalled_for(&self) -> Option<(Culprit, Duration)> {
        self.waits_for().filter(|time| *time >= self.stall_time()).map(|time| (self.client(), time))
    }

    /// Returns for whom and how long this account has held memory without progress, if it may be ended for that.
    pub(super) fn hoards_for(&self) -> Option<(Culprit, Duration)> {
        if self.bytes() == 0 || self.is_ending() {
            return None;
        }
        let (is_ended, idle_since) = {
            let state = self.state.lock();
            let is_idle = state.exchanges == 0 && state.head_charge > 0;
            (state.ended.is_some(), is_idle.then(|| state.idle_since.unwrap_or(self.opened_at)))
        };
        if is_ended {
            // h2 keeps the last chunk of a response until its connection closes. That is the last resort.
            let is_stuck = self.unread_since(Direction::ToClient).is_some();
            return (is_stuck && !self.connection().state.lock().is_peer)
                .then(|| (self.client(), Duration::ZERO));
        }
        let is_long =
            |since: Option<Instant>| since.map(|it| it.elapsed()).filter(|it| *it >= self.stall_time());
        let idle = is_long(idle_since).map(|time| (self.client(), time));
        let unread = is_long(self.unread_since(Direction::ToServer)).map(|time| (Culprit::Other, time));
        self.stalled_for().max(idle).max(unread)
    }

    /// Returns how far this account is beyond the time after which it may be ended for a new connection, in percent.
    pub(super) fn overdue_percent(&self) -> Option<u128> {
        let idle = {
            let state = self.state.lock();
            let patience = match self.is_public {
                _ if state.successes >= REUSED || state.is_peer => REUSED_IDLE,
                true => PUBLIC_IDLE,
                false => PEER_IDLE,
            };
            let is_idle = self.connection.is_none() && state.exchanges == 0 && state.ended.is_none();
            is_idle.then(|| (state.idle_since.unwrap_or(self.opened_at).elapsed(), patience))
        };
        let stalled =
            || Some((self.waits_for().filter(|_| self.client() != Culprit::Other)?, self.stall_time()));
        let (time, patience) = idle.or_else(stalled)?;
        (time.as_millis() * 100 / patience.as_millis()).checked_sub(100)
    }

    /// Returns whether the account was just ended, and is about to release what it holds.
    pub fn is_ending(&self) -> bool {
        self.state.lock().ended.is_some_and(|(at, _)| at.elapsed() < STALL)
    }

    /// Ends the connection or stream. If a stream was ended before, this ends its connection.
    pub fn end(&self, limit: Limit) {
        let mut state = self.state.lock();
        let was_ended = state.ended.replace((Instant::now(), limit)).is_some();
        let writer = state.blocked.take();
        drop(state);
        writer.into_iter().for_each(|(_, waker)| waker.wake());
        self.end_signal.notify_one();
        match &self.connection {
            Some(connection) if was_ended => connection.end(limit),
            _ if was_ended => {}
            _ => self.budget.refusals.count(limit, cause_of_end(limit)),
        }
    }

    /// Applies the time limit of a head, and charges for bodies that have stopped.
    pub(super) fn sweep(&self) {
        let is_late = {
            let state = self.state.lock();
            let is_new = self.connection.is_none() && state.exchanges == 0 && state.idle_since.is_none();
            match state.head {
                _ if state.is_http2() || state.ended.is_some() => false,
                Some((began, _)) => began.elapsed() >= HEAD_TIMEOUT,
                None => is_new && self.opened_at.elapsed() >= SILENT_TIMEOUT,
            }
        };
        if is_late {
            self.end(Limit::Head);
        }
        let flows = self.state.lock().flows.each_ref().map(Weak::upgrade);
        flows.into_iter().flatten().for_each(|flow| flow.sweep());
    }
}

impl ConnectionMeter for Account {
    fn begin_exchange(self: Arc<Self>, stream: Option<Arc<Notify>>) -> Arc<dyn ExchangeMeter> {
        self.begin(stream)
    }

    fn end_signal(&self) -> &Notify {
        &self.end_signal
    }

    fn record_read(&self, bytes: &[u8]) -> bool {
        let growth = {
            let state = &mut *self.state.lock();
            let continues = |seen: &usize| PREFACE[*seen..].iter().zip(bytes).all(|(a, b)| a == b);
            state.preface = state.preface.filter(continues).map(|seen| PREFACE.len().min(seen + bytes.len()));
            if state.exchanges > 0 || state.is_http2() || bytes.is_empty() {
                return true;
            }
            let (_, size) = state.head.get_or_insert_with(|| (Instant::now(), 0));
            // The latest bytes may be those of a body. hyper doubles its buffer.
            let known = std::mem::replace(size, *size + bytes.len());
            let growth = if known > SMALL_BYTES { (2 * known).saturating_sub(state.head_charge) } else { 0 };
            state.head_charge += growth;
            growth
        };
        self.add(growth);
        let has_room = growth == 0 || self.budget.make_room(0, Priority::Bulk);
        if !has_room {
            self.end(Limit::Memory);
        }
        has_room
    }

    fn record_write(&self, waiting: Option<&Waker>) -> bool {
        let state = &mut *self.state.lock();
        let since = state.blocked.take().map_or_else(Instant::now, |(since, _)| since);
        state.blocked = waiting.filter(|_| !state.is_http2()).map(|waker| (since, waker.clone()));
        state.ended.is_none()
    }

    fn record_close(&self) {
        let state = &mut *self.state.lock();
        (state.successes, state.is_peer, state.head) = (0, false, None);
    }

    fn farewell(&self) -> Option<Farewell> {
        let state = self.state.lock();
        let is_owed = match state.exchanges {
            0 => state.head.is_some() || !state.is_sent,
            _ => !state.is_sent,
        };
        let (_, limit) = state.ended.filter(|_| is_owed && !state.is_http2())?;
        Some(if limit == Limit::Head { Farewell::Timeout } else { Farewell::Unavailable })
    }
}

fn cause_of_end(limit: Limit) -> &'static str {
    match limit {
        Limit::Requests | Limit::Streams => "a client had stalled, and another needed its slot",
        Limit::Memory => "the memory for bodies ran short",
        Limit::Connections => "too many connections are open; raise `ulimit -n`",
        Limit::Head => "a request's head did not arrive in time",
        Limit::Application => "a client had stalled, and the application may have waited for it",
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes(), Relaxed);
        self.budget.accounts.lock().remove(&self.id);
    }
}

/// A request and its response. Their connection is not idle until this is dropped.
pub struct Exchange {
    /// The account of the HTTP/1 connection, or of the HTTP/2 stream.
    pub account: Arc<Account>,
    /// Whether no exchange has succeeded on this connection.
    pub is_newcomer: bool,
    is_success: std::sync::atomic::AtomicBool,
}

impl Exchange {
    /// Records that the request is passed on. With `may_be_quiet`, its client does not stall by sending nothing.
    pub fn record_sent(&self, may_be_quiet: bool) {
        let state = &mut *self.account.state.lock();
        (state.is_sent, state.may_be_quiet) = (true, may_be_quiet);
    }

    /// Records that the client is another sidecar, and whether that one's client is a newcomer.
    pub fn record_peer(&self, is_newcomer: bool) {
        self.account.state.lock().forwarded_for =
            Some(if is_newcomer { Culprit::Newcomer } else { Culprit::Other });
        self.account.connection().state.lock().is_peer = true;
    }

    /// Returns a charge of zero bytes.
    pub fn charge(&self) -> Charge {
        Charge { account: Arc::clone(&self.account), bytes: 0 }
    }

    /// Charges for bytes without which the exchange cannot go on. That may end stalled clients.
    pub fn require(&self, bytes: usize, priority: Priority) -> Option<Required> {
        let budget = &self.account.budget;
        let reserved = (priority == Priority::Regular).then(|| budget.reserve(bytes)).flatten();
        (reserved.is_some() || budget.make_room(bytes, priority)).then(|| self.required(bytes, reserved))
    }

    /// Waits for bytes of the reserve, after [`Exchange::require`] has failed for [`Priority::Regular`].
    pub async fn wait_for_reserve(&self, bytes: usize) -> Option<Required> {
        let acquired = Arc::clone(&self.account.budget.reserve).acquire_many_owned(bytes.try_into().ok()?);
        // By then, the clients that have filled the budget have stalled, and can be ended.
        let Ok(reserved) = timeout(STALL, acquired).await else {
            return self.account.budget.make_last_room(bytes).then(|| self.required(bytes, None));
        };
        Some(self.required(bytes, reserved.ok()))
    }

    fn required(&self, bytes: usize, reserved: Option<OwnedSemaphorePermit>) -> Required {
        let mut charge = self.charge();
        charge.set(bytes);
        Required { _charge: charge, _reserved: reserved }
    }
}

impl ExchangeMeter for Exchange {
    fn attach(self: Arc<Self>, extensions: &mut Extensions) {
        extensions.insert(self);
    }

    fn begin_upload(self: Arc<Self>) -> UploadMeter {
        let mut sender = Sender::new(self);
        Box::new(move |polled| sender.record(polled))
    }

    fn record_response(&self, is_success: bool) {
        self.account.state.lock().is_sent = true;
        self.is_success.store(is_success, Relaxed);
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let is_success = *self.is_success.get_mut() && self.account.state.lock().ended.is_none();
        let state = &mut *self.account.connection().state.lock();
        state.exchanges -= 1;
        (state.successes, state.idle_since) =
            (state.successes.saturating_add(is_success.into()), Some(Instant::now()));
    }
}

/// The result of [`Exchange::require`].
pub struct Required {
    _charge: Charge,
    _reserved: Option<OwnedSemaphorePermit>,
}

/// Bytes that count against the budget until this is dropped.
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

impl Charge {
    /// Changes the number of bytes, whatever the budget has left.
    pub fn set(&mut self, bytes: usize) {
        // The atomic addition wraps around too.
        self.account.add(bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes)));
    }

    /// Like [`Charge::set`] for a body that could also be streamed. Returns whether more of it may be buffered.
    pub(super) fn set_for_buffer(&mut self, bytes: usize) -> bool {
        self.set(bytes);
        self.account.budget.used() <= self.account.budget.limit / 2
    }

    /// Takes a block of the bytes that keep requests repeatable.
    pub(super) fn repeatable_block(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.account.budget.repeatable).try_acquire_many_owned(SMALL_BYTES as u32).ok()
    }

    /// Moves the bytes to a new charge.
    pub(super) fn take(&mut self) -> Charge {
        Charge { account: Arc::clone(&self.account), bytes: std::mem::take(&mut self.bytes) }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Measures the time that a request's body takes for each [`SMALL_BYTES`], so that a trickle counts as a stall.
pub(super) struct Sender {
    exchange: Arc<Exchange>,
    received: usize,
    /// The time spent waiting for `received`, before the current wait.
    waited: Duration,
    is_waiting: bool,
}

impl Sender {
    pub fn new(exchange: Arc<Exchange>) -> Sender {
        Sender { exchange, received: 0, waited: Duration::ZERO, is_waiting: false }
    }

    /// Records a poll of the body, which has returned this many bytes.
    pub fn record(&mut self, polled: Poll<usize>) {
        if std::mem::replace(&mut self.is_waiting, polled.is_pending()) != self.is_waiting {
            let since = &mut self.exchange.account.state.lock().unsent_since;
            match since.take() {
                _ if self.is_waiting => *since = Instant::now().checked_sub(self.waited),
                since => self.waited = since.map_or(self.waited, |since| since.elapsed()),
            }
        }
        if let Poll::Ready(bytes) = polled {
            self.received += bytes;
        }
        if self.received >= SMALL_BYTES {
            (self.received, self.waited) = (0, Duration::ZERO);
        }
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.record(Poll::Ready(0));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_without_a_whole_head_has_a_time_limit() {
        let budget = Budget::start(1 << 20);
        for (had_request, bytes, life) in [
            (false, &b""[..], Some(60)),
            (false, b"GET /", Some(20)),
            (false, b"PRI * HTTP", Some(20)),
            (true, b"GET /", Some(20)),
            (true, b"", None),
            (false, PREFACE, None),
        ] {
            let (account, began) = (Account::for_connection(&budget, true), Instant::now());
            if had_request {
                account.record_read(b"GET / HTTP/1.1\r\n\r\n");
                account.begin(None);
            }
            bytes.chunks(3).for_each(|part| assert!(account.record_read(part)));
            let ended = timeout(Duration::from_secs(3_600), account.end_signal.notified()).await;
            assert_eq!(ended.ok().map(|()| began.elapsed().as_secs()), life, "{bytes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_trickle_is_a_stall_and_a_busy_application_is_none() {
        let exchange = Account::for_connection(&Budget::start(1 << 20), true).begin(None);
        for (bytes, waits, has_stalled) in [(1, true, true), (SMALL_BYTES, true, false), (1, false, false)] {
            let mut sender = Sender::new(Arc::clone(&exchange));
            for _ in 0..10 {
                sender.record(if waits { Poll::Pending } else { Poll::Ready(0) });
                sleep(STALL / 2).await;
                sender.record(Poll::Ready(bytes));
            }
            sender.record(Poll::Pending);
            assert_eq!(exchange.account.stalled_for().is_some(), has_stalled, "{bytes} {waits}");
        }
    }
}
