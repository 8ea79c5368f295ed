//! The decision logic of metasrv, free of I/O: leases, leader election, failure detection, failover,
//! placement, balancing and sharding.
//!
//! Nothing in this crate reads a clock, draws a random number, logs or blocks. The current time and any
//! random input are arguments, and iteration order is deterministic. The server and the datanode execute the
//! decisions made here. The same functions also run in the simulator and the model checker.
//!
//! This crate is internal, and can change in any release. Applications depend on `datanode` or `metasrv-client`.

pub mod automatic_id;
pub mod backlog;
pub mod backoff;
pub mod balance;
pub mod catalog;
pub mod cluster_choice;
pub mod detector;
pub mod digest;
pub mod disruption;
pub mod dropped;
pub mod election;
pub mod failover;
pub mod failover_brake;
pub mod file_system;
pub mod fit;
pub mod follower;
pub mod grant;
pub mod guard;
pub mod handover;
pub mod health_verdict;
pub mod id;
pub mod identity;
pub mod impairment;
pub mod incarnation;
pub mod keyspace;
pub mod lane_pace;
pub mod lease;
pub mod lease_length;
pub mod node_regions;
pub mod older_leases;
pub mod opening;
pub mod out_of_space;
pub mod overload;
pub mod pacing;
pub mod placement;
pub mod pool;
pub mod procedure;
pub mod quarantine;
pub mod recovery;
pub mod region_map;
pub mod roll_call;
pub mod served;
pub mod sharding;
mod share;
pub mod stamp;
pub mod stats;
pub mod storage_kind;
pub mod suspicion;
pub mod time;
pub mod timing;
pub mod udp_renewal;
pub mod unnamed_storage;
