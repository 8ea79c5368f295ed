//! Authorization of console requests, and protection against cross-site requests from an operator's browser.
//!
//! A browser presents its client certificate regardless of which site triggered the request. So `Origin` must
//! match `Host`, and a change requires headers that another site cannot send without CORS. DNS rebinding
//! passes both checks, and is stopped by validating the name in `Host`.

use std::net::IpAddr;

use axum::http::HeaderMap;
use axum::http::uri::Authority;
use metasrv_base::config::ConsoleMode;
use metasrv_tls::Identity;
use ring::digest::{SHA256, digest};

use super::error::Error;

/// The access policy of a console.
pub enum Access {
    /// Any client that reaches the port may read. No client may make changes.
    ReadOnly,
    /// Clients with an operator or viewer certificate may read. Operators may make changes if the mode allows
    /// it.
    Certificate(ConsoleMode),
    /// All API requests are refused, because the cluster requires client certificates and this port does not
    /// use TLS.
    Denied,
    /// Any client with the key may read and make changes.
    Key {
        /// The secret that clients send as `Authorization: Bearer KEY`.
        key: String,
        /// The name under which changes are recorded in the event log.
        actor: String,
    },
}

/// Identity and permissions of a client that is allowed to read.
pub struct Session {
    /// Name of the client, or `None` if it is anonymous.
    pub actor: Option<String>,
    /// Reason why the client has read-only access. `None` if it may make changes.
    pub read_only_reason: Option<&'static str>,
}

impl Access {
    pub(super) fn admit(&self, headers: &HeaderMap, identity: Option<&Identity>) -> Result<Session, Error> {
        let (actor, why_not) = match (self, identity) {
            (Access::ReadOnly, _) => {
                (None, Some("without client certificates, a replica cannot tell operators from others"))
            }
            (Access::Certificate(mode), Some(identity)) if identity.is_admin() => {
                let why_not = "the setting console of this replica is read, not operate";
                (identity.operator().or(Some("admin")), (*mode != ConsoleMode::Operate).then_some(why_not))
            }
            (Access::Certificate(_), Some(identity)) if identity.is_viewer() => {
                (Some("viewer"), Some("your certificate names a viewer, not an operator"))
            }
            (Access::Certificate(_), _) => {
                let named = identity.cloned().unwrap_or_default();
                return Err(Error::forbidden(format!(
                    "your certificate names {named}; this takes admin or viewer"
                )));
            }
            (Access::Denied, _) => {
                return Err(Error::forbidden(
                    "this cluster wants certificates, and tls-http is off on this port",
                ));
            }
            (Access::Key { key, actor }, _) => {
                let shown = header(headers, "authorization").strip_prefix("Bearer ").unwrap_or_default();
                // Compare digests, so that the timing of a refusal reveals nothing about the key.
                if digest(&SHA256, shown.as_bytes()).as_ref() != digest(&SHA256, key.as_bytes()).as_ref() {
                    return Err(Error::forbidden(
                        "the key is missing or wrong: open the whole link that was printed, or send Authorization: Bearer KEY",
                    ));
                }
                (Some(actor.as_str()), None)
            }
        };
        Ok(Session { actor: actor.map(str::to_owned), read_only_reason: why_not })
    }
}

impl Session {
    /// Checks that the client may make changes and sent the headers that a change requires. Returns the name
    /// of the operator.
    pub fn authorize_change(&self, headers: &HeaderMap) -> Result<&str, Error> {
        if let Some(why_not) = self.read_only_reason {
            return Err(Error::forbidden(format!("this console is read-only: {why_not}")));
        }
        let media_type = header(headers, "content-type").split(';').next().unwrap_or_default().trim();
        if !media_type.eq_ignore_ascii_case("application/json") || header(headers, "metasrv-console") != "1" {
            return Err(Error::forbidden(
                "a change needs the headers Content-Type: application/json and Metasrv-Console: 1",
            ));
        }
        Ok(self.actor.as_deref().unwrap_or_default())
    }
}

/// Rejects a request whose `Host` is not a name of this console, or whose `Origin` is another site.
pub fn check_site(headers: &HeaderMap, hosts: &[String]) -> Result<(), Error> {
    let host = header(headers, "host");
    let authority = host.parse::<Authority>().ok().filter(|_| !host.contains('@'));
    let name = authority.as_ref().map_or(host, Authority::host);
    let mut known = hosts.iter().map(String::as_str).chain(["localhost"]);
    if name.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
        && !known.any(|it| it.eq_ignore_ascii_case(name))
    {
        return Err(Error::forbidden(format!(
            "{name:?} is no name of this console: use its IP address, or add the name to --console-hosts"
        )));
    }
    let origin = header(headers, "origin");
    let fits =
        matches!(origin.split_once("://"), Some(("http" | "https", it)) if it.eq_ignore_ascii_case(host));
    if headers.contains_key("origin") && !fits {
        return Err(Error::forbidden(format!("a page of {origin} may not use the console at {host}")));
    }
    Ok(())
}

/// Returns the value of a header, or an empty string if it is missing or not valid text.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
