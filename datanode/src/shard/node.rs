//! [`Node`]: startup, shutdown, and the region handling that reads and writes share.

use std::fmt::Display;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use metasrv_client::MetaClient;
use metasrv_core::id::RegionId;
use metasrv_core::time::Clock;
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::error::not_admitted;
use super::following::sweep_logs;
use super::forward::Forwarder;
use super::kind::check_stored;
use super::region::Region;
use super::reload::verify_regions;
use super::server::Server;
use super::{Error, NodeOptions, Result, Shard, Store as _};
use crate::heartbeat::storage_offers::Rejection;
use crate::lease::write_health::DECISIVE_CHECKS;
use crate::{
    FollowerStatus, HeartbeatTask, HeartbeatTaskOptions, NotAdmitted, RegionAliveKeeper, SystemClock,
    TaskEnd, WriteGuard, WriteHealth,
};

/// Number of failed probes in a row after which a node gives up its regions.
const MAX_FAILED_PROBES: u32 = 3;

/// Time for which failed storage checks leave the decision to metasrv, which acts after 6 s. A node gives up
/// its regions after that, because metasrv moves none if it is older or has only two datanodes.
const FAILOVER_WAIT: Duration = Duration::from_secs(20);

/// Time for which a node keeps its regions after it learned that another node cannot write either. It covers
/// nodes that regain the store one after another.
const SHARED_OUTAGE_WAIT: Duration = Duration::from_secs(60);

/// Longest time that a request waits here for a region that is being split, merged or moved.
pub const ADMIT_WAIT: Duration = Duration::from_secs(1);

/// Interval at which a request checks whether the new epoch of its region is ready.
pub(super) const REOPEN_POLL: Duration = Duration::from_millis(1);

/// Time that metasrv has to close a fenced region before the node reports the region as given up.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

const START_POLL: Duration = Duration::from_millis(5);

/// Minimum time between two log lines about requests that failed with [`Error::Retry`].
const RETRY_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Compares the state in memory with a freshly loaded one, and describes any difference.
pub(crate) type Compare<S> = fn(&S, &S) -> Option<String>;

/// One process of a sharded service. Clones are cheap. Dropping the last clone stops the node as a crash
/// would.
pub struct Node<S: Shard> {
    pub(super) shared: Arc<Shared<S>>,
    pub(super) forwarder: Arc<Forwarder>,
    running: Arc<Running>,
}

/// The state that a node shares with its background tasks. Holding it does not keep the node running.
pub(super) struct Shared<S: Shard> {
    pub server: Arc<Server<S>>,
    pub keeper: Arc<RegionAliveKeeper>,
    /// Set in tests, to verify the state after each write.
    pub compare: Option<Compare<S>>,
    /// The first difference that `compare` found.
    pub mismatch: OnceLock<String>,
    retry_logged_at: Mutex<Option<Instant>>,
}

struct Running {
    heartbeats: HeartbeatTask,
    _background: JoinSet<()>,
}

impl<S: Shard> Clone for Node<S> {
    fn clone(&self) -> Node<S> {
        Node {
            shared: Arc::clone(&self.shared),
            forwarder: Arc::clone(&self.forwarder),
            running: Arc::clone(&self.running),
        }
    }
}

impl<S: Shard> std::fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.id()).field("keyspace", &S::KEYSPACE).finish()
    }
}

impl<S: Shard> Node<S> {
    /// Joins the cluster, and returns when metasrv and the store have responded. `client` comes from
    /// [`MetaClient::datanode`]. `addr` is the `host:port` at which other nodes reach your server; bind it
    /// first.
    ///
    /// The metasrv leader probes `addr` with an HTTP/2 preface, or with a TLS handshake if metasrv uses TLS. A
    /// proxy or service mesh in front of that port hides a dead process, which switches fast failover off.
    ///
    /// If the store has regions and metasrv's metadata is empty, the call waits for `metactl recover`.
    ///
    /// # Errors
    /// The arguments are invalid, metasrv does not respond in time, the store fails its probe, or its rows are
    /// not of [`Shard::KIND`].
    pub async fn start(client: MetaClient, addr: impl Into<String>, store: S::Store) -> Result<Node<S>> {
        Node::start_with(client, addr, store, NodeOptions::default()).await
    }

