//! Whole clusters in virtual time: the real server and the real SDK, over a model etcd and a faulty network, repeatable by a
//! seed.
//!
//! A run has one thread and one seed. Each process of the cluster has a tokio runtime of its own, driven a tick at a time; what it
//! opens and accepts goes over a simulated network; its clock is one that drifts; its random numbers come from the seed. Faults
//! happen for a while, and after each tick every invariant is looked at; then everything is healed, and all has to be well within
//! a bound. The same seed gives the same run, byte by byte.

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
pub mod replica;
pub mod report;
pub mod run;
pub mod seeds;
pub mod settings;
pub mod storage;
pub mod trace;
pub mod world;
