//! Authorization of console requests.

use axum::http::HeaderMap;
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
            (Access::ReadOnly, _) => (
                None,
                Some("this replica does not require client certificates, so it cannot identify operators"),
            ),
            (Access::Certificate(mode), Some(identity)) if identity.is_admin() => {
                let why_not = "this replica runs with `console = read`, not `console = operate`";
                (identity.operator().or(Some("admin")), (*mode != ConsoleMode::Operate).then_some(why_not))
            }
            (Access::Certificate(_), Some(identity)) if identity.is_viewer() => {
                (Some("viewer"), Some("your certificate identifies a viewer, not an operator"))
            }
            (Access::Certificate(_), _) => {
                let named = identity.cloned().unwrap_or_default();
                return Err(Error::forbidden(format!(
                    "your certificate identifies {named}, but the console requires an admin, operator or viewer certificate"
                )));
            }
            (Access::Denied, _) => {
                return Err(Error::forbidden(
                    "this cluster requires client certificates, but this port cannot check them because `tls-http` is off",
                ));
            }
            (Access::Key { key, actor }, _) => {
                let shown = header(headers, "authorization").strip_prefix("Bearer ").unwrap_or_default();
                // Compare digests, so that the timing of a refusal reveals nothing about the key.
                if digest(&SHA256, shown.as_bytes()).as_ref() != digest(&SHA256, key.as_bytes()).as_ref() {
                    return Err(Error::forbidden(
                        "the access key is missing or wrong. Open the complete link that `metactl console` or the playground printed, including the part after #. Scripts send `Authorization: Bearer KEY`",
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
                "a change requires the headers `Content-Type: application/json` and `Metasrv-Console: 1`",
            ));
        }
        Ok(self.actor.as_deref().unwrap_or_default())
    }
}

/// Returns the value of a header, or an empty string if it is missing or not valid text.
pub fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}
