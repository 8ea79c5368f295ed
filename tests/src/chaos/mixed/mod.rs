//! `make chaos FAULT=mixed`: clients put, get and scan while faults overlap, and each key's history is checked for
//! linearizability. tests/CHAOS.md describes the method.
//!
//! | file | job |
//! | --- | --- |
//! | `keys.rs` | the two keyspaces and their keys |
//! | `schedule.rs` | the faults of a round, drawn from a seed |
//! | `storage.rs` | the storage under test |
//! | `world.rs` | etcd, replicas, datanodes and keyspaces of one round |
//! | `frontend.rs` | routers, and requests to datanodes |
//! | `clients.rs` | the workload, which records the histories |
//! | `injector.rs` | runs a schedule, and records the faults that took effect |
//! | `history.rs` | the recorded operations of a key |
//! | `checker.rs` | checks one history for linearizability |
//! | `round.rs` | one round: faults, healing, checks |
//! | `run.rs` | all rounds, the figures and the verdict |

pub mod checker;
mod clients;
mod frontend;
pub mod history;
mod injector;
mod keys;
mod round;
pub mod run;
pub mod schedule;
pub mod storage;
pub(crate) mod world;
