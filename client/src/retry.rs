//! Retry logic for requests to datanodes: when a [`Router`] sends a request again, and when it gives up.
//!
//! A rejected request is retried at once if a newer route is known, from the datanode's hint or from the
//! route watch. Otherwise the request waits for a new route, but is retried after a backoff of 5 to 100 ms in
//! any case, because the region may have been without a writer only briefly.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::backoff::Backoff;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::error::is_broken_connection;
use crate::route_cache::RouteCache;
use crate::route_table::Route;
use crate::router::{CallError, KeyPosition, Router};

/// Maximum number of calls that may wait to retry for one region. With 1 MiB per request, they hold 256 MiB.
pub(crate) const MAX_WAITING_CALLS: usize = 256;

/// Pauses before a request is retried while no other route is known.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));

/// How long a request waits for a keyspace that has no known region. The watch may lag behind a keyspace that was just created.
const KEYSPACE_GRACE: Duration = Duration::from_millis(200);

/// Selects the response codes after which a request is retried.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RetryPolicy {
    /// Retry only if the request was certainly not executed.
    IfNotExecuted,
    /// Also retry after transient errors, where the request may have been executed.
    IfTransient,
}

impl RetryPolicy {
    fn allows_retry(self, status: &Status) -> bool {
        match status.code() {
            Code::FailedPrecondition => true,
            _ if self == RetryPolicy::IfNotExecuted => false,
            Code::Unavailable | Code::Unknown => true,
            _ => is_broken_connection(status),
        }
    }
}

