//! The background task that keeps a route cache current. It watches one replica at a time.
//!
//! | if the stream | the watcher switches to the next replica |
//! | --- | --- |
//! | ends, or cannot be opened | at once, or after a backoff if all replicas have failed in a row |
//! | is silent for 3 s | at once, because a replica sends a keep-alive message every second |
//! | comes from another installation, or from a copy | and ignores the message, unless the client joins that copy |
//! | lowers the revision or an epoch | and requests a full snapshot |
//! | starts with a snapshot of a lower revision | and sends the cached revision, so that the replica must prove a rollback of the store |
//!
//! A store that was rolled back can reach the same revisions through different changes. A rollback makes every replica list the
//! store again. The watcher therefore resumes only at a replica whose last list is older than the store's last confirmation of
//! the cached routes. Replicas of release 0.1.4 report neither time, so a cache that has not been current for 30 s never resumes.
//!
//! A replica that is cut off from the store sends its last routes with their age, and ends the stream. After
//! such a message, the watcher resumes regardless of age, or it would load a full snapshot on each attempt.
//! It requests a full snapshot once a replica is current again.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::guard::Rule;
use metasrv_core::identity::Identity;
use metasrv_proto::admin::routes_client::RoutesClient;
use metasrv_proto::admin::{WatchRoutesRequest, WatchRoutesResponse};
use rand::seq::SliceRandom as _;
use tokio::time::Instant;
use tonic::Streaming;
use tracing::{debug, warn};

use crate::belonging::Claim;
use crate::channels::PooledChannel;
use crate::client::MetaClient;
use crate::error::ClientError;
use crate::route_cache::SharedRoutes;
use crate::route_table::RouteUpdateError;

/// Time without a message after which the watcher leaves a replica. A healthy replica sends a message every
/// second.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum age of the cache at which a watch resumes. An older cache loads a full snapshot.
const MAX_RESUME_AGE: Duration = Duration::from_secs(30);

/// Lifetime after which a stream counts as successful, so that its end resets the backoff.
const STABLE_STREAM_TIME: Duration = Duration::from_secs(1);

/// Whether the next stream resumes from the cached revision or requests a full snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ResumePolicy {
    Always,
    IfFresh,
    Never,
}

/// The background task that keeps a route cache current.
pub(crate) struct RouteCacheWatcher {
    client: MetaClient,
    cluster_id: u64,
    shared: Arc<SharedRoutes>,
}

impl RouteCacheWatcher {
    pub(crate) fn new(client: MetaClient, cluster_id: u64, shared: Arc<SharedRoutes>) -> RouteCacheWatcher {
        RouteCacheWatcher { client, cluster_id, shared }
    }

    pub(crate) async fn run(self) {
        let mut waits = self.client.config().back_off.start();
        let mut round = Vec::new();
        let mut going_on = ResumePolicy::IfFresh;
        loop {
            if !self.choose_cluster().await {
                waits.wait().await;
                continue;
            }
            if self.client.follow_successor().await || round.is_empty() {
                round = self.shuffled_replicas();
            }
            let Some(peer) = round.pop() else { return };
            let began = Instant::now();
            let end = self.watch_replica(&peer, going_on).await;
            self.shared.update(|known| {
                known.replica = None;
                known.last_stream_end = end.to_string();
            });
            going_on = match end {
                RouteWatchEnd::Failed(_) => ResumePolicy::IfFresh,
                RouteWatchEnd::Refused(RouteUpdateError::LowerSnapshot { .. }) => ResumePolicy::Always,
                RouteWatchEnd::Refused(_) | RouteWatchEnd::Outdated => ResumePolicy::Never,
            };
            debug!(peer, %end, "route watch ended; trying another replica");
            if began.elapsed() >= STABLE_STREAM_TIME {
                waits.reset();
                // Try the other replicas first, and the one that just ended last.
                round = self.shuffled_replicas().into_iter().filter(|other| *other != peer).collect();
                round.insert(0, peer);
            } else if round.is_empty() {
                waits.wait().await;
            }
        }
    }

    /// Returns whether the client may watch a replica. Otherwise records the reason.
    async fn choose_cluster(&self) -> bool {
        let error = self.client.choose_cluster().await.err();
        let is_chosen = error.is_none();
        self.shared.update(|known| {
            error.iter().for_each(|error| known.last_stream_end = error.to_string());
            known.refusal = error.filter(|error| !error.is_retryable());
        });
        is_chosen
    }

    /// Returns the replicas in the order of a stack, with the configured ones on top.
    fn shuffled_replicas(&self) -> Vec<String> {
        let mut replicas = self.client.replicas();
        replicas.shuffle(&mut rand::rng());
        replicas.sort_by_key(|addr| self.client.peers().contains(addr));
        replicas
    }

    /// Applies route updates from one replica until the stream fails, and returns the reason.
    async fn watch_replica(&self, peer: &str, going_on: ResumePolicy) -> RouteWatchEnd {
        let lent = match self.client.channels().get(peer) {
            Ok(lent) => lent,
            Err(error) => return RouteWatchEnd::Failed(error),
        };
        let end = self.watch_on_channel(peer, &lent, going_on).await;
        if let RouteWatchEnd::Failed(ClientError::Transport { .. } | ClientError::TimedOut { .. }) = &end {
            self.client.channels().evict(&lent);
        }
        end
    }

