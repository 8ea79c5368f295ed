//! One request of a router on its way: when it is sent again, and when that is given up.
//!
//! It is sent again at once where another route is known by then, of the datanode that refused it or of the watch. Otherwise it waits for one, and is
//! sent after pauses of 5 to 100 ms in any case: a region may have had no writer for a moment.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::Rng as _;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::route_table::Route;
use crate::router::{CallError, Position, Router};
use crate::routes::RouteCache;

/// Requests that wait for one region. Where each holds a value of a mebibyte, they hold a quarter of a gibibyte.
pub(crate) const WAITING: usize = 256;

/// The first pause before a request is sent again where no other route is known.
const FIRST: Duration = Duration::from_millis(5);

/// The longest one.
const LONGEST: Duration = Duration::from_millis(100);

/// How long a request waits for a keyspace that has no known region. The watch may lag behind a keyspace that was just created.
const KEYSPACE_GRACE: Duration = Duration::from_millis(200);

/// Which answers say that a request may be sent again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Again {
    /// Those after which certainly nothing was done.
    IfNothingWasDone,
    /// Also those that leave it open.
    IfPassing,
}

impl Again {
    fn is_right(self, code: Code) -> bool {
        match code {
            Code::FailedPrecondition => true,
            Code::Unavailable | Code::Unknown => self == Again::IfPassing,
            _ => false,
        }
    }
}

