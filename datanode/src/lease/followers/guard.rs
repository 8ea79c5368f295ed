//! [`FollowerGuard`]: admits a read of bounded staleness at a follower, and validates it afterwards.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::KeyRange;
use tokio::time::{Instant, timeout_at};

use super::FollowerTable;
use super::follower::{CopyState, Follower, FollowerStatus};

/// Maximum time that a read waits for `follow`. After that, another copy is likely to answer sooner.
const FOLLOW_WAIT: Duration = Duration::from_secs(1);

/// Permits one read at a follower. Returned by
/// [`RegionAliveKeeper::follower_guard`](crate::RegionAliveKeeper::follower_guard).
///
/// ```no_run
/// # async fn example(keeper: &datanode::RegionAliveKeeper, region: datanode::RegionId) -> Result<(), datanode::NotFollowing> {
/// let guard = keeper.follower_guard(region, Some(b"key"), std::time::Duration::from_secs(5)).await?;
/// let value = "the key's value in the copy"; // Read.
/// guard.check()?; // On success, the value reflects all writes acknowledged more than 5 s ago.
/// # println!("{value}"); Ok(())
/// # }
/// ```
#[must_use = "call `check` after the read, or its result may be wrong"]
pub struct FollowerGuard {
    follower: Arc<Follower>,
    epoch: Epoch,
    range: Option<Arc<KeyRange>>,
    generation: u64,
}

/// The reason why a follower cannot serve a read. Retry the read at another copy of the region.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotFollowing {
    /// This datanode has no follower of the region.
    #[error("this datanode does not follow region {0}")]
    NoFollower(RegionId),
    /// The storage does not fence, or its followers only warm a cache.
    #[error("followers on this storage serve no reads. Send the read to the writer of region {0}")]
    ServesNoReads(RegionId),
    /// The copy has not been loaded yet, or is being loaded again.
    #[error("the follower of region {0} is still loading")]
    Loading(RegionId),
    /// The key is outside the region's range, for example after a split.
    #[error("region {region} does not contain this key under epoch {epoch}")]
    OtherRegion {
        /// Id of the region that the request named.
        region: RegionId,
        /// The follower's epoch.
        epoch: Epoch,
    },
    /// The copy may be older than the read allows, and could not be made current in time.
    #[error("the follower of region {region} is too far behind: {why}")]
    TooStale {
        /// Id of the region that the request named.
        region: RegionId,
        /// The reason why `follow` did not make the copy current.
        why: String,
    },
    /// The epoch changed during the read, or the copy was closed, reloaded or promoted.
    #[error("the follower of region {0} changed during the read")]
    Changed(RegionId),
}

impl FollowerGuard {
    /// Returns the epoch under which the read was admitted.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the region's key range under that epoch, or `None` outside a keyspace. A scan must stay within it.
    pub fn range(&self) -> Option<&KeyRange> {
        self.range.as_deref()
    }

    /// Checks that the data read since this guard was taken may be returned. Call it after the read.
    ///
    /// # Errors
    /// Returns [`NotFollowing::Changed`] if the epoch has changed, or the copy was closed, reloaded or promoted.
    pub fn check(&self) -> Result<(), NotFollowing> {
        let copy = self.follower.copy.borrow();
        if copy.has_ended || copy.generation != self.generation || !copy.age.confirms(self.epoch) {
            return Err(NotFollowing::Changed(self.follower.region));
        }
        Ok(())
    }
}

impl fmt::Debug for FollowerGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FollowerGuard {{ region: {}, epoch: {} }}", self.follower.region, self.epoch)
    }
}

impl From<NotFollowing> for tonic::Status {
    /// Returns `FAILED_PRECONDITION`, after which a router tries the region's next copy.
    fn from(error: NotFollowing) -> tonic::Status {
        tonic::Status::failed_precondition(error.to_string())
    }
}

/// A read that has not been admitted or refused yet.
struct PendingRead<'a> {
    follower: Arc<Follower>,
    key: Option<&'a [u8]>,
    arrived: BootTime,
    max_age: Duration,
    /// Number of the first `follow` that begins after the read's arrival.
    next_follow: u64,
}

impl FollowerTable {
    /// Returns the status of all followers, in ascending order of region id.
    pub(crate) fn statuses(&self) -> Vec<FollowerStatus> {
        self.entries().followers.values().filter_map(|follower| follower.status()).collect()
    }

    /// Implements [`RegionAliveKeeper::follower_guard`](crate::RegionAliveKeeper::follower_guard).
    pub(crate) async fn guard(
        &self,
        region: RegionId,
        key: Option<&[u8]>,
        max_age: Duration,
    ) -> Result<FollowerGuard, NotFollowing> {
        let arrived = self.clock.now();
        let follower = self.get(region).ok_or(NotFollowing::NoFollower(region))?;
        if !self.serves_reads {
            return Err(NotFollowing::ServesNoReads(region));
        }
        let next_follow = follower.copy.borrow().begun + 1;
        let read = PendingRead { follower, key, arrived, max_age, next_follow };
        if let Some(guard) = read.admit(&read.follower.copy.borrow())? {
            return Ok(guard);
        }
        let (mut changes, deadline) = (read.follower.copy.subscribe(), Instant::now() + FOLLOW_WAIT);
        loop {
            read.request_follow();
            if let Some(guard) = read.admit(&changes.borrow_and_update())? {
                return Ok(guard);
            }
            if timeout_at(deadline, changes.changed()).await.is_err() {
                return Err(read.timed_out());
            }
        }
    }
}

impl PendingRead<'_> {
    /// Returns the number of the `follow` whose result decides this read.
    fn deciding_follow(&self, copy: &CopyState) -> u64 {
        self.next_follow.max(copy.first_valid)
    }

    /// Has the follower's task start the deciding `follow` without waiting for its interval.
    fn request_follow(&self) {
        self.follower.copy.send_if_modified(|copy| {
            let wanted = self.deciding_follow(copy).max(copy.wanted);
            std::mem::replace(&mut copy.wanted, wanted) != wanted
        });
    }

    /// Returns a guard if the copy is current enough, or `None` if the read must wait for a `follow`.
    fn admit(&self, copy: &CopyState) -> Result<Option<FollowerGuard>, NotFollowing> {
        let (region, epoch) = (self.follower.region, copy.age.epoch());
        if copy.has_ended {
            return Err(NotFollowing::NoFollower(region));
        }
        if self.key.zip(copy.range.as_deref()).is_some_and(|(key, range)| !range.has_key(key)) {
            return Err(NotFollowing::OtherRegion { region, epoch });
        }
        if !copy.has_followed {
            return Err(NotFollowing::Loading(region));
        }
        let is_recent = copy.succeeded >= copy.first_valid && copy.age.covers(self.arrived, self.max_age);
        // Comparing numbers instead of times also works if the clock has not advanced since the arrival.
        if is_recent || copy.succeeded >= self.deciding_follow(copy) {
            let (follower, range) = (Arc::clone(&self.follower), copy.range.clone());
            return Ok(Some(FollowerGuard { follower, epoch, range, generation: copy.generation }));
        }
        if copy.finished >= self.deciding_follow(copy) {
            return Err(NotFollowing::TooStale { region, why: copy.problem.clone() });
        }
        if copy.running_since.is_some_and(|began| self.arrived.since(began) >= FOLLOW_WAIT) {
            return Err(self.timed_out());
        }
        Ok(None)
    }

    fn timed_out(&self) -> NotFollowing {
        let why = format!("reading the storage takes longer than {FOLLOW_WAIT:?}");
        NotFollowing::TooStale { region: self.follower.region, why }
    }
}
