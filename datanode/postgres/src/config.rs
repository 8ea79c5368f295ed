//! Options, and the connection string.

use std::time::Duration;

use datanode::shard::{Error, Result};
use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::Host;

use crate::error::describe;
use crate::tls::TlsSettings;

/// Connections that transactions cannot take: one for raises and storage checks, and one for epochs, probes and evictions.
pub(crate) const RESERVED_CONNECTIONS: usize = 2;

/// Time limit for connecting and logging in, unless the string has `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection is closed if the server's host acknowledges nothing for this long.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(30);
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// Options for [`Postgres::connect_with`](crate::Postgres::connect_with). Start from `Options::default()`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Largest number of connections, at least 3. Two are reserved for fencing. Default: 16.
    pub max_connections: usize,
    /// Whether each connection keeps its prepared statements. Set it to `false` behind a pooler in transaction mode. Default: `true`.
    ///
    /// If it stays `true` behind such a pooler, the store notices and stops caching. Until then, a few requests fail with
    /// `Error::Retry`.
    pub cache_statements: bool,
    /// Accepts `fsync = off` and `full_page_writes = off`, for a server whose storage is durable without them. Default: `false`.
    pub trust_storage: bool,
    /// Accepts unlogged tables in the search path. The service must not keep its state in them. Default: `false`.
    pub allow_unlogged_tables: bool,
    /// Largest number of changes in a region's log. The log must hold the writes that arrive while a follower loads. Default: 100,000.
    pub max_log_entries: u64,
    /// Largest total size of the encoded changes in a region's log. Default: 32 MiB.
    pub max_log_bytes: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            max_connections: 16,
            cache_statements: true,
            trust_storage: false,
            allow_unlogged_tables: false,
            max_log_entries: 100_000,
            max_log_bytes: 32 << 20,
        }
    }
}

/// Parses a URL or a string of `key=value` pairs. Errors never quote the string, which may hold a password.
pub(crate) fn parse(text: &str) -> Result<(Config, TlsSettings)> {
    let invalid = |why: String| {
        Error::Failed(format!(
            "{why}; a connection string looks like postgres://USER:PASSWORD@HOST:5432/DATABASE"
        ))
    };
    // tokio-postgres rejects libpq's parameters for certificates, so they are taken out first.
    let (text, mut tls) = (text.trim(), TlsSettings::default());
    let rest = if text.starts_with("postgres://") || text.starts_with("postgresql://") {
        // A password may contain a question mark.
        let host_start = text.find('@').filter(|at| !text[..*at].contains('=')).unwrap_or(0);
        let (base, query) =
            text.split_at(text[host_start..].find('?').map_or(text.len(), |at| host_start + at));
        let mut pairs: Vec<&str> = query.trim_start_matches('?').split('&').collect();
        pairs.retain(|pair| match pair.split_once('=') {
            Some((key, value)) => !tls.take(key, &percent_decode_str(value).decode_utf8_lossy()),
            None => !pair.is_empty(),
        });
        format!("{base}?{}", pairs.join("&"))
    } else {
        let pairs = split_pairs(text).ok_or_else(|| invalid("invalid connection string".to_owned()))?;
        let others = pairs.into_iter().filter(|(key, value)| !tls.take(key, value));
        others
            .map(|(key, value)| format!("{key}='{}' ", value.replace('\\', "\\\\").replace('\'', "\\'")))
            .collect()
    };
    let mut config: Config = rest.parse().map_err(|error| invalid(describe(&error)))?;
    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        return Err(invalid("the connection string names no host".to_owned()));
    }
    config.ssl_mode(tls.ssl_mode()?);
    config.connect_timeout(config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT));
    config.tcp_user_timeout(config.get_tcp_user_timeout().copied().unwrap_or(DEAD_PEER_TIMEOUT));
    config.keepalives_idle(config.get_keepalives_idle().min(KEEPALIVE_IDLE));
    Ok((config, tls))
}

/// Splits `key=value key='quoted value'`, with libpq's backslash escapes.
fn split_pairs(mut text: &str) -> Option<Vec<(&str, String)>> {
    let mut pairs = Vec::new();
    while !text.is_empty() {
        let (key, rest) = text.split_once('=')?;
        if !key.trim().bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_') {
            return None;
        }
        let rest = rest.trim_start();
        let (is_quoted, mut value) = (rest.starts_with('\''), String::new());
        let mut chars = rest[usize::from(is_quoted)..].chars();
        loop {
            match chars.next() {
                Some('\\') => value.push(chars.next()?),
                Some('\'') if is_quoted => break,
                Some(next) if is_quoted || !next.is_whitespace() => value.push(next),
                None if is_quoted => return None,
                _ => break,
            }
        }
        pairs.push((key.trim(), value));
        text = chars.as_str().trim_start();
    }
    Some(pairs)
}

/// Names the servers of a configuration, for error messages.
pub(crate) fn servers(config: &Config) -> String {
    let hosts = config.get_hosts().iter().map(|host| match host {
        Host::Tcp(name) => name.clone(),
        Host::Unix(path) => path.display().to_string(),
    });
    let hosts = hosts.chain(config.get_hostaddrs().iter().map(ToString::to_string));
    let ports = config.get_ports();
    let port = |index: usize| ports.get(index).or(ports.first()).copied().unwrap_or(5432);
    hosts.enumerate().map(|(index, host)| format!("{host}:{}", port(index))).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use tokio_postgres::config::SslMode;

    use super::*;

    #[test]
    fn both_forms_accept_the_tls_parameters_of_libpq() {
        for text in [
            "postgres://app:p?%20w'd@db:5433/bank?sslmode=verify-full&application_name=a&sslrootcert=%2Fmy%20ca.pem",
            r" host=db port = 5433 user=app password='p? w\'d' sslmode=verify-full dbname=bank sslrootcert='/my ca.pem' ",
        ] {
            let (config, tls) = parse(text).unwrap();
            assert_eq!(servers(&config), "db:5433");
            assert_eq!((config.get_password(), config.get_dbname()), (Some(&b"p? w'd"[..]), Some("bank")));
            assert_eq!(
                (config.get_ssl_mode(), tls.root_cert.as_deref()),
                (SslMode::Require, Some("/my ca.pem"))
            );
        }
        assert_eq!(parse("postgresql://db").unwrap().0.get_ssl_mode(), SslMode::Prefer);
    }

    #[test]
    fn errors_name_the_cause_and_never_the_password() {
        for (text, cause) in [
            ("", "names no host"),
            ("mysql://app:secret@db/bank?a=b", "invalid connection string"),
            ("host=db password='secret", "invalid connection string"),
            ("postgres://app:secret@db:port/bank", "port"),
            ("postgres://app:secret@db?sslmode=yes", "sslmode"),
            ("postgres://app:secret@db?colour=red", "colour"),
        ] {
            let error = parse(text).err().unwrap().to_string();
            assert!(error.contains(cause) && !error.contains("secret"), "{text}: {error}");
        }
    }
}
