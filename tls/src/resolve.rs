//! Resolves host names, and keeps the last addresses of each for the time when the name server is slow or down.
//!
//! Every connection asks the name server. A lookup continues after its caller's timeout, so the next attempt has its
//! result. A name that the server reports as nonexistent is forgotten.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::dns::Name;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::codegen::{BoxFuture, Service};

/// Time that a connection waits for a lookup before it uses the last known addresses.
const FRESH_TIMEOUT: Duration = Duration::from_millis(100);

/// Duration from which a lookup is reported as slow. A first connection to the host has timed out by then.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);

/// Number of names at which all without a running lookup are forgotten. Three times the largest supported fleet.
const MAX_NAMES: usize = 32_768;

/// Maximum number of problems that wait for [`take_problems`].
const MAX_PROBLEMS: usize = 32;

/// Fragments of the errors with which glibc and musl report that a name has no address.
const NO_SUCH_NAME: [&str; 4] = ["not known", "No address", "does not resolve", "no usable address"];

static SYSTEM: LazyLock<Arc<Cache>> =
    LazyLock::new(|| Cache::new(|host| (host, 0).to_socket_addrs().map(Iterator::collect)));

type Addresses = Vec<SocketAddr>;
type Outcome = Result<Addresses, String>;
type Query = dyn Fn(&str) -> io::Result<Addresses> + Send + Sync;

/// Returns the addresses of a host name or an IP address.
///
/// # Errors
/// The lookup fails, and no earlier one has found an address.
pub async fn host(host: &str, port: u16) -> io::Result<Addresses> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let mut found = SYSTEM.resolve(host).await.map_err(io::Error::other)?;
    found.iter_mut().for_each(|addr| addr.set_port(port));
    Ok(found)
}

/// Like [`host`], for `host:port`.
///
/// # Errors
/// As for [`host`], or the address has no port.
pub async fn address(addr: &str) -> io::Result<Addresses> {
    if let Ok(addr) = addr.parse() {
        return Ok(vec![addr]);
    }
    let split = addr.rsplit_once(':').and_then(|(name, port)| Some((name, port.parse().ok()?)));
    let (name, port) =
        split.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "invalid socket address"))?;
    host(name, port).await
}

/// Returns each host whose lookup was slow or failed since the last call, with a description.
pub fn take_problems() -> BTreeMap<String, String> {
    std::mem::take(&mut SYSTEM.state().problems)
}

/// Adapts [`host`] to hyper's `HttpConnector`.
#[derive(Clone, Copy, Default, Debug)]
#[non_exhaustive]
pub struct Resolver;

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move { host(name.as_str(), 0).await.map(Vec::into_iter) })
    }
}

struct Cache {
    query: Box<Query>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    names: BTreeMap<String, Entry>,
    problems: BTreeMap<String, String>,
}

#[derive(Default)]
struct Entry {
    known: Option<Addresses>,
    /// The latest lookup. Its sender is dropped when it ends, or when its runtime shuts down before it has started.
    lookup: Option<watch::Receiver<Option<Outcome>>>,
}

impl Entry {
    fn running(&self) -> Option<watch::Receiver<Option<Outcome>>> {
        self.lookup.clone().filter(|lookup| lookup.has_changed().is_ok())
    }
}

