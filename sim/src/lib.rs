//! A deterministic simulation of whole clusters. It runs the real server and the real SDK in virtual time, on a
//! simulated network and a model of etcd.
//!
//! Each simulated process has its own tokio runtime and its own drifting clock. One thread advances all
//! processes, a tick at a time. All randomness comes from one seed, so the same seed repeats a run exactly.
//!
//! A run injects faults and checks every invariant after each tick. It then removes the faults, and requires
//! the cluster to recover within a time limit.
//!
//! This crate is for contributors. Start with `sim/README.md`, and run the simulation with `make sim`.

pub mod catalog;
pub mod copies;
pub mod datanode;
pub mod entropy;
pub mod etcd;
pub mod fault;
pub mod frontend;
pub mod host;
pub mod interruptions;
pub mod invariant;
pub mod key_value;
pub mod mutation;
pub mod net;
pub mod operator;
pub mod pairs;
pub mod plant;
pub mod poison;
pub mod replica;
pub mod report;
pub mod run;
pub mod seeds;
pub mod settings;
pub mod storage;
pub mod trace;
pub mod twins;
pub mod worker;
pub mod world;
