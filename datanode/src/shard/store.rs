//! The interface between the shard layer and a transactional store.

use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::KeyRange;

use super::error::Result;
use super::{ChangeLog, KeyspaceKind, Serials};
use crate::{Catalog, Recovery, StorageCheck, StorageOrigin};

/// A process's claim to be the only writer of a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Claim {
    /// The metasrv installation, or 0 if it is unknown. Region ids repeat across installations.
    pub installation: u64,
    /// Id of the claimed region.
    pub region: RegionId,
    /// Epoch of the claim. A claim with a higher epoch replaces one with a lower epoch.
    pub epoch: Epoch,
    /// A random number from 1 to 2⁶³ − 1 that identifies the process.
    pub process: u64,
}

impl Claim {
    /// Creates a claim. Only tests of a store need this.
    pub fn new(installation: u64, region: RegionId, epoch: Epoch, process: u64) -> Claim {
        Claim { installation, region, epoch, process }
    }
}

/// The state of a store's connection pool, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct PoolStatus {
    /// Size limit of the pool.
    pub max_connections: usize,
    /// Number of open connections.
    pub connections: usize,
    /// Number of open connections that are not in use.
    pub idle_connections: usize,
    /// Number of calls that wait for a connection.
    pub waiting: usize,
}

/// A transactional store that all nodes of a service share. `fencing::test_store` checks an implementation.
///
/// The runtime limits the time of each call by dropping its future. Return
/// [`Error::Retry`](super::Error::Retry) while the store is unavailable, and wrap each network request in
/// [`wait_for_io`](super::wait_for_io).
///
/// The text of an error reaches metasrv's events and `metactl status`, so log rows and passwords instead of
/// including them. Clients see only the text of an [`Error::Rejected`](super::Error::Rejected) from a method of
/// [`Store::Tx`], so give that one a fixed text.
pub trait Store: Send + Sync + 'static {
    /// The store's transaction type. Dropping a transaction must roll it back.
    type Tx: Send + Sync + 'static;

    /// Returns an id that is equal on all nodes that see the same data: 1 to 256 bytes of printable ASCII.
    fn id(&self) -> String;

    /// Returns where the store is, and which store it was copied from. A copy must have an [`id`](Store::id) of its
    /// own, if it can tell that it is one.
    fn origin(&self) -> Option<&StorageOrigin> {
        None
    }

    /// Returns up to 200 bytes that tell this server from replicas that were promoted beside it. All nodes that use
    /// one server must return the same, also after they have followed a failover. metasrv moves no region between
    /// nodes with different instances while both pass their [checks](Store::storage_check).
    fn instance(&self) -> Option<&str> {
        None
    }

    /// Returns whether nodes may write past their leases, and regions may fail over at once. Return `true` only if the store
    /// passes the [contract test](crate::fencing). With the default, `false`, leases protect the regions too.
    fn writes_until_refused(&self) -> bool {
        false
    }

    /// Durably makes `claim` the owner of its region, and creates the region if it is new. Afterwards no
    /// transaction of an older claim may commit. The call must finish even if an older owner is paused inside
    /// a transaction. The same claim may repeat it.
    ///
    /// # Errors
    /// [`Error::Fenced`](super::Error::Fenced) if the store has a higher epoch, or this epoch with another
    /// process. [`Error::Failed`](super::Error::Failed) if the store belongs to another installation.
    fn raise(&self, claim: Claim) -> impl Future<Output = Result<()>> + Send;

    /// Begins a transaction that can commit only while `claim` owns its region. When this returns, every
    /// earlier transaction of the region must be visible to the new one, or unable to commit.
    ///
    /// # Errors
    /// [`Error::Fenced`](super::Error::Fenced) if `claim` does not own the region.
    fn begin(&self, claim: Claim) -> impl Future<Output = Result<Self::Tx>> + Send;

    /// Commits the transaction durably.
    ///
    /// # Errors
    /// [`Error::Unknown`](super::Error::Unknown), unless the transaction is certain never to commit.
    fn commit(&self, tx: Self::Tx) -> impl Future<Output = Result<()>> + Send;

    /// Returns the region's epoch, read after this call began, or 0 for an unknown region. It must not wait
    /// for transactions.
    ///
    /// # Errors
    /// The store is unavailable.
    fn newest_epoch(&self, region: RegionId) -> impl Future<Output = Result<Epoch>> + Send;

    /// Returns whether concurrent calls of [`newest_epoch`](Store::newest_epoch), or of [`Serials::newest_serial`], share one
    /// request to the store. If not, the reads of a region make one call at a time.
    fn merges_epoch_queries(&self) -> bool {
        false
    }

    /// Checks that this installation could commit now. A node probes at startup, periodically, and before it
    /// accepts a region.
    ///
    /// # Errors
    /// The store cannot be used. The message should explain the cause to an operator.
    fn probe(&self, _installation: u64) -> impl Future<Output = Result<()>> + Send {
        async { self.newest_epoch(RegionId(0)).await.map(drop) }
    }

    /// Durably records that the region has `range` of `keyspace` under the claim's epoch. Implement it
    /// together with [`recovery`](Store::recovery).
    ///
    /// # Errors
    /// [`Error::Fenced`](super::Error::Fenced) if `claim` does not own the region.
    fn record_range(
        &self,
        _claim: Claim,
        _keyspace: &str,
        _range: &KeyRange,
    ) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns the interface that lists the recorded ranges, if the store has one. Without it, a restore of metasrv
    /// holds all keys until `metactl snapshot confirm`, and cannot fence regions that were created after the snapshot.
    fn recovery(&self) -> Option<&dyn Recovery> {
        None
    }

    /// Returns the store's catalog, if it has one. `metactl recover` needs it, together with [`recovery`](Store::recovery).
    fn catalog(&self) -> Option<&dyn Catalog> {
        None
    }

    /// Returns the store's check, if it has one: a small durable commit that does not wait for the
    /// transactions of regions. With a check, the regions stay on their nodes while the store is down for all
    /// nodes. Without one, each node gives up its regions after three failed probes. After an outage of all
    /// nodes, the first one to recover may then get most regions, until metasrv balances them.
    fn storage_check(&self) -> Option<&dyn StorageCheck> {
        None
    }

    /// Returns the store's change log, if it has one. Without it, the service has no followers.
    fn change_log(&self) -> Option<&dyn ChangeLog<Self::Tx>> {
        None
    }

    /// Checks, after a follower's load, that the snapshot of [`ChangeLog::begin_snapshot`] has shown all its rows.
    ///
    /// # Errors
    /// [`Error::Retry`](super::Error::Retry) if a schema change may have hidden rows. The follower then loads again.
    fn check_snapshot(&self, _tx: &Self::Tx) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Returns the store's serials, if it has them. Without them, stop all nodes before the store is restored or
    /// fails over: a running node would keep serving commits that the store has lost.
    fn serials(&self) -> Option<&dyn Serials<Self::Tx>> {
        None
    }

    /// Returns the kind of keyspace that the stored rows were written with, if the store knows it.
    ///
    /// # Errors
    /// The store is unavailable.
    fn keyspace_kind(&self, _keyspace: &str) -> impl Future<Output = Result<Option<KeyspaceKind>>> + Send {
        async { Ok(None) }
    }

    /// Returns how many regions an owner may load at once, or `None` for no limit. Each load holds a
    /// transaction, so a store with a pool must keep connections for writes.
    fn max_concurrent_loads(&self) -> Option<usize> {
        None
    }

    /// Returns the state of the store's connection pool, if it has one.
    fn pool_status(&self) -> Option<PoolStatus> {
        None
    }
}
