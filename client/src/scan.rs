//! [`Scan`]: all keys of a range, region after region.

use std::time::Duration;

use metasrv_proto::admin::KeyRange;
use tonic::Status;

use crate::attempts::{Again, Attempts, Target};
use crate::route_table::{Keyspace, Route};
use crate::router::{CallError, Position, Router};

/// A way through a range of keys, in their order: [`Router::scan`]. Holds nothing but where it stands.
#[derive(Clone)]
pub struct Scan {
    router: Router,
    /// What is left. `None`: nothing is.
    rest: Option<KeyRange>,
}

/// What a datanode has served of a [`Scan`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Served<T> {
    /// What it has found: for the caller of [`Scan::next`].
    pub found: T,
    /// Up to where it has looked: the first key, or in a hash keyspace the first hash, that it has *not* looked at. The scan goes on there. Empty: there is
    /// no key behind what it has served.
    pub end: Vec<u8>,
}

impl Router {
    /// Goes through all keys from `start` up to and without `end`, in their order. Empty: there is no limit on that side.
    ///
    /// In a hash keyspace keys are in the order of their hashes, and `start` and `end` are hashes of eight bytes: leave both empty for all keys, or cut them
    /// into slices that are read beside each other.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use metasrv_client::{CallError, KeyRange, Route, Router, Served};
    /// # struct Page { pairs: Vec<(String, String)>, end: Vec<u8> }
    /// # async fn read(_: &str, _: u64, _: KeyRange) -> Result<Page, tonic::Status> { Ok(Page { pairs: Vec::new(), end: Vec::new() }) }
    /// # async fn example(orders: Router) -> Result<(), CallError> {
    /// let read = async |route: Route, range| {
    ///     let page = read(&route.node_addr, route.region_id, range).await; // your own request
    ///     page.map(|page| Served { found: page.pairs, end: page.end })
    /// };
    /// let mut scan = orders.scan(b"user-1", b"user-2");
    /// while let Some(pairs) = scan.next(Duration::from_secs(2), read).await? {
    ///     println!("{} pairs", pairs.len());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, start: &[u8], end: &[u8]) -> Scan {
        let Keyspace { id, hashed } = self.keyspace().unwrap_or(self.first);
        let range = KeyRange { keyspace_id: id, start: start.to_vec(), end: end.to_vec(), hashed };
        Scan { router: self.clone(), rest: Some(range).filter(|range| range.has(start)) }
    }
}

impl Scan {
    /// Lets `call` ask for the next keys, and returns what was found; `None`: that was all.
    ///
    /// `call` is given the region that has the first of these keys, and the range that is left. Its datanode serves as much of that as the region has, or
    /// less, and says where it stopped: [`Served::end`]. So no key is missed or found twice where regions are split or merged meanwhile. A region that changes
    /// during the read has served what it had before and after it. Where it does not have the first key, its datanode refuses with `FAILED_PRECONDITION`. A read
    /// that failed in passing is sent again: see [`Router::call_idempotent`].
    ///
    /// If the keyspace is dropped and created again, the scan continues at the same position in the new one. If only one of the two is a hash keyspace,
    /// positions cannot be compared: a scan that has advanced, or has bounds, fails with `ABORTED`.
    ///
    /// # Errors
    /// [`CallError`]. The scan stays where it is: the next call asks for the same keys again.
    pub async fn next<T, A: Future<Output = Result<Served<T>, Status>>>(
        &mut self,
        limit: Duration,
        mut call: impl FnMut(Route, KeyRange) -> A,
    ) -> Result<Option<T>, CallError> {
        let Some(rest) = &mut self.rest else { return Ok(None) };
        let mut attempts = Attempts::new(limit, Again::IfPassing);
        let Served { found, end } = loop {
            let at = [Position::Place(follow(&self.router, rest)?, &rest.start)];
            let route = self.router.find(at[0]);
            let answer = route.clone().map(|route| served(route.region_id, rest, call(route, rest.clone())));
            if let Some(served) =
                attempts.ask(Target::Keys(&self.router, &at), route.as_ref(), answer).await?
            {
                break served;
            }
        };
        let is_over = end.is_empty() || !rest.has(&end);
        self.rest = if is_over { None } else { Some(KeyRange { start: end, ..rest.clone() }) };
        Ok(Some(found))
    }

    /// What is left to be read, so that another process may go on there; `None`: nothing is.
    pub fn rest(&self) -> Option<&KeyRange> {
        self.rest.as_ref()
    }
}

/// Moves the rest of a scan to the keyspace that has the router's name now, and returns that keyspace.
fn follow(router: &Router, rest: &mut KeyRange) -> Result<Keyspace, CallError> {
    let now = router.keyspace().unwrap_or(Keyspace { id: rest.keyspace_id, hashed: rest.hashed });
    if now.hashed != rest.hashed && !(rest.start.is_empty() && rest.end.is_empty()) {
        let name = router.name();
        let why = format!("keyspace {name} was created again with another order of keys; start a new scan");
        return Err(CallError::Failed(Status::aborted(why)));
    }
    (rest.keyspace_id, rest.hashed) = (now.id, now.hashed);
    Ok(now)
}

/// What a region has served of what is left. A datanode that does not have the first key, and does not refuse, has served nothing.
async fn served<T>(
    region_id: u64,
    rest: &KeyRange,
    answer: impl Future<Output = Result<Served<T>, Status>>,
) -> Result<Served<T>, Status> {
    let served = answer.await?;
    if served.end.is_empty() || served.end > rest.start {
        return Ok(served);
    }
    Err(Status::failed_precondition(format!("region {region_id} has served nothing of what follows")))
}
