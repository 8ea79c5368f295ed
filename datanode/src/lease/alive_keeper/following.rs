//! The keeper's methods for followers: their status, and the guards for reads of bounded staleness.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::RegionId;

use super::RegionAliveKeeper;
use crate::lease::followers::FollowerTable;
use crate::lease::followers::follower::{Follower, FollowerStatus};
use crate::lease::followers::guard::{FollowerGuard, NotFollowing};

impl RegionAliveKeeper {
    /// Returns a guard for a read at a follower. The read sees every write that was acknowledged more than
    /// `max_age` before this call. With a zero `max_age`, it sees all of them.
    ///
    /// If the copy's lag is above `max_age`, the call waits up to a second for a new
    /// [`follow`](crate::Following::follow), which all waiting reads share. Pass the `key` to check it against
    /// the region's range, or `None` for a scan. Call [`FollowerGuard::check`] after the read.
    ///
    /// # Errors
    /// Returns [`NotFollowing`] if this datanode has no loaded follower of the region, its storage cannot prove
    /// the age of a copy, the key is outside the range, or the copy is too old.
    pub async fn follower_guard(
        &self,
        region: RegionId,
        key: Option<&[u8]>,
        max_age: Duration,
    ) -> Result<FollowerGuard, NotFollowing> {
        self.followers.as_ref().ok_or(NotFollowing::NoFollower(region))?.guard(region, key, max_age).await
    }

    /// Returns whether this datanode follows the region. The copy may still be loading.
    pub fn is_follower(&self, region: RegionId) -> bool {
        self.follower(region).is_some()
    }

    /// Returns the status of this datanode's followers, in ascending order of region id.
    pub fn followers(&self) -> Vec<FollowerStatus> {
        self.followers.as_ref().map(FollowerTable::statuses).unwrap_or_default()
    }

    /// Returns whether the followers that this process was given at its start are warm or have failed. Use it
    /// for a readiness probe. Once `true`, the result never changes.
    ///
    /// The result is also `true` if the region server does not offer [`Following`](crate::Following).
    pub fn is_warmed_up(&self) -> bool {
        self.followers.as_ref().is_none_or(FollowerTable::is_warmed_up)
    }

    pub(crate) fn follower(&self, region: RegionId) -> Option<Arc<Follower>> {
        self.followers.as_ref()?.get(region)
    }
}
