//! The system tests that link the leader, the console or the simulator. They stand apart from `tests/tests/`, so that an edit in one of
//! those crates does not compile all system tests again.

#![allow(clippy::unwrap_used, clippy::panic)]

mod etcd_model;
mod handover;
mod mirror;
mod reference;
mod store_contract;
