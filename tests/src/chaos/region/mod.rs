//! What `make chaos FAULT=region-…` is made of: datanodes as processes, and what a fault costs a region's writer.
//!
//! | file | what |
//! | --- | --- |
//! | `fault.rs` | the faults by their names |
//! | `datanode.rs` | a datanode in a namespace of its own |
//! | `world.rs` | servers, datanodes, writers together |
//! | `book.rs` | where the writers believe that each region is |
//! | `writer.rs` | a writer for each region |
//! | `beat.rs` | when its puts are due |
//! | `put_stream.rs` | one stream to a datanode for the puts of all writers |
//! | `reader.rs` | a reader for each region, whose reads are strict |
//! | `keys.rs` | what a writer put, and what must be found therefore |
//! | `track.rs` | when each put was acknowledged |
//! | `period.rs` | a period in which gaps are measured, with a fault or without |
//! | `intervals.rs` | whether two ever wrote to a region at the same time |
//! | `storage.rs` | what the regions' own files say |
//! | `round.rs`, `planned.rs`, `unplanned.rs`, `load.rs`, `outage.rs` | one fault, healed, and what it cost |
//! | `late.rs` | what a datanode answers that was replaced while it stood still |
//! | `summary.rs` | rounds as figures and as rows, with their targets |
//! | `page.rs` | docs/fault-matrix-regions.md |
//! | `run.rs` | the command |

mod beat;
pub mod book;
pub mod datanode;
pub mod fault;
pub mod intervals;
pub mod keys;
mod late;
mod load;
mod outage;
pub mod page;
mod period;
mod planned;
pub mod put_stream;
pub mod reader;
pub mod round;
pub mod run;
pub mod storage;
pub mod summary;
pub mod track;
mod unplanned;
pub mod world;
pub mod writer;
