//! `make chaos FAULT=follower-`: warm failovers, rolling restarts and follower reads, on a directory and on PostgreSQL.
//! tests/CHAOS.md describes the method.

pub mod copies;
mod failover;
pub mod fault;
mod fill;
pub mod readers;
mod reads;
pub mod run;
mod world;
