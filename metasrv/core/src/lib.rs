//! The decision logic of metasrv, free of I/O: leases, leader election, failure detection, failover,
//! placement, balancing and sharding.
//!
//! Nothing in this crate reads a clock, draws a random number, logs or blocks. The current time and any
//! random input are arguments, and iteration order is deterministic. The server and the datanode execute the
//! decisions made here. The same functions also run in the simulator and the model checker.
//!
//! Applications should depend on `datanode` or `metasrv-client` instead of this crate.

#[doc(hidden)]
pub mod automatic_id;
pub mod backlog;
pub mod backoff;
pub mod balance;
pub mod catalog;
#[doc(hidden)]
pub mod cluster_choice;
pub mod detector;
pub mod digest;
pub mod disruption;
#[doc(hidden)]
pub mod dropped;
pub mod election;
#[doc(hidden)]
pub mod exemption;
pub mod failover;
pub mod failover_brake;
pub mod file_system;
#[doc(hidden)]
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
#[doc(hidden)]
pub mod lane_pace;
pub mod lease;
#[doc(hidden)]
pub mod lease_length;
pub mod node_regions;
pub mod older_leases;
pub mod opening;
pub mod out_of_space;
#[doc(hidden)]
pub mod overload;
pub mod pacing;
pub mod placement;
#[doc(hidden)]
pub mod pool;
pub mod procedure;
#[doc(hidden)]
pub mod quarantine;
pub mod recovery;
pub mod region_map;
pub mod roll_call;
pub mod served;
pub mod sharding;
mod share;
pub mod stamp;
pub mod stats;
pub mod suspicion;
pub mod time;
pub mod timing;
pub mod udp_renewal;
pub mod unnamed_storage;

#[doc(hidden)]
pub use health_verdict as verdict;
#[doc(hidden)]
pub use udp_renewal as lane;
