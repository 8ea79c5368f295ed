//! Records the datanode's requests, and serves them with its state at `/metrics`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::routing::get;
use datanode::shard::http::{Listener, serve};
use datanode::{FollowerState, RegionAliveKeeper};
use metasrv_tls::{Clients, ServerTls, TlsFiles};
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry, TEXT_FORMAT,
    TextEncoder,
};
use tokio::time::Instant;
use tonic::Status;

/// Upper bounds of the duration buckets, in seconds.
const BUCKETS: [f64; 14] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0];

/// The label of each [`Operation`], in the order of its variants.
const OPERATIONS: [&str; 4] = ["put", "delete", "get", "scan"];

/// A kind of request.
#[derive(Clone, Copy)]
pub enum Operation {
    Put,
    Delete,
    Get,
    Scan,
}

/// The metrics of one datanode.
pub struct Metrics {
    durations: HistogramVec,
    /// The members of `durations`, which saves a lookup in each request.
    by_operation: [Histogram; 4],
    errors: IntCounterVec,
}

impl Metrics {
    /// Creates the metrics.
    ///
    /// # Errors
    /// A name or label is invalid, which is a bug.
    pub fn new() -> prometheus::Result<Metrics> {
        let durations =
            HistogramOpts::new("datanode_request_duration_seconds", "Duration of finished requests.");
        let durations = HistogramVec::new(durations.buckets(BUCKETS.into()), &["operation"])?;
        let errors = Opts::new("datanode_request_errors_total", "Requests that returned an error.");
        let errors = IntCounterVec::new(errors, &["operation", "code"])?;
        let by_operation = OPERATIONS.map(|operation| durations.with_label_values(&[operation]));
        Ok(Metrics { durations, by_operation, errors })
    }

    /// Records a finished request.
    pub fn observe(&self, operation: Operation, began: Instant, error: Option<&Status>) {
        self.by_operation[operation as usize].observe(began.elapsed().as_secs_f64());
        if let Some(error) = error {
            let code = format!("{:?}", error.code());
            self.errors.with_label_values(&[OPERATIONS[operation as usize], &code]).inc();
        }
    }

    fn render(&self, keeper: &RegionAliveKeeper, tls: Option<&ServerTls>) -> prometheus::Result<String> {
        let registry = Registry::new();
        registry.register(Box::new(self.durations.clone()))?;
        registry.register(Box::new(self.errors.clone()))?;
        let dropped = IntCounter::new("datanode_log_lines_dropped_total", "Log lines that were dropped.")?;
        dropped.inc_by(metasrv_trace::stderr::dropped_lines());
        registry.register(Box::new(dropped))?;
        let (health, followers) = (keeper.write_health(), keeper.followers());
        let warm = followers.iter().filter(|copy| copy.state == FollowerState::Warm).count();
        let expiry =
            tls.and_then(ServerTls::expires_at).and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
        for (name, help, value) in [
            ("regions", "Open regions.", keeper.len() as u64),
            ("regions_writable", "Regions that accept writes.", keeper.writable() as u64),
            ("regions_stuck", "Regions whose writes are stuck.", health.stuck_regions.len() as u64),
            ("regions_failing", "Regions whose requests keep failing.", health.failing_regions.len() as u64),
            ("followers", "Followers on this datanode.", followers.len() as u64),
            ("followers_warm", "Followers that are loaded and up to date.", warm as u64),
            (
                "storage_checks_failed",
                "Storage checks that have failed in a row.",
                health.failed_checks.into(),
            ),
            (
                "tls_certificate_expiry_timestamp_seconds",
                "Time at which the port's certificate expires. 0 without TLS.",
                expiry.map_or(0, |expiry| expiry.as_secs()),
            ),
        ] {
            let gauge = IntGauge::new(format!("datanode_{name}"), help)?;
            gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
            registry.register(Box::new(gauge))?;
        }
        TextEncoder::new().encode_to_string(&registry.gather())
    }
}

/// Binds the HTTP port, with the same TLS settings as the gRPC port.
///
/// # Errors
/// The address cannot be bound, or the TLS files cannot be used.
pub async fn listen(addr: SocketAddr, tls: Option<(TlsFiles, Clients)>) -> Result<Listener, String> {
    let tcp = crate::port::listen(addr, "--http-addr").await?;
    match tls {
        None => Ok(Listener::plain(tcp)),
        Some((files, clients)) => Listener::with_tls(tcp, files, clients).map_err(|error| error.to_string()),
    }
}

/// Serves `/metrics` until the runtime ends, and returns the metrics to record requests in.
///
/// # Errors
/// As for [`Metrics::new`].
pub fn start(
    listener: Listener,
    keeper: Arc<RegionAliveKeeper>,
    tls: Option<ServerTls>,
) -> Result<Arc<Metrics>, String> {
    let metrics = Arc::new(Metrics::new().map_err(|error| format!("cannot create the metrics: {error}"))?);
    let shared = Arc::clone(&metrics);
    let page = move || {
        let text = shared.render(&keeper, tls.as_ref()).unwrap_or_default();
        std::future::ready(([(CONTENT_TYPE, TEXT_FORMAT)], text))
    };
    tokio::spawn(serve(listener, Router::new().route("/metrics", get(page))));
    Ok(metrics)
}
