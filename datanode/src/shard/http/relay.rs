//! [`Relay`]: sends HTTP requests on to their key's owner, refuses those that were meant for another
//! cluster, and marks the responses with an uncertain outcome.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::header::{CONNECTION, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tonic::Status;

use super::body::Source;
use super::client::PeerClient;
use super::connection::Allowance;
use super::headers::{self, Gateway};
use super::listener::EndsConnection;
use super::stream::{self, Asked, Ending, Upgrade};
use crate::shard::Error;
use crate::shard::error::{OUTCOME, RETRY, UNKNOWN, has_outcome, status_with_outcome};
use crate::shard::forward::Forwarder;
use crate::{Misdirected, RegionAliveKeeper, Route};

/// Maximum size of an error message that is read from another node.
const MAX_MESSAGE_BYTES: usize = 64 << 10;

/// The hop from one node to another.
pub struct Relay {
    /// Finds the owners of keys.
    pub forwarder: Arc<Forwarder>,
    client: PeerClient,
    /// The client for all requests but upgrades, if the nodes talk HTTP/2.
    http2: Option<PeerClient>,
    /// The declared length above which a response ends when its key's owner changes.
    pub ends_above: u64,
    /// The header values of this node.
    pub gateway: Gateway,
    /// The value of [`headers::SERVICE`].
    service: Option<HeaderValue>,
}

impl Relay {
    /// Creates a relay that speaks HTTP/1.
    pub fn new(forwarder: Arc<Forwarder>, allowance: Allowance) -> Relay {
        let client = PeerClient::new(forwarder.client.config().tls.as_ref(), false, allowance);
        let gateway = Gateway::new(forwarder.client.member_id());
        let service =
            format!("{}/{}", forwarder.client.config().cluster_id, forwarder.keyspace).try_into().ok();
        Relay { forwarder, client, http2: None, ends_above: u64::MAX, gateway, service }
    }

    /// Sends all requests but upgrades over HTTP/2.
    #[cfg(feature = "internal")]
    pub fn use_http2(&mut self) {
        self.http2 =
            Some(PeerClient::new(self.forwarder.client.config().tls.as_ref(), true, self.client.allowance));
    }

    /// Makes a response end its connection while the node is stopping.
    pub fn close_if_stopping(&self, mut response: Response) -> Response {
        let is_stopping = self.forwarder.is_stopping.load(Ordering::Relaxed);
        if is_stopping && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    /// Returns the response to a request that followed a route to another node's address. `keeper` is `None` if this node
    /// does not run yet. If the request passes, its [`headers::INSTALLATION`] is absent or true.
    pub fn refuse_misdirected(
        &self,
        keeper: Option<&RegionAliveKeeper>,
        request: &HeaderMap,
    ) -> Option<Response> {
        let check = |named| keeper.ok_or(Misdirected::NotJoined)?.check_installation(named);
        let is_other_service = || {
            request.get(headers::SERVICE).is_some_and(|named| Some(named) != self.service.as_ref())
                && headers::is_forwarded(request)
        };
        let mut response = match request.get_all(headers::INSTALLATION).iter().try_for_each(check) {
            Ok(()) if is_other_service() => marked_response(
                RETRY,
                "the route's address leads to a node of another keyspace or --cluster-id",
            ),
            Ok(()) => return None,
            // A forwarding node reads the mark of an HTTP response, whatever it forwards.
            Err(error) if stream::is_grpc(request) && !headers::is_forwarded(request) => {
                Status::from(error).into_http::<Body>()
            }
            Err(error @ Misdirected::Malformed) => {
                return Some((StatusCode::BAD_REQUEST, format!("{error}\n")).into_response());
            }
            Err(error) => marked_response(RETRY, &error.to_string()),
        };
        // The sender's next connection resolves the host name again, and may reach the right node.
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        response.extensions_mut().insert(EndsConnection);
        Some(response)
    }

    /// Sends a request to the key's owner, which is another node.
    pub async fn send(&self, key: &[u8], route: &Route, mut request: Request) -> Result<Response, Status> {
        let (asked, upgrade) = (Asked::new(request.method(), request.version()), Upgrade::take(&mut request));
        headers::prepare_request(&mut request, &self.gateway, upgrade.is_some());
        request.headers_mut().insert(headers::FORWARDED_BY, self.gateway.id.clone());
        request.headers_mut().extend(self.service.clone().map(|service| (headers::SERVICE, service)));
        if route.identity().is_known()
            && let Ok(mut identity) = HeaderValue::try_from(route.identity().to_string())
        {
            identity.set_sensitive(true);
            request.headers_mut().insert(headers::INSTALLATION, identity);
        }
        let has_tls = self.forwarder.routes.has_tls(route);
        let client = self.http2.as_ref().filter(|_| upgrade.is_none()).unwrap_or(&self.client);
        let mut response = client.send(&route.node_addr, has_tls, request).await?;
        let upgrade = upgrade.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS);
        let version = response.version();
        headers::prepare_response(&mut response, &self.gateway, upgrade.is_some());
        // The owner ends the stream too, unless it is paused.
        let ended = || Ending::at(self.owner_changed(key, route.node_id));
        let Some(client) = upgrade else {
            let response = check_outcome(response).await?;
            if stream::declared_length(&response).is_some_and(|length| length <= self.ends_above) {
                return Ok(response);
            }
            return Ok(stream::end_with(response.map(|body| Source::new(body, version)), asked, ended()));
        };
        let owner = hyper::upgrade::on(&mut response).await;
        let owner = owner.map_err(|error| Error::Unknown(format!("the upgrade failed: {error}")))?;
        tokio::spawn(stream::relay(client, hyper_util::rt::TokioIo::new(owner), ended()));
        Ok(response)
    }

    /// Resolves once the node `owner` no longer owns the key.
    pub fn owner_changed(&self, key: &[u8], owner: u64) -> BoxFuture<'static, ()> {
        let (forwarder, key) = (Arc::clone(&self.forwarder), key.to_vec());
        async move { forwarder.owner_changed(&key, owner).await }.boxed()
    }
}

/// Turns a response that is marked as [`RETRY`] or [`UNKNOWN`] into an error. Every other response is final.
pub(super) async fn check_outcome(response: Response) -> Result<Response, Status> {
    let mark = response.headers().get(OUTCOME);
    let Some(outcome) = [RETRY, UNKNOWN].into_iter().find(|outcome| mark.is_some_and(|mark| mark == outcome))
    else {
        return Ok(response);
    };
    let message = to_bytes(response.into_body(), MAX_MESSAGE_BYTES).await.unwrap_or_default();
    Err(status_with_outcome(Some(outcome), String::from_utf8_lossy(&message).trim_end().to_owned()))
}

/// Returns status 503 if the request had no effect, and 504 otherwise.
pub fn from_status(status: &Status) -> Response {
    marked_response(if has_outcome(status, RETRY) { RETRY } else { UNKNOWN }, status.message())
}

pub(super) fn marked_response(outcome: &'static str, message: &str) -> Response {
    let code = if outcome == RETRY { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::GATEWAY_TIMEOUT };
    let retry_after = (outcome == RETRY).then_some([(RETRY_AFTER, "1")]);
    (code, retry_after, [(OUTCOME, outcome)], format!("{message}\n")).into_response()
}
