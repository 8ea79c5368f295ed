//! The `metasrv` program: its command line, and re-exports of the server crates. ARCHITECTURE.md describes
//! those crates.
//!
//! This library is internal. Its modules are public for the simulation and the tests of this repository, and
//! may change with any commit. Other programs use `datanode` and `metasrv-client`, which stay compatible.

pub mod command;

pub use metasrv_base::{certificates, clock, conditions, config, faults, logging, metrics, peer};
pub use metasrv_control as control;
pub use metasrv_leader as leader;
pub use metasrv_server::{heartbeat, server};
pub use metasrv_store::{etcd, mirror, schema, snapshot, store};
