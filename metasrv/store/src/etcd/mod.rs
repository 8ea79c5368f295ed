//! Access to etcd. No other module uses the etcd client directly.
//!
//! The client has no default timeouts, never retries, and may keep choosing an endpoint that drops packets.
//! [`connection`] therefore uses one connection per endpoint, sets a deadline on each call, and moves to the
//! next endpoint after a failure. Endpoints may belong to different clusters by mistake, so only those of one
//! cluster are used ([`cluster`]).

mod choice;
pub mod cluster;
pub mod connection;
pub mod election;
mod error;
mod growth;
mod link;
mod logged;
pub mod login;
pub mod maintenance;
pub mod membership;
pub mod monitor;
pub mod paging;
mod quota;
pub mod store;
pub mod version;
pub mod watch;
