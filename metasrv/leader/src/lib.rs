//! The state that a replica holds only while it is the leader. [`Leader`] holds the parts, which
//! ARCHITECTURE.md lists.
//!
//! This crate is internal to metasrv, and its API may change with any commit.

/// Defines a method that reads each listed field, so that only the field's module can change it.
macro_rules! readers {
    () => {};
    ($(#[$doc:meta])* $name:ident: &$type:ty, $($rest:tt)*) => {
        $(#[$doc])* pub fn $name(&self) -> &$type { &self.$name }
        readers! { $($rest)* }
    };
    ($(#[$doc:meta])* $name:ident: $type:ty, $($rest:tt)*) => {
        $(#[$doc])* pub fn $name(&self) -> $type { self.$name }
        readers! { $($rest)* }
    };
}

mod channels;
mod crash_loops;
mod fencing;
mod followers;
mod keyspaces;
mod leader;
mod leases;
pub mod mailbox;
mod nodes;
mod openings;
mod pacing;
mod quarantine;
mod recovery;
mod registrar;
mod reports;
mod routes;
mod takeover;
mod term;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use channels::{
    ControlError, LeaderRequest, LoopHandle, MAX_TICK_GAP, NodeScheduling, QUEUE_CAPACITY, Reply, answer,
    call,
};
pub use crash_loops::{Crash, CrashLoops};
pub use fencing::{Fencing, NotAdmitted};
pub use followers::{
    FollowerReply, FollowerSelection, Followers, Placement, PlacementChange, PlacementTable,
};
pub use keyspaces::{DropWait, KeyspaceError, Keyspaces, KnownKeyspace, NewKeyspace};
pub use leader::Leader;
pub use leases::{DatagramOutcome, Leases, ListGrant, SetGrant, SetRenewal, last_grant};
pub use nodes::{
    Abilities, FollowerReport, FollowerReports, FormerStorage, HealthReply, LockedNode, Node, NodeTable,
    PortCheck, ProbeState, Standing, TroubledRegions, name_storage, node_arguments, original_storage,
};
pub use openings::Opener;
pub use pacing::Pacing;
pub use quarantine::{Quarantine, Quarantined};
pub use recovery::{IdCheck, Recovery, RecoveryStatus, RollbackEvidence};
pub use registrar::{ExitNotStored, Handshake, ProcessStatus, Registrar};
pub use reports::Reports;
pub use routes::{
    CreateError, NewRegions, RangeRegion, RelocateError, RouteEdit, Routes, SplitOrigin, no_candidate_reason,
};
pub use takeover::{
    BalanceTiming, Candidate, LoadedState, PendingWork, PreparedTerm, StartedLeader, TakeoverError,
    TakeoverSnapshot, build_state, take_over, term_numbers,
};
pub use term::{
    HistoryEntrySize, Hold, Leadership, NextTerm, Resignation, SuccessionError, TermWriter, hand_over, resign,
};

#[cfg(test)]
mod tests;
