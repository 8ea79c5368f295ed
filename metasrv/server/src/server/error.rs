//! The errors that keep a replica from starting, or stop it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use metasrv_core::id::Term;
use metasrv_leader::TakeoverError;
use metasrv_store::store::StoreError;

/// The reason that a replica failed to start, or stopped abnormally.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A listen address could not be bound.
    #[error("cannot listen on {addr}: {source}. Choose a free local address with --{flag}")]
    Listen {
        /// The command-line flag that set the address.
        flag: &'static str,
        /// The address that could not be bound.
        addr: SocketAddr,
        /// The OS error from binding the address.
        source: std::io::Error,
    },
    /// The embedded store could not be opened.
    #[error("cannot open the embedded store in {dir}: {source}")]
    Open {
        /// The directory of the embedded store.
        dir: PathBuf,
        /// The error from opening the store.
        source: StoreError,
    },
    /// A store operation failed.
    #[error("cannot use the store: {0}")]
    Store(#[from] StoreError),
    /// The etcd endpoints could not be parsed.
    #[error("cannot use the etcd endpoints: {0}")]
    Endpoints(String),
    /// The replica could not become leader in embedded mode.
    #[error("cannot take over: {0}")]
    Takeover(#[from] TakeoverError),
    /// The gRPC server failed.
    #[error("the gRPC server failed: {0}")]
    Grpc(#[from] tonic::transport::Error),
    /// The TLS certificates could not be loaded.
    #[error("cannot use the certificates: {0}")]
    Tls(#[from] metasrv_tls::TlsError),
    /// The signal handlers could not be installed.
    #[error("cannot install signal handlers: {0}")]
    Signals(std::io::Error),
    /// The threads that serve connections could not be started.
    #[error("cannot start the threads for connections: {0}")]
    Threads(std::io::Error),
    /// The named background task ended unexpectedly. The replica cannot work correctly without it.
    #[error("background task \"{0}\" exited unexpectedly")]
    Task(&'static str),
    /// The embedded store was rolled back: a node has seen a higher term. The term counter has been raised,
    /// so a restart leads with a high enough term.
    #[error(
        "the embedded store was rolled back: a node has seen a higher term than {0}. Restart the replica to lead with a higher term"
    )]
    Outranked(Term),
    /// The named shutdown step did not finish within the given time.
    #[error("shutdown timed out: {1} did not finish within {0:?}")]
    Hung(Duration, &'static str),
}
