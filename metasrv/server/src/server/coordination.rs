//! Gains and gives up leadership, through an etcd election or as the only replica in embedded mode.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::metrics::Metrics;
use metasrv_control::ActiveLeader;
use metasrv_core::election::Leave;
use metasrv_core::id::Fence;
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::{BootTime, Clock};
use metasrv_leader::{Candidate, TakeoverError, resign, take_over};
use metasrv_proto::admin::CandidateRecord;
use metasrv_store::schema::record;
use metasrv_store::schema::terms::StoredTerms;
use metasrv_store::store::embedded::{EmbeddedStore, recovery};
use metasrv_store::store::{Change, Outcome, StoreError, Txn};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::error::ServeError;
use super::shutdown::wait_for;
use crate::election::ElectionHandle;
use crate::election::observer::{ElectionView, embedded_view};

/// The mechanism by which this replica gains and gives up leadership.
pub enum Coordination {
    /// Leadership is decided by an election in etcd.
    Elected {
        /// Handle to the election loop.
        handle: ElectionHandle,
        /// The task that runs the election loop.
        running: tokio::task::JoinHandle<()>,
    },
    /// Embedded mode: this is the only replica, and it always leads.
    Embedded {
        /// This replica's leader state.
        leader: Arc<ActiveLeader>,
        /// The leader's background tasks.
        leading: JoinSet<()>,
        /// Reopens the embedded store after a disk failure.
        keeper: StoreKeeper,
        /// The settings and the store with which this replica leads.
        candidate: Box<Candidate>,
        /// Publishes the leader's record to the replica's services.
        viewed: watch::Sender<ElectionView>,
        /// Publishes the leader state to the replica's services.
        seen: watch::Sender<Option<Arc<ActiveLeader>>>,
    },
}

impl Coordination {
    /// Returns the handle to the election loop, or `None` in embedded mode.
    pub fn handle(&self) -> Option<ElectionHandle> {
        match self {
            Coordination::Elected { handle, .. } => Some(handle.clone()),
            Coordination::Embedded { .. } => None,
        }
    }

    /// Waits for a fatal failure of the election or of the embedded leader, and returns it. Never resolves on
    /// a healthy replica.
    pub async fn wait_for_failure(&mut self) -> ServeError {
        match self {
            Coordination::Elected { running, .. } => {
                if let Err(error) = running.await {
                    tracing::error!(%error, "election loop panicked");
                }
                ServeError::Task("election loop")
            }
            // Only a failed task is fatal. The task that waits out the leases of earlier terms ends normally.
            Coordination::Embedded { leader, leading, keeper, candidate, viewed, seen } => loop {
                tokio::select! {
                    biased;
                    () = leader.writer().superseded() => {}
                    () = leader.writer().fence_lost() => return ServeError::Takeover(TakeoverError::KeyGone),
                    error = keeper.wait_for_failure() => return error,
                    Some(ended) = leading.join_next() => if let Err(error) = ended {
                        tracing::error!(%error, "leader task panicked");
                        return ServeError::Task("leader");
                    } else {
                        continue;
                    },
                }
                if candidate.installations.known_id() == leader.leadership().installation() {
                    return ServeError::Outranked(leader.leadership().term());
                }
                // A recovery has returned the store to another installation.
                leader.end();
                seen.send_replace(None);
                leading.shutdown().await;
                match take_over_embedded(Candidate::clone(candidate)).await {
                    Ok(led) => (*leader, *leading) = led,
                    Err(error) => return error,
                }
                publish_embedded(leader, candidate, viewed, seen);
            },
        }
    }

