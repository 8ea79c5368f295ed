//! [`Router::call_many`]: many keys, and one request for each of their regions.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tonic::Status;

use crate::attempts::{Again, Attempts, Target};
use crate::route_table::Route;
use crate::router::{CallError, Position, Router};

/// What became of some of the keys of a [`Router::call_many`]: of those that one request was for.
#[derive(Debug)]
pub struct Part<K, T> {
    /// The keys, in the order in which they were given.
    pub keys: Vec<K>,
    /// What the datanode answered for all of them, or why none of them has an answer.
    pub result: Result<T, CallError>,
}

impl Router {
    /// Lets `call` send one request for each region that has some of these keys, all of them beside each other.
    ///
    /// Each key is in exactly one of the parts that are returned, and each part succeeds or fails alone. Where a datanode refuses a request, its keys are
    /// grouped anew: a region may have been split or merged. So a datanode that does not have one of the keys has to refuse all of them, and do nothing.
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
    /// Each part has its own: a [`CallError`] as of [`Router::call`]. Only [`CallError::Failed`] leaves open whether something was done.
    pub async fn call_many<K: AsRef<[u8]> + Clone, T, A: Future<Output = Result<T, Status>>>(
        &self,
        keys: &[K],
        limit: Duration,
        call: impl Fn(Route, Vec<K>) -> A,
    ) -> Vec<Part<K, T>> {
        self.ask_all(keys, Attempts::new(limit, Again::IfNothingWasDone), call).await
    }

    /// The same for what may be done twice, reads above all: also sent again where it is not known whether it was done.
    ///
    /// # Errors
    /// As of [`Router::call_many`].
    pub async fn call_many_idempotent<K: AsRef<[u8]> + Clone, T, A: Future<Output = Result<T, Status>>>(
        &self,
        keys: &[K],
        limit: Duration,
        call: impl Fn(Route, Vec<K>) -> A,
    ) -> Vec<Part<K, T>> {
        self.ask_all(keys, Attempts::new(limit, Again::IfPassing), call).await
    }

    async fn ask_all<K: AsRef<[u8]> + Clone, T, A: Future<Output = Result<T, Status>>>(
        &self,
        keys: &[K],
        attempts: Attempts,
        call: impl Fn(Route, Vec<K>) -> A,
    ) -> Vec<Part<K, T>> {
        let places: Vec<Position<'_>> = keys.iter().map(|key| Position::Key(key.as_ref())).collect();
        let all = Group { keys: (0..keys.len()).collect(), route: None, attempts };
        let mut asked = FuturesUnordered::new();
        asked.extend(self.grouped(all, &places).map(|group| self.ask_group(keys, &places, group, &call)));
        let mut parts = Vec::new();
        while let Some((group, answer)) = asked.next().await {
            match answer.transpose() {
                Some(result) => {
                    parts.push((group.keys.first().copied(), Part { keys: group.keys_of(keys), result }));
                }
                None => {
                    let groups = self.grouped(group, &places);
                    asked.extend(groups.map(|group| self.ask_group(keys, &places, group, &call)));
                }
            }
        }
        parts.sort_unstable_by_key(|(first, _)| *first);
        parts.into_iter().map(|(_, part)| part).collect()
    }

    async fn ask_group<K: Clone, T, A: Future<Output = Result<T, Status>>>(
        &self,
        keys: &[K],
        places: &[Position<'_>],
        mut group: Group,
        call: &impl Fn(Route, Vec<K>) -> A,
    ) -> (Group, Result<Option<T>, CallError>) {
        let places: Vec<Position<'_>> = group.keys.iter().filter_map(|at| places.get(*at).copied()).collect();
        let answer = group.route.clone().map(|route| call(route, group.keys_of(keys)));
        let asked = group.attempts.ask(Target::Keys(self, &places), group.route.as_ref(), answer).await;
        (group, asked)
    }

    /// Puts keys together that are in one region, as far as is known.
    fn grouped(&self, group: Group, places: &[Position<'_>]) -> impl Iterator<Item = Group> + use<> {
        let mut groups: BTreeMap<Option<(u64, u64)>, Group> = BTreeMap::new();
        for at in group.keys {
            let route = places.get(at).and_then(|place| self.find(*place));
            let region = route.as_ref().map(|route| (route.region_id, route.epoch));
            let new = || Group { keys: Vec::new(), route, attempts: group.attempts.of_a_part() };
            groups.entry(region).or_insert_with(new).keys.push(at);
        }
        if let Some(mut first) = groups.first_entry() {
            // It goes on with the place that all of them had among those that wait.
            first.get_mut().attempts = group.attempts;
        }
        groups.into_values()
    }
}

/// Keys of one region.
struct Group {
    /// Which of the keys that were given.
    keys: Vec<usize>,
    route: Option<Route>,
    attempts: Attempts,
}

impl Group {
    fn keys_of<K: Clone>(&self, keys: &[K]) -> Vec<K> {
        self.keys.iter().filter_map(|at| keys.get(*at).cloned()).collect()
    }
}
