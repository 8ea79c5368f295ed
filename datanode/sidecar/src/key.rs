//! Finds a request's key outside its path: in a header, a query parameter, a cookie or the host.

use std::borrow::Cow;
use std::fmt;

use axum::http::header::{AUTHORIZATION, COOKIE, HOST, PROXY_AUTHORIZATION};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use datanode::RequestKind;
use datanode::internal::Sampling;
use ring::digest::{SHA256, digest};

/// Headers that a sidecar changes or removes, so that the key's owner would find another key.
const UNSTABLE: [&str; 13] = [
    "connection",
    "content-length",
    "expect",
    "forwarded",
    "keep-alive",
    "max-forwards",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
    "via",
    "x-forwarded-for",
    "cookie",
];

/// The key of a routed request.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Key {
    pub text: String,
    /// Whether the text is the value of a header or of a query parameter, which may be a credential.
    is_secret: bool,
}

impl Key {
    /// Returns a key that operators may see.
    pub fn public(text: String) -> Key {
        Key { text, is_secret: false }
    }

    /// Returns the way to sample a request for this key. metasrv learns only the digest of a secret.
    pub fn sampling(&self, kind: RequestKind) -> Sampling {
        Sampling { kind, digest: self.is_secret.then_some(|key| format!("sha256:{}", sha256(key))) }
    }
}

fn sha256(bytes: &[u8]) -> String {
    const_hex::encode(digest(&SHA256, bytes).as_ref())
}

/// The part of a request that has its key, as given to `--key`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeySource(Source);

#[derive(Clone, PartialEq, Eq, Debug)]
enum Source {
    Header(HeaderName),
    Query(String),
    Cookie(String),
    Host,
}

impl KeySource {
    /// Parses `header:NAME`, `query:NAME`, `cookie:NAME` or `host`.
    ///
    /// # Errors
    /// The rule that the text violates.
    pub fn parse(text: &str) -> Result<KeySource, String> {
        // The names of headers and cookies have the same grammar.
        let token =
            |name: &str| name.parse::<HeaderName>().map_err(|_| format!("{name:?} is not a valid name"));
        Ok(KeySource(match text.split_once(':') {
            None if text == "host" => Source::Host,
            Some(("header", name)) => match token(name)? {
                name if name == HOST => Source::Host,
                name if UNSTABLE.contains(&name.as_str()) || is_reserved(&name) || rewrites_path(&name) => {
                    return Err(format!("the header {name} cannot be a key, because sidecars change it"));
                }
                name => Source::Header(name),
            },
            Some(("query", name)) if !name.is_empty() => Source::Query(name.to_owned()),
            Some(("cookie", name)) => token(name).map(|_| Source::Cookie(name.to_owned()))?,
            _ => return Err("must be header:NAME, query:NAME, cookie:NAME or host".to_owned()),
        }))
    }

    fn find(&self, uri: &Uri, headers: &HeaderMap) -> Result<Option<Key>, String> {
        let lines = |name: &HeaderName| headers.get_all(name).into_iter().map(HeaderValue::as_bytes);
        let secret = |text| Key { text, is_secret: true };
        let hashed = |text: String| Key::public(sha256(text.as_bytes()));
        Ok(match &self.0 {
            Source::Header(name) => {
                let value = only(lines(name).map(String::from_utf8_lossy), name.as_str())?;
                value.map(if [AUTHORIZATION, PROXY_AUTHORIZATION].contains(name) { hashed } else { secret })
            }
            Source::Query(name) => {
                let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
                only(pairs.filter(|(it, _)| it == name).map(|(_, value)| value), name)?.map(secret)
            }
            Source::Cookie(name) => {
                let pairs = lines(&COOKIE).flat_map(|line| line.split(|byte| *byte == b';'));
                let values = pairs.filter_map(|pair| cookie_value(pair, name));
                only(values.map(String::from_utf8_lossy), name)?.map(hashed)
            }
            Source::Host => only(lines(&HOST).map(host_name), "host")?.map(Key::public),
        })
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Source::Header(name) => write!(f, "header:{name}"),
            Source::Query(name) => write!(f, "query:{name}"),
            Source::Cookie(name) => write!(f, "cookie:{name}"),
            Source::Host => f.write_str("host"),
        }
    }
}

/// Returns whether only a sidecar may set a header. Servers in the tradition of CGI treat any punctuation as a hyphen.
pub(crate) fn is_reserved(name: &HeaderName) -> bool {
    name.as_str()
        .strip_prefix("metasrv")
        .is_some_and(|rest| rest.starts_with(|it: char| it.is_ascii_punctuation()))
}

/// Returns whether gunicorn takes a header from loopback for a part of the request's path.
pub(crate) fn rewrites_path(name: &HeaderName) -> bool {
    matches!(name.as_str(), "script_name" | "path_info")
}

/// Returns whether a server in the tradition of CGI takes two header names for the same.
pub(crate) fn is_spelling_of(name: &HeaderName, other: &str) -> bool {
    let is_same = |(a, b): (u8, u8)| a == b || (a.is_ascii_punctuation() && b.is_ascii_punctuation());
    name.as_str().len() == other.len() && name.as_str().bytes().zip(other.bytes()).all(is_same)
}

fn headers(sources: &[KeySource]) -> impl Iterator<Item = &HeaderName> {
    sources.iter().filter_map(|source| match &source.0 {
        Source::Header(key) => Some(key),
        _ => None,
    })
}

