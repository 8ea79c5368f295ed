//! Scripted gRPC servers that stand in for a metasrv replica. Start with [`replica`].
//!
//! The tests of the client, the SDK, the reference datanode and `metactl` use these servers to control exactly
//! which responses the code under test receives.

// Test support: a failure is a panic.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

pub mod operations;
pub mod replica;
