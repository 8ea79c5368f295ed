//! Client library for metasrv: routes requests to datanodes, keeps nodes registered, and calls the admin API.
//!
//! Start with a [`MetaClient`]. The client needs only the addresses of some metasrv replicas. It discovers
//! the leader, caches it, and discovers it again after any failure.
//!
//! | to | use |
//! | --- | --- |
//! | send a request to the datanode that owns a key | [`MetaClient::keyspace`], then [`Router::call`] |
//! | keep a request from taking effect in another installation | [`Route::request`], [`is_misdirected`] |
//! | send requests for many keys, or scan a range | [`Router::call_many`], [`Router::scan`] |
//! | read from a follower, with a bound on staleness | [`Router::read`], [`Router::tracking_writes`] |
//! | send a request to a region by its id | [`MetaClient::route_cache`], then [`RouteCache::ask`] |
//! | register a frontend with metasrv | [`FrontendTask`] |
//! | open a raw heartbeat stream | [`MetaClient::heartbeat`] |
//! | manage regions, nodes and keyspaces | [`AdminClient`], [`OperationsClient`], [`KeyspacesClient`] |
//! | find the busiest regions and their hottest keys, or read a node's stored records | [`OverviewClient`] |
//!
//! # Registering a frontend
//!
//! ```no_run
//! use metasrv_client::{FrontendOptions, FrontendTask, MetaClient};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = MetaClient::frontend(["10.0.0.1:3002"])?;
//! let frontend = FrontendTask::start(client.clone(), FrontendOptions::new("10.0.0.9:8080"))?;
//! println!("registered as {:?}", frontend.registered().await);
//! # Ok(())
//! # }
//! ```
//!
//! # Routing a request
//!
//! A [`Router`] finds the datanode that owns a key. You supply a closure that sends the request, and the
//! router calls it again if the region has moved:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use metasrv_client::{MetaClient, Route};
//!
//! # async fn put(node: &str, region: u64, key: &[u8]) -> Result<(), tonic::Status> { Ok(()) }
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let limit = Duration::from_secs(10);
//! let orders = MetaClient::frontend(["10.0.0.1:3002"])?.keyspace("orders", limit).await?;
//! orders.call(b"order-7", limit, async |to: Route| put(&to.node_addr, to.region_id, b"order-7").await).await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Retries and errors
//!
//! - Requests to **datanodes** fail with [`CallError`]. [`Router`] documents which responses are retried.
//! - Calls to **metasrv** fail with [`ClientError`]. [`AdminClient`] documents which calls are retried.
//!
//! A request that may already have been executed is retried only if it is idempotent.
//!
//! # Guarantees
//!
//! - Every call has a deadline.
//! - After any transport error, regardless of its status code, the client reconnects and discovers the leader
//!   again.
//! - The client rejects a response whose term is lower than the highest term seen, or that comes from another
//!   installation. So it never follows a deposed leader, or a replica of another cluster.
//! - A new client queries all configured replicas first, and fails if they belong to several clusters.
//! - The client joins a restored copy of its cluster only if that copy has replaced the cluster.

mod admin;
mod admin_call;
mod back_off;
mod belonging;
mod call_many;
mod channels;
mod client;
mod config;
mod copies;
mod error;
mod find_leader;
mod heartbeat;
mod heartbeat_schedule;
mod hot_regions;
mod inspection;
mod keyspaces;
mod lag;
mod operations;
mod probe;
mod process_end;
mod read;
mod recover;
mod registration;
mod replicas;
mod request;
mod retry;
mod route_cache;
mod route_hints;
mod route_table;
mod route_watcher;
mod router;
mod scan;
mod session;
mod silent_leader;
mod trace;
mod write_tracker;

#[cfg(test)]
mod tests;

pub use admin::{AdminClient, NodeList, RegionList};
pub use back_off::BackOff;
pub use call_many::Part;
pub use client::{Leader, MetaClient};
pub use config::{ConfigError, KeepAlive, MetaClientConfig, Timeouts, Violation};
pub use error::ClientError;
pub use heartbeat::{HeartbeatSender, HeartbeatStream};
pub use hot_regions::OverviewClient;
pub use inspection::InspectionClient;
pub use keyspaces::KeyspacesClient;
pub use metasrv_core::id::{Epoch, RegionId};
pub use metasrv_core::identity::{Identity, InstallationPin, ParseIdentityError};
pub use metasrv_proto::admin as proto;
pub use metasrv_proto::admin::KeyRange;
pub use metasrv_proto::meta::{NodeInfo, Role};
pub use metasrv_tls::{self as tls, ClientTls};
pub use metasrv_trace::Context as TraceContext;
pub use operations::OperationsClient;
pub use probe::ConnectionFault;
pub use registration::{FrontendOptions, FrontendTask};
pub use request::{INSTALLATION_HEADER, is_misdirected, request_for};
pub use route_cache::{RouteCache, RouteCacheCounts, RouteChanges};
pub use route_table::{Route, RouteChange, RouteFollower, RouteState};
pub use router::{CallError, Router};
pub use scan::{Scan, Served};
pub use trace::TraceSource;

// Internals that the datanode SDK uses.
#[doc(hidden)]
pub use back_off::BackOffWaits;
#[doc(hidden)]
pub use channels::root_cause;
#[doc(hidden)]
pub use config::parse_address;
#[doc(hidden)]
pub use heartbeat::wall_clock_ms;
#[doc(hidden)]
pub use heartbeat_schedule::{BadInterval, HeartbeatSchedule, dictated_interval, take_dictated_interval};
#[doc(hidden)]
pub use request::MISDIRECTED_HEADER;
#[doc(hidden)]
pub use session::{NodeSession, SessionNode};
#[doc(hidden)]
pub use silent_leader::Suspicion;
