//! [`ReadGuard`]: confirms after a read that the region had no newer writer, so that the result is not stale.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::{BootTime, Clock};
use parking_lot::Mutex;
use tokio::task::coop::consume_budget;

use crate::region_server::{RegionError, RegionServer};

/// Queries a region's newest epoch in the storage, and caches the last result.
///
/// A guard reaches the server and the clock through this struct, because cloning their `Arc`s in each read would contend between cores.
pub(crate) struct EpochQueries {
    /// Weak, because the server may store the lease handle that owns this struct.
    server: Weak<dyn RegionServer>,
    clock: Arc<dyn Clock>,
    latest: Mutex<Option<EpochQuery>>,
    /// Held during a query, so that concurrent reads share the next one.
    turn: tokio::sync::Mutex<()>,
}

impl EpochQueries {
    pub(crate) fn new(server: Weak<dyn RegionServer>, clock: Arc<dyn Clock>) -> EpochQueries {
        EpochQueries { server, clock, latest: Mutex::default(), turn: tokio::sync::Mutex::default() }
    }

    /// Returns the region's newest epoch, from a query that began after `since`.
    async fn newest(&self, region: RegionId, own: Epoch, since: BootTime) -> Result<Epoch, RegionError> {
        // A cached epoch below the guard's own predates the raise of the region's epoch, so it needs a new query.
        let cached = || self.latest.lock().filter(|query| query.began > since && query.newest >= own);
        if let Some(query) = cached() {
            // A loop of reads that never waits would otherwise keep the heartbeats from running.
            consume_budget().await;
            return Ok(query.newest);
        }
        let _turn = self.turn.lock().await;
        if let Some(query) = cached() {
            return Ok(query.newest);
        }
        self.query(region).await
    }

    async fn query(&self, region: RegionId) -> Result<Epoch, RegionError> {
        let server =
            self.server.upgrade().ok_or_else(|| RegionError::new("the region server was dropped"))?;
        let began = self.clock.now();
        let newest = server.newest_epoch(region).await?;
        let mut latest = self.latest.lock();
        if latest.is_none_or(|latest| latest.began <= began) {
            *latest = Some(EpochQuery { began, newest });
        }
        Ok(newest)
    }
}

#[derive(Clone, Copy, Debug)]
struct EpochQuery {
    /// Time just before the query was sent.
    began: BootTime,
    newest: Epoch,
}

/// Confirms that a read of one region was not stale.
///
/// A process can lose a region without noticing, for example while it is paused. Take the guard, read, and
/// then call [`confirm`](Self::confirm) to verify that the region has no writer under a newer epoch:
///
/// ```no_run
/// # async fn example(keeper: &datanode::RegionAliveKeeper, region: datanode::RegionId) -> Result<(), Box<dyn std::error::Error>> {
/// let guard = keeper.read_guard(region)?; // Take the guard before the read.
/// let value = "what the region's memory or files have"; // Read.
/// guard.confirm().await?; // On success, the value reflects all writes acknowledged before the read.
/// # println!("{value}"); Ok(())
/// # }
/// ```
///
/// How a read is confirmed depends on whether the storage [fences](crate::Storage::fences):
///
/// - If it fences, the guard calls [`RegionServer::newest_epoch`] after the read. A lease proves nothing,
///   because the next writer does not wait for it to expire.
/// - Otherwise a valid lease is enough, unless the region is being moved, split or merged. Without such a
///   lease, the guard falls back to `newest_epoch`.
///
/// One call to `newest_epoch` confirms all reads that finished before the call began.
#[must_use = "confirm the read, or its result may be stale"]
pub struct ReadGuard {
    pub(crate) region: RegionId,
    pub(crate) epoch: Epoch,
    /// Time at which the guard was taken, before the read.
    pub(crate) taken_at: BootTime,
    /// Time until which the lease confirms the read. [`BootTime::ZERO`] if no lease can confirm it.
    pub(crate) leased_until: BootTime,
    pub(crate) queries: Arc<EpochQueries>,
}

