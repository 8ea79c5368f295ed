//! Support code for the system tests, the chaos tests and the benchmarks.
//!
//! The tests start real processes on free ports, and use them as a user would: through gRPC, HTTP and signals.
//! This crate is for contributors. Start with [`cluster`]. The tests themselves are in `tests/tests/`.

// A harness reports by panicking: the test that uses it fails with that message.
#![allow(clippy::panic)]

pub mod advertised;
pub mod binaries;
pub mod browser;
pub mod cluster;
pub mod console;
pub mod copies;
pub mod datanode;
pub mod etcd;
pub mod figures;
pub mod fleet;
pub mod generated;
pub mod http;
pub mod load;
pub mod lossy;
pub mod machine;
pub mod manifests;
pub mod metactl;
pub mod nginx;
pub mod node;
pub mod object;
pub mod observe;
pub mod oversized;
pub mod place;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod replica;
pub mod secured;
pub mod shard;
pub mod sidecar;
pub mod skip;
pub mod small_disk;
pub mod space;
pub mod upgrade;
pub mod users;
pub mod wait;
pub mod websocket;
pub mod workload;
