//! Serves node heartbeats: the gRPC streams, the handler chain for each request, and UDP renewal.

mod admission;
pub mod collect_stats;
pub mod embedded;
pub mod framing;
pub mod handlers;
pub mod lag;
pub mod region_lease;
pub mod service;
pub mod session;
pub mod slow_consumer;
pub mod stream;
pub mod stream_close;
pub mod udp;
pub mod udp_renewal;

#[cfg(test)]
mod tests;