impl ReadGuard {
    /// Returns the epoch under which this process owned the region when the guard was taken.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Confirms that the data read since this guard was taken includes every write acknowledged before the
    /// read began.
    ///
    /// This may query the storage, in one query shared with concurrent reads. It has no timeout, so apply
    /// your own.
    ///
    /// # Errors
    /// Returns [`NotConfirmed`] if the read may be stale. Do not return its result to the client.
    pub async fn confirm(&self) -> Result<(), NotConfirmed> {
        self.confirm_since(self.queries.clock.now()).await
    }

    /// Confirms that the data read is at most `age` stale: it includes every write acknowledged at least
    /// `age` before this guard was taken.
    ///
    /// This queries the storage only if the last query is older than that.
    ///
    /// # Errors
    /// Returns [`NotConfirmed`] if the read may be staler than `age`. Do not return its result to the client.
    pub async fn confirm_within(&self, age: Duration) -> Result<(), NotConfirmed> {
        self.confirm_since(self.taken_at.before(age)).await
    }

    /// Confirms the read by the lease, or by a storage query that began after `since`.
    async fn confirm_since(&self, since: BootTime) -> Result<(), NotConfirmed> {
        if self.leased_until > BootTime::ZERO && self.queries.clock.now() < self.leased_until {
            return Ok(());
        }
        self.judge(self.queries.newest(self.region, self.epoch, since).await)
    }

    /// Like [`confirm`](Self::confirm), but calls the server at once, without waiting for the call of another read. This is faster if
    /// the server merges concurrent calls itself.
    pub(crate) async fn confirm_at_once(&self) -> Result<(), NotConfirmed> {
        self.judge(self.queries.query(self.region).await)
    }

    fn judge(&self, newest: Result<Epoch, RegionError>) -> Result<(), NotConfirmed> {
        let (region, epoch) = (self.region, self.epoch);
        let newest = newest.map_err(|error| NotConfirmed::Unknown { region, error })?;
        if newest == epoch { Ok(()) } else { Err(NotConfirmed::Replaced { region, epoch, newest }) }
    }
}

impl fmt::Debug for ReadGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ReadGuard { region, epoch, leased_until, .. } = self;
        write!(f, "ReadGuard {{ region: {region}, epoch: {epoch}, leased_until: {leased_until:?} }}")
    }
}

/// The reason why a [`ReadGuard`] could not confirm a read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotConfirmed {
    /// The region has had a writer under another epoch. Look up its route again and retry the read there.
    #[error("region {region} has a newer writer: its storage is at epoch {newest}, not {epoch}")]
    Replaced {
        /// Id of the region that was read.
        region: RegionId,
        /// The epoch under which this process owned it when the read began.
        epoch: Epoch,
        /// The region's newest epoch in the storage.
        newest: Epoch,
    },
    /// The query for the storage's newest epoch failed, and no lease confirms the read.
    #[error(
        "cannot check whether region {region} has a newer writer, because a request to its storage failed"
    )]
    Unknown {
        /// Id of the region that was read.
        region: RegionId,
        /// The error from [`RegionServer::newest_epoch`]. The message omits it, because it is not meant for clients.
        #[source]
        error: RegionError,
    },
}

impl From<NotConfirmed> for tonic::Status {
    /// Returns `FAILED_PRECONDITION`. A read changes nothing, so a router may retry it.
    fn from(error: NotConfirmed) -> tonic::Status {
        tonic::Status::failed_precondition(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use async_trait::async_trait;

    use super::*;
    use crate::clock::ManualClock;
    use crate::region_server::{OpenOptions, RegionRole, RegionStat};

    /// A storage that returns a configurable newest epoch and counts the queries for it.
    #[derive(Default)]
    struct CountingStorage {
        newest: AtomicU64,
        queries: AtomicU64,
    }

    #[async_trait]
    impl RegionServer for CountingStorage {
        async fn open_for_writing(&self, _: &crate::OpenRequest) -> Result<(), RegionError> {
            Ok(())
        }
        async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
            Ok(())
        }
        async fn close(&self, _: RegionId) -> Result<(), RegionError> {
            Ok(())
        }
        async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
        async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
            Ok(())
        }
        fn stats(&self) -> Vec<RegionStat> {
            Vec::new()
        }
        async fn newest_epoch(&self, _: RegionId) -> Result<Epoch, RegionError> {
            tokio::task::yield_now().await;
            self.queries.fetch_add(1, Ordering::SeqCst);
            match self.newest.load(Ordering::SeqCst) {
                0 => Err(RegionError::new("away")),
                newest => Ok(Epoch(newest)),
            }
        }
    }

