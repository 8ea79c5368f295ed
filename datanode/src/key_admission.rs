//! The right to write one key, in regions that belong to a keyspace.
//!
//! A region's keys change only together with its epoch. So an admission compares the key with the keys that the region has under the very
//! epoch of the guard that it gives.

use std::time::Duration;

use metasrv_core::guard::{Rule, holds};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::procedure::instruction::PAUSE;
use metasrv_proto::admin::{KeyRange, Route};
use metasrv_proto::key::refusal;
use tokio::time::Instant;
use tonic::Status;

use crate::alive_keeper::RegionAliveKeeper;
use crate::write_guard::{NotWritable, WriteGuard};

/// Between two looks whether a region can be written to again. It is split or merged in some milliseconds.
const LOOK: Duration = Duration::from_millis(1);

/// Why a key may not be written, or read, here. Nothing was written.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotAdmitted {
    /// The region cannot be written to.
    #[error(transparent)]
    NotWritable(#[from] NotWritable),
    /// The region does not have this key, or not any more.
    #[error("region {region} does not have this key under epoch {epoch}")]
    OtherRegion {
        /// The region that was asked for.
        region: RegionId,
        /// The epoch under which it is held.
        epoch: Epoch,
        /// The region of this datanode that has the key, where there is one.
        has: Option<Box<Route>>,
    },
}

impl From<NotAdmitted> for Status {
    /// `FAILED_PRECONDITION`, as a `Router` expects it. Names the region that has the key, so that the next request goes there at once.
    fn from(error: NotAdmitted) -> Status {
        let words = error.to_string();
        match error {
            NotAdmitted::OtherRegion { has: Some(has), .. } => refusal(words, &has),
            _ => Status::failed_precondition(words),
        }
    }
}

impl RegionAliveKeeper {
    /// The right to write one key to a region. Where that belongs to a keyspace, it waits up to `wait` while the region is split, merged, or about to be
    /// led here. Any region that is migrating to this node is waited for, at most 200 ms plus twice a
    /// [`RemoteStorage`](crate::RemoteStorage)'s open time.
    ///
    /// # Errors
    /// [`NotAdmitted`].
    pub async fn admit(
        &self,
        region: RegionId,
        key: &[u8],
        wait: Duration,
    ) -> Result<WriteGuard, NotAdmitted> {
        let began = Instant::now();
        loop {
            let open = self.region(region).ok_or(NotWritable::NotOpen(region))?;
            let error = match open.admit(key) {
                Ok(Some(guard)) => return Ok(guard),
                Ok(None) => return Err(self.elsewhere(region, key)),
                Err(error) => error,
            };
            let longest = match error {
                NotWritable::NotLeased(_) | NotWritable::Downgraded(_) if open.range().is_some() => wait,
                // The route names this node a few milliseconds before it leads. A refusal would cost the client its pause between attempts.
                NotWritable::Candidate(_) => wait.min(self.migration_pause()),
                _ => Duration::ZERO,
            };
            if began.elapsed() + LOOK >= longest {
                return Err(error.into());
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Whether a region has a key, for reads. Ask again after the read: the region may have been split meanwhile. The key is sampled, to find
    /// where a region that is hot with reads should be split.
    ///
    /// # Errors
    /// [`NotAdmitted::OtherRegion`]; [`NotWritable::NotOpen`].
    pub fn covers(&self, region: RegionId, key: &[u8]) -> Result<(), NotAdmitted> {
        let open = self.region(region).ok_or(NotWritable::NotOpen(region))?;
        let Some(range) = open.range() else { return Ok(()) };
        if !range.has_key(key) {
            return Err(self.elsewhere(region, key));
        }
        open.samples().read(&range, Some(key));
        Ok(())
    }

    /// The keys that a region has at present. `None`: it is not open, or belongs to no keyspace. A call counts as a scan, whose
    /// load is not attributed to any key.
    pub fn range(&self, region: RegionId) -> Option<KeyRange> {
        let open = self.region(region)?;
        let range = open.range()?;
        open.samples().read(&range, None);
        Some((*range).clone())
    }

    /// Returns the time that a migration may leave a region without a writer before its source resumes.
    pub(crate) fn migration_pause(&self) -> Duration {
        PAUSE + 2 * self.server.abilities().open_time()
    }

    fn elsewhere(&self, region: RegionId, key: &[u8]) -> NotAdmitted {
        let asked = self.region(region);
        let epoch = asked.as_ref().map(|open| open.epoch()).unwrap_or_default();
        let keyspace = asked.and_then(|open| open.range()).map(|range| range.keyspace_id);
        let regions = self.open();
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

/// Whether a key may be written to a region that has these keys.
pub(crate) fn is_admitted(range: Option<&KeyRange>, key: &[u8]) -> bool {
    holds(Rule::KeyIsCheckedAtWrite, range.is_none_or(|range| range.has_key(key)))
}
