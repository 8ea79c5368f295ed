//! Decides from a request's path whether it is routed, and by which key.
//!
//! The application gets the path unchanged, and may normalize it. A path is therefore refused if a common normalization
//! would turn it into a hook, or give it a key that the sidecar has not seen.

use std::borrow::Cow;
use std::fmt;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// The first segment of all hooks.
const RESERVED: &str = "metasrv";

/// The characters at which some server splits a path.
const SEPARATORS: [char; 2] = ['/', '\\'];

/// Number of times that a chain of proxies and frameworks is assumed to decode a path.
const MAX_DECODINGS: usize = 3;

/// The characters that a pattern's text escapes.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A path prefix with one key, such as `/rooms/{key}`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RoutePattern(Vec<Segment>);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Segment {
    Literal(String),
    /// A parameter other than the key.
    Any,
    Key,
}

/// The place to which a request goes.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Target {
    /// The owner of this key.
    Owner(String),
    /// The local application.
    Local,
    /// Nowhere, because the path names a hook.
    Hook,
    /// Nowhere, for this reason.
    Invalid(&'static str),
}

impl RoutePattern {
    /// Parses a pattern. The key is the parameter `{key}`, or the only parameter.
    ///
    /// # Errors
    /// The rule that the text violates.
    pub fn parse(text: &str) -> Result<RoutePattern, String> {
        let path = text.strip_prefix('/').ok_or("must begin with a slash, as in /rooms/{key}")?;
        let parts: Vec<&str> = path.strip_suffix('/').unwrap_or(path).split('/').collect();
        let name = |part: &&str| Some(part.strip_prefix('{')?.strip_suffix('}')?.to_owned());
        let has_one_parameter = parts.iter().filter_map(name).count() == 1;
        let is_plain = |text: &str| {
            !matches!(text, "" | "." | "..") && !text.contains(['{', '}', '?', '#', '*', '<', '>'])
        };
        let segment = |part: &&str| match name(part) {
            Some(name) if is_plain(&name) && (name == "key" || has_one_parameter) => Ok(Segment::Key),
            Some(name) if is_plain(&name) => Ok(Segment::Any),
            None if is_plain(part) => Ok(Segment::Literal(decode(part).into_owned())),
            _ => Err(format!("has the invalid segment {part:?}. Write a parameter as in /rooms/{{key}}")),
        };
        let segments = parts.iter().map(segment).collect::<Result<Vec<_>, _>>()?;
        if segments.iter().filter(|segment| **segment == Segment::Key).count() != 1 {
            return Err("must have exactly one segment {key}, as in /rooms/{key}".to_owned());
        }
        if parts.first().is_some_and(|first| first.eq_ignore_ascii_case(RESERVED)) {
            return Err("must not begin with /metasrv, which is reserved for the hooks".to_owned());
        }
        Ok(RoutePattern(segments))
    }

    /// Returns the index of the key if the pattern is a prefix of `segments`.
    fn find_key(&self, segments: &[impl AsRef<str>], is_same: fn(&str, &str) -> bool) -> Option<usize> {
        let fits = |(pattern, segment): (&Segment, &str)| match pattern {
            Segment::Literal(literal) => is_same(literal, segment),
            Segment::Any | Segment::Key => !segment.is_empty(),
        };
        let is_prefix =
            segments.len() >= self.0.len() && self.0.iter().zip(segments.iter().map(AsRef::as_ref)).all(fits);
        self.0.iter().position(|segment| *segment == Segment::Key).filter(|_| is_prefix)
    }
}

/// Formats a pattern so that two which match the same paths have the same text.
impl fmt::Display for RoutePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|segment| match segment {
            Segment::Literal(literal) => write!(f, "/{}", utf8_percent_encode(literal, ESCAPED)),
            Segment::Any => f.write_str("/{any}"),
            Segment::Key => f.write_str("/{key}"),
        })
    }
}

