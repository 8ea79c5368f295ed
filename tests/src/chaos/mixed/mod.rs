//! `make chaos FAULT=mixed`: clients put, get and scan while faults overlap, and each key's history is checked for
//! linearizability. tests/CHAOS.md describes the method.

pub mod checker;
mod clients;
mod frontend;
pub mod history;
mod injector;
mod keys;
mod round;
pub mod run;
pub mod schedule;
pub mod staleness;
pub mod storage;
pub(crate) mod world;
