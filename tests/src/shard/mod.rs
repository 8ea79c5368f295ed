//! The shard layer on a real PostgreSQL server.

pub mod database;
pub mod ledger;
pub mod replication;
pub mod service;
