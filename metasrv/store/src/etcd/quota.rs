//! Reads an etcd member's space quota from its `/metrics` page. Before 3.6, no gRPC call returns the quota.

use http_body_util::{BodyExt as _, Limited};
use hyper::body::Body;
use hyper::client::conn::http1;
use hyper::{Request, Uri, header};
use hyper_util::rt::TokioIo;
use metasrv_tls::Dialer;
use tonic::transport::Endpoint;
use tower::{BoxError, ServiceExt as _};

use super::connection::CALL_TIMEOUT;

const METRIC: &str = "etcd_server_quota_backend_bytes";

/// Maximum size of the page, which normally has about 100 KB.
const MAX_PAGE_BYTES: usize = 8 << 20;

/// Returns the quota of the member at `endpoint` in bytes, or `None` if the member does not show it.
pub(super) async fn read(dialer: &Dialer, endpoint: &Endpoint) -> Option<u64> {
    let page = tokio::time::timeout(CALL_TIMEOUT, Box::pin(fetch(dialer, endpoint))).await.ok()?;
    parse(&page.inspect_err(|error| tracing::debug!(%error, "failed to read etcd's metrics")).ok()?)
}

async fn fetch(dialer: &Dialer, endpoint: &Endpoint) -> Result<String, BoxError> {
    let authority = endpoint.uri().authority().ok_or("the endpoint has no host")?;
    let request = Request::get(Uri::from_static("/metrics"));
    if dialer.tls().is_some() {
        let response = dialer.single_connection(endpoint).oneshot(request.body(Default::default())?).await?;
        return read_text(response.into_body()).await;
    }
    // Without TLS, etcd passes every HTTP/2 connection to its gRPC server.
    let addr = format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(80));
    let (mut sender, connection) = http1::handshake(TokioIo::new(dialer.connect(&addr).await?)).await?;
    let request = request.header(header::HOST, authority.as_str()).body(String::new())?;
    let exchange = async move { read_text(sender.send_request(request).await?.into_body()).await };
    // The connection ends when the exchange drops the sender.
    tokio::join!(exchange, connection).0
}

async fn read_text(body: impl Body<Error: Into<BoxError>>) -> Result<String, BoxError> {
    let bytes = Limited::new(body, MAX_PAGE_BYTES).collect().await?.to_bytes();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn parse(page: &str) -> Option<u64> {
    let value = page.lines().find_map(|line| line.strip_prefix(METRIC)?.strip_prefix(' '))?;
    // A negative quota switches the limit off.
    let bytes: f64 = value.trim().parse().ok()?;
    Some(if bytes < 0.0 { u64::MAX } else { bytes as u64 }).filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_is_found_among_comments_and_longer_names() {
        let page = |value| format!("# HELP {METRIC} Current quota.\n{METRIC}_x 7\n{METRIC} {value}\nup 1\n");
        let quotas =
            ["2.147483648e+09", "4194304", "-1", "0", "NaN", "much"].map(|value| parse(&page(value)));
        assert_eq!(quotas, [Some(1 << 31), Some(4 << 20), Some(u64::MAX), None, None, None]);
        assert_eq!(parse("404 page not found"), None);
    }
}
