//! Finds out which etcd cluster each endpoint belongs to, so that a process uses only one cluster.
//!
//! Two clusters in one list of endpoints would elect two leaders and split the metadata between them. All connections of a process
//! therefore share one [`Cluster`]. It probes every endpoint before the first request, when a connection reaches an unexpected cluster,
//! and periodically. `choice.rs` decides from the answers, and `link.rs` checks each connection and each response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use etcd_client::{Channel, Client, Error, GetOptions, ResponseHeader};
use futures_util::future::join_all;
use metasrv_base::clock::SystemClock;
use metasrv_base::conditions::{CONDITION_TTL, Kind};
use metasrv_core::time::Clock as _;
use metasrv_tls::DeferredClose;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::transport::Endpoint;

use super::choice::{ClusterChoice, ClusterContent, ProbeAnswer};
use super::connection::{Members, kv};
use super::error::classify;
use super::login::{self, Login};
use crate::schema::keys::Keys;
use crate::store::StoreError;

/// Deadline of one probe. An endpoint that hangs delays the first request of a process by this long.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Minimum time between two rounds of endpoint probes.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Interval of a replica's periodic probes. A mismatch is raised again before its condition expires.
const WATCH_INTERVAL: Duration = Duration::from_secs(CONDITION_TTL.as_secs() / 6);

/// Operation name that errors of an endpoint probe carry.
const OPERATION: &str = "identify the etcd cluster";

/// The etcd cluster that a process uses.
pub struct Cluster {
    /// The keys that show whether a cluster holds the installation.
    keys: Keys,
    state: Mutex<State>,
    /// Locked during a round of probes.
    prober: tokio::sync::Mutex<Prober>,
}

#[derive(Default)]
struct State {
    choice: ClusterChoice,
    /// Results of the last round of probes, by endpoint index.
    answers: BTreeMap<usize, ProbeAnswer>,
    failures: Vec<StoreError>,
    /// The endpoints that gave no answer in the last round, by index.
    silent: BTreeMap<usize, String>,
}

#[derive(Default)]
struct Prober {
    probes: Vec<Probe>,
    finished_at: Option<Instant>,
}

/// The connection on which one endpoint is probed.
struct Probe {
    /// Index of the endpoint in the configured list.
    index: usize,
    endpoint: Endpoint,
    client: Option<Client>,
    /// A token of one cluster is invalid in another, so each of several endpoints is probed with a token of its own.
    login: Option<Arc<Login>>,
}

impl Default for Cluster {
    /// Uses the default key prefix, `/metasrv`.
    fn default() -> Cluster {
        Cluster::new(Keys::new("/metasrv"))
    }
}

impl Cluster {
    /// Creates the state for the installation with these keys. No etcd cluster is chosen yet.
    pub fn new(keys: Keys) -> Cluster {
        Cluster { keys, state: Mutex::default(), prober: tokio::sync::Mutex::default() }
    }

    /// Returns the id of the chosen etcd cluster, if one is chosen.
    pub fn id(&self) -> Option<u64> {
        self.state().choice.cluster()
    }

    /// Returns whether the endpoint with this index is known to belong to another etcd cluster.
    pub(super) fn is_foreign(&self, endpoint: usize) -> bool {
        self.state().choice.is_foreign(endpoint)
    }

    /// Records that a connection to the endpoint reached the chosen cluster.
    pub(super) fn confirm(&self, endpoint: usize) {
        self.state().choice.confirm(endpoint);
    }

