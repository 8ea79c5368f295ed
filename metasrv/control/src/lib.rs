//! The leader's control loop, which fails over, moves, splits and merges regions.
//!
//! Schedulers propose changes. `ProcedureRunner::submit` accepts or rejects each proposal, and the runner
//! executes the accepted ones. Start reading at `controller`. Each module imports only from those after it in
//! this order: `controller`, `commands`, `state`, `schedulers`, `monitors`, `failover`, `procedures`, `context`.
//!
//! This crate is internal to metasrv, and its API may change with any commit.

pub mod commands;
mod context;
mod controller;
mod failover;
mod monitors;
mod procedures;
mod schedulers;
mod state;

pub use commands::diagnosis::explain::health_name;
pub use controller::{ActiveLeader, lead};
pub use monitors::history;

/// The recovery of the metadata from the storages.
pub mod recover {
    pub use crate::context::storage_calls::add_page;
    pub use crate::monitors::recovery::plan::{Metadata, Plan, StorageContent, plan, ranges};
    pub use crate::monitors::recovery::rebuild::{recover, sidecar_warning, waiting_for_leases};
}