    async fn watch_on_channel(
        &self,
        peer: &str,
        lent: &PooledChannel,
        going_on: ResumePolicy,
    ) -> RouteWatchEnd {
        let (after_revision, is_outdated) = self.prepare_stream(going_on);
        let (Identity { installation, lineage }, began) = (self.client.identity(), Instant::now());
        let request =
            WatchRoutesRequest { cluster_id: self.cluster_id, after_revision, installation, lineage };
        let mut stub = RoutesClient::new(lent.channel.clone())
            .max_decoding_message_size(self.client.config().max_message_bytes);
        let limit = self.client.config().timeouts.handshake;
        let mut stream = match tokio::time::timeout(limit, stub.watch(request)).await {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => {
                let why = self.client.channels().diagnose(peer, &status).await;
                return RouteWatchEnd::Failed(ClientError::Transport { addr: peer.to_owned(), why });
            }
            Err(_) => return RouteWatchEnd::idle(limit),
        };
        let mut first = true;
        loop {
            let message = match next_message(peer, &mut stream).await {
                Ok(message) => message,
                Err(error) => return RouteWatchEnd::Failed(error),
            };
            let sender = Identity::new(message.installation, message.lineage);
            if let Err(error) = self.client.check_claim(peer, &Claim::without_leader(sender)) {
                return RouteWatchEnd::Failed(error);
            }
            if !message.snapshot && !self.continues_cache(&message, sender, first) {
                return RouteWatchEnd::Outdated;
            }
            if std::mem::take(&mut first) {
                if is_outdated && !message.snapshot && message.age_ms == 0 {
                    self.shared.update(|known| known.got_stale = false);
                    return RouteWatchEnd::Outdated;
                }
                self.shared.update(|known| {
                    known.got_stale = message.age_ms > 0;
                    known.streams = known.streams.saturating_add(1);
                    known.replica = Some(peer.to_owned());
                });
            }
            let (confirmed_at, is_current) = (confirmation(&message, began), message.age_ms == 0);
            if let Err(refusal) = self.shared.apply(message) {
                warn!(peer, %refusal, "rejected a route update");
                return RouteWatchEnd::Refused(refusal);
            }
            if confirmed_at.is_some() {
                self.shared.state.write().confirmed_at = confirmed_at;
            }
            if is_current {
                self.client.record_route_contact();
            }
        }
    }

    /// Returns whether the changes in `message` belong to the same history as the cached routes.
    fn continues_cache(&self, message: &WatchRoutesResponse, sender: Identity, is_first: bool) -> bool {
        let known = self.shared.state.read();
        let since_list = Duration::from_millis(message.listed_ms_ago);
        let has_watched =
            since_list.is_zero() || known.confirmed_at.is_some_and(|at| at.elapsed() < since_list);
        known.table.identity().matches(sender)
            && (!is_first || has_watched || !Rule::ResumeNeedsOneHistory.is_enabled())
    }

    /// Prepares the table for a new stream. Returns the revision to resume from, and whether the routes are
    /// too old to resume from a current replica.
    fn prepare_stream(&self, going_on: ResumePolicy) -> (u64, bool) {
        let (mut after, mut is_outdated) = (0, false);
        self.shared.update(|known| {
            let is_fresh = known.current_at.is_some_and(|at| at.elapsed() < MAX_RESUME_AGE);
            is_outdated = going_on == ResumePolicy::IfFresh && !is_fresh && known.got_stale;
            let goes_on = match going_on {
                ResumePolicy::Always => true,
                ResumePolicy::IfFresh => is_fresh || known.got_stale,
                ResumePolicy::Never => false,
            };
            if goes_on && known.table.identity().matches(self.client.identity()) {
                after = known.table.revision();
            }
            known.table.begin_stream(after);
        });
        (after, is_outdated)
    }
}

/// Returns when the store confirmed the routes that the cache has after `message`, of a stream that was requested at `began`.
/// The time of arrival would be too late for a message that has waited in a buffer. A message with changes may have successors,
/// and confirms nothing.
fn confirmation(message: &WatchRoutesResponse, began: Instant) -> Option<Instant> {
    let is_keep_alive = message.changed.is_empty() && message.dropped_region_ids.is_empty();
    if !message.complete || !(message.snapshot || is_keep_alive) {
        return None;
    }
    if message.listed_ms_ago == 0 {
        return Instant::now().checked_sub(Duration::from_millis(message.age_ms));
    }
    let offset = Duration::from_millis(message.confirmed_after_ms.unsigned_abs());
    let at =
        if message.confirmed_after_ms < 0 { began.checked_sub(offset) } else { began.checked_add(offset) };
    at.map(|at| at.min(Instant::now()))
}

async fn next_message(
    peer: &str,
    stream: &mut Streaming<WatchRoutesResponse>,
) -> Result<WatchRoutesResponse, ClientError> {
    match tokio::time::timeout(STREAM_IDLE_TIMEOUT, stream.message()).await {
        Ok(Ok(Some(message))) => Ok(message),
        Ok(Ok(None)) => Err(ClientError::Ended { addr: peer.to_owned() }),
        Ok(Err(status)) => Err(ClientError::transport(peer, &status)),
        Err(_) => Err(idle_error(STREAM_IDLE_TIMEOUT)),
    }
}

fn idle_error(limit: Duration) -> ClientError {
    let why = "the replica sent no message".to_owned();
    ClientError::TimedOut { what: "watch routes", after: limit, why }
}

/// The reason why the watcher leaves a stream.
#[derive(Debug, thiserror::Error)]
enum RouteWatchEnd {
    #[error("{0}")]
    Failed(ClientError),
    #[error("{0}")]
    Refused(RouteUpdateError),
    #[error("the cached routes may be from another history of the store")]
    Outdated,
}

impl RouteWatchEnd {
    fn idle(limit: Duration) -> RouteWatchEnd {
        RouteWatchEnd::Failed(idle_error(limit))
    }
}