/// Returns whether a header is one of the sources.
pub(crate) fn is_source(sources: &[KeySource], name: &HeaderName) -> bool {
    headers(sources).any(|key| key == name)
}

/// Returns whether a server in the tradition of CGI would take another header for one that has the key.
pub(crate) fn is_alias(sources: &[KeySource], name: &HeaderName) -> bool {
    headers(sources).any(|key| is_spelling_of(name, key.as_str())) && !is_source(sources, name)
}

/// Returns the key in the first source that has one. Fails if that source has two different values.
pub(crate) fn find(sources: &[KeySource], uri: &Uri, headers: &HeaderMap) -> Result<Option<Key>, String> {
    sources.iter().find_map(|source| source.find(uri, headers).transpose()).transpose()
}

/// Returns the value on which all `values` agree, unless it is empty.
fn only<'a>(mut values: impl Iterator<Item = Cow<'a, str>>, name: &str) -> Result<Option<String>, String> {
    let Some(first) = values.next() else { return Ok(None) };
    if values.any(|value| value != first) {
        return Err(format!("the request has two different values for its key {name}"));
    }
    Ok(Some(first.into_owned()).filter(|key| !key.is_empty()))
}

fn cookie_value<'a>(pair: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let rest = pair.trim_ascii().strip_prefix(name.as_bytes())?;
    let value = rest.trim_ascii().strip_prefix(b"=")?.trim_ascii();
    Some(value.strip_prefix(b"\"").and_then(|inner| inner.strip_suffix(b"\"")).unwrap_or(value))
}

/// Returns a host in lower case, without its port and without a final dot.
fn host_name(host: &[u8]) -> Cow<'_, str> {
    let host = String::from_utf8_lossy(host).to_ascii_lowercase();
    let name = host.rsplit_once(':').filter(|(_, port)| !port.contains(']')).map_or(&*host, |(name, _)| name);
    name.trim_end_matches('.').to_owned().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(sources: &str, uri: &str, headers: &[(&'static str, &str)]) -> Result<Option<String>, String> {
        Ok(find_in(sources, uri, headers)?.map(|key| key.text))
    }

    fn find_in(sources: &str, uri: &str, headers: &[(&'static str, &str)]) -> Result<Option<Key>, String> {
        let sources: Vec<_> = sources.split(' ').map(|text| KeySource::parse(text).unwrap()).collect();
        let headers =
            headers.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        find(&sources, &uri.parse().unwrap(), &headers.collect())
    }

    #[test]
    fn the_first_source_with_a_value_gives_the_key() {
        let sources = "header:X-Room query:room host";
        for (uri, headers, expected) in [
            ("/?room=b", &[("x-room", "a b"), ("x-room", "a b")][..], Some("a b")),
            ("/?x=1&r%6Fom=a+b%2541", &[("x-room", "")], Some("a b%41")),
            ("/?room=", &[("host", "Shop.Example.:8080")], Some("shop.example")),
            ("/", &[("host", "[::1]")], Some("[::1]")),
            ("/", &[("host", "[::1]:80")], Some("[::1]")),
            ("/?rooms=a", &[], None),
        ] {
            assert_eq!(key(sources, uri, headers).unwrap().as_deref(), expected, "{uri} {headers:?}");
        }
    }

    #[test]
    fn two_values_are_refused() {
        assert!(key("query:room", "/?room=a&room=b", &[]).is_err());
        assert!(key("query:room", "/?room=&room=b", &[]).is_err());
        assert!(key("header:room", "/", &[("room", "a"), ("room", "b")]).is_err());
        assert!(key("cookie:id", "/", &[("cookie", "id=a"), ("cookie", "x=1; id=b")]).is_err());
    }

    #[test]
    fn an_alias_differs_only_in_its_punctuation_and_is_no_source() {
        let sources = ["header:x-room", "header:x.room"].map(|text| KeySource::parse(text).unwrap());
        let names = ["x_room", "x-room", "x.room", "xxroom", "x_rooms"];
        assert_eq!(
            names.map(|name| is_alias(&sources, &HeaderName::from_static(name))),
            [true, false, false, false, false]
        );
    }

    #[test]
    fn no_source_but_the_host_is_shown_as_text() {
        let digest = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let (named, cookies) = (&*format!("sha256:{digest}"), "ids=1; ID=2;id=\"abc\"; x=id=3");
        let headers = ["authorization", "proxy-authorization", "x-api-key", "host"].map(|name| (name, "abc"));
        for (source, text, shown) in [
            ("header:Authorization", digest, digest),
            ("header:Proxy-Authorization", digest, digest),
            ("cookie:id", digest, digest),
            ("header:X-Api-Key", "abc", named),
            ("query:token", "abc", named),
            ("host", "abc", "abc"),
        ] {
            let key = find_in(source, "/?token=abc", &[&headers[..], &[("cookie", cookies)]].concat())
                .unwrap()
                .unwrap();
            let sampled = key.sampling(RequestKind::Read).digest.map(|digest| digest(key.text.as_bytes()));
            assert_eq!((&*key.text, sampled.as_deref().unwrap_or(&key.text)), (text, shown), "{source}");
        }
    }

    #[test]
    fn a_wrong_source_is_refused() {
        for text in
            ["", "room", "header:", "header:a b", "header:Via", "header:metasrv-epoch", "query:", "cookie:a;"]
        {
            assert!(KeySource::parse(text).is_err(), "{text}");
        }
    }
}
