//! The shard layer and `datanode-postgres` on a real PostgreSQL server.

mod example;
mod faults;
mod grpc;
mod node;
mod store;