    /// Like [`Node::start`], with other limits.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub async fn start_with(
        client: MetaClient,
        addr: impl Into<String>,
        store: S::Store,
        options: NodeOptions,
    ) -> Result<Node<S>> {
        Node::start_on(Arc::new(SystemClock), None, client, addr.into(), store, options).await
    }

    pub(crate) async fn start_on(
        clock: Arc<dyn Clock>,
        compare: Option<Compare<S>>,
        client: MetaClient,
        addr: String,
        store: S::Store,
        options: NodeOptions,
    ) -> Result<Node<S>> {
        options.validate()?;
        if let Some(catalog) = store.catalog() {
            // Otherwise the node would join the new installation that replaces an erased one. The probe reports a failure.
            let bound = timeout(options.start_timeout, catalog.installation()).await;
            bound.into_iter().flatten().for_each(|installation| client.expect_installation(installation));
        }
        let server = Arc::new(Server::<S>::new(store, options.clone()));
        let mut task_options = HeartbeatTaskOptions::new(client.clone(), addr, server.clone());
        task_options.info = options.info;
        let heartbeats = HeartbeatTask::with_clock(task_options.with_keyspaces([S::KEYSPACE]), clock);
        let heartbeats = heartbeats.map_err(Error::failed)?;
        let keeper = Arc::clone(heartbeats.keeper());
        keeper.index_ranges();
        keeper.health.needs_keyspace.store(true, Ordering::Relaxed);
        server.keeper.get_or_init(|| Arc::downgrade(&keeper));
        heartbeats.start();
        wait_for_metasrv(&heartbeats, &client, &server).await?;
        server.installation.store(client.installation(), Ordering::Relaxed);
        server.probe().await?;
        if let Some(declared) = S::KIND {
            check_stored(S::KEYSPACE, declared, server.stored_kind().await?)?;
        }

        let (mismatch, retry_logged_at) = Default::default();
        let shared = Arc::new(Shared { server, keeper, compare, mismatch, retry_logged_at });
        let forwarder = Arc::new(Forwarder::for_shard(client, Arc::clone(&shared.server)));
        let mut background = JoinSet::new();
        background.spawn(Arc::clone(&forwarder).prefetch_routes());
        background.spawn(sweep_logs(Arc::downgrade(&shared.server)));
        if let Some(interval) = options.probe_interval {
            background.spawn(probe_store(Arc::downgrade(&shared), interval));
            background.spawn(verify_regions(Arc::downgrade(&shared), interval));
        }
        Ok(Node { shared, forwarder, running: Arc::new(Running { heartbeats, _background: background }) })
    }

    /// Returns this node's id.
    pub fn id(&self) -> u64 {
        self.running.heartbeats.node_id()
    }

    /// Returns the results of the latest checks of the store, for a status page or metrics.
    pub fn write_health(&self) -> WriteHealth {
        self.shared.keeper.write_health()
    }

    /// Returns whether the followers that this process was given at its start are warm or have failed. Use it
    /// for a readiness probe, so that a rolling restart waits for them. Once `true`, the result never changes.
    pub fn is_warmed_up(&self) -> bool {
        self.shared.keeper.is_warmed_up()
    }

    /// Returns the reason why this process has not shown yet that it can serve. See
    /// [`RegionAliveKeeper::readiness_obstacle`](crate::RegionAliveKeeper::readiness_obstacle).
    pub fn readiness_obstacle(&self) -> Option<String> {
        self.shared.keeper.readiness_obstacle()
    }

    /// Waits until [`Node::is_warmed_up`]. Returns `false` if `limit` expires first.
    pub async fn warmed_up(&self, limit: Duration) -> bool {
        self.running.heartbeats.warmed_up(limit).await
    }

    /// Returns the state and lag of this node's followers, for a status page or metrics.
    pub fn followers(&self) -> Vec<FollowerStatus> {
        self.shared.keeper.followers()
    }

    /// Runs your `server` until SIGTERM or SIGINT, then shuts down gracefully: the server keeps running while
    /// the regions move away.
    ///
    /// # Errors
    /// The server failed, or a newer process has taken this node's id.
    pub async fn run<E: Display>(&self, server: impl IntoFuture<Output = Result<(), E>>) -> Result<()> {
        let mut terminate = signal(SignalKind::terminate()).map_err(Error::failed)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(Error::failed)?;
        let stop = async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        self.run_until(server, stop).await
    }

    /// Like [`Node::run`], for a program that handles signals itself. The graceful shutdown begins when
    /// `stop` resolves.
    ///
    /// # Errors
    /// As for [`Node::run`].
    pub async fn run_until<E: Display>(
        &self,
        server: impl IntoFuture<Output = Result<(), E>>,
        stop: impl Future<Output = ()>,
    ) -> Result<()> {
        let server = server.into_future();
        let mut server = pin!(async {
            server.await.map_err(|error| Error::Failed(format!("the server failed: {error}")))
        });
        let served = tokio::select! {
            () = stop => None,
            served = &mut server => Some(served),
            end = self.running.heartbeats.ended() => return into_result(end),
        };
        let Some(served) = served else {
            let mut shutdown = pin!(self.shutdown());
            let served = tokio::select! {
                () = &mut shutdown => return Ok(()),
                served = server => served,
            };
            shutdown.await;
            return served;
        };
        self.shutdown().await;
        served
    }

    /// Moves the regions to other nodes, leaves the cluster, and waits for requests in progress. Regions that
    /// cannot move are logged, and fail over once another node is available.
    pub async fn shutdown(&self) {
        self.forwarder.begin_stop();
        if let Err(error) = self.running.heartbeats.shutdown(self.shared.server.options.stop_timeout).await {
            tracing::warn!(%error, "shutting down before all regions have moved");
        }
        sleep(self.shared.server.options.linger).await;
        self.forwarder.drain().await;
    }
}

