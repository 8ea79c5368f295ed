//! What `make chaos FAULT=keyspace-…` is made of: regions are split and merged under writers that know only keys, and leader or datanode die meanwhile.

pub mod fault;
mod round;
pub mod run;
mod writer;