    /// Gives up leadership for shutdown: stops granting leases, flushes queued writes, and records the
    /// resignation. In embedded mode, `drain_timeout` limits the flush.
    pub async fn leave(&mut self, drain_timeout: Duration) {
        match self {
            Coordination::Elected { handle, running } => {
                handle.leave(Leave::Shutdown).await;
                if let Err(error) = running.await {
                    tracing::error!(%error, "election loop failed during shutdown; its lease will expire");
                }
            }
            Coordination::Embedded { leader, leading, candidate, seen, .. } => {
                leader.leadership().stop_granting();
                leader.writer().drain(drain_timeout).await;
                leader.end();
                seen.send_replace(None);
                while leading.join_next().await.is_some() {}
                let (fence, own) = leader.writer().resignation_record().await;
                let outcome = resign(candidate.store.as_ref(), &candidate.keys, &fence, own, None).await;
                tracing::info!(term = %leader.leadership().term(), ?outcome, "resigned");
            }
        }
    }
}

/// Announces the leader of embedded mode to the replica's services.
pub fn publish_embedded(
    leader: &Arc<ActiveLeader>,
    candidate: &Candidate,
    viewed: &watch::Sender<ElectionView>,
    seen: &watch::Sender<Option<Arc<ActiveLeader>>>,
) {
    let own = CandidateRecord { term: leader.leadership().term().0, ..candidate.record.clone() };
    viewed.send_replace(embedded_view(own, candidate.clock.now()));
    seen.send_replace(Some(Arc::clone(leader)));
}

/// Owns the background task that reopens the embedded store after a disk failure. Dropping this value stops
/// the task.
pub struct StoreKeeper {
    dir: PathBuf,
    task: JoinSet<StoreError>,
}

impl StoreKeeper {
    /// Resolves with an error once the store has been unreadable for minutes. A restarted process may be able
    /// to open it.
    async fn wait_for_failure(&mut self) -> ServeError {
        match self.task.join_next().await {
            Some(Ok(source)) => ServeError::Open { dir: self.dir.clone(), source },
            Some(Err(error)) => {
                tracing::error!(%error, "recovery task of the embedded store panicked");
                ServeError::Task("embedded store recovery")
            }
            None => std::future::pending().await,
        }
    }
}

/// Opens the embedded store and checks that it is writable, because each start must record a new term.
/// Returns `None` if shutdown is requested first.
///
/// # Errors
/// Returns [`ServeError::Open`], which names the directory.
pub async fn open_store(
    dir: &Path,
    clock: &Arc<dyn Clock>,
    metrics: &Arc<Metrics>,
    shutdown: watch::Receiver<bool>,
) -> Result<Option<(Arc<EmbeddedStore>, StoreKeeper)>, ServeError> {
    tracing::info!(dir = %dir.display(), "opening the embedded store");
    let place = dir.to_owned();
    let opening = async {
        // Open on a blocking thread, so that a hung disk does not block signal handling.
        let opened = tokio::task::spawn_blocking(move || EmbeddedStore::open(&place)).await;
        let store = opened.unwrap_or_else(|error| Err(StoreError::Corrupt { why: error.to_string() }))?;
        store.recover().await?;
        Ok::<_, StoreError>(Arc::new(store))
    };
    let opened = tokio::select! {
        biased;
        () = wait_for(shutdown) => return Ok(None),
        opened = opening => opened,
    };
    let store = opened.map_err(|source| ServeError::Open {
        dir: dir.to_owned(),
        source: match source {
            StoreError::OutOfSpace => {
                let why = format!(
                    "{}; free space on that disk, and restart the replica",
                    recovery::describe_disk_error(&source)
                );
                StoreError::Unavailable { operation: "write", why }
            }
            source => source,
        },
    })?;
    let mut task = JoinSet::new();
    let (kept, dir) = (Arc::clone(&store), dir.to_owned());
    let (place, clock, metrics) = (dir.clone(), Arc::clone(clock), Arc::clone(metrics));
    task.spawn(async move { recovery::run_recovery(kept, &place, clock, metrics).await });
    Ok(Some((store, StoreKeeper { dir, task })))
}

