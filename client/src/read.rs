//! Reads that any copy of a region may serve: [`Router::read`] and [`RouteCache::read`].
//!
//! A read runs in rounds, and tries each copy at most once per round. It starts the next attempt when one
//! fails or is late. Late attempts keep running, and the first result wins. The `copies` module chooses the
//! order.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use metasrv_core::id::RegionId;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::copies::{Candidate, CopyId, MIN_HEDGE_DELAY, Outcome};
use crate::error::is_broken_connection;
use crate::request::is_misdirected;
use crate::retry::{CallTarget, RetryPolicy, RetryState};
use crate::route_cache::RouteCache;
use crate::route_table::Route;
use crate::router::{CallError, KeyPosition, Router};

/// Maximum number of concurrent attempts of one read. A region has up to five copies, and the rest allows for
/// route changes during the read.
const MAX_RUNNING_ATTEMPTS: usize = 8;

/// Longest pause between two rounds while an attempt is still running.
const MAX_ROUND_PAUSE: Duration = Duration::from_millis(100);

impl Router {
    /// Reads `key` from any copy of its region: the leader or a follower. The result reflects every write
    /// that was acknowledged more than `max_age` before the read. `limit` bounds the total time.
    ///
    /// `call` receives a route whose `node_id` and `node_addr` are those of the chosen copy, and the age that
    /// the request must carry, in whole milliseconds. That age is below `max_age` shortly after a write of a
    /// [tracking router](Router::tracking_writes). The datanode must enforce it, or respond with
    /// `FAILED_PRECONDITION`.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use metasrv_client::{CallError, Route, Router};
    /// # async fn get(_: &str, _: u64, _: &[u8], _: Duration) -> Result<String, tonic::Status> { Ok(String::new()) }
    /// # async fn example(orders: Router) -> Result<(), CallError> {
    /// let (max_age, limit) = (Duration::from_secs(5), Duration::from_secs(2));
    /// let order = orders.read(b"order-7", max_age, limit, async |to: Route, max_age| {
    ///     get(&to.node_addr, to.region_id, b"order-7", max_age).await // your own request
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Reads go to the copies in [the caller's zone](Router::in_zone), and otherwise rotate over all copies.
    /// Two reads can reach different copies, so the second may return an older value than the first.
    ///
    /// | a copy | the read | later reads |
    /// | --- | --- | --- |
    /// | responds with `FAILED_PRECONDITION` | tries the next copy at once | avoid that copy for 1 s |
    /// | fails with `UNAVAILABLE`, `UNKNOWN`, `CANCELLED`, `DEADLINE_EXCEEDED` or a broken connection | tries the next copy at once | avoid that datanode for 1 s |
    /// | takes much longer than recent reads, and at least 20 ms | also tries the next copy | avoid that datanode, except for a probe at least once per second |
    /// | returns any other error | returns it | |
    ///
    /// So several futures of `call` can run at once, and those that lose are dropped. If all copies fail, the
    /// read waits as described in the [retry rules](Router#retries).
    ///
    /// # Errors
    /// [`CallError`], as for [`Router::call_idempotent`].
    pub async fn read<T, A: Future<Output = Result<T, Status>>>(
        &self,
        key: &[u8],
        max_age: Duration,
        limit: Duration,
        mut call: impl FnMut(Route, Duration) -> A,
    ) -> Result<T, CallError> {
        let at = [KeyPosition::Key(key)];
        // The age is computed for each attempt, because it grows with the time since the last write.
        let call = |route| call(route, whole_millis(self.writes.limit_age(max_age)));
        Read::new(CallTarget::Keys(self, &at), limit).run(|| self.locate(key), call).await
    }
}

impl RouteCache {
    /// Reads from any copy of `region`: the leader or a follower. Otherwise like [`Router::read`].
    ///
    /// # Errors
    /// [`CallError`], as for [`RouteCache::ask_idempotent`].
    pub async fn read<T, A: Future<Output = Result<T, Status>>>(
        &self,
        region: impl Into<RegionId>,
        max_age: Duration,
        limit: Duration,
        mut call: impl FnMut(Route, Duration) -> A,
    ) -> Result<T, CallError> {
        let RegionId(id) = region.into();
        let call = |route| call(route, whole_millis(max_age));
        Read::new(CallTarget::Region(self, id), limit).run(|| self.get(id), call).await
    }
}

/// One attempt of a read.
#[derive(Clone, Copy)]
struct Attempt {
    copy: CopyId,
    began: Instant,
    /// Whether the region has followers. Without them there is no choice, and outcomes are not recorded.
    has_followers: bool,
}

/// The state of one read.
struct Read<'a> {
    target: CallTarget<'a>,
    retry: RetryState,
    limit: Duration,
    /// The read's position in its region's rotation.
    turn: Option<usize>,
    /// The copies that were tried in this round.
    tried: Vec<CopyId>,
    /// The copies whose attempts are running.
    running: Vec<CopyId>,
    round_pause: Duration,
}