fn decode(text: &str) -> Cow<'_, str> {
    percent_decode_str(text).decode_utf8_lossy()
}

/// Splits a decoded path as the most lenient server would: also at backslashes, and without empty segments and
/// parameters after a semicolon.
fn lenient_segments(decoded: &str) -> impl Iterator<Item = &str> {
    decoded
        .split(SEPARATORS)
        .filter_map(|segment| segment.split(';').next())
        .filter(|segment| !segment.is_empty())
}

/// Removes the parameter that a servlet container appends to a link for a client without cookies. Returns `None` if the
/// segment has any other parameter, which some servers remove and others take for a part of the key.
fn without_session(segment: &str) -> Option<&str> {
    let Some((name, parameters)) = segment.split_once(';') else { return Some(segment) };
    let is_session =
        |it: &str| it.split_once('=').is_some_and(|(name, _)| name.eq_ignore_ascii_case("jsessionid"));
    (!name.is_empty() && parameters.split(';').all(is_session)).then_some(name)
}

/// Returns whether the first segment is reserved at any step of resolving the dot segments.
fn names_hook(path: &str) -> bool {
    let mut path = Cow::Borrowed(path);
    for _ in 0..MAX_DECODINGS {
        if let Cow::Owned(decoded) = decode(&path) {
            path = Cow::Owned(decoded);
        }
        let mut depth = 0_usize;
        for segment in lenient_segments(&path) {
            match segment {
                "." => {}
                ".." => depth = depth.saturating_sub(1),
                _ if depth == 0 && segment.eq_ignore_ascii_case(RESERVED) => return true,
                _ => depth += 1,
            }
        }
        if !path.contains('%') {
            break;
        }
    }
    false
}

/// Returns the part of a path that a URL parser keeps, if it takes the first segment for a host.
fn after_host(path: &str) -> Option<&str> {
    let host = path.strip_prefix(SEPARATORS)?.strip_prefix(SEPARATORS)?.trim_start_matches(SEPARATORS);
    host.get(host.find(SEPARATORS)? + 1..)
}

/// Classifies a path. The first matching pattern applies.
pub(crate) fn classify(routes: &[RoutePattern], path: &str) -> Target {
    let target = classify_whole(routes, path);
    let paths = [path.into(), decode(path)];
    let mut rests = paths.iter().filter(|_| target != Target::Hook).filter_map(|path| after_host(path));
    let other = rests.find_map(|rest| match classify_whole(routes, &format!("/{rest}")) {
        Target::Local => None,
        Target::Hook => Some(Target::Hook),
        _ => Some(Target::Invalid("a routed path must not follow two separators and a host")),
    });
    other.unwrap_or(target)
}

