//! A replica's TLS setup: its two listeners, its connections to other replicas and etcd, and caller
//! authorization.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use metasrv_base::authorization::{Authorizer, RejectionLog};
use metasrv_base::config::Config;
use metasrv_base::metrics::Metrics;
use metasrv_core::time::Clock;
use metasrv_settings::address;
use metasrv_tls::client::server_expiry;
use metasrv_tls::{ClientTls, Clients, ServerTls, TlsError};
use tonic::transport::Uri;

/// Interval between checks for changed certificate files, which also run while no client connects.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between reads of etcd's certificates. Short enough to raise a condition again before it expires.
const ETCD_CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// Time limit of the handshake with one etcd member.
const ETCD_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A replica's TLS contexts and authorization policy. Without TLS settings, all traffic is plaintext and
/// every caller is admitted.
pub struct TlsContext {
    /// TLS for the gRPC listener.
    pub grpc: Option<ServerTls>,
    /// TLS for the HTTP listener, and the client certificate policy for metrics.
    pub http: Option<(ServerTls, Clients)>,
    /// TLS for connections to other replicas.
    pub peers: Option<ClientTls>,
    /// TLS for connections to etcd.
    pub etcd: Option<ClientTls>,
    /// Authorizes callers by their certificates.
    pub admission: Authorizer,
    /// Logs and counts rejected callers.
    pub refusals: Arc<RejectionLog>,
}

impl TlsContext {
    /// Returns a setup without TLS that admits every caller.
    pub fn plain(clock: &Arc<dyn Clock>, metrics: &Arc<Metrics>) -> TlsContext {
        let refusals = Arc::new(RejectionLog::new(Arc::clone(clock), Arc::clone(metrics)));
        TlsContext {
            grpc: None,
            http: None,
            peers: None,
            etcd: None,
            admission: Authorizer::allow_all(),
            refusals,
        }
    }

    /// Builds the TLS setup from the configuration.
    ///
    /// # Errors
    /// Returns an error if a certificate or key file cannot be used.
    pub fn from_config(
        config: &Config,
        clock: &Arc<dyn Clock>,
        metrics: &Arc<Metrics>,
    ) -> Result<TlsContext, TlsError> {
        let plain = TlsContext::plain(clock, metrics);
        let etcd = config.etcd_tls.clone().map(ClientTls::to_etcd).transpose()?;
        let Some(tls) = &config.tls else {
            return Ok(TlsContext { etcd, ..plain });
        };
        let grpc = ServerTls::new(tls.files.clone(), tls.clients, b"h2")?;
        if let Some(host) = address::certified_host(&config.advertise_addr) {
            grpc.require_host(host);
        }
        // Client certificates stay optional on HTTP, because a kubelet sends its health probes without one.
        let on_http = if tls.clients == Clients::Required { Clients::Optional } else { tls.clients };
        let http = if tls.http {
            Some((ServerTls::new(tls.files.clone(), on_http, b"http/1.1")?, on_http))
        } else {
            None
        };
        let admission = match tls.clients {
            Clients::Required => Authorizer::by_certificate(Arc::clone(&plain.refusals)),
            Clients::Optional | Clients::None => plain.admission,
        };
        let peers = Some(ClientTls::new(tls.files.clone())?);
        Ok(TlsContext { grpc: Some(grpc), http, peers, etcd, admission, refusals: plain.refusals })
    }
}

/// Periodically reloads changed certificates, even if no client connects, and updates the expiry metric.
/// Never returns.
pub async fn watch_certificates(tls: ServerTls, metrics: Arc<Metrics>) {
    loop {
        let ends = tls.expires_at().and_then(|ends| ends.duration_since(SystemTime::UNIX_EPOCH).ok());
        let seconds = ends.map_or(0, |ends| i64::try_from(ends.as_secs()).unwrap_or(i64::MAX));
        metrics.tls_certificate_expiry.set(seconds);
        tokio::time::sleep(RELOAD_INTERVAL).await;
    }
}

/// Warns before the certificate of an etcd member expires, or the one that this replica presents to etcd. Never returns.
///
/// Each check opens a new connection, because an open one keeps the certificate that it began with.
pub async fn watch_etcd_certificates(
    tls: ClientTls,
    endpoints: Vec<String>,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
) {
    let report = |subject: &str, expiry| metrics.found.check_expiry(subject, expiry, clock.now());
    loop {
        report("etcd-tls-certificate", tls.expires_at());
        for endpoint in &endpoints {
            let Ok(uri) = endpoint.parse::<Uri>() else { continue };
            let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else { continue };
            if let Ok(Ok(stream)) = tokio::time::timeout(ETCD_CHECK_TIMEOUT, tls.open(host, port)).await {
                report(&format!("etcd {endpoint}"), server_expiry(&stream));
            }
        }
        tokio::time::sleep(ETCD_CHECK_INTERVAL).await;
    }
}
