//! Parses the names and IP addresses of hosts, as people type them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use metasrv_settings::{address, clean, value, without_secrets};
use serde::{Deserialize, Serialize};

/// A host name in lower case, or an IP address in its canonical form and without brackets.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostName(String);

impl HostName {
    /// Parses a list that is separated by commas, semicolons or spaces. Fails if it is empty, or repeats a host.
    pub fn parse_list(words: &[String]) -> Result<Vec<HostName>, String> {
        let text = words.join(",");
        let hosts = value::list(&text).into_iter().map(|it| HostName::try_from(it.to_owned()));
        let hosts = hosts.collect::<Result<Vec<_>, _>>()?;
        if hosts.is_empty() {
            return Err("the list of hosts is empty. Write it like this: db1,db2,db3".to_owned());
        }
        require_distinct(&hosts)?;
        Ok(hosts)
    }

    /// Returns the name or address as a certificate contains it.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `HOST:PORT`.
    pub fn at(&self, port: u16) -> String {
        if self.0.contains(':') { format!("[{}]:{port}", self.0) } else { format!("{}:{port}", self.0) }
    }

    /// Returns the name of the host's bundle, replica and etcd member. It has no colon, which `scp` would misread.
    pub fn label(&self) -> String {
        if self.0.contains(':') { format!("ip6-{}", self.0.replace(':', "-")) } else { self.0.clone() }
    }
}

/// Fails if a host occurs twice.
pub fn require_distinct<'a>(hosts: impl IntoIterator<Item = &'a HostName>) -> Result<(), String> {
    let mut seen = BTreeSet::new();
    match hosts.into_iter().find(|host| !seen.insert(host.label())) {
        Some(host) => Err(format!("the host {host} is a duplicate. Name each machine once")),
        None => Ok(()),
    }
}

impl TryFrom<String> for HostName {
    type Error = String;

    fn try_from(typed: String) -> Result<HostName, String> {
        let text = clean(&typed).to_ascii_lowercase();
        let invalid = |rule: &str| Err(format!("{:?} {rule}", without_secrets(&typed)));
        let bare = text.strip_prefix('[').and_then(|it| it.strip_suffix(']')).unwrap_or(&text);
        if let Ok(ip) = bare.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            if ip.is_unspecified() || ip.is_multicast() {
                return invalid("is not the address of one machine");
            }
            return Ok(HostName(ip.to_string()));
        }
        if let Some((host, _)) = address::host_and_port(&text) {
            return invalid(&format!("has a port, but the ports are fixed. Write {host}"));
        }
        let name = text.strip_suffix('.').unwrap_or(&text);
        let is_label =
            |it: &str| (1..=63).contains(&it.len()) && !it.starts_with(['-', '_']) && !it.ends_with('-');
        let is_number =
            name.rsplit('.').next().is_some_and(|last| last.bytes().all(|it| it.is_ascii_digit()));
        if !address::is_name(name) || name.len() > 253 || !name.split('.').all(is_label) || is_number {
            return invalid(
                "is neither a host name nor an IP address. Write it like db1, 10.0.0.1 or fd00::1",
            );
        }
        Ok(HostName(name.to_owned()))
    }
}

impl From<HostName> for String {
    fn from(host: HostName) -> String {
        host.0
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<String, String> {
        let hosts = HostName::parse_list(&[text.to_owned()])?;
        Ok(hosts.iter().map(|host| host.at(1)).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn typed_lists_are_normalized() {
        for (typed, meant) in [
            (" DB1, db2 ;Db3.Example.COM. ,", "db1:1 db2:1 db3.example.com:1"),
            ("db1\r\ndb_2\u{a0}3com", "db1:1 db_2:1 3com:1"),
            ("[\"a\", \"b\"]", "a:1 b:1"),
            ("[FD00:0::1],fd00::2,[fd00::3]", "[fd00::1]:1 [fd00::2]:1 [fd00::3]:1"),
            ("10.0.0.1 ::ffff:10.0.0.2", "10.0.0.1:1 10.0.0.2:1"),
        ] {
            assert_eq!(parse(typed).as_deref(), Ok(meant));
        }
    }

    #[test]
    fn an_error_names_the_mistake() {
        for (typed, message) in [
            ("db1,DB1.", "db1 is a duplicate"),
            ("fd00::1,[fd00:0::1]", "duplicate"),
            (" , ", "is empty"),
            ("db1:3002", "Write db1"),
            ("[fd00::1]:22", "Write [fd00::1]"),
            ("0.0.0.0", "not the address of one machine"),
        ] {
            assert!(parse(typed).unwrap_err().contains(message), "{typed}");
        }
        for typed in [
            "10.0.0.256",
            "010.0.0.1",
            "root@db1",
            "https://db1",
            "../db1",
            "db..a",
            "-db",
            "dö",
            "fe80::1%eth0",
        ] {
            assert!(parse(typed).unwrap_err().contains("neither a host name"), "{typed}");
        }
    }
}