fn classify_whole(routes: &[RoutePattern], path: &str) -> Target {
    let Some(relative) = path.strip_prefix('/') else {
        return Target::Invalid("the path must begin with a slash");
    };
    if names_hook(path) {
        return Target::Hook;
    }
    let decoded = decode(path);
    let lenient: Vec<&str> = lenient_segments(&decoded).collect();
    if lenient.iter().any(|segment| matches!(*segment, "." | "..")) {
        return Target::Invalid("the path must not have the segments . and ..");
    }
    let segments: Vec<Cow<'_, str>> = relative.split('/').map(decode).collect();
    if let Some(at) = routes.iter().find_map(|route| route.find_key(&segments, |a, b| a == b)) {
        if relative.split('/').take(at + 1).any(|segment| segment.contains('\\')) {
            return Target::Invalid("a backslash in or before the key must be written as %5C");
        }
        let Some(segment) = without_session(relative.split('/').nth(at).unwrap_or_default()) else {
            return Target::Invalid("a semicolon in the key must be written as %3B");
        };
        return match percent_decode_str(segment).decode_utf8() {
            Ok(key) => Target::Owner(key.into_owned()),
            Err(_) => Target::Invalid("the key must be UTF-8"),
        };
    }
    match routes.iter().any(|route| route.find_key(&lenient, str::eq_ignore_ascii_case).is_some()) {
        true => Target::Invalid("the path differs from a routed one only in its case or its separators"),
        false => Target::Local,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(path: &str) -> Target {
        let routes =
            ["/rooms/{room}", "/v/{version}/users/{key}/"].map(|it| RoutePattern::parse(it).unwrap());
        classify(&routes, path)
    }

    #[test]
    fn a_key_is_decoded_once() {
        for (path, key) in [
            ("/rooms/a", "a"),
            ("/rooms/a/", "a"),
            ("/%72ooms/a%2Fb/join", "a/b"),
            ("/rooms/a;jsessionid=0A1B/x", "a"),
            ("/rooms/a%3Bv=1;JSESSIONID=0A1B/x;y", "a;v=1"),
            ("/rooms/a%3Bjsessionid=0A1B", "a;jsessionid=0A1B"),
            ("/rooms/a+b%20c", "a+b c"),
            ("/rooms/%2541%zz", "%41%zz"),
            ("/rooms/%C3%A4\u{e4}", "\u{e4}\u{e4}"),
            ("/rooms/metasrv/v1/work", "metasrv"),
            ("/v/2/users/ada/x", "ada"),
        ] {
            assert_eq!(target(path), Target::Owner(key.to_owned()), "{path}");
        }
        for path in [
            "/",
            "/rooms",
            "/rooms/",
            "/roomsx/a",
            "/v/2/users",
            "/metasrv-x",
            "/a/metasrv/v1/work",
            "//static/a",
        ] {
            assert_eq!(target(path), Target::Local, "{path}");
        }
    }

    #[test]
    fn no_spelling_reaches_a_hook_or_evades_a_route() {
        for path in [
            "/metasrv/v1/work",
            "//metasrv//v1/work",
            "/METASRV/v1/work",
            "/%6detasrv/v1/work",
            "/%256detasrv/v1/work",
            "/metasrv%2Fv1%2Fwork",
            "/metasrv;a/v1/work",
            "/./metasrv/v1/work",
            "/../metasrv/v1/work",
            "/rooms/a/../../metasrv/v1/work",
            "/rooms/%2e%2e%2Fmetasrv/v1/work",
            "/a/..;/metasrv/v1/work",
            "/a\\..\\metasrv/v1/work",
            "//x/metasrv/v1/close",
            "/\\x/metasrv/v1/close",
            "///a@x:1\\metasrv/v1/close",
            "//x%2Fy@z/metasrv/v1/close",
            "/%2Fx/metasrv/v1/close",
        ] {
            assert_eq!(target(path), Target::Hook, "{path}");
        }
        for path in [
            "*",
            "/x/../rooms/a",
            "/rooms/a/../b",
            "//rooms/a",
            "//x/rooms/a",
            "/\\x\\rooms/a",
            "/rooms/a\\b",
            "/v/2\\users\\ada/users/bob",
            "/rooms//a",
            "/ROOMS/a",
            "/rooms%2Fa",
            "/rooms/%ff",
            "/rooms/a;v=1",
            "/rooms/a;",
            "/rooms/a;jsessionid=0A1B;v=1/x",
            "/rooms/;jsessionid=0A1B",
        ] {
            assert!(matches!(target(path), Target::Invalid(_)), "{path}");
        }
    }

    #[test]
    fn a_pattern_needs_one_key() {
        for pattern in [
            "",
            "/",
            "rooms/{key}",
            "/rooms",
            "/rooms/:id",
            "/rooms/<id>",
            "/{a}/{b}",
            "/{key}/{key}",
            "/x{key}",
            "//{key}",
            "/metasrv/{key}",
        ] {
            assert!(RoutePattern::parse(pattern).is_err(), "{pattern}");
        }
    }
}
