//! Parses listen addresses and peer addresses. Errors suggest a corrected address where possible.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::source::without_secrets;
use crate::text::clean;
use crate::value::list;

/// Parses an `IP:PORT` address to listen on. `usual` is the port to suggest in error messages.
///
/// # Errors
/// The text is not an IP address with a port, or the port is 0.
pub fn to_listen_on(text: &str, usual: u16) -> Result<SocketAddr, String> {
    let text = clean(text);
    match text.parse::<SocketAddr>() {
        Ok(addr) if addr.port() != 0 => Ok(addr),
        Ok(_) => Err("must have a port other than 0, so that clients can connect to it".to_owned()),
        Err(_) => {
            let rule = format!("must be IP:PORT, such as 127.0.0.1:{usual}, 0.0.0.0:{usual} or [::]:{usual}");
            let meant = suggest_address(text, usual).map(|meant| match meant.rsplit_once(':') {
                Some(("localhost", port)) => format!("127.0.0.1:{port}"),
                Some(("" | "*", port)) => format!("0.0.0.0:{port}"),
                _ => meant,
            });
            // Suggest only an IP address, because a host name is not a valid listen address.
            Err(with_hint(rule, meant.filter(|meant| meant.parse::<SocketAddr>().is_ok())))
        }
    }
}

/// Validates a `HOST:PORT` address to connect to. The host is a name, an IPv4 address, or an IPv6 address in
/// brackets. `usual` is the port to suggest in error messages.
///
/// # Errors
/// The text is not `HOST:PORT`, or the host is a wildcard address such as `0.0.0.0`.
pub fn to_connect_to(text: &str, usual: u16) -> Result<String, String> {
    let text = clean(text);
    let Some((host, _)) = host_and_port(text) else {
        let rule = format!("must be HOST:PORT, such as host.example:{usual} or 10.0.0.1:{usual}");
        let is_of_others = |host: &str| ip_of(host).is_none_or(|ip| !ip.is_unspecified());
        let meant = suggest_address(text, usual)
            .filter(|meant| host_and_port(meant).is_some_and(|(host, _)| is_of_others(host)));
        return Err(with_hint(rule, meant));
    };
    match ip_of(host) {
        Some(ip) if ip.is_unspecified() => {
            Err("must be an address that clients can connect to, not a wildcard address".to_owned())
        }
        _ => Ok(text.to_owned()),
    }
}

/// Validates the address that a process advertises to its peers. Accepts the forms of [`to_connect_to`], and
/// `NAME@IP:PORT`, for which peers dial the IP address and expect `NAME` in the certificate.
///
/// # Errors
/// The text has none of these forms.
pub fn to_advertise(text: &str, usual: u16) -> Result<String, String> {
    let text = plain_ipv4(clean(text));
    match text.split_once('@') {
        Some((name, at)) if is_name(name) && ip_of(name).is_none() && at.parse::<SocketAddr>().is_ok() => {
            Ok(format!("{name}@{}", to_connect_to(at, usual)?))
        }
        _ => to_connect_to(&text, usual),
    }
}

/// Returns the host for which the certificate of a process must be valid, given its advertised address.
pub fn certified_host(advertised: &str) -> Option<&str> {
    advertised.split_once('@').map(|(name, _)| name).or_else(|| Some(host_and_port(advertised)?.0))
}

/// Removes the brackets around an IPv4 address. A Kubernetes manifest has to write `[$(POD_IP)]:3002` without
/// knowing the address family.
fn plain_ipv4(text: &str) -> String {
    match text.split(['[', ']']).nth(1).and_then(|within| within.parse::<Ipv4Addr>().ok()) {
        Some(ip) => text.replacen(&format!("[{ip}]"), &ip.to_string(), 1),
        None => text.to_owned(),
    }
}

/// Returns whether `host` is a bare host name, without a scheme or port.
pub fn is_name(host: &str) -> bool {
    !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
}

/// Splits a list of addresses, and validates each with `parse`, which may accept forms other than
/// `HOST:PORT`.
///
/// # Errors
/// The list is empty, or has invalid addresses. The message covers every invalid address.
pub fn each_to_connect_to(
    text: &str,
    usual: u16,
    parse: impl Fn(&str) -> Result<String, String>,
) -> Result<Vec<String>, String> {
    let parsed = |address: &&str| {
        parse(&plain_ipv4(address)).map_err(|why| {
            let meant = suggest_address(address, usual).filter(|meant| parse(meant).is_ok());
            with_hint(format!("{:?} {why}", without_secrets(address)), meant)
        })
    };
    let (addresses, wrong): (Vec<_>, Vec<_>) = list(text).iter().map(parsed).partition(Result::is_ok);
    if !wrong.is_empty() {
        return Err(wrong.into_iter().filter_map(Result::err).collect::<Vec<_>>().join("; "));
    }
    if addresses.is_empty() {
        return Err(format!("must be HOST:PORT,…, such as 10.0.0.1:{usual},10.0.0.2:{usual}"));
    }
    addresses.into_iter().collect()
}

/// Splits `HOST:PORT`, where the host is a name, an IPv4 address, or an IPv6 address in brackets. Returns
/// `None` if either part is missing or invalid.
pub fn host_and_port(text: &str) -> Option<(&str, u16)> {
    let (host, port) = text.rsplit_once(':')?;
    let port = port.parse::<u16>().ok().filter(|port| *port != 0)?;
    let sound = match host.strip_prefix('[') {
        Some(bracketed) => bracketed.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => is_name(host),
    };
    sound.then_some((host, port))
}

