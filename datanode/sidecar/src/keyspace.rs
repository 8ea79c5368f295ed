//! Creates the sidecar's keyspace: at the start with `--regions`, and again if metasrv has lost it.
//!
//! No storage of metasrv records a sidecar's keyspace, so `metactl recover` cannot bring it back. A recovery or a restore
//! raises the term by [`RESTORE_TERM_MARGIN`] or changes the installation. A keyspace that disappears in any other way was
//! dropped by an operator.

use std::sync::atomic::Ordering;
use std::time::Duration;

use datanode::{ClientError, RegionAliveKeeper};
use metasrv_core::guard::Rule;
use metasrv_core::keyspace::MAX_SIDECAR_REGIONS;
use metasrv_core::recovery::RESTORE_TERM_MARGIN;
use metasrv_proto::admin::{CreateKeyspaceRequest, ListKeyspacesResponse};
use tokio::time::{Instant, sleep};

use crate::Config;
use crate::regions::Host;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Interval at which a ready sidecar reads the keyspace's regions and settings again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The installation and the term that the sidecar knows.
type Era = (u64, u64);

/// Last known state of the sidecar's keyspace, which decides whether the sidecar creates it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// The keyspace should be created.
    Wanted,
    /// The keyspace existed in this era.
    Seen(Era),
    /// An operator has dropped the keyspace in this installation.
    Dropped(u64),
}

impl State {
    /// Returns the state after the keyspace was found missing.
    fn missing_in(self, (installation, term): Era) -> State {
        match self {
            _ if !Rule::LostKeyspaceReturns.is_enabled() && self != State::Wanted => {
                State::Dropped(installation)
            }
            _ if !Rule::DroppedKeyspaceStays.is_enabled() => State::Wanted,
            // The margin is added to the term of a snapshot, which may be older than the one that was seen.
            State::Seen((same, before))
                if same == installation && term.saturating_sub(before) < RESTORE_TERM_MARGIN / 2 =>
            {
                State::Dropped(same)
            }
            State::Dropped(same) if same == installation => self,
            _ => State::Wanted,
        }
    }
}

/// Runs until it is dropped. Call this after metasrv has accepted the sidecar, so that new regions go to its storage.
pub(crate) async fn maintain(host: &Host, keeper: &RegionAliveKeeper) {
    let config = &host.config;
    let (name, keyspaces) = (config.keyspace.as_str(), config.client.keyspaces());
    let era = || (config.client.installation(), config.client.highest_term());
    let mut request = config.initial_regions.map(|regions| CreateKeyspaceRequest {
        hashed: true,
        regions,
        ..new_request(config, "a sidecar has started with --regions")
    });
    let (mut state, mut logged) = (State::Wanted, String::new());
    loop {
        let (asked_in, obstacle) = (era(), keeper.readiness_obstacle());
        match keyspaces.show(name).await {
            Ok(shown) => {
                host.has_one_region.store(shown.routes.len() == 1, Ordering::Relaxed);
                if let Some(copy) = copy_request(config, shown) {
                    (request, state) = (Some(copy), State::Seen(asked_in));
                    let refresh_at = Instant::now() + REFRESH_INTERVAL;
                    while Instant::now() < refresh_at
                        && era() == asked_in
                        && keeper.readiness_obstacle() == obstacle
                    {
                        sleep(RETRY_INTERVAL).await;
                    }
                    continue;
                }
            }
            // A replica on an emptied store responds too. Only a leader that accepts this sidecar shows a drop.
            Err(ClientError::NotFound(_))
                if state == State::Wanted || config.client.ask_leader().await.is_ok() =>
            {
                state = state.missing_in(era());
                let why = match request.clone().filter(|_| state == State::Wanted) {
                    None => Some(format!("keyspace {name} does not exist")),
                    Some(request) => keyspaces
                        .create(request)
                        .await
                        .err()
                        .map(|error| format!("cannot create keyspace {name}: {error}")),
                };
                // Another sidecar may have created it meanwhile.
                if let Some(why) = why.filter(|why| *why != logged)
                    && matches!(keyspaces.show(name).await, Err(ClientError::NotFound(_)))
                {
                    tracing::warn!("{why}. Run `metactl keyspace create {name} --hash`");
                    logged = why;
                }
            }
            Err(_) => {}
        }
        sleep(RETRY_INTERVAL).await;
    }
}

fn new_request(config: &Config, reason: &str) -> CreateKeyspaceRequest {
    CreateKeyspaceRequest {
        name: config.keyspace.clone(),
        cluster_id: config.client.config().cluster_id,
        reason: reason.to_owned(),
        by_sidecar: true,
        ..CreateKeyspaceRequest::default()
    }
}

/// Returns the request that creates a keyspace like the shown one, unless that is being created or dropped.
fn copy_request(config: &Config, mut shown: ListKeyspacesResponse) -> Option<CreateKeyspaceRequest> {
    let keyspace = shown.keyspaces.pop().filter(|it| !it.incomplete)?;
    let mut request = new_request(config, "a sidecar has outlived the metadata");
    (request.hashed, request.settings) = (keyspace.hashed, keyspace.settings);
    if keyspace.hashed {
        request.regions = u32::try_from(shown.routes.len().min(MAX_SIDECAR_REGIONS)).ok()?;
    } else {
        let step = shown.routes.len().div_ceil(MAX_SIDECAR_REGIONS).max(1);
        request.bounds =
            shown.routes.into_iter().step_by(step).skip(1).filter_map(|it| Some(it.range?.start)).collect();
    }
    Some(request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_keyspace_is_created_again_and_a_dropped_one_is_not() {
        let (seen, recovered) = (State::Seen((7, 3)), (7, 4 + RESTORE_TERM_MARGIN));
        assert_eq!((seen.missing_in(recovered), seen.missing_in((8, 3))), (State::Wanted, State::Wanted));
        assert_eq!(seen.missing_in((7, 5)).missing_in(recovered), State::Dropped(7));
    }
}
