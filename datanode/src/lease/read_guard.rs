//! [`ReadGuard`]: confirms after a read that the region had no newer leader, so that the result is not stale.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::{BootTime, Clock};
use tokio::sync::Mutex;

use crate::region_server::{RegionError, RegionServer};

/// Caches the last query for a region's newest epoch in the storage. The lock lets concurrent reads share one
/// query.
#[derive(Default, Debug)]
pub(crate) struct EpochQueryCache(Mutex<Option<EpochQuery>>);

#[derive(Clone, Copy, Debug)]
struct EpochQuery {
    /// Time just before the query was sent.
    began: BootTime,
    newest: Epoch,
}

/// Confirms that a read of one region was not stale.
///
/// A process can lose a region without noticing, for example while it is paused. Take the guard, read, and
/// then call [`confirm`](Self::confirm) to verify that the region has no leader under a newer epoch:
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
///   because the next leader does not wait for it to expire.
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
    pub(crate) confirmations: Arc<EpochQueryCache>,
    pub(crate) server: Arc<dyn RegionServer>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl ReadGuard {
    /// Returns the epoch under which this process led the region when the guard was taken.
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
        self.confirm_since(self.clock.now()).await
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
        if self.clock.now() < self.leased_until {
            return Ok(());
        }
        let (region, epoch) = (self.region, self.epoch);
        let mut latest = self.confirmations.0.lock().await;
        let newest = match *latest {
            // A cached epoch below the guard's epoch predates the raise of the region's epoch, so it needs a
            // new query.
            Some(EpochQuery { began, newest }) if began > since && newest >= epoch => newest,
            _ => {
                let began = self.clock.now();
                let asked = self.server.newest_epoch(region).await;
                let newest = asked.map_err(|error| NotConfirmed::Unknown { region, error })?;
                *latest = Some(EpochQuery { began, newest });
                newest
            }
        };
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
    /// The region has had a leader under another epoch. Look up its route again and retry the read there.
    #[error("region {region} has a newer writer: its storage is at epoch {newest}, not {epoch}")]
    Replaced {
        /// Id of the region that was read.
        region: RegionId,
        /// The epoch under which this process led it when the read began.
        epoch: Epoch,
        /// The region's newest epoch in the storage.
        newest: Epoch,
    },
    /// The query for the storage's newest epoch failed, and no lease confirms the read.
    #[error("cannot check whether region {region} has a newer writer: {error}")]
    Unknown {
        /// Id of the region that was read.
        region: RegionId,
        /// The error from [`RegionServer::newest_epoch`].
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

    fn guard(
        server: &Arc<CountingStorage>,
        clock: &Arc<ManualClock>,
        all: &Arc<EpochQueryCache>,
    ) -> ReadGuard {
        ReadGuard {
            region: RegionId(7),
            epoch: Epoch(3),
            taken_at: clock.now(),
            leased_until: BootTime::ZERO,
            confirmations: Arc::clone(all),
            server: server.clone(),
            clock: clock.clone(),
        }
    }

    /// Checks that a read is confirmed only by a storage query that began after it, and that a recent query
    /// is reused for bounded staleness.
    #[tokio::test]
    async fn a_question_serves_the_reads_before_it() {
        let (server, clock, all) =
            (Arc::new(CountingStorage::default()), Arc::new(ManualClock::default()), Arc::default());
        server.newest.store(3, Ordering::SeqCst);
        clock.set(10_000);
        let guard = guard(&server, &clock, &all);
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
        let guard = self::guard(&server, &clock, &all);
        guard.confirm_within(Duration::from_secs(5)).await.unwrap();
        assert_eq!(server.queries.load(Ordering::SeqCst), before, "it was asked within five seconds");
        server.newest.store(4, Ordering::SeqCst);
        let replaced = NotConfirmed::Replaced { region: RegionId(7), epoch: Epoch(3), newest: Epoch(4) };
        assert_eq!(guard.confirm().await, Err(replaced.clone()));
        assert_eq!(guard.confirm_within(Duration::from_secs(5)).await, Err(replaced));
    }

    #[tokio::test]
    async fn an_answer_from_before_a_raise_does_not_fail_a_bounded_read() {
        let (server, clock, all) =
            (Arc::new(CountingStorage::default()), Arc::new(ManualClock::default()), Arc::default());
        clock.set(10_000);
        for epoch in [3, 4] {
            server.newest.store(epoch, Ordering::SeqCst);
            let guard = ReadGuard { epoch: Epoch(epoch), ..guard(&server, &clock, &all) };
            assert_eq!(guard.confirm_within(Duration::from_secs(5)).await, Ok(()));
        }
    }

    /// Checks that, with the storage unreachable, a read is confirmed only while the lease is valid.
    #[tokio::test]
    async fn without_an_answer_only_a_lease_proves_a_read() {
        let (server, clock, all) =
            (Arc::new(CountingStorage::default()), Arc::new(ManualClock::default()), Arc::default());
        clock.set(10);
        let mut guard = guard(&server, &clock, &all);
        assert!(matches!(guard.confirm().await, Err(NotConfirmed::Unknown { .. })));
        guard.leased_until = BootTime::from_millis(11);
        assert_eq!(guard.confirm().await, Ok(()));
        clock.set(11);
        assert!(guard.confirm().await.is_err());
    }
}