/// Returns whether `host` is a loopback address or a `localhost` name.
pub fn is_loopback(host: &str) -> bool {
    let name = host.trim_end_matches('.').to_lowercase();
    match ip_of(host) {
        Some(ip) => ip.to_canonical().is_loopback(),
        None => name == "localhost" || name.ends_with(".localhost"),
    }
}

fn ip_of(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Guesses the intended address for an invalid one: strips any scheme and path, puts an IPv6 address in
/// brackets, and adds the port `usual` if it is missing.
pub fn suggest_address(text: &str, usual: u16) -> Option<String> {
    let bare = text.split_once("://").map_or(text, |(_, rest)| rest);
    // Drop any credentials before an `@`, so that the suggestion does not leak them.
    let bare = bare.rsplit_once('@').map_or(bare, |(_, rest)| rest);
    let bare = bare.split('/').next().unwrap_or_default();
    if bare.is_empty() {
        return None;
    }
    if bare.chars().all(|c| c.is_ascii_digit()) {
        return bare.parse::<u16>().ok().map(|port| format!("0.0.0.0:{port}"));
    }
    if bare.starts_with('[') || bare.matches(':').count() < 2 {
        let has_port =
            bare.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok_and(|port| port != 0));
        let host = bare.trim_end_matches(':');
        return Some(if has_port { bare.to_owned() } else { format!("{host}:{usual}") });
    }
    let split = bare
        .rsplit_once(':')
        .and_then(|(ip, port)| Some((ip.parse::<Ipv6Addr>().ok()?, port.parse::<u16>().ok()?)));
    match split {
        Some((ip, port)) if port != 0 => Some(format!("[{ip}]:{port}")),
        _ => bare.parse::<Ipv6Addr>().ok().map(|ip| format!("[{ip}]:{usual}")),
    }
}

fn with_hint(rule: String, meant: Option<String>) -> String {
    match meant {
        Some(meant) => format!("{rule}; write {meant}"),
        None => rule,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_advertises_its_address_with_or_without_a_name() {
        for (written, meant, certified) in [
            ("[10.0.0.1]:1", "10.0.0.1:1", "10.0.0.1"),
            ("[fd00::1]:1", "[fd00::1]:1", "[fd00::1]"),
            ("m-0.peers@[10.0.0.1]:1", "m-0.peers@10.0.0.1:1", "m-0.peers"),
            ("m@[fd00::1]:1", "m@[fd00::1]:1", "m"),
        ] {
            assert_eq!(to_advertise(written, 1).as_deref(), Ok(meant));
            assert_eq!(certified_host(meant), Some(certified));
        }
        for wrong in [
            "[]:1",
            "m@host:1",
            "@10.0.0.1:1",
            "u:p@10.0.0.1:1",
            "m@0.0.0.0:1",
            "m@10.0.0.1:0",
            "10.0.0.2@10.0.0.1:1",
        ] {
            to_advertise(wrong, 1).expect_err(wrong);
        }
    }

    #[test]
    fn an_address_that_others_use_comes_back_with_what_was_meant() {
        for sound in ["metasrv-0.example:3002", "10.0.0.1:3002", "[fd00::1]:3002"] {
            assert_eq!(to_connect_to(&format!(" {sound}\r"), 3002).as_deref(), Ok(sound));
        }
        for (wrong, hint) in [
            ("fd00::1:3002", "write [fd00::1]:3002"),
            ("fd00::1", "write [fd00::1]:3002"),
            ("::1", "write [::1]:3002"),
            ("[fd00::1]", "write [fd00::1]:3002"),
            ("http://m1:3012/", "write m1:3012"),
            ("m1", "write m1:3002"),
            ("m1:", "write m1:3002"),
            ("m1:0", "must be HOST:PORT"),
            ("a b:1", "must be HOST:PORT"),
            ("0.0.0.0:3002", "not a wildcard address"),
            ("[::]:3002", "not a wildcard address"),
            ("", "must be HOST:PORT"),
        ] {
            let why = to_connect_to(wrong, 3002).unwrap_err();
            assert!(why.contains(hint), "{wrong}: {why}");
        }
    }

    #[test]
    fn an_address_to_listen_on_is_of_numbers() {
        for sound in ["127.0.0.1:3002", "0.0.0.0:1", "[::]:3002"] {
            assert_eq!(
                to_listen_on(&format!("\"{sound}\""), 3002).map(|addr| addr.to_string()).as_deref(),
                Ok(sound)
            );
        }
        for (wrong, hint) in [
            ("localhost:3012", "write 127.0.0.1:3012"),
            ("localhost", "write 127.0.0.1:3002"),
            (":3012", "write 0.0.0.0:3012"),
            ("*:3012", "write 0.0.0.0:3012"),
            ("3012", "write 0.0.0.0:3012"),
            ("fd00::1:3002", "write [fd00::1]:3002"),
            (":::3002", "write [::]:3002"),
            ("127.0.0.1", "write 127.0.0.1:3002"),
            ("127.0.0.1:0", "other than 0"),
            ("m1:3002", "must be IP:PORT"),
        ] {
            let why = to_listen_on(wrong, 3002).unwrap_err();
            assert!(why.contains(hint), "{wrong}: {why}");
        }
        assert!(!to_listen_on("m1:3002", 3002).unwrap_err().contains("write"));
    }

    #[test]
    fn loopback_has_many_names() {
        for host in
            ["127.0.0.1", "127.8.0.1", "localhost", "LOCALHOST.", "[::1]", "::1", "[::ffff:127.0.0.1]"]
        {
            assert!(is_loopback(host), "{host}");
        }
        for host in ["10.0.0.1", "m1", "[fd00::1]", "localhost.example"] {
            assert!(!is_loopback(host), "{host}");
        }
    }
}
