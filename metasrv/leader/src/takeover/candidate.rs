//! The inputs of a takeover, and its errors.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::metrics::Metrics;
use metasrv_base::peer::PeerConnector;
use metasrv_core::time::Clock;
use metasrv_core::timing::Timing;
use metasrv_proto::admin::CandidateRecord;
use metasrv_store::installation::{InstallationTracker, MissingInstallation};
use metasrv_store::mirror::Mirror;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::RecordError;
use metasrv_store::schema::terms::TermsError;
use metasrv_store::store::fenced::CommitError;
use metasrv_store::store::{Store, StoreError};

use crate::mailbox::HeartbeatMailbox;

/// Default time after which the followers on an absent datanode are replaced. A restart or a reboot fits into it.
const DEFAULT_FOLLOWER_REPLACE_AFTER: Duration = Duration::from_secs(300);

/// The configuration and dependencies that a replica needs to become the leader.
#[derive(Clone)]
pub struct Candidate {
    /// The record that the replica publishes in its election key.
    pub record: CandidateRecord,
    /// The metadata store.
    pub store: Arc<dyn Store>,
    /// The key layout of the metadata store.
    pub keys: Keys,
    /// The clock that leases are measured with.
    pub clock: Arc<dyn Clock>,
    /// The replica's metrics.
    pub metrics: Arc<Metrics>,
    /// The lease and heartbeat durations to use as the leader.
    pub timing: Timing,
    /// Whether the leader may lengthen region leases under load.
    pub adaptive_lease: bool,
    /// The durations of automatic balancing and sharding.
    pub balance_timing: BalanceTiming,
    /// The replica's in-memory copy of the stored state. `None` in embedded mode.
    pub mirror: Option<Mirror>,
    /// The mailbox for sending instructions to nodes.
    pub mailbox: Arc<HeartbeatMailbox>,
    /// The connector for probing datanode ports.
    pub peers: PeerConnector,
    /// Tracks which installation the replica belongs to.
    pub installations: Arc<InstallationTracker>,
    /// Whether the leader skips the roll call, because nobody can have rolled the store back. True only in tests.
    pub trusts_store: bool,
    /// Id of the storage that all datanodes share which report none. `None` if each has its own.
    pub unnamed_storage: Option<String>,
}

/// The durations of automatic balancing and sharding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BalanceTiming {
    /// Interval between two rounds of the planner.
    pub round: Duration,
    /// Time after a datanode's start before it takes part in balancing.
    pub delay: Duration,
    /// Time after which the followers on an absent datanode are replaced.
    pub follower_replace_after: Duration,
}

impl BalanceTiming {
    /// Creates the timing. Without a `delay`, a datanode waits for two rounds.
    pub fn new(round: Duration, delay: Option<Duration>) -> BalanceTiming {
        let round = round.max(Duration::from_millis(1));
        let delay = delay.unwrap_or(round.saturating_mul(2));
        BalanceTiming { round, delay, follower_replace_after: DEFAULT_FOLLOWER_REPLACE_AFTER }
    }

    /// Sets the time after which the followers on an absent datanode are replaced. `None` keeps the default.
    #[must_use]
    pub fn with_follower_replace_after(self, after: Option<Duration>) -> BalanceTiming {
        BalanceTiming { follower_replace_after: after.unwrap_or(self.follower_replace_after), ..self }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Candidate {
    /// Creates a candidate for tests, with a virtual clock, no mirror and no connected nodes.
    pub fn fresh(record: CandidateRecord, store: Arc<dyn Store>, keys: Keys) -> Candidate {
        let clock: Arc<dyn Clock> = Arc::new(metasrv_base::clock::VirtualClock(tokio::time::Instant::now()));
        let metrics = Arc::new(Metrics::new());
        let installations =
            InstallationTracker::new(&keys, Arc::clone(&clock), Arc::clone(&metrics), Default::default());
        Candidate {
            record,
            store,
            keys,
            clock,
            metrics,
            timing: Timing::default(),
            adaptive_lease: true,
            balance_timing: BalanceTiming::new(metasrv_core::sharding::ROUND, None),
            mirror: None,
            mailbox: Arc::new(HeartbeatMailbox::new(Arc::default())),
            peers: PeerConnector::offline(),
            installations: Arc::new(installations),
            trusts_store: true,
            unnamed_storage: Some("unnamed".to_owned()),
        }
    }
}

/// The reason why an election winner could not become the leader.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The store could not be read.
    #[error("cannot read the metadata: {0}")]
    Read(#[from] StoreError),
    /// An essential record cannot be decoded, or a newer version of metasrv wrote a record.
    #[error("cannot decode the metadata: {0}")]
    Record(#[from] RecordError),
    /// The winner's election key no longer exists.
    #[error("this replica's election key no longer exists")]
    KeyGone,
    /// The store was emptied, or belongs to a different installation.
    #[error("{0}")]
    InstallationMissing(#[from] MissingInstallation),
    /// The term's first fenced transaction failed.
    #[error("cannot start a new term: {0}")]
    Raise(#[from] CommitError),
    /// The store has no space for a new term, and this replica has no usable reserved term.
    #[error(
        "the store is out of space, and this replica has no reserved term to lead in. For etcd, run \
         `metactl etcd reclaim-space`"
    )]
    NothingReserved,
    /// A restore of the store is in progress or was interrupted.
    #[error("{}", TermsError::Restoring)]
    Restoring,
}

impl From<TermsError> for TakeoverError {
    fn from(error: TermsError) -> TakeoverError {
        match error {
            TermsError::Read(error) => TakeoverError::Read(error),
            TermsError::Record(error) => TakeoverError::Record(error),
            TermsError::Restoring => TakeoverError::Restoring,
        }
    }
}
