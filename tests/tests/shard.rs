//! The shard layer and `datanode-postgres` on a real PostgreSQL server.

mod change_log;
mod example;
mod faults;
mod grpc;
mod node;
mod store;
