//! The modules of `system.rs` that `make test` runs, as a program of their own, so that `make test` need not compile the others.

#![allow(clippy::unwrap_used, clippy::panic)]

mod datanode;
mod election;
mod failover;
mod fencing;
mod keyspaces;
mod regions;
mod routes;