/// The destination of a request.
#[derive(Clone, Copy)]
pub(crate) enum CallTarget<'a> {
    /// A set of keys that belong to one region.
    Keys(&'a Router, &'a [KeyPosition<'a>]),
    /// A region, identified by its id.
    Region(&'a RouteCache, u64),
}

impl CallTarget<'_> {
    pub(crate) fn routes(&self) -> &RouteCache {
        match self {
            CallTarget::Keys(router, _) => &router.routes,
            CallTarget::Region(routes, _) => routes,
        }
    }

    /// Returns whether the target's current route differs from `route`.
    fn route_changed(&self, route: Option<&Route>) -> bool {
        match self {
            CallTarget::Keys(router, positions) => {
                positions.iter().any(|at| !router.is_current_route(*at, route))
            }
            CallTarget::Region(routes, id) => {
                routes.get(*id).map(|now| now.epoch) != route.map(|then| then.epoch)
            }
        }
    }

    fn no_route_message(&self) -> String {
        match self {
            CallTarget::Keys(router, _) => {
                let name = router.name();
                format!(
                    "no known region of keyspace {name} contains this key. Run `metactl keyspace show \
                     {name}` to list its regions"
                )
            }
            CallTarget::Region(routes, id) => {
                format!(
                    "region {id} has no route ({}). Run `metactl region list` to list the regions",
                    routes.describe_state()
                )
            }
        }
    }
}

/// The retry state of one request to a datanode: its deadline, its backoff and its last errors.
pub(crate) struct RetryState {
    policy: RetryPolicy,
    limit: Duration,
    deadline: Instant,
    next_delay: Duration,
    /// Message of the last FAILED_PRECONDITION response.
    last_rejection: Option<String>,
    /// The last error after which the request may have been executed.
    last_ambiguous: Option<Status>,
    slot: Option<WaitSlot>,
}

impl RetryState {
    pub(crate) fn new(limit: Duration, again: RetryPolicy) -> RetryState {
        RetryState {
            policy: again,
            limit,
            deadline: Instant::now() + limit,
            next_delay: RETRY_BACKOFF.delay(0),
            last_rejection: None,
            last_ambiguous: None,
            slot: None,
        }
    }

    /// Returns a copy of this state for a subset of the request's keys. The copy holds no wait slot.
    pub(crate) fn fork(&self) -> RetryState {
        RetryState {
            last_rejection: self.last_rejection.clone(),
            last_ambiguous: self.last_ambiguous.clone(),
            slot: None,
            ..*self
        }
    }

    /// Awaits the response to one attempt, and backs off if a retry is allowed. Returns `Ok(None)` if the
    /// caller should look up the route again and retry.
    pub(crate) async fn attempt<T>(
        &mut self,
        target: CallTarget<'_>,
        route: Option<&Route>,
        answer: Option<impl Future<Output = Result<T, Status>>>,
    ) -> Result<Option<T>, CallError> {
        if let Some((route, answer)) = route.zip(answer) {
            let left = self.deadline.saturating_duration_since(Instant::now());
            match tokio::time::timeout(left, answer).await {
                Ok(Ok(done)) => return Ok(Some(done)),
                Ok(Err(status)) if self.policy.allows_retry(&status) => {
                    self.record_failure(target, Some(route), status)
                }
                Ok(Err(status)) => return Err(CallError::Failed(status)),
                Err(_) => return Err(self.no_response_error(route.region_id)),
            }
        }
        self.back_off(target, route).await.map(|()| None)
    }

    /// Waits until the request may be retried, after it failed on `route` or had no route.
    pub(crate) async fn back_off(
        &mut self,
        target: CallTarget<'_>,
        route: Option<&Route>,
    ) -> Result<(), CallError> {
        let is_other = || target.route_changed(route);
        if is_other() {
            return if Instant::now() < self.deadline { Ok(()) } else { Err(self.timeout_error(target)) };
        }
        if let (CallTarget::Keys(router, _), None) = (target, route)
            && router.keyspace().is_none()
        {
            return self.await_keyspace(router).await;
        }
        if let Some(&Route { region_id, .. }) = route
            && self.slot.as_ref().is_none_or(|place| place.region_id != region_id)
        {
            // Release the slot of the previous region first, even if acquiring the new slot fails.
            self.slot = None;
            self.slot =
                Some(target.routes().waiting.acquire_slot(region_id).map_err(|busy| self.final_error(busy))?);
        }
        if Instant::now() + self.next_delay >= self.deadline {
            return Err(self.timeout_error(target));
        }
        // Wait for a new route or the end of the backoff. The request is retried either way.
        let pause = self.next_delay.mul_f64(rand::rng().random_range(0.5..1.0));
        target.routes().wait_until(pause, is_other).await;
        self.next_delay = RETRY_BACKOFF.after(self.next_delay);
        Ok(())
    }

    /// Returns the time at which the request's limit expires.
    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the error for a deadline that passed during an attempt.
    pub(crate) fn no_response_error(&self, region: u64) -> CallError {
        let why = format!("the datanode of region {region} did not respond within {:?}", self.limit);
        CallError::Failed(Status::deadline_exceeded(why))
    }

    /// Waits briefly for the router's keyspace to appear, and fails if it does not.
    async fn await_keyspace(&mut self, router: &Router) -> Result<(), CallError> {
        self.slot = None;
        let grace = KEYSPACE_GRACE.min(self.deadline.saturating_duration_since(Instant::now()));
        router.routes.wait_until(grace, || router.keyspace().is_some()).await;
        if router.keyspace().is_some() {
            return Ok(());
        }
        let (name, standing) = (router.name(), router.routes.describe_state());
        let why = format!(
            "keyspace {name} does not exist ({standing}). Run `metactl keyspace list` to list the keyspaces"
        );
        let limit = self.limit.saturating_sub(self.deadline.saturating_duration_since(Instant::now()));
        Err(self.final_error(CallError::TimedOut { limit, why }))
    }

    /// Records a failed attempt. A route hint in the response is used only if the attempt's `route` is given.
    pub(crate) fn record_failure(&mut self, target: CallTarget<'_>, route: Option<&Route>, status: Status) {
        if status.code() == Code::FailedPrecondition {
            if let (CallTarget::Keys(router, _), Some(route)) = (target, route) {
                router.record_hint(route, &status);
            }
            self.last_rejection = Some(status.message().to_owned());
        } else {
            self.last_ambiguous = Some(status);
        }
    }

    /// Returns the error for a deadline that passed between attempts.
    pub(crate) fn timeout_error(&mut self, target: CallTarget<'_>) -> CallError {
        let why = self.last_rejection.take().unwrap_or_else(|| target.no_route_message());
        self.final_error(CallError::TimedOut { limit: self.limit, why })
    }

    /// Returns the error to report. `error` claims that the request was not executed, so it is replaced by
    /// [`CallError::Failed`] if an earlier attempt may have been executed.
    fn final_error(&mut self, error: CallError) -> CallError {
        // Lets `make mutations-of-tests` disable this rule, to check that a test notices.
        #[cfg(test)]
        if std::env::var("METASRV_WITHOUT").is_ok_and(|rule| rule == "RefusedMeansNotWritten") {
            return error;
        }
        self.last_ambiguous.take().map_or(error, CallError::Failed)
    }
}

/// Counts the calls that wait to retry, per region.
#[derive(Clone, Default)]
pub(crate) struct WaitingCalls(Arc<Mutex<HashMap<u64, usize>>>);

impl WaitingCalls {
    fn acquire_slot(&self, region_id: u64) -> Result<WaitSlot, CallError> {
        let mut counts = self.locked();
        let count = counts.entry(region_id).or_default();
        if *count >= MAX_WAITING_CALLS {
            return Err(CallError::Busy { region_id });
        }
        *count += 1;
        Ok(WaitSlot { calls: self.clone(), region_id })
    }

    fn locked(&self) -> MutexGuard<'_, HashMap<u64, usize>> {
        self.0.lock()
    }
}

/// One call's entry in [`WaitingCalls`]. Released on drop.
struct WaitSlot {
    calls: WaitingCalls,
    region_id: u64,
}

impl Drop for WaitSlot {
    fn drop(&mut self) {
        let mut counts = self.calls.locked();
        if let Some(count) = counts.get_mut(&self.region_id) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                counts.remove(&self.region_id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that the number of waiting calls is limited per region, and that a full region does not affect
    /// others.
    #[test]
    fn a_region_has_places_for_so_many_calls() {
        let all = WaitingCalls::default();
        let mut waiting: Vec<WaitSlot> =
            (0..MAX_WAITING_CALLS).map(|_| all.acquire_slot(7).unwrap()).collect();
        assert!(matches!(all.acquire_slot(7), Err(CallError::Busy { region_id: 7 })));
        assert!(all.acquire_slot(8).is_ok());
        waiting.pop();
        waiting.push(all.acquire_slot(7).unwrap());
        drop(waiting);
        assert!(all.locked().is_empty());
    }
}
