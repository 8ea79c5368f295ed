//! Checks, normalizes and cleans the head of a message that a sidecar passes on.

use axum::http::header::{CONNECTION, HOST, TRANSFER_ENCODING, UPGRADE};
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use datanode::internal::{check_head, headers};

use crate::address::{is_extended, names_client};
use crate::key::{KeySource, is_alias, is_reserved, is_source, rewrites_path};
use crate::refusal::Refusal;

/// Removes the headers that only a sidecar may set.
pub(crate) fn remove_reserved(headers: &mut HeaderMap) {
    remove_if(headers, is_reserved);
}

/// Removes the headers with which a client could pose as a sidecar, or show the application another path, key or address.
pub(crate) fn remove_forged(headers: &mut HeaderMap, keys: &[KeySource]) {
    let forges_address =
        |name: &HeaderName| names_client(name) && !is_extended(name) && !is_source(keys, name);
    remove_if(headers, |name| {
        is_reserved(name) || rewrites_path(name) || is_alias(keys, name) || forges_address(name)
    });
}

/// Like [`remove_forged`], for trailers. Some servers add them to the headers.
pub(crate) fn remove_forged_trailers(trailers: &mut HeaderMap) {
    remove_if(trailers, |name| is_reserved(name) || rewrites_path(name) || names_client(name));
}

fn remove_if(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    for name in headers.keys().filter(|name| is_removed(name)).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Returns whether a message has a transfer coding that hyper does not decode. The next hop would lose the header.
pub(crate) fn has_unknown_coding(headers: &HeaderMap) -> bool {
    headers::members(headers, TRANSFER_ENCODING)
        .any(|coding| !coding.eq_ignore_ascii_case("chunked") && !coding.eq_ignore_ascii_case("identity"))
}

/// Checks a request that comes from a client, and not from another sidecar.
pub(crate) fn check_request(parts: &Parts) -> Result<(), Refusal> {
    if parts.method == Method::CONNECT {
        return Err(Refusal::new(StatusCode::BAD_REQUEST, "the method CONNECT is not supported"));
    }
    check_head(parts.uri.path_and_query().map_or("", PathAndQuery::as_str), &parts.headers).map_err(
        |why| Refusal::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, format!("the request {why}")),
    )?;
    match has_unknown_coding(&parts.headers) {
        true => {
            Err(Refusal::new(StatusCode::NOT_IMPLEMENTED, "the only supported transfer coding is chunked"))
        }
        false => Ok(()),
    }
}

/// Brings a request into the form in which the key's owner will see it, so that both find the same key. Returns whether it
/// asks for an upgrade.
pub(crate) fn normalize(parts: &mut Parts, is_forwarded: bool) -> bool {
    // After an upgrade to another version of HTTP, further requests would reach any key and any hook.
    let carries_http =
        |protocol: &str| ["h2", "http", "tls"].iter().any(|it| protocol.to_ascii_lowercase().starts_with(it));
    let is_upgrade = headers::wants_upgrade(&parts.headers)
        && !headers::members(&parts.headers, UPGRADE).any(carries_http);
    if parts.headers.contains_key(CONNECTION) {
        headers::remove_hop_by_hop(&mut parts.headers, is_upgrade);
    }
    if let Some(authority) = parts.uri.authority() {
        // Between sidecars, HTTP/2 names the receiver as the authority.
        if !is_forwarded && let Ok(host) = HeaderValue::from_str(authority.as_str()) {
            parts.headers.insert(HOST, host);
        }
        parts.uri = parts.uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
    }
    is_upgrade
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use axum::extract::Request;

    use super::*;

    fn parts(uri: &str, name: &HeaderName, lines: &[&str]) -> Parts {
        let request =
            lines.iter().fold(Request::builder().uri(uri), |request, line| request.header(name, *line));
        request.body(()).unwrap().into_parts().0
    }

    fn lines(parts: &Parts, name: &HeaderName) -> Vec<HeaderValue> {
        parts.headers.get_all(name).iter().cloned().collect()
    }

    #[test]
    fn the_authority_of_a_client_replaces_its_host_header() {
        for hosts in [&[][..], &["a.example"], &["b.example"]] {
            let mut parts = parts("http://a.example/x", &HOST, hosts);
            normalize(&mut parts, false);
            assert_eq!(lines(&parts, &HOST), ["a.example"], "{hosts:?}");
        }
        let mut forwarded = parts("http://127.0.0.1:4001/x", &HOST, &["a.example"]);
        normalize(&mut forwarded, true);
        assert_eq!(lines(&forwarded, &HOST), ["a.example"]);
    }

    #[test]
    fn no_client_gets_a_tunnel() {
        let mut parts = parts("a.example:443", &HOST, &[]);
        assert!(check_request(&parts).is_ok());
        parts.method = Method::CONNECT;
        assert!(check_request(&parts).is_err());
    }

    #[test]
    fn only_a_key_and_the_extended_headers_may_name_a_client() {
        let (keys, extended) =
            ([KeySource::parse("header:X-Client-IP").unwrap()], ["x-forwarded-for", "forwarded"]);
        let others = ["x-real-ip", "x-client-ip", "client-ip", "true-client-ip", "x-cluster-client-ip"];
        let spellings =
            extended.iter().chain(&others).flat_map(|name| ["-", "_", "."].map(|it| name.replace('-', it)));
        let names = spellings.chain(["x-forwarded-proto".to_owned(), "x-forwarded-host".to_owned()]);
        let mut headers: HeaderMap = names.map(|name| (name.parse().unwrap(), 1.into())).collect();
        let mut trailers = headers.clone();
        remove_forged(&mut headers, &keys);
        remove_forged_trailers(&mut trailers);
        let names = |fields: &HeaderMap| fields.keys().map(ToString::to_string).collect::<BTreeSet<_>>();
        let kept = ["x-forwarded-proto", "x-forwarded-host", "x-forwarded-for", "forwarded", "x-client-ip"];
        assert_eq!(names(&headers), kept.map(str::to_owned).into());
        assert_eq!(names(&trailers), kept[..2].iter().map(ToString::to_string).collect());
    }
}
