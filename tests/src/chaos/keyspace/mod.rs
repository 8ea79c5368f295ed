//! What `make chaos FAULT=keyspace-…` is made of: regions are split and merged under writers that know only keys, and leader or datanode die meanwhile.
//!
//! | file | what |
//! | --- | --- |
//! | `fault.rs` | what happens, by the names that `FAULT=` takes |
//! | `writer.rs` | writers by key, and what they were told |
//! | `round.rs` | one split or merge, and what it cost |
//! | `run.rs` | the command |

pub mod fault;
mod round;
pub mod run;
mod writer;
