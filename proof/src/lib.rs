//! The model checker. It explores the possible orders of events in small clusters, and checks that no order
//! gives a region two writers or loses an acknowledged write.
//!
//! The models call the production decision logic: [`metasrv_core_proof`] is `metasrv-core`, compiled with
//! switches that disable one safety rule at a time. The models supply etcd, the network, the clocks, and a
//! simplified copy of the code that calls the core. [`slip`] lists the mistakes that such code could make.
//!
//! This crate is for contributors. Start with `proof/README.md`, and run the checker with `make model`.

pub mod clock;
pub mod copies;
pub mod dropped;
pub mod election;
pub mod fencing;
pub mod followers;
pub mod long_leases;
pub mod migration;
pub mod model;
pub mod mutation;
pub mod overload;
pub mod ranges;
pub mod region;
pub mod requests;
pub mod rollbacks;
pub mod search;
pub mod serials;
pub mod sets;
pub mod sharding;
pub mod slip;
pub mod storage_kinds;
