//! A metasrv replica: the election, heartbeat streams and gRPC services.
//!
//! This crate is internal to metasrv, and its API may change with any commit.

pub mod election;
pub mod heartbeat;
pub mod server;
