//! [`WriteGuard`]: the permission for one batch of writes, and the count of a region's in-flight writes.
//!
//! A guard lives as long as its write. Counting guards lets a stopped region detect when its last write has
//! finished. A timeout could not do that, because a write that began earlier may still be on its way to the
//! storage.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::{BootTime, Clock};
use tokio::sync::Notify;

use crate::lease::write_progress::ActiveRegions;

/// The permission to write one batch to one region.
///
/// For each batch:
///
/// 1. Take a guard from [`write_guard`](crate::RegionAliveKeeper::write_guard) or
///    [`admit`](crate::RegionAliveKeeper::admit).
/// 2. Write to the storage, passing [`WriteGuard::epoch`].
/// 3. After the storage has responded, call [`WriteGuard::check`]. Acknowledge the write only if that
///    succeeds.
/// 4. Drop the guard. A migration, split or shutdown waits for all guards and their clones, so keep none
///    longer than its write. A region that has guards, and whose writes do not end for five seconds, is
///    reported to metasrv as stuck.
///
/// A thread can be paused for any time between a check and the write. Only a storage that rejects older
/// epochs closes that gap.
#[derive(Clone)]
#[must_use = "a write guard protects a write only if it is checked"]
pub struct WriteGuard {
    region: RegionId,
    epoch: Epoch,
    until: BootTime,
    clock: Arc<dyn Clock>,
    _ticket: WriteTicket,
}

impl WriteGuard {
    pub(crate) fn new(
        region: RegionId,
        epoch: Epoch,
        until: BootTime,
        clock: Arc<dyn Clock>,
        writes: &Arc<InFlightWrites>,
    ) -> WriteGuard {
        WriteGuard { region, epoch, until, clock, _ticket: WriteTicket::begin(writes) }
    }

    /// Returns the id of the region that this guard is for.
    pub fn region(&self) -> RegionId {
        self.region
    }

    /// Returns the epoch to pass to the storage with the write, as its fencing token.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the time at which this guard expires. Renewing the lease does not extend an existing guard.
    pub fn until(&self) -> BootTime {
        self.until
    }

    /// Takes the deadline of a later guard. Unlike replacing the guard, this does not count as the end of a write.
    #[cfg(feature = "internal")]
    #[doc(hidden)]
    pub fn extend(&mut self, mut later: WriteGuard) {
        self.until = later.until;
        later._ticket.is_clone = metasrv_core::guard::Rule::RenewalEndsNoWrite.is_enabled();
    }

    /// Checks that the guard has not expired. Call this after the write and before acknowledging it.
    ///
    /// # Errors
    /// Returns [`NotWritable::Expired`] once the deadline is reached. The write may have been stored
    /// regardless, so respond with [`NotWritable::outcome_unknown`].
    pub fn check(&self) -> Result<(), NotWritable> {
        let now = self.clock.now();
        if now < self.until { Ok(()) } else { Err(NotWritable::expired(self.region, self.until, now)) }
    }
}

impl fmt::Debug for WriteGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WriteGuard { region, epoch, until, .. } = self;
        write!(f, "WriteGuard {{ region: {region}, epoch: {epoch}, until: {until:?} }}")
    }
}

/// Counts the in-flight writes of one region, which are its live guards.
#[derive(Default, Debug)]
pub(crate) struct InFlightWrites {
    region: RegionId,
    guards: AtomicUsize,
    drained: Notify,
    /// Number of dropped guards, without clones.
    ended: AtomicU64,
    /// Whether the region is in `active`, or watched by the sampler.
    is_active: AtomicBool,
    active: Arc<ActiveRegions>,
}

impl InFlightWrites {
    pub(crate) fn new(region: RegionId, active: Arc<ActiveRegions>) -> InFlightWrites {
        InFlightWrites { region, active, ..InFlightWrites::default() }
    }

    pub(super) fn region(&self) -> RegionId {
        self.region
    }

    /// Returns the number of writes that have ended.
    pub(super) fn ended(&self) -> u64 {
        self.ended.load(Ordering::Relaxed)
    }

    /// Returns whether the sampler must keep watching the region. If not, the next guard lists it again.
    pub(super) fn stays_active(&self) -> bool {
        if self.guards.load(Ordering::SeqCst) > 0 {
            return true;
        }
        self.is_active.store(false, Ordering::SeqCst);
        // A guard that was taken just before the store has seen the old flag, and has not listed the region.
        self.guards.load(Ordering::SeqCst) > 0 && !self.is_active.swap(true, Ordering::SeqCst)
    }

