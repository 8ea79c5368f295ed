//! The model: a search through everything that leases, elections and moves of regions can do within stated bounds.
//!
//! What is searched is the core itself ([`metasrv_core_proof`] is `metasrv-core`, compiled once more with switches that
//! remove a rule). The models here are the world around it: etcd, the network, the clocks, and as little of the shell as
//! carries the core's decisions from one to another. What the shell guards by itself is in [`slip`].

pub mod clock;
pub mod election;
pub mod fencing;
pub mod followers;
pub mod migration;
pub mod model;
pub mod mutation;
pub mod ranges;
pub mod region;
pub mod requests;
pub mod search;
pub mod sets;
pub mod sharding;
pub mod slip;