impl Cache {
    fn new(query: impl Fn(&str) -> io::Result<Addresses> + Send + Sync + 'static) -> Arc<Cache> {
        Arc::new(Cache { query: Box::new(query), state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    async fn resolve(self: &Arc<Self>, host: &str) -> Outcome {
        let (known, mut lookup) = self.join_lookup(host);
        let fresh = async {
            let outcome = lookup.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
            outcome.unwrap_or_else(|| Err(format!("the lookup of {host} was cancelled")))
        };
        match known {
            Some(known) => timeout(FRESH_TIMEOUT, fresh).await.unwrap_or(Ok(known)),
            None => fresh.await,
        }
    }

    /// Returns the last known addresses and the running lookup. Each host has at most one, because it blocks a thread.
    fn join_lookup(self: &Arc<Self>, host: &str) -> (Option<Addresses>, watch::Receiver<Option<Outcome>>) {
        let mut state = self.state();
        if state.names.len() >= MAX_NAMES {
            state.names.retain(|_, entry| entry.running().is_some());
        }
        let entry = state.names.entry(host.to_owned()).or_default();
        if let Some(lookup) = entry.running() {
            return (entry.known.clone(), lookup);
        }
        let (sender, lookup) = watch::channel(None);
        entry.lookup = Some(lookup.clone());
        let (cache, host) = (Arc::clone(self), host.to_owned());
        tokio::task::spawn_blocking(move || drop(sender.send_replace(Some(cache.look_up(host)))));
        (entry.known.clone(), lookup)
    }

    fn look_up(&self, host: String) -> Outcome {
        let began = Instant::now();
        let result = (self.query)(&host).map_err(|error| error.to_string());
        let took = began.elapsed();
        let mut state = self.state();
        let entry = state.names.entry(host.clone()).or_default();
        entry.lookup = None;
        let mut problem =
            (took >= SLOW_LOOKUP).then(|| format!("the lookup of the name took {:.1} s", took.as_secs_f64()));
        match &result {
            Ok(found) => entry.known = Some(found.clone()),
            Err(why) if NO_SUCH_NAME.iter().any(|words| why.contains(words)) => entry.known = None,
            Err(why) => problem = Some(why.clone()),
        }
        let outcome = entry.known.clone().map_or(result, Ok);
        if let Some(problem) = problem.filter(|_| state.problems.len() < MAX_PROBLEMS) {
            state.problems.insert(host, problem);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};

    use super::*;

    /// Returns a cache whose lookups each wait for one answer.
    fn scripted() -> (Arc<Cache>, SyncSender<Outcome>) {
        let (answers, received) = sync_channel::<Outcome>(8);
        let received = Mutex::new(received);
        let next = move |_: &str| received.lock().recv().map_err(io::Error::other)?.map_err(io::Error::other);
        (Cache::new(next), answers)
    }

    /// Answers the running lookup or a new one, and returns its outcome.
    async fn answer(cache: &Arc<Cache>, answers: &SyncSender<Outcome>, outcome: Outcome) -> Outcome {
        let (_, mut lookup) = cache.join_lookup("db1");
        answers.send(outcome).unwrap();
        let outcome = lookup.wait_for(Option::is_some).await.unwrap().clone();
        outcome.unwrap()
    }

    fn at(last: u8) -> Outcome {
        Ok(vec![SocketAddr::from(([127, 0, 0, last], 0))])
    }

    #[tokio::test]
    async fn a_late_answer_serves_the_next_attempt() {
        let (cache, answers) = scripted();
        assert!(timeout(FRESH_TIMEOUT * 2, cache.resolve("db1")).await.is_err());
        assert_eq!(answer(&cache, &answers, at(1)).await, at(1));
        assert_eq!(cache.resolve("db1").await, at(1));
        assert_eq!(answer(&cache, &answers, at(2)).await, at(2));
        assert_eq!(cache.resolve("db1").await, at(2));
    }

    #[tokio::test]
    async fn an_outage_keeps_the_addresses_and_a_removed_name_does_not() {
        let (cache, answers) = scripted();
        let (outage, removed) = ("Temporary failure in name resolution", "Name or service not known");
        assert_eq!(answer(&cache, &answers, at(1)).await, at(1));
        assert_eq!(answer(&cache, &answers, Err(outage.to_owned())).await, at(1));
        assert_eq!(cache.state().problems["db1"], outage);
        assert_eq!(answer(&cache, &answers, Err(removed.to_owned())).await, Err(removed.to_owned()));
    }
}