    fn storage() -> (Arc<CountingStorage>, Arc<ManualClock>, Arc<EpochQueries>) {
        let (server, clock) = (Arc::new(CountingStorage::default()), Arc::new(ManualClock::default()));
        let queries = Arc::new(EpochQueries::new(Arc::<CountingStorage>::downgrade(&server), clock.clone()));
        (server, clock, queries)
    }

    fn guard(queries: &Arc<EpochQueries>) -> ReadGuard {
        ReadGuard {
            region: RegionId(7),
            epoch: Epoch(3),
            taken_at: queries.clock.now(),
            leased_until: BootTime::ZERO,
            queries: Arc::clone(queries),
        }
    }

    /// Checks that a read is confirmed only by a storage query that began after it, and that a recent query
    /// is reused for bounded staleness.
    #[tokio::test]
    async fn a_question_serves_the_reads_before_it() {
        let (server, clock, all) = storage();
        server.newest.store(3, Ordering::SeqCst);
        clock.set(10_000);
        let guard = guard(&all);
        guard.confirm().await.unwrap();
        clock.set(10_001);
        let (one, other) = tokio::join!(guard.confirm(), async {
            let asked = guard.confirm();
            clock.set(10_002);
            asked.await
        });
        assert_eq!((one, other), (Ok(()), Ok(())));
        assert!(server.queries.load(Ordering::SeqCst) >= 2, "the first answer was older than the reads");
        let before = server.queries.load(Ordering::SeqCst);
        clock.set(14_000);
        let guard = self::guard(&all);
        guard.confirm_within(Duration::from_secs(5)).await.unwrap();
        assert_eq!(server.queries.load(Ordering::SeqCst), before, "it was asked within five seconds");
        server.newest.store(4, Ordering::SeqCst);
        let replaced = NotConfirmed::Replaced { region: RegionId(7), epoch: Epoch(3), newest: Epoch(4) };
        assert_eq!(guard.confirm().await, Err(replaced.clone()));
        assert_eq!(guard.confirm_within(Duration::from_secs(5)).await, Err(replaced));
    }

    #[tokio::test]
    async fn an_answer_from_before_a_raise_does_not_fail_a_bounded_read() {
        let (server, clock, all) = storage();
        clock.set(10_000);
        for epoch in [3, 4] {
            server.newest.store(epoch, Ordering::SeqCst);
            let guard = ReadGuard { epoch: Epoch(epoch), ..guard(&all) };
            assert_eq!(guard.confirm_within(Duration::from_secs(5)).await, Ok(()));
        }
    }

    #[tokio::test]
    async fn a_bounded_read_does_not_wait_for_a_running_query_and_lets_other_tasks_run() {
        let (server, clock, all) = storage();
        server.newest.store(3, Ordering::SeqCst);
        clock.set(10_000);
        guard(&all).confirm().await.unwrap();
        let (_running, other) = (all.turn.lock().await, tokio::spawn(async {}));
        for _ in 0..1_000 {
            let (guard, age) = (guard(&all), Duration::from_secs(1));
            assert_eq!(tokio::time::timeout(60 * age, guard.confirm_within(age)).await, Ok(Ok(())));
        }
        assert!(other.is_finished());
    }

    /// Checks that, with the storage unreachable, a read is confirmed only while the lease is valid.
    #[tokio::test]
    async fn without_an_answer_only_a_lease_proves_a_read() {
        let (_server, clock, all) = storage();
        clock.set(10);
        let mut guard = guard(&all);
        assert!(matches!(guard.confirm().await, Err(NotConfirmed::Unknown { .. })));
        guard.leased_until = BootTime::from_millis(11);
        assert_eq!(guard.confirm().await, Ok(()));
        clock.set(11);
        assert!(guard.confirm().await.is_err());
    }
}