/// Becomes leader in embedded mode. Returns `None` if shutdown is requested first.
///
/// # Errors
/// Returns [`ServeError`] if the store is not writable or is corrupt.
pub async fn lead_embedded(
    candidate: Candidate,
    keeper: &mut StoreKeeper,
    shutdown: watch::Receiver<bool>,
) -> Result<Option<(Arc<ActiveLeader>, JoinSet<()>)>, ServeError> {
    tokio::select! {
        biased;
        () = wait_for(shutdown) => Ok(None),
        error = keeper.wait_for_failure() => Err(error),
        led = take_over_embedded(candidate) => led.map(Some),
    }
}

/// Creates a new fence and starts a term in embedded mode. The store's file lock excludes a second process.
/// The previous fence key is deleted first, so that its create revision changes.
pub async fn take_over_embedded(
    candidate: Candidate,
) -> Result<(Arc<ActiveLeader>, JoinSet<()>), ServeError> {
    let began = candidate.clock.now();
    resign_for_predecessor(&candidate).await;
    let key = candidate.keys.embedded_fence();
    let delete = Txn { compares: vec![], changes: vec![Change::Delete { key: key.clone() }] };
    let put = Change::Put { key: key.clone(), value: record::encode(&candidate.record) };
    candidate.store.commit(delete).await?;
    let create_revision = match candidate.store.commit(Txn { compares: vec![], changes: vec![put] }).await? {
        Outcome::Done { revision } => revision,
        Outcome::Refused { revision, .. } => revision,
    };
    let fence = Fence { key, create_revision };
    let for_ever = Arc::new(LeadershipLease::new(BootTime::MAX, candidate.timing.election_ttl));
    let prepared = take_over(candidate, fence, for_ever, None).await?;
    Ok(metasrv_control::lead(prepared, began))
}

/// Records a resignation for the previous process in embedded mode, if it exited without one.
///
/// This process holds the store's file lock, so the previous one has exited and grants no more leases. The
/// new leader then waits only for the leases already granted, and not for the election TTL as well.
pub async fn resign_for_predecessor(candidate: &Candidate) {
    let Candidate { store, keys, .. } = candidate;
    let key = keys.embedded_fence();
    // Ignore read and decode errors. The takeover reports them, and without a resignation it only waits
    // longer.
    let Ok(Some(fence)) = store.get(&key).await else { return };
    let Ok(terms) = StoredTerms::read(store.as_ref(), keys).await else { return };
    let Ok(Some(own)) = terms.record(terms.last()) else { return };
    let fence = Fence { key, create_revision: fence.create_revision };
    let outcome = resign(store.as_ref(), keys, &fence, Some(own), None).await;
    tracing::info!(term = %terms.last(), ?outcome, "the previous process exited without resigning");
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use metasrv_core::timing::Timing;
    use metasrv_store::schema::keys::Keys;
    use metasrv_store::store::memory::MemoryStore;

    use super::super::coordination::take_over_embedded;
    use super::*;

    /// Checks that the successor of a killed embedded replica waits only for the granted leases to expire,
    /// twice in a row.
    #[tokio::test(start_paused = true)]
    async fn a_killed_process_costs_its_leases_and_no_more() {
        let store = Arc::new(MemoryStore::default());
        let timing = Timing::default();
        let record = CandidateRecord {
            name: "one".to_owned(),
            election_ttl_ms: u64::try_from(timing.election_ttl.as_millis()).unwrap(),
            region_lease_ms: u64::try_from(timing.region_lease.as_millis()).unwrap(),
            ..CandidateRecord::default()
        };
        let mut waits = Vec::new();
        for _ in 0..3 {
            let candidate = Candidate::fresh(record.clone(), store.clone(), Keys::new("/test"));
            let (leader, tasks) =
                take_over_embedded(candidate).await.unwrap_or_else(|error| panic!("{error}"));
            waits.push(leader.leadership().old_leases_remaining(leader.clock().now()));
            // Simulate a kill: abort the leader's tasks without resigning.
            drop(tasks);
        }
        assert_eq!(waits, [Duration::ZERO, timing.grant_wait(), timing.grant_wait()]);
    }
}
