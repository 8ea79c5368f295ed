//! The shard layer and `datanode-postgres` on a real PostgreSQL server.

mod change_log;
mod connections;
mod copies;
mod example;
mod faults;
mod grpc;
mod node;
mod process;
mod rewinds;
mod schema;
mod store;
mod successors;
