//! Opens connections to other replicas, or to this replica's own listener.

pub use metasrv_tls::client::{is_invalid_certificate, server_expiry};
use metasrv_tls::dial::{Connection, Network};
use metasrv_tls::{ClientTls, DeferredClose, Dialer};
use tonic::transport::{Channel, Endpoint};

/// A connector for traffic between replicas.
#[derive(Clone, Default)]
pub struct PeerConnector {
    dialer: Dialer,
}

struct OfflineNetwork;

#[tonic::async_trait]
impl Network for OfflineNetwork {
    async fn connect(&self, _: &str) -> std::io::Result<Connection> {
        Ok(Box::new(tokio::io::duplex(64).0))
    }
}

impl PeerConnector {
    /// Creates a connector from a dialer that has the replica's TLS settings.
    pub fn new(dialer: Dialer) -> PeerConnector {
        PeerConnector { dialer }
    }

    /// Creates a connector that never uses the network, for tests whose peers have made-up addresses. Each
    /// connection succeeds, and is closed by the peer at once.
    pub fn offline() -> PeerConnector {
        PeerConnector::new(Dialer::over(std::sync::Arc::new(OfflineNetwork)))
    }

    /// Returns a connector for reaching this replica over loopback. It verifies the certificate against the
    /// advertised host name.
    pub fn for_loopback(&self, advertised: &str) -> PeerConnector {
        let host = advertised.rsplit_once(':').map_or(advertised, |(host, _)| host);
        PeerConnector { dialer: self.dialer.secured(self.tls().map(|tls| tls.expecting(host))) }
    }

    /// Returns the TLS settings for connections to replicas, or `None` for plaintext.
    pub fn tls(&self) -> Option<&ClientTls> {
        self.dialer.tls()
    }

    /// Opens a raw connection to `addr`, without sending anything.
    ///
    /// # Errors
    /// The TCP connection cannot be opened.
    pub async fn open(&self, addr: &str) -> std::io::Result<Connection> {
        self.dialer.connect(addr).await
    }

    /// Connects to the gRPC service at `addr` (`host:port`). The caller must apply a timeout.
    ///
    /// # Errors
    /// The root cause of the failure, as text for the log.
    pub async fn connect(&self, addr: &str) -> Result<Channel, String> {
        let scheme = self.dialer.scheme();
        let endpoint =
            Endpoint::from_shared(format!("{scheme}://{addr}")).map_err(|error| error.to_string())?;
        self.dialer
            .connected(&endpoint.tcp_nodelay(true), &DeferredClose::default())
            .await
            .map_err(|error| root_cause(&error))
    }
}

/// Returns the message of the innermost cause, such as "connection refused" instead of "transport error".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(inner) = innermost.source() {
        innermost = inner;
    }
    innermost.to_string()
}