    /// Waits until no guard is left. Stop or pause the region first, or new guards can appear at any time.
    pub(crate) async fn drained(&self) {
        loop {
            let mut ended = std::pin::pin!(self.drained.notified());
            // Register before reading the count, so that a notification between the read and the wait is not
            // lost.
            ended.as_mut().enable();
            if self.guards.load(Ordering::Acquire) == 0 {
                return;
            }
            ended.await;
        }
    }
}

/// Counts as one in-flight write until it is dropped.
pub(crate) struct WriteTicket {
    writes: Arc<InFlightWrites>,
    is_clone: bool,
}

impl WriteTicket {
    pub(super) fn begin(writes: &Arc<InFlightWrites>) -> WriteTicket {
        writes.guards.fetch_add(1, Ordering::SeqCst);
        if !writes.is_active.load(Ordering::SeqCst) && !writes.is_active.swap(true, Ordering::SeqCst) {
            writes.active.add(writes);
        }
        WriteTicket { writes: Arc::clone(writes), is_clone: false }
    }
}

impl Clone for WriteTicket {
    fn clone(&self) -> WriteTicket {
        self.writes.guards.fetch_add(1, Ordering::AcqRel);
        WriteTicket { writes: Arc::clone(&self.writes), is_clone: true }
    }
}

impl Drop for WriteTicket {
    fn drop(&mut self) {
        if !self.is_clone {
            self.writes.ended.fetch_add(1, Ordering::Relaxed);
        }
        if self.writes.guards.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.writes.drained.notify_waiters();
        }
    }
}

/// The reason why a region is not writable on this datanode.
///
/// Convert it to a gRPC status with [`refusal`](Self::refusal) before a write, or
/// [`outcome_unknown`](Self::outcome_unknown) after one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotWritable {
    /// The region is not open in this process.
    #[error("region {0} is not open on this datanode. Refresh the route and retry")]
    NotOpen(RegionId),
    /// The region is open, but has not yet been granted a lease for its current epoch.
    #[error("region {0} is read-only: it has no lease yet. Retry in a moment")]
    NotLeased(RegionId),
    /// The region's lease, or the guard taken under it, has expired.
    #[error(
        "region {region} is read-only: its lease expired {ago:.1?} ago and was not renewed. Run `metactl why \
         region {region}` to find the cause"
    )]
    Expired {
        /// Id of the region whose lease expired.
        region: RegionId,
        /// Time since the lease expired.
        ago: Duration,
    },
    /// Writes are stopped or paused under the region's current epoch: it is being moved, split or merged, it
    /// was given up, or the datanode is shutting down.
    #[error("region {0} is read-only: it is moving to another datanode. Refresh the route and retry")]
    Downgraded(RegionId),
    /// The region is open read-only, as the target of a migration.
    #[error(
        "region {0} is read-only here: its migration to this datanode has not finished. Retry in a moment"
    )]
    Candidate(RegionId),
}

// `From<NotWritable> for Status` is omitted on purpose. With it, `guard.check()?` after a write would tell
// the client that nothing was written.
impl NotWritable {
    /// Returns the status for a request that was rejected **before** anything was written:
    /// `FAILED_PRECONDITION`. A router retries such a request.
    pub fn refusal(self) -> tonic::Status {
        tonic::Status::failed_precondition(self.to_string())
    }

    /// Returns the status for a [`WriteGuard::check`] that failed **after** a write: `UNKNOWN`. The write may
    /// have been stored, so a router retries only idempotent calls.
    pub fn outcome_unknown(self) -> tonic::Status {
        tonic::Status::unknown(self.to_string())
    }

    pub(crate) fn expired(region: RegionId, until: BootTime, now: BootTime) -> NotWritable {
        match until {
            BootTime::ZERO => NotWritable::NotLeased(region),
            until => NotWritable::Expired { region, ago: now.since(until) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;

    /// Checks that waiting for in-flight writes ends only when the last guard, here a clone, is dropped.
    #[tokio::test]
    async fn writes_have_ended_when_the_last_guard_is_dropped() {
        let writes = Arc::new(InFlightWrites::default());
        writes.drained().await;
        let until = BootTime::from_millis(9);
        let guard = WriteGuard::new(RegionId(1), Epoch(1), until, Arc::new(ManualClock::default()), &writes);
        let other = guard.clone();
        drop(guard);
        let waiting = tokio::spawn({
            let writes = Arc::clone(&writes);
            async move { writes.drained().await }
        });
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert!(!waiting.is_finished(), "a clone is a write as well");
        drop(other);
        tokio::time::timeout(Duration::from_secs(20), waiting).await.expect("it ends").unwrap();
    }
}
