//! What `make chaos FAULT=region-…` is made of: datanodes as processes, and what a fault costs a region's writer.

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
