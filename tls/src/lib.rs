//! Plaintext and TLS connections between metasrv's components. Certificates are loaded from PEM files and
//! reloaded when the files change. A peer's [`Identity`] comes from its certificate.
//!
//! The implementation is rustls with ring. Only TLS 1.3 is allowed, except that connections to etcd may also
//! use TLS 1.2. Sessions are never resumed, because a resumed session would skip the certificate check.

mod certificate_check;
pub mod client;
mod deferred_close;
pub mod dial;
mod files;
mod identity;
pub mod incoming;
mod listen;
pub mod pem;
mod reload;
#[doc(hidden)]
pub mod resolve;
pub mod server;
mod validity;

pub use certificate_check::{CertificateUsage, Fault, FaultKind};
pub use client::ClientTls;
pub use deferred_close::DeferredClose;
pub use dial::Dialer;
pub use files::{OwnCertificate, TlsError, TlsFiles};
pub use identity::Identity;
pub use listen::{is_exposed, listen};
pub use server::{Clients, ServerTls};

use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;

/// Returns the crypto provider. Each configuration names it explicitly, because any other crate could set the
/// process-wide default first.
#[allow(deprecated, reason = "the workspace's Cargo.toml says why the provider is ring")]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(tokio_rustls::rustls::crypto::ring::default_provider())
}