impl<S: Shard> Shared<S> {
    /// Returns the id of the open region that contains `key`, and the region itself unless it is still being
    /// opened.
    pub fn locate(&self, key: &[u8]) -> Result<(RegionId, Option<Arc<Region<S>>>)> {
        self.panic_on_mismatch();
        let id = self.keeper.open_regions().find(key);
        let id = id.ok_or_else(|| Error::Retry("this datanode does not own the key".to_owned()))?;
        match self.server.region(id) {
            Some(region) if region.is_given_up() => Err(Error::Retry(format!(
                "this datanode has given up region {id}. Run `metactl why region {id}` to find the cause"
            ))),
            region => Ok((id, region)),
        }
    }

    /// Waits until `wait_until` for a write guard that covers `key`. Returns `None` if the caller should
    /// locate the key again.
    pub async fn admit(&self, id: RegionId, key: &[u8], wait_until: Instant) -> Result<Option<WriteGuard>> {
        match self.keeper.admit(id, key, wait_until.saturating_duration_since(Instant::now())).await {
            Ok(guard) => Ok(Some(guard)),
            Err(NotAdmitted::OtherRegion { has: Some(_), .. }) => Ok(None),
            Err(error) => Err(not_admitted(error)),
        }
    }

    /// Logs an error that may have the store's text, and returns the one for the request's caller.
    pub fn conceal(&self, region: RegionId, error: &Error) -> Error {
        let concealed = error.concealed();
        match error {
            _ if concealed == *error => {}
            // During an outage, each request fails many times.
            Error::Retry(_) => {
                let logged_at = &mut *self.retry_logged_at.lock();
                if logged_at.is_none_or(|at| at.elapsed() >= RETRY_LOG_INTERVAL) {
                    *logged_at = Some(Instant::now());
                    tracing::warn!(%region, %error, "a request failed without effect");
                }
            }
            // Most unit tests collect no log.
            Error::Failed(_) if self.compare.is_some() && !tracing::dispatcher::has_been_set() => {
                eprintln!("a request for region {region} failed: {error}");
            }
            Error::Failed(_) => tracing::error!(%region, %error, "a request failed"),
            _ => tracing::warn!(%region, %error, "a request failed"),
        }
        concealed
    }

    /// Returns whether the node keeps its regions despite failed probes, because its checks report the fault
    /// to metasrv. Only metasrv can tell whether another node would do better.
    fn defers_to_metasrv(&self) -> bool {
        let health = self.keeper.write_health();
        self.server.has_check()
            && health.passed_checks < DECISIVE_CHECKS
            && (health.failed_checks == 0
                || health.duration < FAILOVER_WAIT
                || self.keeper.health.has_peer_failed_within(SHARED_OUTAGE_WAIT))
    }

