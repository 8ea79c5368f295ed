//! [`Router::call_many`], which groups keys by region and sends one request per region.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tonic::Status;

use crate::retry::{CallTarget, RetryPolicy, RetryState};
use crate::route_table::Route;
use crate::router::{CallError, KeyPosition, Router};

/// The result of [`Router::call_many`] for a group of keys that were sent in one request.
#[derive(Debug)]
pub struct Part<K, T> {
    /// The keys of this group, in their original order.
    pub keys: Vec<K>,
    /// The datanode's response, or the error that applies to all keys of this group.
    pub result: Result<T, CallError>,
}

impl Router {
    /// Groups `keys` by region, and sends one request per region through `call`. The requests run
    /// concurrently. `limit` bounds the total time.
    ///
    /// Each key appears in exactly one returned [`Part`], and each part succeeds or fails independently. If a
    /// datanode rejects a request with `FAILED_PRECONDITION`, its keys are regrouped and retried, because the
    /// region may have been split or merged. A datanode that does not own one of the keys must therefore
    /// reject the whole request without executing any of it.
    ///
    /// ```no_run
    /// # use std::{collections::HashMap, time::Duration};
    /// # use metasrv_client::{CallError, Router};
    /// # async fn get_many(_: &str, _: u64, keys: Vec<&str>) -> Result<Vec<String>, tonic::Status> { Ok(vec![String::new(); keys.len()]) }
    /// # async fn example(orders: Router) {
    /// let parts = orders.call_many_idempotent(&["user-1", "user-2", "user-3"], Duration::from_secs(2), async |route, keys| {
    ///     get_many(&route.node_addr, route.region_id, keys).await // your own request: a value for each key
    /// }).await;
    /// let mut found = HashMap::new();
    /// for part in parts {
    ///     match part.result {
    ///         Ok(values) => found.extend(part.keys.into_iter().zip(values)),
    ///         Err(error) => eprintln!("{:?} cannot be read: {error}", part.keys),
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// Each part can fail with its own [`CallError`], as for [`Router::call`]. A part's request may have been
    /// executed only if its error is [`CallError::Failed`].
    pub async fn call_many<K: AsRef<[u8]> + Clone, T, A: Future<Output = Result<T, Status>>>(
        &self,
        keys: &[K],
        limit: Duration,
        call: impl Fn(Route, Vec<K>) -> A,
    ) -> Vec<Part<K, T>> {
        self.call_all_groups(keys, RetryState::new(limit, RetryPolicy::IfNotExecuted), call).await
    }

    /// Like [`Router::call_many`], but also retries after `UNAVAILABLE`, `UNKNOWN` or a broken connection.
    /// Use it only for requests that are safe to execute twice, such as reads.
    ///
    /// # Errors
    /// As for [`Router::call_many`].
    pub async fn call_many_idempotent<K: AsRef<[u8]> + Clone, T, A: Future<Output = Result<T, Status>>>(
        &self,
        keys: &[K],
        limit: Duration,
        call: impl Fn(Route, Vec<K>) -> A,
    ) -> Vec<Part<K, T>> {
        self.call_all_groups(keys, RetryState::new(limit, RetryPolicy::IfTransient), call).await
    }

    async fn call_all_groups<K: AsRef<[u8]> + Clone, T, A: Future<Output = Result<T, Status>>>(
        &self,
        keys: &[K],
        attempts: RetryState,
        call: impl Fn(Route, Vec<K>) -> A,
    ) -> Vec<Part<K, T>> {
        let _write = self.writes.begin_write();
        let places: Vec<KeyPosition<'_>> = keys.iter().map(|key| KeyPosition::Key(key.as_ref())).collect();
        let all = KeyGroup { keys: (0..keys.len()).collect(), route: None, attempts };
        let mut asked = FuturesUnordered::new();
        asked.extend(
            self.group_by_region(all, &places).map(|group| self.call_group(keys, &places, group, &call)),
        );
        let mut parts = Vec::new();
        while let Some((group, answer)) = asked.next().await {
            match answer.transpose() {
                Some(result) => {
                    parts.push((group.keys.first().copied(), Part { keys: group.select_keys(keys), result }));
                }
                None => {
                    let groups = self.group_by_region(group, &places);
                    asked.extend(groups.map(|group| self.call_group(keys, &places, group, &call)));
                }
            }
        }
        parts.sort_unstable_by_key(|(first, _)| *first);
        parts.into_iter().map(|(_, part)| part).collect()
    }

    async fn call_group<K: Clone, T, A: Future<Output = Result<T, Status>>>(
        &self,
        keys: &[K],
        places: &[KeyPosition<'_>],
        mut group: KeyGroup,
        call: &impl Fn(Route, Vec<K>) -> A,
    ) -> (KeyGroup, Result<Option<T>, CallError>) {
        let places: Vec<KeyPosition<'_>> =
            group.keys.iter().filter_map(|at| places.get(*at).copied()).collect();
        let answer = group.route.clone().map(|route| call(route, group.select_keys(keys)));
        let asked =
            group.attempts.attempt(CallTarget::Keys(self, &places), group.route.as_ref(), answer).await;
        (group, asked)
    }

    /// Splits a group of keys by their cached routes, into one group per region.
    fn group_by_region(
        &self,
        group: KeyGroup,
        places: &[KeyPosition<'_>],
    ) -> impl Iterator<Item = KeyGroup> + use<> {
        let mut groups: BTreeMap<Option<(u64, u64)>, KeyGroup> = BTreeMap::new();
        for at in group.keys {
            let route = places.get(at).and_then(|place| self.find(*place));
            let region = route.as_ref().map(|route| (route.region_id, route.epoch));
            let new = || KeyGroup { keys: Vec::new(), route, attempts: group.attempts.fork() };
            groups.entry(region).or_insert_with(new).keys.push(at);
        }
        if let Some(mut first) = groups.first_entry() {
            // The first new group inherits the wait slot of the original group.
            first.get_mut().attempts = group.attempts;
        }
        groups.into_values()
    }
}

/// Keys that are sent to one region in one request.
struct KeyGroup {
    /// Indexes into the caller's slice of keys.
    keys: Vec<usize>,
    route: Option<Route>,
    attempts: RetryState,
}

impl KeyGroup {
    fn select_keys<K: Clone>(&self, keys: &[K]) -> Vec<K> {
        self.keys.iter().filter_map(|at| keys.get(*at).cloned()).collect()
    }
}
