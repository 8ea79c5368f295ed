//! The shard layer on a real PostgreSQL server.

pub mod database;
pub mod ledger;
pub mod proxy;
pub mod replication;
pub mod service;
