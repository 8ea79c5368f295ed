//! etcd: the only folder that names its client.
//!
//! The client has no default time-outs, never retries, and may keep choosing an endpoint that swallows packets. So:
//! one connection per endpoint, a deadline on each call, and the next endpoint after a failure ([`connection`]).
//! Endpoints may belong to different clusters by mistake, so only those of one cluster are used ([`cluster`]).

mod choice;
pub mod cluster;
pub mod connection;
pub mod election;
mod error;
mod link;
pub mod login;
pub mod paging;
pub mod store;
pub mod version;
pub mod watch;
