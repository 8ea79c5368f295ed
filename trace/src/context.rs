//! The W3C `traceparent` value, <https://www.w3.org/TR/trace-context/>: `00-TRACE-SPAN-FLAGS` in hexadecimal.
//!
//! A malformed value is treated as absent, so a peer's mistake loses only the trace. For a later version of
//! the format, the known fields are parsed and the rest is ignored, as the standard requires. `tracestate` is
//! not propagated, because metasrv does not use it.

use std::collections::HashMap;
use std::fmt;
use std::num::{NonZeroU64, NonZeroU128};
use std::str::FromStr;

use http::HeaderMap;

/// Key of the trace context in HTTP headers and in the protocol's `tracing_context` maps.
pub const KEY: &str = "traceparent";

/// Number of hex digits in the version, the trace id, the span id and the flags.
const FIELD_LENGTHS: [usize; 4] = [2, 32, 16, 2];

/// A W3C trace context: the trace and the parent span that a request belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Context {
    /// Id of the trace.
    pub trace: NonZeroU128,
    /// Id of the parent span.
    pub span: NonZeroU64,
    /// Whether the originator of the trace records its spans.
    pub sampled: bool,
}

impl Context {
    /// Derives a context from two ids, such as an installation id and a procedure id. Returns `None` if `low`
    /// is 0.
    ///
    /// The result is deterministic, so a new leader continues the same trace.
    pub fn from_numbers(high: u64, low: u64, sampled: bool) -> Option<Context> {
        let trace = NonZeroU128::new((u128::from(high) << 64) | u128::from(low))?;
        Some(Context { trace, span: NonZeroU64::new(low)?, sampled })
    }

    /// Parses the context in a message's `tracing_context` map. Returns `None` if it is missing or malformed.
    /// The map is usually empty.
    pub fn from_map(map: &HashMap<String, String>) -> Option<Context> {
        if map.is_empty() { None } else { map.get(KEY)?.parse().ok() }
    }

    /// Returns the context as a `tracing_context` map for a protocol message.
    pub fn to_map(self) -> HashMap<String, String> {
        HashMap::from([(KEY.to_owned(), self.to_string())])
    }

    /// Parses the `traceparent` header of a request. Returns `None` if it is missing or malformed.
    pub fn from_headers(headers: &HeaderMap) -> Option<Context> {
        headers.get(KEY)?.to_str().ok()?.parse().ok()
    }

    /// Returns the trace id as 32 hex digits, the form that logs and collectors display.
    pub fn trace_id(&self) -> String {
        format!("{:032x}", self.trace)
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, u8::from(self.sampled))
    }
}

/// The error for a string that is not a valid `traceparent` value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NoContext;

impl FromStr for Context {
    type Err = NoContext;

    fn from_str(text: &str) -> Result<Context, NoContext> {
        let mut parts = text.splitn(FIELD_LENGTHS.len() + 1, '-');
        let mut part = |length: usize| {
            let is_hex = |c: char| c.is_ascii_digit() || ('a'..='f').contains(&c);
            parts.next().filter(|part| part.len() == length && part.chars().all(is_hex)).ok_or(NoContext)
        };
        let [version, trace, span, flags] = [
            part(FIELD_LENGTHS[0])?,
            part(FIELD_LENGTHS[1])?,
            part(FIELD_LENGTHS[2])?,
            part(FIELD_LENGTHS[3])?,
        ];
        // Version `ff` is invalid, and only versions after `00` may have further fields.
        if version == "ff" || (version == "00" && parts.next().is_some()) {
            return Err(NoContext);
        }
        let trace = u128::from_str_radix(trace, 16).ok().and_then(NonZeroU128::new).ok_or(NoContext)?;
        let span = u64::from_str_radix(span, 16).ok().and_then(NonZeroU64::new).ok_or(NoContext)?;
        let flags = u8::from_str_radix(flags, 16).map_err(|_| NoContext)?;
        Ok(Context { trace, span, sampled: flags & 1 == 1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn what_was_written_is_read() {
        let context: Context = RIGHT.parse().unwrap();
        assert_eq!(context.trace_id(), "4bf92f3577b34da6a3ce929d0e0e4736");
        assert_eq!(context.to_string(), RIGHT);
        assert_eq!(Context::from_map(&context.to_map()), Some(context));
        let other = RIGHT.replace("-01", "-00").parse::<Context>().unwrap();
        assert!(context.sampled && !other.sampled);
        let later = RIGHT.replacen("00-", "cc-", 1) + "-what-is-new";
        assert_eq!(later.parse(), Ok(context), "of a later version what this one knows");
        assert_eq!(Context::from_map(&HashMap::new()), None);
        let mut headers = HeaderMap::new();
        assert_eq!(Context::from_headers(&headers), None);
        headers.insert(KEY, RIGHT.parse().unwrap());
        assert_eq!(Context::from_headers(&headers), Some(context));
    }

    #[test]
    fn what_makes_no_sense_is_no_context() {
        let wrong = [
            "",
            "00",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e473-000f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e473é-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-+1",
        ];
        for text in wrong {
            assert_eq!(text.parse::<Context>(), Err(NoContext), "{text}");
        }
    }

    #[test]
    fn two_numbers_name_a_trace() {
        let context = Context::from_numbers(0xabc, 7, true).unwrap();
        assert_eq!(context.to_string(), "00-0000000000000abc0000000000000007-0000000000000007-01");
        assert_eq!(Context::from_numbers(0, 0, true), None);
    }
}
