//! Rewrites the headers of a forwarded message, as section 7.6 of RFC 9110 requires of a gateway.

use std::net::{IpAddr, SocketAddr};

use axum::extract::{ConnectInfo, OriginalUri, Request};
use axum::http::header::{CONNECTION, COOKIE, FORWARDED, HOST, MAX_FORWARDS, TE, UPGRADE, VIA};
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Version};
use axum::response::Response;

/// The id of the node that forwarded a request.
pub const FORWARDED_BY: HeaderName = HeaderName::from_static("metasrv-forwarded");

/// The identity of the route that a request follows. Only those who can call metasrv know it, so it also shows that a
/// request comes from a node. Clients and handlers never see its value.
pub const INSTALLATION: HeaderName = HeaderName::from_static(metasrv_client::INSTALLATION_HEADER);

/// The cluster id and the keyspace of the node that forwarded a request. A node finds a region by the key alone, so it
/// must not serve the keys of another service in the same installation.
pub(super) const SERVICE: HeaderName = HeaderName::from_static("metasrv-service");

/// Marks a request that is repeated as a read, and so must not write.
pub(super) const REPEATED_READ: HeaderName = HeaderName::from_static("metasrv-repeated");

/// Headers that describe one connection, even if `Connection` does not name them.
const HOP_BY_HOP: [&str; 7] =
    ["connection", "expect", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"];

/// The header values with which a node marks the messages that it passes on.
pub struct Gateway {
    /// The value of [`FORWARDED_BY`].
    pub id: HeaderValue,
    /// The entry in `Via` for a message that was received as HTTP/1.0, HTTP/1.1 and HTTP/2.
    via: [HeaderValue; 3],
}

impl Gateway {
    /// Returns the values of a node.
    pub fn new(node_id: u64) -> Gateway {
        // The text is always a valid value.
        let via = |version| format!("{version} metasrv-{node_id}").try_into().unwrap_or(node_id.into());
        Gateway { id: node_id.into(), via: ["1.0", "1.1", "2"].map(via) }
    }
}

/// Returns the members of a comma-separated list, which may span several lines.
pub fn members(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// Returns whether another node has forwarded the request, which must then not be forwarded again.
///
/// [`FORWARDED_BY`] counts only together with the node's entry in `Via`, because a caller may have copied it from
/// another request.
pub fn is_forwarded(headers: &HeaderMap) -> bool {
    let Some(node_id) = headers.get(FORWARDED_BY).and_then(|id| id.to_str().ok()) else { return false };
    members(headers, VIA).any(|hop| hop.split_once(" metasrv-").is_some_and(|(_, id)| id == node_id))
}

/// Returns whether a request asks for another protocol.
pub fn wants_upgrade(headers: &HeaderMap) -> bool {
    headers.contains_key(UPGRADE) && members(headers, CONNECTION).any(|it| it.eq_ignore_ascii_case("upgrade"))
}

/// Decrements the `Max-Forwards` of a TRACE or OPTIONS request. Returns false if it must not be forwarded.
pub(super) fn count_hop(request: &mut Request) -> bool {
    let is_counted = [Method::TRACE, Method::OPTIONS].contains(request.method());
    let limit = request.headers().get(MAX_FORWARDS).and_then(|hops| hops.to_str().ok()?.parse::<u64>().ok());
    let Some(limit) = limit.filter(|_| is_counted) else { return true };
    request.headers_mut().insert(MAX_FORWARDS, limit.saturating_sub(1).into());
    limit > 0
}

/// Appends the client's address to `Forwarded`. `extensions` are those of the request.
pub fn append_forwarded(headers: &mut HeaderMap, extensions: &Extensions) {
    let client = match extensions.get::<ConnectInfo<SocketAddr>>().map(|info| info.0.ip().to_canonical()) {
        Some(IpAddr::V4(ip)) => format!("for={ip}"),
        Some(IpAddr::V6(ip)) => format!("for=\"[{ip}]\""),
        None => "for=unknown".to_owned(),
    };
    if let Ok(client) = HeaderValue::try_from(client) {
        headers.append(FORWARDED, client);
    }
}

/// Announces that the response may have trailers.
pub fn accept_trailers(headers: &mut HeaderMap) {
    headers.insert(TE, HeaderValue::from_static("trailers"));
}

/// Turns a received request into the one for the next hop.
pub fn prepare_request(request: &mut Request, gateway: &Gateway, is_upgrade: bool) {
    // A nested router has removed its prefix from the URI.
    if let Some(OriginalUri(uri)) = std::mem::take(request.extensions_mut()).remove() {
        *request.uri_mut() = uri;
    }
    let version = std::mem::replace(request.version_mut(), Version::HTTP_11);
    let authority = request.uri().authority().and_then(|it| HeaderValue::from_str(it.as_str()).ok());
    let headers = request.headers_mut();
    pass_on(headers, version, gateway, is_upgrade);
    // HTTP/2 has the host in the URI, and may split cookies into several lines.
    if let Some(host) = authority {
        headers.insert(HOST, host);
    }
    let cookies: Vec<&[u8]> = headers.get_all(COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(COOKIE, joined);
    }
}

/// Turns the owner's response into the one for the client.
pub fn prepare_response<B>(response: &mut Response<B>, gateway: &Gateway, is_upgrade: bool) {
    let version = std::mem::replace(response.version_mut(), Version::HTTP_11);
    pass_on(response.headers_mut(), version, gateway, is_upgrade);
}

/// Removes the headers of the previous connection, except `TE: trailers`, and those that ask for an upgrade if `is_upgrade`.
pub fn remove_hop_by_hop(headers: &mut HeaderMap, is_upgrade: bool) {
    // Many messages have none of these, and one scan costs less than a lookup for each.
    if headers.keys().any(|name| HOP_BY_HOP.contains(&name.as_str())) {
        let protocols: Vec<HeaderValue> = headers.get_all(UPGRADE).iter().cloned().collect();
        let accepts_trailers = members(headers, TE).any(|coding| coding.eq_ignore_ascii_case("trailers"));
        let named = members(headers, CONNECTION).filter(|name| !HOP_BY_HOP.contains(name));
        let mut removed: Vec<HeaderName> = named.filter_map(|name| name.parse().ok()).collect();
        removed.extend(headers.keys().filter(|name| HOP_BY_HOP.contains(&name.as_str())).cloned());
        removed.iter().for_each(|name| _ = headers.remove(name));
        protocols
            .into_iter()
            .filter(|_| is_upgrade)
            .for_each(|protocol| _ = headers.append(UPGRADE, protocol));
        if accepts_trailers {
            accept_trailers(headers);
        }
    }
    if is_upgrade {
        headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    }
}

/// Removes the headers of the previous connection, and adds this node to `Via`.
fn pass_on(headers: &mut HeaderMap, received_as: Version, gateway: &Gateway, is_upgrade: bool) {
    remove_hop_by_hop(headers, is_upgrade);
    let [http_10, http_11, http_2] = &gateway.via;
    let via = match received_as {
        Version::HTTP_10 => http_10,
        Version::HTTP_2 => http_2,
        _ => http_11,
    };
    headers.append(VIA, via.clone());
}
