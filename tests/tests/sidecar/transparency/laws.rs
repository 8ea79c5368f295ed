//! Judges what both ends saw through sidecars, against the direct exchange and the manual.

use std::collections::BTreeSet;

use super::super::guarantees::{Verdict, require};
use super::exchange::{Exchange, Fields, Framing, Leaving, Message, Protocol, Step, Timing, value};
use super::manual::Manual;
use super::wire::Seen;

/// The result of one exchange on one path.
#[derive(Debug)]
pub struct Observed {
    pub target: String,
    pub deliveries: usize,
    pub request: Seen,
    pub response: Seen,
}

/// An event that may end an exchange.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Disturbance {
    Move,
    LostConnection,
    /// The exchange is part of a crowd, whose excess is refused or ended.
    Crowd,
}

pub struct Case<'a> {
    pub manual: &'a Manual,
    pub exchange: &'a Exchange,
    pub direct: &'a Observed,
    pub proxied: &'a Observed,
    pub disturbance: Option<Disturbance>,
    pub is_app_http2: bool,
}

fn joined(fields: &Fields, name: &str, separator: &str) -> Option<String> {
    let values: Vec<&str> =
        fields.iter().filter(|(it, _)| it == name).map(|(_, value)| value.as_str()).collect();
    (!values.is_empty()).then(|| values.join(separator))
}

fn names(direct: &Fields, proxied: &Fields) -> BTreeSet<String> {
    // Most messages with many headers differ in none of the fillers.
    let fillers =
        |fields: &Fields| fields.iter().filter(|(name, _)| name.starts_with("x-filler")).cloned().collect();
    let [sent, got]: [BTreeSet<_>; 2] = [direct, proxied].map(fillers);
    let names = direct.iter().chain(proxied).map(|(name, _)| name.clone());
    names.filter(|name| sent != got || !name.starts_with("x-filler")).collect()
}

/// Checks that the client's address follows those that the client has sent, and that no sidecar's address follows it.
fn names_client_once(direct: &Fields, proxied: &Fields) -> Verdict {
    let hops = |fields, name| joined(fields, name, ", ");
    let listed = hops(direct, "x-forwarded-for").map(|sent| sent + ", ").unwrap_or_default() + "127.0.0.1";
    let expected = [Some(listed), hops(direct, "forwarded").map(|sent| sent + ", for=127.0.0.1")];
    let got = [hops(proxied, "x-forwarded-for"), hops(proxied, "forwarded")];
    require(got == expected, || "the client is not the last hop".to_owned())
}

