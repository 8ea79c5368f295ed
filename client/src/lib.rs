//! [`MetaClient`]: how a node finds metasrv's leader, follows it, and speaks to it.
//!
//! Every role uses the same client: datanodes and frontends open a heartbeat stream with
//! [`MetaClient::heartbeat`], tools ask and change things with [`MetaClient::admin`]. It needs nothing but the
//! addresses of some replicas; who leads is asked, raced, remembered and asked again after any failure.
//!
//! A [`Router`] sends a request to the datanode that has its key, and again if the region has moved:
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
//! [`RouteCache::ask`] does the same for a region that is named by its id.
//!
//! Three rules hold everywhere. Every call has a deadline. Any transport error, whatever its code, means: connect
//! again and ask again who leads. An answer of a lower term than the highest one seen, or of another installation, is
//! refused: a leader that was deposed, or a replica of another cluster, is not listened to.

mod admin;
mod attempts;
mod back_off;
mod call;
mod call_many;
mod channels;
mod client;
mod config;
mod error;
mod find_leader;
mod frontend;
mod heartbeat;
mod hints;
mod inspection;
mod keyspaces;
mod operations;
mod process_end;
mod route_follower;
mod route_table;
mod router;
mod routes;
mod scan;
mod schedule;
mod session;
mod silent_leader;
mod trace;

// The tests of other crates use the rest of them.
#[cfg(test)]
#[allow(dead_code)]
mod fake;
#[cfg(test)]
#[allow(dead_code)]
mod fake_operations;
#[cfg(test)]
mod tests;

pub use admin::{AdminClient, NodeList, RegionList};
pub use back_off::BackOff;
pub use call_many::Part;
pub use client::{Leader, MetaClient};
pub use config::{ConfigError, KeepAlive, MetaClientConfig, Timeouts, Violation};
pub use error::ClientError;
pub use frontend::{FrontendOptions, FrontendTask};
pub use heartbeat::{HeartbeatSender, HeartbeatStream};
pub use inspection::InspectionClient;
pub use keyspaces::KeyspacesClient;
pub use metasrv_core::id::{Epoch, RegionId};
pub use metasrv_proto::admin as proto;
pub use metasrv_proto::admin::KeyRange;
pub use metasrv_proto::meta::{NodeInfo, Role};
pub use metasrv_tls::{self as tls, ClientTls};
pub use metasrv_trace::Context as TraceContext;
pub use operations::OperationsClient;
pub use route_table::{Route, RouteChange, RouteFollower, RouteState};
pub use router::{CallError, Router};
pub use routes::{RouteCache, RouteCacheCounts, RouteChanges};
pub use scan::{Scan, Served};
pub use trace::TraceSource;

// What the datanode SDK is made of. Programs written against earlier versions may use it, some of it by its earlier name.
#[doc(hidden)]
pub use back_off::{BackOffWaits, BackOffWaits as Waits};
#[doc(hidden)]
pub use config::parse_address;
#[doc(hidden)]
pub use heartbeat::wall_clock_ms;
#[doc(hidden)]
pub use schedule::{
    BadInterval, HeartbeatSchedule, HeartbeatSchedule as Rhythm, dictated_interval, take_dictated_interval,
};
#[doc(hidden)]
pub use session::{NodeSession, SessionNode};
#[doc(hidden)]
pub use silent_leader::Suspicion;
