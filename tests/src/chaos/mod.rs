//! What `make chaos` is made of: real processes, real etcd, real faults, measured from outside.

pub mod fault;
pub mod fleet;
pub mod follower;
pub mod frame;
pub mod gateway;
pub mod keyspace;
pub mod ledger;
pub mod mixed;
pub mod network;
pub mod nodes;
pub mod order;
pub mod page;
pub mod priority;
pub mod region;
pub mod round;
pub mod route_watch;
pub mod run;
pub mod servers;
pub mod stalls;
pub mod summary;
pub mod witness;
pub mod world;
pub mod writer;
