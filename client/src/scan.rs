//! [`Scan`], which reads a range of keys region by region.

use std::time::Duration;

use metasrv_proto::admin::KeyRange;
use tonic::Status;

use crate::retry::{CallTarget, RetryPolicy, RetryState};
use crate::route_table::{KeyspaceIdentity, Route};
use crate::router::{CallError, KeyPosition, Router};

/// A cursor over a range of keys, created by [`Router::scan`]. Call [`Scan::next`] to read each page.
///
/// The cursor stores only its position, and holds no resources on any datanode.
#[derive(Clone)]
pub struct Scan {
    router: Router,
    /// The range that remains to be read, or `None` if the scan is complete.
    rest: Option<KeyRange>,
}

/// One page of a [`Scan`], as returned by a datanode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Served<T> {
    /// The contents of the page, which [`Scan::next`] returns to its caller.
    pub found: T,
    /// The exclusive end of the range that the page covers: the first key, or in a hash keyspace the first
    /// hash, that was *not* read. The scan continues there. Empty if the page reaches the end of the
    /// keyspace.
    pub end: Vec<u8>,
}

impl Router {
    /// Starts a scan of the keys from `start` (inclusive) to `end` (exclusive), in key order. An empty bound
    /// means unbounded.
    ///
    /// A hash keyspace is ordered by hash, and `start` and `end` are 8-byte hashes. Leave both empty to scan
    /// all keys, or divide the hash space into slices to scan them in parallel.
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
        let KeyspaceIdentity { id, hashed } = self.keyspace().unwrap_or(self.initial_keyspace);
        let range = KeyRange { keyspace_id: id, start: start.to_vec(), end: end.to_vec(), hashed };
        Scan { router: self.clone(), rest: Some(range).filter(|range| range.has(start)) }
    }
}

impl Scan {
    /// Reads the next page through `call`, and returns its contents. Returns `None` when the scan is
    /// complete. `limit` bounds the time for this page.
    ///
    /// `call` receives the remaining range and the route of the region that contains its first key. The
    /// datanode serves any prefix of the range that lies in that region, and reports where it stopped in
    /// [`Served::end`]. So no key is skipped or repeated if regions are split or merged during the scan. If
    /// the region changes during a read, the page may cover only keys that the region owned both before and
    /// after.
    ///
    /// The datanode must respond with `FAILED_PRECONDITION` if the region does not contain the first key.
    /// Failed reads are retried as by [`Router::call_idempotent`].
    ///
    /// If the keyspace is dropped and created again, the scan continues at the same position in the new one.
    /// If only one of the two is a hash keyspace, positions cannot be compared: a scan that has advanced, or
    /// has bounds, fails with `ABORTED`.
    ///
    /// # Errors
    /// [`CallError`]. The cursor does not advance, so the next call requests the same page again.
    pub async fn next<T, A: Future<Output = Result<Served<T>, Status>>>(
        &mut self,
        limit: Duration,
        mut call: impl FnMut(Route, KeyRange) -> A,
    ) -> Result<Option<T>, CallError> {
        let Some(rest) = &mut self.rest else { return Ok(None) };
        let mut attempts = RetryState::new(limit, RetryPolicy::IfTransient);
        let Served { found, end } = loop {
            let at = [KeyPosition::Place(follow_keyspace(&self.router, rest)?, &rest.start)];
            let route = self.router.find(at[0]);
            let answer =
                route.clone().map(|route| require_progress(route.region_id, rest, call(route, rest.clone())));
            if let Some(served) =
                attempts.attempt(CallTarget::Keys(&self.router, &at), route.as_ref(), answer).await?
            {
                break served;
            }
        };
        let is_over = end.is_empty() || !rest.has(&end);
        self.rest = if is_over { None } else { Some(KeyRange { start: end, ..rest.clone() }) };
        Ok(Some(found))
    }

    /// Returns the range that remains to be read, or `None` if the scan is complete. Pass its bounds to
    /// [`Router::scan`] to resume, for example in another process.
    pub fn rest(&self) -> Option<&KeyRange> {
        self.rest.as_ref()
    }
}

/// Moves the rest of a scan to the keyspace that has the router's name now, and returns that keyspace.
fn follow_keyspace(router: &Router, rest: &mut KeyRange) -> Result<KeyspaceIdentity, CallError> {
    let now = router.keyspace().unwrap_or(KeyspaceIdentity { id: rest.keyspace_id, hashed: rest.hashed });
    if now.hashed != rest.hashed && !(rest.start.is_empty() && rest.end.is_empty()) {
        let name = router.name();
        let why = format!("keyspace {name} was recreated with a different key order. Start a new scan");
        return Err(CallError::Failed(Status::aborted(why)));
    }
    (rest.keyspace_id, rest.hashed) = (now.id, now.hashed);
    Ok(now)
}

/// Awaits a page and checks that it advances the scan. A page without progress is treated as a rejection,
/// because the region probably does not contain the first key.
async fn require_progress<T>(
    region_id: u64,
    rest: &KeyRange,
    answer: impl Future<Output = Result<Served<T>, Status>>,
) -> Result<Served<T>, Status> {
    let served = answer.await?;
    if served.end.is_empty() || served.end > rest.start {
        return Ok(served);
    }
    Err(Status::failed_precondition(format!(
        "region {region_id} returned no part of the remaining key range"
    )))
}
