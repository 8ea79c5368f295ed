//! The requests and responses of the hooks `open`, `work` and `close`. `docs/reference/sidecar-hooks.json` describes them.

use std::fmt;
use std::time::Duration;

use axum::body::Bytes;
use axum::http::StatusCode;
use datanode::{Epoch, KeyRange, RegionError, RegionId};
use serde_json::{Map, Value, json};

use crate::app::MAX_HOOK_BYTES;

/// The pause after a work call that names none.
const DEFAULT_AGAIN_MS: u64 = 1_000;

/// Maximum pause between two work calls of a region: one day.
const MAX_AGAIN_MS: u64 = 86_400_000;

/// Maximum load of one work call.
const MAX_LOAD: u64 = 1_000_000_000;

/// Maximum epoch in a storage. JSON carries every number up to it exactly.
const MAX_EPOCH: u64 = 1 << 53;

/// The advice after a failure of `open` or `close`.
pub(crate) const NO_HOOKS: &str = "If the application has no hooks, pass --no-hooks";

/// Number of characters of a response that an error quotes.
const QUOTED_CHARS: usize = 120;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Hook {
    Open,
    Work,
    Close,
}

impl Hook {
    pub fn path(self) -> &'static str {
        match self {
            Hook::Open => "/metasrv/v1/open",
            Hook::Work => "/metasrv/v1/work",
            Hook::Close => "/metasrv/v1/close",
        }
    }
}

impl fmt::Display for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "POST {}", self.path())
    }
}

/// Returns the request body that all hooks of a region's epoch get.
pub(crate) fn request(region: RegionId, epoch: Epoch, range: &KeyRange) -> Bytes {
    let (start, end) = (const_hex::encode(&range.start), const_hex::encode(&range.end));
    json!({ "region": region.0, "epoch": epoch.0, "start": start, "end": end, "hashed": range.hashed })
        .to_string()
        .into()
}

/// The result of a work call.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Worked {
    Done {
        again: Duration,
        load: u64,
    },
    /// The storage has refused the epoch.
    Refused,
}

/// The response of a hook.
pub(crate) struct Reply {
    pub hook: Hook,
    pub status: StatusCode,
    /// `None` if the body exceeds [`MAX_HOOK_BYTES`].
    pub body: Option<Bytes>,
}

