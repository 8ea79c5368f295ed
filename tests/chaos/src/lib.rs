//! The fault harness behind `make chaos`. A run combines four independent parts on one [`world::World`] of real processes:
//!
//! - a [`storage`], on which the datanodes serve one key-value protocol,
//! - a [`workload`], whose clients record each request,
//! - faults, which are made of the outages in [`world::outage`],
//! - the [`check`] of the recorded requests.
//!
//! The modules [`mixed`], [`leader`], [`region`], [`keyspace`], [`fleet`], [`follower`], [`disaster`], [`contain`],
//! [`sidecar`], [`rooms`] and [`heal`] are the runs. [`status`] judges `metactl status` during each of them.
//!
//! A *round* injects one fault, heals it, and waits until the cluster has recovered. All times are measured as clients and
//! datanodes see them, on `CLOCK_BOOTTIME`. tests/README.md explains how to start a run.

pub mod check;
pub mod contain;
pub mod disaster;
pub mod fleet;
pub mod follower;
pub mod heal;
pub mod keyspace;
pub mod leader;
pub mod mixed;
pub mod order;
pub mod region;
pub mod report;
pub mod rooms;
pub mod sidecar;
pub mod status;
pub mod storage;
pub mod workload;
pub mod world;

/// The reason given with each operator command.
const REASON: &str = "chaos";

/// Converts an error to its message.
fn text(error: impl ToString) -> String {
    error.to_string()
}
