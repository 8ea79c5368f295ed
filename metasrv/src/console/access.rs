//! Who may read, who may press, and that no other site does either through an operator's browser.
//!
//! A browser shows its certificate to whoever makes it send a request. So `Origin` must fit `Host`, and a change needs headers that another site
//! cannot send without CORS. A site that points its own name at this address passes both checks, and is stopped by that name in `Host`.

use std::net::IpAddr;

use axum::http::HeaderMap;
use axum::http::uri::Authority;
use metasrv_tls::Identity;
use ring::digest::{SHA256, digest};

use super::error::Error;
use crate::config::ConsoleMode;

/// Who may use a console.
pub enum Access {
    /// Whoever reaches the port reads, and nobody presses.
    Anybody,
    /// Operators and viewers read, as their certificates name them. Operators press where the mode allows it.
    Certificate(ConsoleMode),
    /// The cluster wants certificates, and this port sees none.
    Nobody,
    /// Whoever has the key reads and presses.
    Key {
        /// Sent as `Authorization: Bearer KEY`.
        key: String,
        /// Whom the history names.
        actor: String,
    },
}

/// Somebody who may read.
pub struct Session {
    /// `None`: not known.
    pub actor: Option<String>,
    /// Why there are no buttons. `None`: there are.
    pub why_not: Option<&'static str>,
}

impl Access {
    pub(super) fn admit(&self, headers: &HeaderMap, identity: Option<&Identity>) -> Result<Session, Error> {
        let (actor, why_not) = match (self, identity) {
            (Access::Anybody, _) => {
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
            (Access::Nobody, _) => {
                return Err(Error::forbidden(
                    "this cluster wants certificates, and tls-http is off on this port",
                ));
            }
            (Access::Key { key, actor }, _) => {
                let shown = header(headers, "authorization").strip_prefix("Bearer ").unwrap_or_default();
                // Digests are compared, so that the time of a refusal says nothing of the key.
                if digest(&SHA256, shown.as_bytes()).as_ref() != digest(&SHA256, key.as_bytes()).as_ref() {
                    return Err(Error::forbidden(
                        "the key is missing or wrong: open the whole link that was printed, or send Authorization: Bearer KEY",
                    ));
                }
                (Some(actor.as_str()), None)
            }
        };
        Ok(Session { actor: actor.map(str::to_owned), why_not })
    }
}

impl Session {
    /// In whose name this request may change something.
    pub fn operator(&self, headers: &HeaderMap) -> Result<&str, Error> {
        if let Some(why_not) = self.why_not {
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

/// Refuses a request that was sent to a foreign name, or by a foreign page.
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

/// A header; empty where it is missing or no text.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
