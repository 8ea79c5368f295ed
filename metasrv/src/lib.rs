//! The metadata server. ARCHITECTURE.md at the top of the repository has the map.
//!
//! This library is internal: its modules are public for the programs, the simulation and the tests of this repository, and may change
//! with any commit. Programs of others use `datanode` and `metasrv-client`, which stay compatible.

pub mod actor;
pub mod authorization;
pub mod certificates;
pub mod clock;
pub mod command;
pub mod conditions;
pub mod config;
pub mod console;
pub mod control;
pub mod durable;
pub mod election;
pub mod etcd;
pub mod faults;
pub mod heartbeat;
pub mod http;
pub mod installation;
pub mod leader;
pub mod limits;
pub mod logging;
pub mod mailbox;
pub mod metrics;
pub mod mirror;
pub mod peer;
pub mod playground;
pub mod report;
pub mod routes;
pub mod schema;
pub mod server;
pub mod snapshot;
pub mod store;
pub mod wire;
pub mod words;
