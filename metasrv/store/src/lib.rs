//! The metadata store of metasrv: etcd, the embedded store, records, mirrors, routes and snapshots.
//!
//! This crate is internal to metasrv, and its API may change with any commit.

pub mod etcd;
pub mod installation;
pub mod mirror;
pub mod routes;
pub mod schema;
pub mod snapshot;
pub mod store;
