//! Checks writes and reads by key against a region's range, for regions of a keyspace.
//!
//! A region's range changes only together with its epoch. A key is therefore checked against the range of the
//! same epoch that the returned guard carries.

use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::procedure::instruction::PAUSE;
use metasrv_proto::admin::{KeyRange, Route};
use metasrv_proto::key::refusal;
use tokio::time::Instant;
use tonic::Status;

use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::lease::key_samples::Sampling;
use crate::lease::requests::RequestKind;
use crate::lease::write_guard::{NotWritable, WriteGuard};

/// Interval between checks whether a region is writable again. A split or merge takes only milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The reason why a key may not be written or read in a region. Nothing was written, so the request can be
/// retried.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotAdmitted {
    /// The region is not open or not writable.
    #[error(transparent)]
    NotWritable(#[from] NotWritable),
    /// The key is outside the region's range, for example after a split.
    #[error("region {region} does not contain this key under epoch {epoch}")]
    OtherRegion {
        /// Id of the region that the request named.
        region: RegionId,
        /// The current epoch of that region on this datanode.
        epoch: Epoch,
        /// The route of the region on this datanode that contains the key, if there is one.
        has: Option<Box<Route>>,
    },
}

impl From<NotAdmitted> for Status {
    /// Returns `FAILED_PRECONDITION`, which a `Router` retries. If the key's region is known, the status
    /// names it, so that the retry goes there directly.
    fn from(error: NotAdmitted) -> Status {
        let message = error.to_string();
        match error {
            NotAdmitted::OtherRegion { has: Some(has), .. } => refusal(message, &has),
            _ => Status::failed_precondition(message),
        }
    }
}

impl RegionAliveKeeper {
    /// Returns a guard for writing `key` to a region, after checking that the key is in the region's range.
    ///
    /// Instead of failing during a short handover, the call waits up to `wait`:
    ///
    /// - for a region of a keyspace, while it is stopped for a split, merge or migration, or has no first
    ///   lease yet;
    /// - for any region that is migrating to this datanode, but at most 200 ms plus twice the open time of a
    ///   [`RemoteStorage`](crate::RemoteStorage).
    ///
    /// # Errors
    /// Returns [`NotAdmitted::OtherRegion`] if the key is outside the range, or [`NotAdmitted::NotWritable`]
    /// if the region is still not writable.
    pub async fn admit(
        &self,
        region: RegionId,
        key: &[u8],
        wait: Duration,
    ) -> Result<WriteGuard, NotAdmitted> {
        self.admit_as(RequestKind::Write, region, key, wait).await
    }

    /// Like [`admit`](Self::admit), and samples the key in the given way.
    pub(crate) async fn admit_as(
        &self,
        sampling: impl Into<Sampling> + Copy,
        region: RegionId,
        key: &[u8],
        wait: Duration,
    ) -> Result<WriteGuard, NotAdmitted> {
        let began = Instant::now();
        loop {
            let open = self.region(region).ok_or(NotWritable::NotOpen(region))?;
            let error = match open.admit(sampling, key) {
                Ok(Some(guard)) => return Ok(guard),
                Ok(None) => return Err(self.other_region_error(region, key)),
                Err(error) => error,
            };
            let max_wait = match error {
                NotWritable::NotLeased(_) | NotWritable::Downgraded(_) if open.range().is_some() => wait,
                // The route points to this datanode a few milliseconds before it writes. Rejecting the write
                // would cost the client a retry delay.
                NotWritable::Candidate(_) => wait.min(self.migration_pause()),
                _ => Duration::ZERO,
            };
            if began.elapsed() + POLL_INTERVAL >= max_wait {
                return Err(error.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks that `key` is in a region's range, for a read. A region outside any keyspace covers every key.
    ///
    /// Check again after the read, because the region may have been split meanwhile. The key is also sampled,
    /// to choose where to split a region with a high read load.
    ///
    /// # Errors
    /// Returns [`NotAdmitted::OtherRegion`] if the key is outside the range, or [`NotWritable::NotOpen`] if
    /// the region is not open.
    pub fn covers(&self, region: RegionId, key: &[u8]) -> Result<(), NotAdmitted> {
        let open = self.region(region).ok_or(NotWritable::NotOpen(region))?;
        let Some(range) = open.range() else { return Ok(()) };
        if !range.has_key(key) {
            return Err(self.other_region_error(region, key));
        }
        open.samples().record_read(&range, Some(key));
        Ok(())
    }

    /// Returns a region's current key range, or `None` if the region is not open or belongs to no keyspace.
    ///
    /// For load sampling, each call counts as a scan, whose load is not attributed to any key.
    pub fn range(&self, region: RegionId) -> Option<KeyRange> {
        let open = self.region(region)?;
        let range = open.range()?;
        open.samples().record_read(&range, None);
        Some((*range).clone())
    }

    /// Returns the id of a region's keyspace, if the region has one and is open here, even as a follower.
    pub fn keyspace_id(&self, region: RegionId) -> Option<u64> {
        let range = self.region(region).and_then(|open| open.range());
        Some(range.or_else(|| self.follower(region)?.range())?.keyspace_id)
    }

    /// Returns the time that a migration may leave a region without a writer before its source resumes.
    pub(crate) fn migration_pause(&self) -> Duration {
        PAUSE + 2 * self.server.abilities().open_time()
    }

    fn other_region_error(&self, region: RegionId, key: &[u8]) -> NotAdmitted {
        let requested = self.region(region);
        let epoch = requested.as_ref().map(|open| open.epoch()).unwrap_or_default();
        let keyspace = requested.and_then(|open| open.range()).map(|range| range.keyspace_id);
        let regions = self.open_regions();
        let has = regions.iter().find_map(|(other, open)| {
            let range =
                open.range().filter(|range| Some(range.keyspace_id) == keyspace && range.has_key(key))?;
            let route = Route {
                region_id: other.0,
                epoch: open.epoch().0,
                range: Some((*range).clone()),
                ..Route::default()
            };
            Some(Box::new(route))
        });
        NotAdmitted::OtherRegion { region, epoch, has }
    }
}
