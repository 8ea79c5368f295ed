//! The proof that what was read is not out of date.
//!
//! First take a [`ReadGuard`], then read, then let it prove that nobody has led the region under a newer epoch by then. A process that was
//! replaced without its knowledge finds out here, and not by answering what is no longer true.
//!
//! | the storage | a read is proved by |
//! | --- | --- |
//! | refuses older writers ([`Storage::fences`](crate::Storage::fences)) | its newest epoch, asked for after the read. No lease proves it: the next leader waits for none |
//! | does not | the lease, while it lasts and the region is not being moved, split or merged; else the storage's newest epoch, if it can tell |
//!
//! One question serves all reads that had ended before it was asked.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::{BootTime, Clock};
use tokio::sync::Mutex;

use crate::region_server::{RegionError, RegionServer};

/// What the storage last said of a region.
#[derive(Default, Debug)]
pub(crate) struct Confirmations(Mutex<Option<Confirmation>>);

#[derive(Clone, Copy, Debug)]
struct Confirmation {
    /// Before the storage was asked.
    began: BootTime,
    newest: Epoch,
}

/// Proves that a read of one region is up to date. See the module.
///
/// ```no_run
/// # async fn example(keeper: &datanode::RegionAliveKeeper, region: datanode::RegionId) -> Result<(), Box<dyn std::error::Error>> {
/// let guard = keeper.read_guard(region)?; // First the guard,
/// let value = "what the region's memory or files have"; // then the read,
/// guard.confirm().await?; // then the proof: all that was acknowledged before the read began is in it.
/// # println!("{value}"); Ok(())
/// # }
/// ```
#[must_use = "a read that is not confirmed may be out of date"]
pub struct ReadGuard {
    pub(crate) region: RegionId,
    pub(crate) epoch: Epoch,
    /// Before the read.
    pub(crate) taken_at: BootTime,
    /// Until when a lease proves it; [`BootTime::ZERO`]: none does.
    pub(crate) leased_until: BootTime,
    pub(crate) confirmations: Arc<Confirmations>,
    pub(crate) server: Arc<dyn RegionServer>,
    pub(crate) clock: Arc<dyn Clock>,
}

impl ReadGuard {
    /// The epoch under which this process leads the region.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Whatever was acknowledged before the read began is in what was read since this guard was taken. Asks the storage, together with other
    /// reads that wait for it; how long that may take is the caller's to say.
    ///
    /// # Errors
    /// [`NotConfirmed`]: what was read must not be shown.
    pub async fn confirm(&self) -> Result<(), NotConfirmed> {
        self.confirm_since(self.clock.now()).await
    }

    /// Whatever was acknowledged so long before this guard was taken is in what was read. Asks the storage only if it was not asked so lately.
    ///
    /// # Errors
    /// As of [`ReadGuard::confirm`].
    pub async fn confirm_within(&self, age: Duration) -> Result<(), NotConfirmed> {
        self.confirm_since(self.taken_at.before(age)).await
    }

    /// By a question that was asked after this instant.
    async fn confirm_since(&self, since: BootTime) -> Result<(), NotConfirmed> {
        if self.clock.now() < self.leased_until {
            return Ok(());
        }
        let (region, epoch) = (self.region, self.epoch);
        let mut latest = self.confirmations.0.lock().await;
        let newest = match *latest {
            // An answer below the guard's epoch is from before the region was raised here.
            Some(Confirmation { began, newest }) if began > since && newest >= epoch => newest,
            _ => {
                let began = self.clock.now();
                let asked = self.server.newest_epoch(region).await;
                let newest = asked.map_err(|error| NotConfirmed::Unknown { region, error })?;
                *latest = Some(Confirmation { began, newest });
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

/// Why it is not certain that a read was up to date.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotConfirmed {
    /// The region was led under another epoch meanwhile. Ask for its route again, and read there.
    #[error("region {region} has had another leader since: its storage is at epoch {newest}, not {epoch}")]
    Replaced {
        /// The region.
        region: RegionId,
        /// The epoch under which this process led it when the read began.
        epoch: Epoch,
        /// The storage's.
        newest: Epoch,
    },
    /// The storage did not say which epoch is its newest, and no lease holds.
    #[error("whether region {region} has another leader is not known: {error}")]
    Unknown {
        /// The region.
        region: RegionId,
        /// What the storage said.
        error: RegionError,
    },
}

impl From<NotConfirmed> for tonic::Status {
    /// `FAILED_PRECONDITION`: a read changes nothing, so a router may send it again.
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

    /// A storage that says which epoch is its newest, and how often it was asked.
    #[derive(Default)]
    struct Asked {
        newest: AtomicU64,
        times: AtomicU64,
    }

    #[async_trait]
    impl RegionServer for Asked {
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
            self.times.fetch_add(1, Ordering::SeqCst);
            match self.newest.load(Ordering::SeqCst) {
                0 => Err(RegionError::new("away")),
                newest => Ok(Epoch(newest)),
            }
        }
    }

    fn guard(server: &Arc<Asked>, clock: &Arc<ManualClock>, all: &Arc<Confirmations>) -> ReadGuard {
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

    /// Goal: a read is proved by a question that was asked after it, and no oftener than needed. Method: a clock that is turned by hand between reads.
    #[tokio::test]
    async fn a_question_serves_the_reads_before_it() {
        let (server, clock, all) =
            (Arc::new(Asked::default()), Arc::new(ManualClock::default()), Arc::default());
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
        assert!(server.times.load(Ordering::SeqCst) >= 2, "the first answer was older than the reads");
        let before = server.times.load(Ordering::SeqCst);
        clock.set(14_000);
        let guard = self::guard(&server, &clock, &all);
        guard.confirm_within(Duration::from_secs(5)).await.unwrap();
        assert_eq!(server.times.load(Ordering::SeqCst), before, "it was asked within five seconds");
        server.newest.store(4, Ordering::SeqCst);
        let replaced = NotConfirmed::Replaced { region: RegionId(7), epoch: Epoch(3), newest: Epoch(4) };
        assert_eq!(guard.confirm().await, Err(replaced.clone()));
        assert_eq!(guard.confirm_within(Duration::from_secs(5)).await, Err(replaced));
    }

    #[tokio::test]
    async fn an_answer_from_before_a_raise_does_not_fail_a_bounded_read() {
        let (server, clock, all) =
            (Arc::new(Asked::default()), Arc::new(ManualClock::default()), Arc::default());
        clock.set(10_000);
        for epoch in [3, 4] {
            server.newest.store(epoch, Ordering::SeqCst);
            let guard = ReadGuard { epoch: Epoch(epoch), ..guard(&server, &clock, &all) };
            assert_eq!(guard.confirm_within(Duration::from_secs(5)).await, Ok(()));
        }
    }

    /// Goal: what nobody can prove is no proof; a lease is one for as long as it lasts. Method: a storage that is away.
    #[tokio::test]
    async fn without_an_answer_only_a_lease_proves_a_read() {
        let (server, clock, all) =
            (Arc::new(Asked::default()), Arc::new(ManualClock::default()), Arc::default());
        clock.set(10);
        let mut guard = guard(&server, &clock, &all);
        assert!(matches!(guard.confirm().await, Err(NotConfirmed::Unknown { .. })));
        guard.leased_until = BootTime::from_millis(11);
        assert_eq!(guard.confirm().await, Ok(()));
        clock.set(11);
        assert!(guard.confirm().await.is_err());
    }
}