    /// Reads the id of the cluster behind a connection. The read is serializable, so it needs no quorum.
    pub(super) async fn identify(&self, client: Client) -> Result<u64, Error> {
        Ok(exists(client, self.keys.installation()).await?.0)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Members {
    /// Returns the id of the etcd cluster to use, and probes the endpoints if none is chosen yet.
    ///
    /// # Errors
    /// Fails if no endpoint responds, or if several clusters respond and the right one cannot be determined.
    pub async fn cluster_id(&self) -> Result<u64, StoreError> {
        if self.cluster.id().is_none() {
            self.probe().await;
        }
        if let Some(id) = self.cluster.id() {
            return Ok(id);
        }
        if let Some(why) = self.mismatch() {
            return Err(StoreError::Unavailable { operation: OPERATION, why });
        }
        let state = self.cluster.state();
        let refusal = state.failures.iter().find(|error| matches!(error, StoreError::Refused { .. }));
        let none =
            || StoreError::Unavailable { operation: OPERATION, why: "no endpoint responds".to_owned() };
        Err(refusal.or(state.failures.first()).cloned().unwrap_or_else(none))
    }

    /// Like [`Members::cluster_id`], but waits for logins that outlast the probes. For a command that does not retry.
    ///
    /// # Errors
    /// As [`Members::cluster_id`].
    pub async fn cluster_id_after_login(&self) -> Result<u64, StoreError> {
        let first = self.cluster_id().await;
        if first.is_ok() || self.login.is_none() {
            return first;
        }
        let mut prober = self.cluster.prober.lock().await;
        for login in prober.probes.iter().flat_map(|probe| &probe.login) {
            login.settled().await;
        }
        prober.finished_at = None;
        drop(prober);
        self.cluster_id().await
    }

    /// Describes the etcd clusters if the last probes found any other than the chosen one.
    pub fn mismatch(&self) -> Option<String> {
        let state = self.cluster.state();
        let chosen = state.choice.cluster();
        let mut clusters: BTreeMap<u64, (ClusterContent, Vec<&str>)> = BTreeMap::new();
        for (endpoint, answer) in &state.answers {
            let (_, urls) = clusters.entry(answer.cluster).or_insert((answer.content, Vec::new()));
            urls.extend(self.endpoints.get(*endpoint).map(String::as_str));
        }
        if clusters.keys().all(|cluster| Some(*cluster) == chosen) {
            return None;
        }
        let describe = |(id, (content, urls)): (&u64, &(ClusterContent, Vec<&str>))| {
            let content = match content {
                ClusterContent::Denied => "denies access",
                ClusterContent::Empty => "holds no installation",
                ClusterContent::Unused => "holds an installation without regions",
                ClusterContent::Used => "holds an installation",
            };
            format!("cluster {id:016x} at {} {content}", urls.join(","))
        };
        let found: Vec<String> = clusters.iter().map(describe).collect();
        let outcome = match chosen {
            Some(id) => format!("only cluster {id:016x} is used"),
            None => "none is used, because the right one cannot be determined".to_owned(),
        };
        Some(format!("the etcd endpoints belong to different clusters, and {outcome}: {}", found.join("; ")))
    }

    /// Probes all endpoints and updates the choice. Concurrent callers share one round.
    pub(super) async fn probe(&self) {
        let (members, asked_at) = (self.clone(), Instant::now());
        // A round may outlast the request that needs it, and must finish for the next request to succeed.
        let round = tokio::spawn(async move {
            let mut prober = members.cluster.prober.lock().await;
            if prober.finished_at.is_none_or(|at| at + MIN_INTERVAL <= asked_at) {
                members.probe_all(&mut prober.probes).await;
                prober.finished_at = Some(Instant::now());
            }
        });
        if let Err(error) = round.await {
            tracing::debug!(%error, "the probes of the etcd endpoints did not finish");
        }
    }

    async fn probe_all(&self, probes: &mut Vec<Probe>) {
        if probes.is_empty() {
            // Checking a password costs etcd about 100 ms, so a single endpoint is probed with the token of the requests.
            let own = |login: &Arc<Login>| match self.endpoints.len() {
                1 => Arc::clone(login),
                _ => Arc::new(login.separate()),
            };
            let login = || self.login.as_ref().map(own);
            let endpoints = self.parse_endpoints().unwrap_or_default().into_iter();
            probes.extend(endpoints.enumerate().map(|(index, endpoint)| Probe {
                index,
                endpoint,
                client: None,
                login: login(),
            }));
        }
        let results = join_all(probes.iter_mut().map(|probe| probe.run(self))).await;
        let (mut answers, mut failures, mut silent) = (BTreeMap::new(), Vec::new(), BTreeMap::new());
        for (endpoint, result) in results.into_iter().enumerate() {
            match result {
                Ok(answer) => drop(answers.insert(endpoint, answer)),
                Err(error) => {
                    if let StoreError::Unavailable { why, .. } | StoreError::TimedOut { why, .. } = &error {
                        silent.insert(endpoint, why.clone());
                    }
                    failures.push(error);
                }
            }
        }
        let mut state = self.cluster.state();
        let before = state.choice.cluster();
        state.choice.update(&answers);
        let after = state.choice.cluster();
        let of_chosen = probes
            .iter()
            .filter(|probe| answers.get(&probe.index).is_some_and(|it| Some(it.cluster) == after));
        for (shared, own) in of_chosen.filter_map(|probe| self.login.as_ref().zip(probe.login.as_ref())) {
            shared.adopt(own);
        }
        (state.answers, state.failures) = (answers, failures);
        let silent_before = std::mem::replace(&mut state.silent, silent.clone());
        // One missed probe may be a pause of this process. If no member answers, the cause `etcd_silent` reports that.
        silent.retain(|endpoint, _| silent_before.contains_key(endpoint) && !state.answers.is_empty());
        drop(state);
        let changed = before.zip(after).filter(|(before, after)| before != after);
        if let Some((before, after)) = changed {
            let (before, now) = (format!("{before:016x}"), format!("{after:016x}"));
            tracing::warn!(before, now, "switched to another etcd cluster");
        }
        let Some(metrics) = &self.metrics else { return };
        for (endpoint, url) in self.endpoints.iter().enumerate() {
            match silent.get(&endpoint) {
                Some(why) => metrics.found.raise(Kind::EtcdMemberDown, url, why, SystemClock.now()),
                None => metrics.found.clear(Kind::EtcdMemberDown, url),
            }
        }
        match self.mismatch() {
            Some(what) => metrics.found.raise(Kind::EtcdClusterMismatch, "", &what, SystemClock.now()),
            None => metrics.found.clear(Kind::EtcdClusterMismatch, ""),
        }
    }

    /// Reports a connection that reached a different etcd cluster than the chosen one, and returns the error
    /// for its request.
    pub(super) fn reject(&self, endpoint: usize, found: u64, chosen: u64) -> StoreError {
        let url = self.endpoints.get(endpoint).map_or("", String::as_str);
        let why = format!("a connection reached etcd cluster {found:016x} instead of {chosen:016x}");
        // The probes miss a load balancer that leads to both clusters.
        if let Some(metrics) = self.metrics.as_ref().filter(|_| self.is_own_by_last_probe(endpoint)) {
            metrics.found.raise(Kind::EtcdClusterMismatch, url, &why, SystemClock.now());
        }
        StoreError::Unavailable { operation: OPERATION, why }
    }

    fn is_own_by_last_probe(&self, endpoint: usize) -> bool {
        let state = self.cluster.state();
        state.answers.get(&endpoint).is_some_and(|answer| Some(answer.cluster) == state.choice.cluster())
    }
}

/// Probes the endpoints periodically until the process ends. Finds another cluster behind an endpoint that no request uses.
pub async fn watch(members: Members) {
    loop {
        members.probe().await;
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

impl Probe {
    async fn run(&mut self, members: &Members) -> Result<ProbeAnswer, StoreError> {
        let uri = self.endpoint.uri().clone();
        let error = match tokio::time::timeout(PROBE_TIMEOUT, Box::pin(self.query(members))).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => match classify(OPERATION, &error) {
                StoreError::Unknown { why, .. } | StoreError::Unavailable { why, .. } => {
                    StoreError::Unavailable { operation: OPERATION, why: format!("{uri}: {why}") }
                }
                certain => return Err(certain),
            },
            Err(_) => StoreError::TimedOut {
                operation: OPERATION,
                why: format!("{uri}: {}", login::timeout_reason(self.login.as_ref(), PROBE_TIMEOUT)),
            },
        };
        self.client = None;
        Err(error)
    }

    async fn query(&mut self, members: &Members) -> Result<ProbeAnswer, Error> {
        let client = match &self.client {
            Some(client) => client.clone(),
            None => {
                let channel = members.dialer.channel(&self.endpoint, &DeferredClose::default());
                let channel = login::with_auth_token(self.login.as_ref(), Channel::Tonic(channel));
                self.client.insert(Client::from_channel(channel, None).await?).clone()
            }
        };
        let keys = &members.cluster.keys;
        let read = |client: Client| async move {
            let ((cluster, is_installed), (_, has_had_regions)) = tokio::try_join!(
                exists(client.clone(), keys.installation()),
                exists(client, keys.region_sequence())
            )?;
            let content = match (is_installed, has_had_regions) {
                (false, _) => ClusterContent::Empty,
                (true, false) => ClusterContent::Unused,
                (true, true) => ClusterContent::Used,
            };
            Ok(ProbeAnswer { cluster, content })
        };
        match login::call_with_auth(self.login.as_ref(), self.index, client.clone(), read).await {
            // Most releases list their members without authentication.
            Err(error) if matches!(classify(OPERATION, &error), StoreError::Refused { .. }) => {
                let listed = client.cluster_client().member_list().await.map_err(|_| error)?;
                let cluster = listed.header().map_or(0, ResponseHeader::cluster_id);
                Ok(ProbeAnswer { cluster, content: ClusterContent::Denied })
            }
            answer => answer,
        }
    }
}

/// Returns the id of the cluster, and whether the key exists there.
async fn exists(client: Client, key: String) -> Result<(u64, bool), Error> {
    let options = GetOptions::new().with_count_only().with_serializable();
    let found = kv(&client).get(key, Some(options)).await?;
    Ok((found.header().map_or(0, ResponseHeader::cluster_id), found.count() > 0))
}
