//! Protects the API against requests that another site makes through an operator's browser.
//!
//! A browser presents its client certificate regardless of which site triggered the request. So `Origin` must
//! match `Host`, and a change requires headers that another site cannot send without CORS. DNS rebinding
//! passes both checks, and is stopped by validating the name in `Host`.
//!
//! A reverse proxy may replace `Host`, so that `Origin` differs from it even for the console's own page. That
//! page therefore repeats its origin in [`PAGE_ORIGIN`], which another site cannot send without CORS either.
//! The name in `Origin` is then validated as well, because a rebinding page can send the header too.

use std::net::IpAddr;

use axum::http::HeaderMap;
use axum::http::uri::Authority;

use super::access::{Access, header};
use super::error::Error;

/// The header in which the console's page sends its own origin.
const PAGE_ORIGIN: &str = "metasrv-origin";

/// Rejects a request whose `Host` is not a name of this console, or whose `Origin` is another site.
pub fn check_site(headers: &HeaderMap, hosts: &[String], access: &Access) -> Result<(), Error> {
    let (host, origin, page) =
        (header(headers, "host"), header(headers, "origin"), header(headers, PAGE_ORIGIN));
    let uses_key = matches!(access, Access::Key { .. });
    if !is_accepted(host, hosts) {
        return Err(unknown_host(host, page, uses_key));
    }
    if !headers.contains_key("origin") || is_origin_of(origin, host) {
        return Ok(());
    }
    let Some(proxy) = authority_of(origin).filter(|_| origin == page) else {
        return Err(Error::forbidden(format!(
            "the console at {host} refuses requests from {origin}, which is another site. If {origin} is a \
             reverse proxy for this console, make it forward the Host header. In nginx, add this line"
        ))
        .with_command("proxy_set_header Host $http_host;"));
    };
    // A rebinding page has another origin than the real page, and so cannot read its stored key.
    if uses_key || is_accepted(proxy, hosts) {
        return Ok(());
    }
    let name = host_name(proxy);
    Err(Error::forbidden(format!(
        "the console refuses changes through the proxy at {origin}, because {name} is not one of its host \
         names. Add {name} to the replica's setting `console-hosts`"
    ))
    .without_command())
}

/// Builds the refusal of an unknown `Host`. `page` is the origin of the page that sent the request, if any.
fn unknown_host(host: &str, page: &str, uses_key: bool) -> Error {
    let name = host_name(host);
    // Only a replica has the setting.
    let setting = match uses_key {
        true => String::new(),
        false => format!("add {name} to the replica's setting `console-hosts`, or "),
    };
    if authority_of(page).is_some() && !is_origin_of(page, host) {
        return Error::forbidden(format!(
            "the proxy at {page} sends the host name {name:?}, which this console does not accept. To fix this, \
             {setting}add this line next to `proxy_pass` in nginx"
        ))
        .with_command("proxy_set_header Host localhost;");
    }
    Error::forbidden(format!(
        "this console does not accept the host name {name:?}. To fix this, {setting}open the console by its IP \
         address. Behind a proxy such as nginx, you can also set `proxy_set_header Host localhost;`"
    ))
    .without_command()
}

/// Returns whether `HOST[:PORT]` names an IP address, `localhost` or one of `hosts`.
fn is_accepted(authority: &str, hosts: &[String]) -> bool {
    let name = host_name(authority);
    name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || hosts
            .iter()
            .map(String::as_str)
            .chain(["localhost"])
            .any(|known| known.eq_ignore_ascii_case(&name))
}

/// Removes the port from `HOST[:PORT]`. Returns any other text unchanged.
fn host_name(authority: &str) -> String {
    let parsed = authority.parse::<Authority>().ok().filter(|_| !authority.contains('@'));
    parsed.as_ref().map_or(authority, Authority::host).to_owned()
}

fn authority_of(origin: &str) -> Option<&str> {
    origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"))
}

fn is_origin_of(origin: &str, host: &str) -> bool {
    authority_of(origin).is_some_and(|authority| authority.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(access: &Access, [host, origin, page]: [&str; 3]) -> Result<(), String> {
        let mut headers = HeaderMap::new();
        for (name, value) in [("host", host), ("origin", origin), (PAGE_ORIGIN, page)] {
            if !value.is_empty() {
                headers.insert(name, value.parse().unwrap());
            }
        }
        check_site(&headers, &["meta.example".to_owned()], access).map_err(|error| error.message)
    }

    #[test]
    fn the_own_page_passes_through_a_proxy_that_replaces_the_host() {
        for request in [
            ["10.0.0.1:3003", "", "http://any.example"],
            ["10.0.0.1:3003", "https://meta.example", "https://meta.example"],
            ["10.0.0.1:3003", "http://10.0.0.9:8080", "http://10.0.0.9:8080"],
            ["meta.example", "https://meta.example:8443", "https://meta.example:8443"],
        ] {
            assert_eq!(check(&Access::ReadOnly, request), Ok(()), "{request:?}");
        }
    }

    #[test]
    fn other_sites_and_unknown_names_are_refused_with_a_cure() {
        let other = "http://other.example";
        for (request, cure) in [
            (["10.0.0.1:3003", other, ""], "forward the Host header"),
            (["10.0.0.1:3003", "http://10.0.0.1:1", ""], "another site"),
            (["10.0.0.1:3003", other, "http://meta.example"], "another site"),
            (["10.0.0.1:3003", "null", "null"], "another site"),
            (["10.0.0.1:3003", other, other], "Add other.example to the replica's setting `console-hosts`"),
            (["other.example", other, other], "add other.example to the replica's setting `console-hosts`"),
            (["backend", "", other], "the proxy at http://other.example sends the host name \"backend\""),
            (["x@localhost", "", ""], "does not accept"),
        ] {
            let refusal = check(&Access::ReadOnly, request).unwrap_err();
            assert!(refusal.contains(cure), "{request:?}: {refusal}");
        }
    }

    #[test]
    fn a_console_with_a_key_accepts_its_page_under_any_proxy_name() {
        let access = Access::Key { key: "k".to_owned(), actor: "ops1".to_owned() };
        let proxy = "http://proxy.example";
        assert_eq!(check(&access, ["127.0.0.1:1", proxy, proxy]), Ok(()));
        assert!(check(&access, ["127.0.0.1:1", proxy, ""]).is_err());
        assert!(!check(&access, ["proxy.example", proxy, proxy]).unwrap_err().contains("console-hosts"));
    }
}