impl Case<'_> {
    pub fn judge(&self) -> Verdict {
        self.is_honest()?;
        self.has_same_heads()?;
        match self.exchange.timing {
            _ if self.disturbance.is_some() => Ok(()),
            Timing::ClientLeaves(step) => self.client_has_left(step),
            Timing::AppLeaves(_) => {
                let is_own = !self.proxied.response.line.is_empty() && !self.is_from_app();
                require(!is_own || self.manual.allows("Failures", self.reports_failure()), || {
                    "a wrong status".to_owned()
                })
            }
            _ => self.is_whole(),
        }
    }

    fn is_from_app(&self) -> bool {
        value(&self.proxied.response.headers, "x-app").is_some()
    }

    /// Returns whether the sidecar has responded itself with this status, or with its equivalent in gRPC.
    fn is_own(&self, status: &str, code: &str) -> bool {
        let Seen { line, headers, .. } = &self.proxied.response;
        !self.is_from_app() && (line == status || value(headers, "grpc-status") == Some(code))
    }

    fn is_unknown(&self) -> bool {
        self.is_own("504", "2")
    }

    /// Returns whether the sidecar reports that the application has left. In gRPC, the status is that of the reset's code.
    fn reports_failure(&self) -> bool {
        match self.exchange.protocol {
            Protocol::Grpc => {
                self.is_own("", if self.exchange.leaving == Leaving::Close { "1" } else { "13" })
            }
            _ => self.is_unknown(),
        }
    }

    /// Returns whether the client takes the response for the application's whole one.
    fn seems_complete(&self) -> bool {
        let response = &self.proxied.response;
        self.is_from_app() && response.is_complete && value(&response.trailers, "grpc-status") != Some("2")
    }

    /// Law 2: a cut message never looks complete, and 503 means that the request had no effect.
    fn is_honest(&self) -> Verdict {
        let (Observed { deliveries, request, response, .. }, exchange) = (self.proxied, self.exchange);
        require(*deliveries <= 1, || "the request was repeated".to_owned())?;
        let is_refused_stream =
            self.disturbance == Some(Disturbance::Crowd) && ["GET", "OPTIONS"].contains(&exchange.method);
        require(*deliveries == 0 || is_refused_stream || !self.is_own("503", "14"), || {
            "503 after a delivery".to_owned()
        })?;
        let check = |what: &str, seen: &Seen, sent: &Message, seems_complete: bool| {
            let (seen, sent) = (seen.body.concat(), sent.parts.concat());
            require(sent.starts_with(&seen), || format!("the body of the {what} has changed"))?;
            require(!seems_complete || seen.len() == sent.len(), || format!("a cut {what} looks complete"))
        };
        check("request", request, &exchange.request, request.is_complete)?;
        if !self.is_from_app() {
            return Ok(());
        }
        let may_end = self.disturbance == Some(Disturbance::Move)
            && exchange.method == "GET"
            && value(&response.headers, "content-type") == Some("text/event-stream");
        let is_cut = self.disturbance == Some(Disturbance::Move) && (may_end || !self.seems_complete());
        let is_excused = self.manual.allows("End of an epoch", is_cut);
        check("response", response, &exchange.response, self.seems_complete() && !is_excused)
    }

    /// Law 1 for the heads that have arrived on both paths.
    fn has_same_heads(&self) -> Verdict {
        let Case { direct, proxied, exchange, .. } = self;
        if proxied.deliveries > 0 && direct.deliveries > 0 {
            let line = format!("{} {}", exchange.method, proxied.target);
            require(proxied.request.line == line, || "the request line has changed".to_owned())?;
            self.has_same_headers(&direct.request.headers, &proxied.request.headers)?;
            names_client_once(&direct.request.headers, &proxied.request.headers)?;
        }
        if self.is_from_app() && !direct.response.line.is_empty() {
            require(proxied.response.line == direct.response.line, || "the status has changed".to_owned())?;
            self.has_same_headers(&direct.response.headers, &proxied.response.headers)?;
            let has_lost_hints = direct.response.has_hints && !proxied.response.has_hints;
            require(!has_lost_hints || self.manual.allows("Interim responses", true), || {
                "103 is lost".to_owned()
            })?;
        }
        Ok(())
    }

    fn has_same_headers(&self, direct: &Fields, proxied: &Fields) -> Verdict {
        let hop_by_hop = joined(direct, "connection", ",").unwrap_or_default();
        for name in &names(direct, proxied) {
            let (manual, [sent, got]) = (self.manual, [direct, proxied].map(|it| joined(it, name, "\n")));
            let is_extended =
                got.as_ref().is_some_and(|got| got.starts_with(sent.as_deref().unwrap_or_default()));
            let is_reserved =
                name.starts_with("metasrv") || ["script_name", "x_room"].contains(&name.as_str());
            let is_explained = match name.as_str() {
                _ if is_reserved && sent.is_some() => {
                    // An epoch is a number, and this test has few of them.
                    let is_replaced = |got: &str| {
                        got.parse::<u8>().is_ok() && manual.allows_for("Added headers", name, true)
                    };
                    manual.allows_for("Removed headers", name, got.as_deref().is_none_or(is_replaced))
                }
                "x-real-ip" | "x_forwarded_for" => {
                    manual.allows_for("Removed addresses", name, got.is_none())
                }
                _ if sent == got => true,
                "x-forwarded-for" => manual.allows_for("Added headers", name, got.is_some()),
                "cookie" => manual.allows_for("Spelling", name, joined(direct, name, "; ") == got),
                // A length may be added, but not changed.
                "content-length" if sent.is_some() => sent.as_deref() == Some("0") && got.is_none(),
                _ => {
                    manual.allows_for("Added headers", name, is_extended)
                        || manual.allows_for("Extended headers", name, is_extended && sent.is_some())
                        || manual.allows_for("Completed headers", name, sent.is_none())
                        || manual.allows_for("Connection headers", name, true)
                        || manual.allows(
                            "Connection headers",
                            got.is_none() && hop_by_hop.split(", ").any(|it| it == name),
                        )
                }
            };
            require(is_explained, || format!("the header {name} has changed"))?;
        }
        Ok(())
    }

    fn client_has_left(&self, step: Step) -> Verdict {
        // The test has already waited until the application has noticed.
        let Exchange { leaving, .. } = self.exchange;
        self.manual.allows("Cancellation", *leaving == Leaving::Softly && !self.exchange.is_http2());
        let is_missing = self.proxied.deliveries < self.direct.deliveries;
        require(!is_missing || self.manual.allows("Buffering", step == Step::Request), || {
            "no delivery".to_owned()
        })
    }

    fn exceeds_limits(&self, target: &str, headers: &Fields) -> bool {
        // In HTTP/2, the host is no header.
        let headers = || headers.iter().filter(|(name, _)| name != "host" || !self.exchange.is_http2());
        let bytes: usize = headers().map(|(name, value)| name.len() + value.len()).sum();
        headers().count() > self.manual.max_headers || target.len() + bytes > self.manual.max_head_bytes
    }

    /// Law 1 for an exchange that nothing interrupts.
    fn is_whole(&self) -> Verdict {
        let Case { direct, proxied, exchange, manual, .. } = self;
        assert!(
            direct.response.is_complete && direct.deliveries == 1,
            "the test is broken: {exchange:?} {direct:?}"
        );
        if self.exceeds_limits(&direct.target, &direct.request.headers) {
            let is_refused = self.is_own("431", "8") && proxied.deliveries == 0;
            return require(manual.allows("Refusals", is_refused), || "a large head got no 431".to_owned());
        }
        if self.exceeds_limits("", &direct.response.headers) {
            return require(manual.allows("Failures", self.is_unknown()), || {
                "a large head got no 504".to_owned()
            });
        }
        require(self.seems_complete(), || "the response has not arrived".to_owned())?;
        let accepts_trailers = value(&exchange.request.headers, "te").is_some();
        self.has_same_trailers(&exchange.response, &direct.response, &proxied.response, accepts_trailers)?;
        if exchange.timing == Timing::Early {
            return Ok(());
        }
        require(proxied.request.is_complete, || "the request has not arrived".to_owned())?;
        self.has_same_trailers(&exchange.request, &direct.request, &proxied.request, true)
    }

    fn has_same_trailers(
        &self,
        sent: &Message,
        direct: &Seen,
        proxied: &Seen,
        are_accepted: bool,
    ) -> Verdict {
        let is_all_http2 = self.is_app_http2 && self.exchange.is_http2();
        let is_declared = value(&sent.headers, "trailer").is_some() && sent.framing == Framing::Chunks;
        let may_be_lost =
            !is_all_http2 && (!is_declared || !are_accepted || self.exchange.protocol == Protocol::Http10);
        for name in &names(&direct.trailers, &proxied.trailers) {
            let [sent, got] = [direct, proxied].map(|it| joined(&it.trailers, name, "\n"));
            let is_explained = match name.as_str() {
                "x-forwarded-for" => self.manual.allows_for("Removed addresses", name, got.is_none()),
                _ if name.starts_with("metasrv") => {
                    self.manual.allows_for("Removed headers", name, got.is_none())
                }
                _ => sent == got || self.manual.allows("Trailers", may_be_lost && got.is_none()),
            };
            require(is_explained, || format!("the trailer {name} has changed"))?;
        }
        Ok(())
    }
}