impl<'a> Read<'a> {
    fn new(target: CallTarget<'a>, limit: Duration) -> Read<'a> {
        Read {
            target,
            retry: RetryState::new(limit, RetryPolicy::IfTransient),
            limit,
            turn: None,
            tried: Vec::new(),
            running: Vec::new(),
            round_pause: MIN_HEDGE_DELAY / 4,
        }
    }

    async fn run<T, A: Future<Output = Result<T, Status>>>(
        mut self,
        locate: impl Fn() -> Option<Route>,
        mut call: impl FnMut(Route) -> A,
    ) -> Result<T, CallError> {
        let mut responses = FuturesUnordered::new();
        loop {
            let route = locate();
            let started = route.as_ref().and_then(|route| {
                let (attempt, to) = self.start_attempt(route)?;
                let leader = (to.node_id == route.node_id).then(|| route.clone());
                responses.push(call(to).map(move |response| (attempt, leader, response)));
                Some(attempt)
            });
            if started.is_none() {
                self.tried.clear();
                if self.running.is_empty() {
                    self.retry.back_off(self.target, route.as_ref()).await?;
                    continue;
                }
            }
            let wake_at = self.retry.deadline().min(Instant::now() + self.next_wait(started));
            match tokio::time::timeout_at(wake_at, responses.next()).await {
                Ok(Some((attempt, leader, response))) => {
                    if let Some(result) = self.finish_attempt(attempt, leader.as_ref(), response) {
                        return result;
                    }
                }
                // The caller's deadline can be shorter than a healthy response, so it marks no copy as late.
                _ if wake_at == self.retry.deadline() => {}
                _ => started.into_iter().for_each(|attempt| self.record(attempt, Outcome::Late)),
            }
            if Instant::now() >= self.retry.deadline() {
                return Err(match self.running.first() {
                    Some(copy) => self.retry.no_response_error(copy.region),
                    None => self.retry.timeout_error(self.target),
                });
            }
        }
    }

    /// Chooses a copy that has no running attempt and was not tried in this round. Returns the attempt and
    /// the route to that copy, or `None` if the round is over.
    fn start_attempt(&mut self, route: &Route) -> Option<(Attempt, Route)> {
        if self.running.len() >= MAX_RUNNING_ATTEMPTS {
            return None;
        }
        let (routes, began) = (self.target.routes(), Instant::now());
        let is_untried =
            |copy: &Candidate<'_>| !self.tried.contains(&copy.id) && !self.running.contains(&copy.id);
        let followers = routes.with_table(|table| table.followers(route).cloned());
        let copy = match &followers {
            Some(followers) => {
                let copies: Vec<_> = followers.copies(route, routes.zone()).filter(is_untried).collect();
                let turn = *self.turn.get_or_insert_with(|| followers.next_turn());
                routes.copy_health().choose(&copies, turn, began)?
            }
            None => Some(Candidate::writer(route)).filter(is_untried)?,
        };
        self.tried.push(copy.id);
        self.running.push(copy.id);
        let to = Route { node_id: copy.id.node, node_addr: Arc::clone(copy.addr), ..route.clone() };
        Some((Attempt { copy: copy.id, began, has_followers: followers.is_some() }, to))
    }

    /// Returns how long to wait for a response before the read looks for another copy.
    fn next_wait(&mut self, started: Option<Attempt>) -> Duration {
        match started {
            // A quarter of the limit leaves time for the other copies.
            Some(attempt) if attempt.has_followers => {
                self.target.routes().copy_health().hedge_delay().min(MIN_HEDGE_DELAY.max(self.limit / 4))
            }
            // The region has one copy, so only a new route can offer another.
            Some(_) => MAX_ROUND_PAUSE,
            None => {
                self.round_pause = MAX_ROUND_PAUSE.min(self.round_pause * 2);
                self.round_pause
            }
        }
    }

    /// Records the response to an attempt. Returns the read's result, or `None` if the read continues.
    /// `leader` is the route if the attempt went to the region's writer.
    fn finish_attempt<T>(
        &mut self,
        attempt: Attempt,
        leader: Option<&Route>,
        response: Result<T, Status>,
    ) -> Option<Result<T, CallError>> {
        self.running.retain(|copy| *copy != attempt.copy);
        let outcome = match response.as_ref().map_err(Status::code) {
            // A datanode of another installation refuses the reads of all regions.
            _ if response.as_ref().is_err_and(is_misdirected) => Outcome::Broken,
            Err(Code::FailedPrecondition) => Outcome::Refused,
            Err(Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded) => {
                Outcome::Broken
            }
            _ if response.as_ref().is_err_and(is_broken_connection) => Outcome::Broken,
            _ => Outcome::Served(attempt.began.elapsed()),
        };
        self.record(attempt, outcome);
        match response {
            Err(status) if matches!(outcome, Outcome::Refused | Outcome::Broken) => {
                // Hints also route writes, so only a leader's hint is used.
                self.retry.record_failure(self.target, leader, status);
                None
            }
            response => Some(response.map_err(CallError::Failed)),
        }
    }

    fn record(&self, attempt: Attempt, outcome: Outcome) {
        if attempt.has_followers {
            self.target.routes().copy_health().record(attempt.copy, outcome, Instant::now());
        }
    }
}

/// Rounds down to whole milliseconds, the unit of `max_age` in requests.
fn whole_millis(age: Duration) -> Duration {
    Duration::new(age.as_secs(), age.subsec_millis() * 1_000_000)
}