    /// Stops serving the region, and reports that to metasrv, which reopens it under a higher epoch.
    pub fn give_up(&self, region: &Region<S>, why: &str) {
        let (id, epoch) = (region.claim.region, region.claim.epoch);
        self.keeper.give_up(id, epoch, why);
        // The keeper ignores a region that it has not registered yet. The next failure gives that region up.
        if self.keeper.stopped(id) >= epoch {
            region.mark_given_up();
        }
    }

    /// Stops serving a region that the store has fenced. In a migration that is routine, and metasrv closes
    /// the region at once. Otherwise the node reports the region as given up after [`CLOSE_WAIT`].
    pub fn give_up_if_fenced(&self, region: &Region<S>, error: &Error) {
        if !matches!(error, Error::Fenced { .. }) || region.mark_given_up() {
            return;
        }
        let (keeper, claim, closed) = (Arc::clone(&self.keeper), region.claim, region.closed());
        let why = error.to_string();
        tokio::spawn(async move {
            if timeout(CLOSE_WAIT, closed).await.is_err() {
                keeper.give_up(claim.region, claim.epoch, why);
            }
        });
    }

    /// Fails the test after a verification has failed. Every later call fails too, so that a retry cannot
    /// hide the mistake.
    #[allow(clippy::panic)]
    pub fn panic_on_mismatch(&self) {
        if let Some(mismatch) = self.mismatch.get() {
            panic!("{mismatch}");
        }
    }
}

async fn wait_for_metasrv<S: Shard>(
    heartbeats: &HeartbeatTask,
    client: &MetaClient,
    server: &Server<S>,
) -> Result<()> {
    let (limit, began) = (server.options.start_timeout, tokio::time::Instant::now());
    let mut awaits_recovery = false;
    while heartbeats.responses() == 0 {
        if heartbeats.has_ended() {
            return into_result(heartbeats.ended().await);
        }
        match heartbeats.rejection() {
            // `metactl recover` lists the store through this node, so the node must keep running.
            Some(Rejection::Recoverable) if !std::mem::replace(&mut awaits_recovery, true) => tracing::warn!(
                "the store belongs to a metasrv installation whose metadata is missing. Waiting for `metactl recover`"
            ),
            Some(Rejection::Recoverable) => {}
            Some(Rejection::OtherInstallation(other)) => {
                server.installation.store(other, Ordering::Relaxed);
                server.probe().await?;
                return Err(Error::Failed(format!(
                    "metasrv is installation {other:016x}, and this node is not"
                )));
            }
            None if began.elapsed() >= limit => {
                let (peers, id) = (client.peers().join(","), client.member_id());
                return Err(Error::Retry(format!(
                    "metasrv at {peers} did not accept datanode {id} within {limit:?}. Check that metasrv is \
                     running, and that no other process uses this id: `metactl node list`"
                )));
            }
            None => {}
        }
        sleep(START_POLL).await;
    }
    Ok(())
}

fn into_result(end: TaskEnd) -> Result<()> {
    match end {
        TaskEnd::Stopped => Ok(()),
        TaskEnd::Superseded(why) => {
            Err(Error::Failed(format!("another process has taken this datanode's id: {why}")))
        }
        TaskEnd::Failed(why) => Err(Error::Failed(format!("the heartbeat task failed: {why}"))),
    }
}

/// Gives up all regions while the store keeps failing, so that a node that reaches the store can serve them.
async fn probe_store<S: Shard>(shared: Weak<Shared<S>>, interval: Duration) {
    let mut failures = 0_u32;
    loop {
        sleep(interval).await;
        let Some(shared) = shared.upgrade() else { return };
        let Err(error) = shared.server.probe().await else {
            failures = 0;
            continue;
        };
        failures = failures.saturating_add(1);
        if failures == 1 {
            // The store may come back without its last commits, and this process may not live to notice that.
            shared.keeper.report_now();
        }
        if failures <= MAX_FAILED_PROBES {
            tracing::warn!(%error, failures, "the store failed a probe");
        }
        if failures >= MAX_FAILED_PROBES && !shared.defers_to_metasrv() {
            let why = format!("the store failed {failures} probes: {error}");
            shared.server.regions().iter().for_each(|region| shared.give_up(region, &why));
        }
    }
}
