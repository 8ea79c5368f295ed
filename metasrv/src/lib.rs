//! The command line of the `metasrv` program. ARCHITECTURE.md describes the server's crates.
//!
//! This library is internal, and may change with any commit. Other programs use `datanode` and `metasrv-client`, which
//! stay compatible.

pub mod command;
