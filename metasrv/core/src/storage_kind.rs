//! Decides whether a storage fences or uses leases.
//!
//! A process *fences* if it declares that its storage rejects older epochs, and that its reads are confirmed. On a storage
//! that fences, such processes write past their leases, and their regions fail over at once.
//!
//! | change | condition |
//! | --- | --- |
//! | leases to fencing | a connected process fences, and no other kind is alive or has regions |
//! | leases to fencing, after a restore | a process that fences has not ended: the lost history may have let it write past its lease |
//! | leases to fencing, after a failed [roll call](crate::roll_call) | the same, for a process that has not answered it |
//! | fencing to leases | each process that could write past its lease has ended, or an operator vouches for that |

use crate::guard::Rule;

/// The leader's knowledge of the recorded process of one datanode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Member {
    /// Whether the process fences. `None` if its record does not tell, and it has not connected yet.
    pub fences: Option<bool>,
    /// Whether the process has a stream.
    pub is_connected: bool,
    /// Whether the datanode is not lost, or has regions.
    pub is_in_use: bool,
    /// Whether the process is proven to have ended.
    pub has_ended: bool,
}

impl Member {
    /// Returns whether the process keeps its storage on leases.
    pub fn needs_leases(self) -> bool {
        self.fences != Some(true) && (self.is_connected || self.is_in_use)
    }

    /// Returns whether the process could write past its lease, if its storage fences.
    pub fn may_outlast_lease(self) -> bool {
        self.fences != Some(false) && !self.has_ended
    }
}

/// The processes of one storage.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Members {
    /// Whether a connected process fences.
    pub has_connected_fencer: bool,
    /// Whether a process that has not ended fences.
    pub has_fencer: bool,
    /// Whether a process [needs leases](Member::needs_leases).
    pub needs_leases: bool,
    /// Whether a process [may outlast its lease](Member::may_outlast_lease).
    pub may_outlast_lease: bool,
}

impl Members {
    /// Adds a process of the storage.
    pub fn add(&mut self, member: Member) {
        let is_fencer = member.fences == Some(true) && !member.has_ended;
        self.has_connected_fencer |= is_fencer && member.is_connected;
        self.has_fencer |= is_fencer;
        self.needs_leases |= member.needs_leases();
        self.may_outlast_lease |= member.may_outlast_lease();
    }

    /// Returns whether a storage on leases may start to fence. The caller must have stopped admitting processes that do
    /// not fence.
    pub fn may_fence(self) -> bool {
        self.has_connected_fencer && (!self.needs_leases || !Rule::StorageFencesIfAllDo.is_enabled())
    }

    /// Returns whether a restored storage must count as fencing, with a lost writer, whatever its record says.
    pub fn must_fence_after_restore(self) -> bool {
        self.has_fencer && Rule::RestoreAssumesFencing.is_enabled()
    }

    /// Returns whether a storage that fences may return to leases. `has_lost_writer` tells whether a process was replaced
    /// or removed without proof of its end. The caller must have stopped allowing writes past a lease.
    pub fn may_use_leases(self, has_lost_writer: bool) -> bool {
        let has_writer = self.may_outlast_lease && Rule::LeasesNeedProof.is_enabled();
        !(has_writer || (has_lost_writer && Rule::LostWritersCount.is_enabled()))
    }
}

/// Returns whether the regions of a process may move without a wait for its lease. `is_stored` tells whether its storage
/// fences. A process that has told nothing counts as fencing only on a storage that `is_inherited` from release 0.1.4,
/// which admitted no other kind.
pub fn is_fenced(is_stored: bool, is_inherited: bool, fences: Option<bool>) -> bool {
    (is_stored && fences.unwrap_or(is_inherited)) || !Rule::LeasedStorageWaits.is_enabled()
}

/// Returns whether the first record of a storage keeps release 0.1.4 from leading. It would apply its one switch to all storages.
pub fn bars_older_leaders() -> bool {
    Rule::KindsBarOlderLeaders.is_enabled()
}