impl Reply {
    /// Interprets the response of `open` or `close`, both of which are optional.
    pub fn acknowledged(&self, epoch: Epoch) -> Result<(), RegionError> {
        match self.status {
            StatusCode::OK | StatusCode::NO_CONTENT | StatusCode::NOT_FOUND => Ok(()),
            StatusCode::CONFLICT if self.hook == Hook::Open => {
                let newest = self.object().and_then(|object| self.number(&object, "epoch", MAX_EPOCH));
                Err(match newest.map_err(RegionError::new)? {
                    Some(newest) if newest > epoch.0 => RegionError::fenced(Epoch(newest)),
                    _ => RegionError::new(
                        self.wrong(&format!(r#"status 409 needs {{"epoch":N}}, with N above {epoch}"#)),
                    ),
                })
            }
            _ => Err(RegionError::new(self.wrong(&format!("expected status 200 or 404. {NO_HOOKS}")))),
        }
    }

    /// Interprets the response of `work`.
    pub fn worked(&self) -> Result<Worked, String> {
        match self.status {
            StatusCode::OK | StatusCode::NO_CONTENT => {
                let object = self.object()?;
                let again = self.number(&object, "again_ms", MAX_AGAIN_MS)?.unwrap_or(DEFAULT_AGAIN_MS);
                let load = self.number(&object, "load", MAX_LOAD)?.unwrap_or(0);
                Ok(Worked::Done { again: Duration::from_millis(again), load })
            }
            StatusCode::CONFLICT => Ok(Worked::Refused),
            StatusCode::NOT_FOUND => Err(self.wrong("add this hook, or start the sidecar without --work")),
            _ => Err(self.wrong("expected status 200 or 409")),
        }
    }

    fn object(&self) -> Result<Map<String, Value>, String> {
        let body = self
            .body
            .as_ref()
            .ok_or_else(|| self.wrong(&format!("the body exceeds {MAX_HOOK_BYTES} bytes")))?;
        if body.trim_ascii().is_empty() {
            return Ok(Map::new());
        }
        // A framework encodes a handler's missing result as `null`. The parser limits nesting to 128 levels.
        let object: serde_json::Result<Option<_>> = serde_json::from_slice(body);
        object
            .map(Option::unwrap_or_default)
            .map_err(|error| self.wrong(&format!("expected a JSON object: {error}")))
    }

    /// Reads an optional number, and rounds it up.
    fn number(&self, object: &Map<String, Value>, name: &str, max: u64) -> Result<Option<u64>, String> {
        let Some(value) = object.get(name).filter(|value| !value.is_null()) else { return Ok(None) };
        let number = value.as_f64().filter(|number| (0.0..=max as f64).contains(number));
        number
            .map(|number| Some(number.ceil() as u64))
            .ok_or_else(|| self.wrong(&format!("{name} must be a number from 0 to {max}")))
    }

    fn wrong(&self, rule: &str) -> String {
        let body = String::from_utf8_lossy(self.body.as_deref().unwrap_or_default());
        let quoted: String = body.trim().chars().take(QUOTED_CHARS).collect();
        format!("{} returned status {} with {quoted:?}: {rule}", self.hook, self.status.as_u16())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(hook: Hook, status: u16, body: &str) -> Reply {
        Reply { hook, status: StatusCode::from_u16(status).unwrap(), body: Some(body.to_owned().into()) }
    }

    #[test]
    fn a_work_response_has_defaults_and_ignores_unknown_fields() {
        for (body, again, load) in [
            ("", 1_000, 0),
            ("null\n", 1_000, 0),
            (r#"{"again_ms":0,"load":250,"other":[1]}"#, 0, 250),
            (r#"{"again_ms":0.2,"load":null}"#, 1, 0),
        ] {
            let done = Worked::Done { again: Duration::from_millis(again), load };
            assert_eq!(reply(Hook::Work, 200, body).worked(), Ok(done), "{body}");
        }
        assert_eq!(reply(Hook::Work, 409, "anything").worked(), Ok(Worked::Refused));
    }

    #[test]
    fn a_wrong_work_response_is_explained() {
        let nested = format!(r#"{{"a":{}"#, "[".repeat(10_000));
        for (status, body, cause) in [
            (200, "ok", "expected a JSON object"),
            (200, "[]", "expected a JSON object"),
            (200, nested.as_str(), "recursion limit"),
            (200, r#"{"again_ms":"5"}"#, "again_ms must be a number"),
            (200, r#"{"again_ms":1e300}"#, "again_ms must be a number"),
            (200, r#"{"load":-1}"#, "load must be a number"),
            (404, "", "without --work"),
            (500, "boom", r#"status 500 with "boom""#),
        ] {
            let error = reply(Hook::Work, status, body).worked().unwrap_err();
            assert!(error.contains(cause) && error.len() < 400, "{error}");
        }
        assert!(Reply { body: None, ..reply(Hook::Work, 200, "") }.worked().unwrap_err().contains("exceeds"));
    }

    #[test]
    fn only_a_newer_epoch_counts_as_the_storage_s() {
        let opened = |status, body| reply(Hook::Open, status, body).acknowledged(Epoch(5));
        assert_eq!((opened(200, "ok"), opened(404, "<html>")), (Ok(()), Ok(())));
        assert_eq!(opened(409, r#"{"epoch":40}"#), Err(RegionError::fenced(Epoch(40))));
        for (status, body) in [(409, ""), (409, r#"{"epoch":5}"#), (409, r#"{"epoch":1e19}"#), (405, "")] {
            assert_eq!(opened(status, body).unwrap_err().storage_epoch, None, "{status} {body}");
        }
    }
}
