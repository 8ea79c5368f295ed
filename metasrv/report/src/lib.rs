//! Builds the health verdict, JSON objects and tables that `metactl` and the web console show.
//!
//! Both tools use this crate, so their output cannot disagree. The crate only formats responses from replicas
//! and sends no requests. JSON field names are a stable interface, documented in docs/reference/metactl-json.md.
//!
//! This crate is internal to metasrv, and its Rust API may change with any commit.

pub mod advice;
pub mod balance;
pub mod clusters;
pub mod cure;
pub mod dry_run;
pub mod event;
pub mod failover;
pub mod fencing;
pub mod follower;
pub mod groups;
pub mod hot_keys;
pub mod keyspace;
pub mod leader;
pub mod node;
pub mod procedure;
pub mod region;
pub mod replica;
pub mod status;
pub mod survey;
pub mod table;
pub mod tenure;
pub mod terminal;
pub mod text;
pub mod verdict;
