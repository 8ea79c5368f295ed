//! Connections between metasrv's parts, plain or with TLS: certificates from files, read again when the files change, and whom
//! a certificate names.
//!
//! | file | what |
//! | --- | --- |
//! | `files.rs` | the files, and what stands in them |
//! | `pem.rs` | keys and certificates out of PEM, however it was saved |
//! | `fitness.rs` | what others will find wrong with one's own certificate |
//! | `reload.rs` | settings made of them, made anew when they change |
//! | `server.rs` | the side that accepts |
//! | `client.rs` | the side that connects, also below a gRPC channel |
//! | `dial.rs` | what opens connections, all of them, or what a simulation puts in its place |
//! | `listen.rs` | what accepts connections, whichever protocols the machine has |
//! | `hangup.rs` | the end of a connection below a gRPC channel, and when it is told |
//! | `incoming.rs` | the connections of a gRPC port, hands shaken before its server sees them |
//! | `identity.rs` | whom a certificate names: a node, a replica, an operator |
//! | `validity.rs` | until when a certificate is valid |
//!
//! TLS 1.3 alone, and towards etcd also 1.2, by rustls with ring. Sessions are never resumed: a session that goes on would be one whose certificate
//! nobody looks at any more.

pub mod client;
pub mod dial;
mod files;
mod fitness;
mod hangup;
mod identity;
pub mod incoming;
mod listen;
pub mod pem;
mod reload;
pub mod server;
mod validity;

pub use client::ClientTls;
pub use dial::Dialer;
pub use files::{Own, TlsError, TlsFiles};
pub use fitness::{Fault, FaultKind, Use};
pub use hangup::DeferredClose;
pub use identity::Identity;
pub use listen::listen;
pub use server::{Clients, ServerTls};

use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;

/// What signs and encrypts. Named at each use: a process-wide default would be for whoever comes first to choose.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(tokio_rustls::rustls::crypto::ring::default_provider())
}
