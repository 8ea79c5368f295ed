//! Decides to which storages fencing mode applies.
//!
//! A storage whose datanodes do not fence is *exempt*: its regions keep the lease rules while fencing mode is on.
//!
//! | datanode that does not fence | decision |
//! | --- | --- |
//! | it reports no storage id | rejected |
//! | its storage is exempt | admitted |
//! | its storage is in use, so a datanode may be writing past its lease | rejected |
//! | otherwise | admitted once the exemption is stored |
//!
//! An exemption ends when all datanodes of the storage fence, or none is left.

use crate::guard::Rule;

/// The datanodes of one storage.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Members {
    /// Whether a connected datanode fences.
    pub has_fencing: bool,
    /// Whether a connected datanode does not fence.
    pub has_unfenced: bool,
    /// Whether a region of the storage is routed to a datanode that is disconnected or uses another storage.
    pub has_absent: bool,
}

/// The decision about a datanode that does not fence, in fencing mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    /// The datanode is admitted.
    Admit,
    /// The datanode is admitted once its storage's exemption is stored.
    ExemptFirst,
    /// The datanode is rejected.
    Reject,
}

impl Members {
    /// Adds a datanode of the storage.
    pub fn add(&mut self, is_connected: bool, fences: bool, has_regions: bool) {
        self.has_fencing |= is_connected && fences;
        self.has_unfenced |= is_connected && !fences;
        self.has_absent |= !is_connected && has_regions;
    }

    /// Returns whether the storage's exemption may end. The caller must have stopped admitting datanodes that do not
    /// fence.
    pub fn may_end_exemption(self) -> bool {
        !(self.has_unfenced || self.has_absent) || !Rule::ExemptionEndsIfAllFence.is_enabled()
    }
}

/// Decides about a datanode that does not fence and reports `storage`. `members` is called only if needed.
pub fn admission(storage: &str, is_exempt: bool, members: impl FnOnce() -> Members) -> Admission {
    if storage.is_empty() {
        Admission::Reject
    } else if is_exempt {
        Admission::Admit
    } else if members() == Members::default() || !Rule::UsedStorageIsNotExempted.is_enabled() {
        Admission::ExemptFirst
    } else {
        Admission::Reject
    }
}

/// Returns whether fencing mode, if it is on, applies to a storage.
pub fn applies(is_exempt: bool) -> bool {
    !is_exempt || !Rule::ExemptStorageWaits.is_enabled()
}

/// Returns whether the fencing record needs a format with which older versions refuse to lead. They would apply
/// fencing mode to every storage.
pub fn bars_older_leaders(has_exemptions: bool) -> bool {
    has_exemptions && Rule::ExemptionBarsOlder.is_enabled()
}