/// What a request is for.
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    /// Keys of one region.
    Keys(&'a Router, &'a [Position<'a>]),
    /// A region, by its id.
    Region(&'a RouteCache, u64),
}

impl Target<'_> {
    fn routes(&self) -> &RouteCache {
        match self {
            Target::Keys(router, _) => &router.routes,
            Target::Region(routes, _) => routes,
        }
    }

    /// Whether another route than this one is known by now.
    fn has_left(&self, route: Option<&Route>) -> bool {
        match self {
            Target::Keys(router, positions) => positions.iter().any(|at| !router.is_at(*at, route)),
            Target::Region(routes, id) => {
                routes.get(*id).map(|now| now.epoch) != route.map(|then| then.epoch)
            }
        }
    }

    fn has_no_route(&self) -> String {
        match self {
            Target::Keys(router, _) => {
                let name = router.name();
                format!(
                    "no region of keyspace {name} has this key, as far as is known; see `metactl keyspace show {name}`"
                )
            }
            Target::Region(routes, id) => {
                format!("region {id} has no route ({}); see `metactl region list`", routes.standing())
            }
        }
    }
}

/// See the module.
pub(crate) struct Attempts {
    again: Again,
    limit: Duration,
    ends: Instant,
    pause: Duration,
    /// The last refusal.
    refused: Option<String>,
    /// The last answer that leaves open whether something was done.
    open: Option<Status>,
    place: Option<Place>,
}

impl Attempts {
    pub(crate) fn new(limit: Duration, again: Again) -> Attempts {
        Attempts {
            again,
            limit,
            ends: Instant::now() + limit,
            pause: FIRST,
            refused: None,
            open: None,
            place: None,
        }
    }

    /// Those of a part of what this request was for.
    pub(crate) fn of_a_part(&self) -> Attempts {
        Attempts { refused: self.refused.clone(), open: self.open.clone(), place: None, ..*self }
    }

    /// Awaits the answer of the datanode of this route. `None`: look for the routes anew, and ask again.
    pub(crate) async fn ask<T>(
        &mut self,
        target: Target<'_>,
        route: Option<&Route>,
        answer: Option<impl Future<Output = Result<T, Status>>>,
    ) -> Result<Option<T>, CallError> {
        if let Some((route, answer)) = route.zip(answer) {
            let left = self.ends.saturating_duration_since(Instant::now());
            match tokio::time::timeout(left, answer).await {
                Ok(Ok(done)) => return Ok(Some(done)),
                Ok(Err(status)) if self.again.is_right(status.code()) => {
                    self.refused_by(target, route, status)
                }
                Ok(Err(status)) => return Err(CallError::Failed(status)),
                Err(_) => {
                    let (region, limit) = (route.region_id, self.limit);
                    let why = format!("the datanode of region {region} did not answer within {limit:?}");
                    return Err(CallError::Failed(Status::deadline_exceeded(why)));
                }
            }
        }
        let is_other = || target.has_left(route);
        if is_other() {
            return if Instant::now() < self.ends { Ok(None) } else { Err(self.timed_out(target)) };
        }
        if let (Target::Keys(router, _), None) = (target, route)
            && router.keyspace().is_none()
        {
            return self.await_keyspace(router).await.map(|()| None);
        }
        if let Some(&Route { region_id, .. }) = route
            && self.place.as_ref().is_none_or(|place| place.region_id != region_id)
        {
            // Its place at another region is free from now on, whether there is one here or not.
            self.place = None;
            self.place = Some(target.routes().waiting.enter(region_id).map_err(|busy| self.ended(busy))?);
        }
        if Instant::now() + self.pause >= self.ends {
            return Err(self.timed_out(target));
        }
        // Whatever comes of the wait, it is sent again.
        let pause = self.pause.mul_f64(rand::rng().random_range(0.5..1.0));
        target.routes().until(pause, is_other).await;
        self.pause = (self.pause * 2).min(LONGEST);
        Ok(None)
    }

    /// Waits briefly for the router's keyspace to appear, and fails if it does not.
    async fn await_keyspace(&mut self, router: &Router) -> Result<(), CallError> {
        self.place = None;
        let grace = KEYSPACE_GRACE.min(self.ends.saturating_duration_since(Instant::now()));
        router.routes.until(grace, || router.keyspace().is_some()).await;
        if router.keyspace().is_some() {
            return Ok(());
        }
        let (name, standing) = (router.name(), router.routes.standing());
        let why = format!("there is no keyspace {name} ({standing}); see `metactl keyspace list`");
        let limit = self.limit.saturating_sub(self.ends.saturating_duration_since(Instant::now()));
        Err(self.ended(CallError::TimedOut { limit, why }))
    }

    fn refused_by(&mut self, target: Target<'_>, route: &Route, status: Status) {
        if status.code() == Code::FailedPrecondition {
            if let Target::Keys(router, _) = target {
                router.hear(route, &status);
            }
            self.refused = Some(status.message().to_owned());
        } else {
            self.open = Some(status);
        }
    }

    fn timed_out(&mut self, target: Target<'_>) -> CallError {
        let why = self.refused.take().unwrap_or_else(|| target.has_no_route());
        self.ended(CallError::TimedOut { limit: self.limit, why })
    }

    /// An error that says that nothing was done is right only where that is certain.
    fn ended(&mut self, error: CallError) -> CallError {
        // For `make mutations-of-tests`.
        #[cfg(test)]
        if std::env::var("METASRV_WITHOUT").is_ok_and(|rule| rule == "RefusedMeansNotWritten") {
            return error;
        }
        self.open.take().map_or(error, CallError::Failed)
    }
}

/// How many requests wait for each region.
#[derive(Clone, Default)]
pub(crate) struct Waiting(Arc<Mutex<HashMap<u64, usize>>>);

impl Waiting {
    fn enter(&self, region_id: u64) -> Result<Place, CallError> {
        let mut counts = self.locked();
        let count = counts.entry(region_id).or_default();
        if *count >= WAITING {
            return Err(CallError::Busy { region_id });
        }
        *count += 1;
        Ok(Place { all: self.clone(), region_id })
    }

    fn locked(&self) -> MutexGuard<'_, HashMap<u64, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The place of one that waits.
struct Place {
    all: Waiting,
    region_id: u64,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut counts = self.all.locked();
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

    /// Goal: a region that hangs holds so many calls and no more, and none of another region. Method: places are taken until one is refused.
    #[test]
    fn a_region_has_places_for_so_many_calls() {
        let all = Waiting::default();
        let mut waiting: Vec<Place> = (0..WAITING).map(|_| all.enter(7).unwrap()).collect();
        assert!(matches!(all.enter(7), Err(CallError::Busy { region_id: 7 })));
        assert!(all.enter(8).is_ok());
        waiting.pop();
        waiting.push(all.enter(7).unwrap());
        drop(waiting);
        assert!(all.locked().is_empty());
    }
}
