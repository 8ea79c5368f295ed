//! Tells the application its client's address, and keeps a client from choosing that address.
//!
//! The first sidecar appends its client to `X-Forwarded-For`, whose last entry is therefore true. The key's owner
//! appends nothing to a request that comes from a sidecar, so a sidecar has to prove that it is one.

use std::net::SocketAddr;

use axum::extract::ConnectInfo;
use axum::http::header::FORWARDED;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue};
use datanode::internal::headers;
use datanode::tls::incoming::Peer;

use crate::key::is_spelling_of;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The headers from which common frameworks take a client's address by default.
const ADDRESS_HEADERS: [&str; 7] = [
    "client-ip",
    "forwarded",
    "true-client-ip",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-forwarded-for",
    "x-real-ip",
];

/// Returns whether a server may take a client's address from a field with this name.
pub(crate) fn names_client(name: &HeaderName) -> bool {
    ADDRESS_HEADERS.iter().any(|known| is_spelling_of(name, known))
}

/// Returns whether [`append_client`] extends this header.
pub(crate) fn is_extended(name: &HeaderName) -> bool {
    name == FORWARDED_FOR || name == FORWARDED
}

/// Returns whether a request comes from a sidecar of this keyspace. The certificate decides if the port demands one.
/// Otherwise the installation's id does, which must have been verified already.
pub(crate) fn is_from_sidecar(parts: &Parts, cluster: u64, keyspace: &str) -> bool {
    match parts.extensions.get::<Peer>().and_then(|peer| peer.0.as_deref()) {
        Some(identity) => {
            identity.is_datanode() || identity.sidecar_keyspaces(cluster).any(|it| it == keyspace)
        }
        None => parts.headers.contains_key(headers::INSTALLATION),
    }
}

/// Appends the client's address to `X-Forwarded-For`, in one line, and to `Forwarded` if the request has that.
pub(crate) fn append_client(parts: &mut Parts) {
    // Some frameworks ignore an ingress's `X-Forwarded-` headers if a request has `Forwarded`.
    if parts.headers.contains_key(FORWARDED) {
        headers::append_forwarded(&mut parts.headers, &parts.extensions);
    }
    let Some(ConnectInfo(client)) = parts.extensions.get::<ConnectInfo<SocketAddr>>() else { return };
    let client = client.ip().to_canonical().to_string();
    let earlier = headers::members(&parts.headers, FORWARDED_FOR).filter(|hop| !hop.is_empty());
    let hops = HeaderValue::try_from(earlier.chain([client.as_str()]).collect::<Vec<_>>().join(", "));
    if let Ok(hops) = hops {
        parts.headers.insert(FORWARDED_FOR, hops);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::extract::Request;
    use datanode::internal::headers::INSTALLATION;
    use datanode::tls::Identity;

    use super::*;

    fn parts(name: &HeaderName, lines: &[&[u8]]) -> Parts {
        let request = lines.iter().fold(Request::builder(), |request, line| request.header(name, *line));
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn the_client_is_the_last_hop_of_the_only_line() {
        for (earlier, kept) in [
            (&[][..], ""),
            (&[&b"192.0.2.1"[..]], "192.0.2.1, "),
            (&[b"192.0.2.1, 192.0.2.2", b"192.0.2.3"], "192.0.2.1, 192.0.2.2, 192.0.2.3, "),
            (&[b"", b"192.0.2.1,,"], "192.0.2.1, "),
            (&[b"192.0.2.1", b"192.0.2.2, \xff"], "192.0.2.1, "),
        ] {
            for (client, text) in
                [("192.0.2.9:1", "192.0.2.9"), ("[::ffff:192.0.2.9]:1", "192.0.2.9"), ("[::1]:1", "::1")]
            {
                let mut parts = parts(&FORWARDED_FOR, earlier);
                parts.extensions.insert(ConnectInfo(client.parse::<SocketAddr>().unwrap()));
                append_client(&mut parts);
                assert_eq!(parts.headers.values().collect::<Vec<_>>(), [&format!("{kept}{text}")]);
            }
        }
    }

    #[test]
    fn without_a_certificate_only_the_installation_proves_a_sidecar() {
        assert!(is_from_sidecar(&parts(&INSTALLATION, &[b"000000000000004d"]), 0, "jobs"));
        assert!(!is_from_sidecar(&parts(&INSTALLATION, &[]), 0, "jobs"));
    }

    #[test]
    fn with_a_certificate_only_its_identity_proves_a_sidecar() {
        let sidecars = ["sidecar/0/jobs", "datanode/0/7"];
        for name in sidecars.into_iter().chain(["frontend", "admin", "sidecar/0/other", "sidecar/1/jobs", ""])
        {
            for claims in [&[][..], &[&b"000000000000004d"[..]]] {
                let mut parts = parts(&INSTALLATION, claims);
                let identity = Identity::named([Identity::uri("x", name).as_str()].into_iter());
                parts.extensions.insert(Peer(Some(Arc::new(identity))));
                assert_eq!(is_from_sidecar(&parts, 0, "jobs"), sidecars.contains(&name), "{name}");
            }
        }
    }
}
