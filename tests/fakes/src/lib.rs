//! Scripted gRPC servers that stand in for a replica in the tests of the client, the SDK, the reference datanode and `metactl`.

// Test support: a failure is a panic.
#![allow(clippy::unwrap_used, clippy::panic, missing_docs)]

pub mod operations;
pub mod replica;
