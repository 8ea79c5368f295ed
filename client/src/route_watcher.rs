//! The background task that keeps a route cache current. It watches one replica at a time.
//!
//! | if the stream | the watcher switches to the next replica |
//! | --- | --- |
//! | ends, or cannot be opened | at once, or after a backoff if all replicas have failed in a row |
//! | is silent for 3 s | at once, because a replica sends a keep-alive message every second |
//! | comes from another installation | and ignores the message |
//! | lowers the revision or an epoch | and requests a full snapshot |
//! | starts with a snapshot of a lower revision | and sends the cached revision, so that the replica must prove a rollback of the store |
//!
//! The watcher also requests a full snapshot if the cache has not been current for 30 s. In that time the
//! store may have been restored from a backup, and reached the same revisions through different changes.
//!
//! A replica that is cut off from the store sends its last routes with their age, and ends the stream. After
//! such a message, the watcher resumes regardless of age, or it would load a full snapshot on each attempt.
//! It requests a full snapshot once a replica is current again.

use std::sync::Arc;
use std::time::Duration;

use metasrv_proto::admin::routes_client::RoutesClient;
use metasrv_proto::admin::{WatchRoutesRequest, WatchRoutesResponse};
use rand::seq::SliceRandom as _;
use tokio::time::Instant;
use tonic::Streaming;
use tracing::{debug, warn};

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
            if round.is_empty() {
                round = self.client.replicas();
                round.shuffle(&mut rand::rng());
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
                round = self.client.replicas().into_iter().filter(|other| *other != peer).collect();
                round.shuffle(&mut rand::rng());
                round.insert(0, peer);
            } else if round.is_empty() {
                waits.wait().await;
            }
        }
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
        let request = WatchRoutesRequest {
            cluster_id: self.cluster_id,
            after_revision,
            installation: self.client.installation(),
        };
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
            if let Err(error) = self.client.check_installation(peer, message.installation) {
                return RouteWatchEnd::Failed(error);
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
            if let Err(refusal) = self.shared.apply(message) {
                warn!(peer, %refusal, "rejected a route update");
                return RouteWatchEnd::Refused(refusal);
            }
        }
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
            if goes_on {
                after = known.table.revision();
            }
            known.table.begin_stream(after);
        });
        (after, is_outdated)
    }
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
    #[error("the cached routes are too old to resume the watch")]
    Outdated,
}

impl RouteWatchEnd {
    fn idle(limit: Duration) -> RouteWatchEnd {
        RouteWatchEnd::Failed(idle_error(limit))
    }
}
