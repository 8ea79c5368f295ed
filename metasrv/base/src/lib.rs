//! Configuration, logging, metrics, limits and the HTTP listener, shared by the crates of metasrv.
//!
//! This crate is internal to metasrv, and its API may change with any commit.

pub mod actor;
pub mod authorization;
pub mod certificates;
pub mod clock;
pub mod conditions;
pub mod config;
pub mod durable;
pub mod event_kind;
pub mod fault_table;
pub mod faults;
pub mod format;
pub mod http;
pub mod lag;
pub mod limits;
pub mod logging;
pub mod metrics;
pub mod peer;
pub mod redact;
pub mod wire;
