//! The state that a replica holds only while it is the leader. Start reading at [`Leader`], which the replica
//! drops when it loses leadership.
//!
//! This crate is internal to metasrv, and its API may change with any commit.

mod balance_history;
mod control_metrics;
mod dedicated;
mod duplicate_node;
mod external_changes;
mod fencing;
mod follower_reports;
mod followers;
mod heartbeat;
mod initial_fencing;
mod keyspace_table;
mod keyspaces;
mod lane;
mod leader;
mod leadership;
mod loads;
mod loop_channel;
pub mod mailbox;
mod names;
mod node;
mod node_state;
mod node_table;
mod old_leases;
mod placement_table;
mod placements;
mod quarantine;
mod ranges;
mod recovery;
mod recovery_status;
mod region_ids;
mod regions;
mod registrar;
mod registrar_request;
mod resign;
mod route_edits;
mod sidecar_names;
mod skipped_record;
mod sparse;
mod storage_changes;
mod storage_index;
mod storage_info;
mod takeover;
mod term;
mod term_writer;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod throughput;
mod unreadable_records;
mod unserved;
mod upkeep;
mod write_health;
mod writers;

pub use control_metrics::NodeGauges;
pub use fencing::{Fencing, FencingMode, FencingPlan, NotAdmitted};
pub use follower_reports::{FollowerReport, FollowerReports};
pub use followers::FollowerReply;
pub use heartbeat::{ExitNotStored, Handshake, ListGrant, ProcessStatus, SetGrant, SetRenewal};
pub use keyspace_table::KnownKeyspace;
pub use keyspaces::{KeyspaceError, NewKeyspace};
pub use lane::DatagramOutcome;
pub use leader::Leader;
pub use leadership::Leadership;
pub use loop_channel::{
    ControlError, LeaderRequest, LoopHandle, MAX_TICK_GAP, NodeScheduling, QUEUE_CAPACITY, Reply, answer,
    call,
};
pub use names::node_arguments;
pub use node::last_grant;
pub use node_state::{Node, ProbeState};
pub use node_table::NodeTable;
pub use placement_table::{Placement, PlacementTable};
pub use placements::{FollowerSelection, PlacementChange};
pub use quarantine::Quarantined;
pub use ranges::{RangeRegion, SplitOrigin};
pub use recovery_status::RecoveryStatus;
pub use regions::{CreateError, NewRegions, RelocateError, no_candidate_reason};
pub use resign::{NextTerm, Resignation, SuccessionError, hand_over, resign};
pub use route_edits::RouteEdit;
pub use storage_info::{FormerStorage, StorageInfo, name_storage};
pub use takeover::{
    BalanceTiming, Candidate, LoadedState, PendingWork, PreparedTerm, StartedLeader, TakeoverError,
    build_state, take_over,
};
pub use term::{TakeoverSnapshot, term_numbers};
pub use term_writer::{HistoryEntrySize, TermWriter};
pub use write_health::TroubledRegions;
pub use write_health::{HealthReply, Standing};

#[cfg(test)]
mod tests;
