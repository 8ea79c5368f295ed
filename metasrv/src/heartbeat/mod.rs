//! A node's heartbeats: its stream, from the first message to the last, and what is done with each request.
//!
//! | file | what |
//! | --- | --- |
//! | `service.rs` | the `Heartbeat` service: who leads, and a stream for each node |
//! | `stream.rs`, `session.rs` | the loop of one stream, and what is kept for it |
//! | `framing.rs` | its messages as bytes |
//! | `handlers.rs` | what is done with a request, one handler after another |
//! | `region_lease.rs` | the handler that renews leases |
//! | `collect_stats.rs` | the handler that takes figures |
//! | `lane.rs`, `udp.rs` | renewals by datagram, and their sockets |
//! | `slow_consumer.rs` | where responses are taken; what becomes of a node that does not read |
//! | `stream_close.rs` | why a stream ends, and the last message to its node |

pub mod collect_stats;
pub mod framing;
pub mod handlers;
pub mod lane;
pub mod region_lease;
pub mod service;
pub mod session;
pub mod slow_consumer;
pub mod stream;
pub mod stream_close;
pub mod udp;
