//! The program `metasrv` as a library. ARCHITECTURE.md describes the server's crates.
//!
//! [`embed`] runs the server with further heartbeat handlers, and stays compatible. Datanodes and clients use the crates
//! `datanode` and `metasrv-client` instead.

// Internal: it may change with any commit.
#[doc(hidden)]
pub mod command;
pub mod embed;
