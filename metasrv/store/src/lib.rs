//! The metadata store of metasrv, on etcd or embedded in a single replica. This crate also has the formats of
//! the stored records, the standbys' copies of the metadata (mirrors), the route table and snapshots.
//!
//! This crate is internal to metasrv, and its API may change with any commit.

mod dense_map;
pub mod etcd;
pub mod installation;
pub mod lineage;
pub mod mirror;
pub mod routes;
pub mod schema;
pub mod snapshot;
pub mod store;
