//! Splits a connection string into parameters, with libpq's syntax, and adds those of the `PG*` variables.

use std::collections::BTreeMap;

use datanode::shard::{Error, Result};
use percent_encoding::percent_decode_str;

const MALFORMED: &str = "invalid connection string";

/// The variables of libpq that select or secure a connection, with their parameters. Those that this crate does not implement are
/// listed too, so that they are refused and not ignored.
const VARIABLES: [(&str, &str); 26] = [
    ("PGAPPNAME", "application_name"),
    ("PGCHANNELBINDING", "channel_binding"),
    ("PGCONNECT_TIMEOUT", "connect_timeout"),
    ("PGDATABASE", "dbname"),
    ("PGGSSENCMODE", "gssencmode"),
    ("PGHOST", "host"),
    ("PGHOSTADDR", "hostaddr"),
    ("PGOPTIONS", "options"),
    ("PGPASSFILE", "passfile"),
    ("PGPASSWORD", "password"),
    ("PGPORT", "port"),
    ("PGREQUIREAUTH", "require_auth"),
    ("PGREQUIREPEER", "requirepeer"),
    ("PGREQUIRESSL", "requiressl"),
    ("PGSERVICE", "service"),
    ("PGSSLCERT", "sslcert"),
    ("PGSSLCERTMODE", "sslcertmode"),
    ("PGSSLCRL", "sslcrl"),
    ("PGSSLCRLDIR", "sslcrldir"),
    ("PGSSLKEY", "sslkey"),
    ("PGSSLMAXPROTOCOLVERSION", "ssl_max_protocol_version"),
    ("PGSSLMINPROTOCOLVERSION", "ssl_min_protocol_version"),
    ("PGSSLMODE", "sslmode"),
    ("PGSSLNEGOTIATION", "sslnegotiation"),
    ("PGSSLROOTCERT", "sslrootcert"),
    ("PGUSER", "user"),
];

/// The parameters that no setting has taken yet.
#[derive(Default)]
pub(crate) struct Parameters(BTreeMap<String, Parameter>);

struct Parameter {
    value: String,
    /// The variable that supplied the value.
    variable: Option<&'static str>,
}

impl Parameters {
    pub fn parse(text: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Parameters, &'static str> {
        let text = text.trim();
        let url = text.strip_prefix("postgres://").or_else(|| text.strip_prefix("postgresql://"));
        let pairs = url.map_or_else(|| split_pairs(text), split_url).ok_or(MALFORMED)?;
        let mut parameters = Parameters::default();
        for (name, key) in VARIABLES {
            parameters.0.extend(
                variable(name).map(|value| (key.to_owned(), Parameter { value, variable: Some(name) })),
            );
        }
        for (key, value) in pairs {
            // JDBC's spelling, which libpq accepts.
            let (key, value) = if key == "ssl" && value == "true" {
                ("sslmode".to_owned(), "require".to_owned())
            } else {
                (key, value)
            };
            parameters.0.insert(key, Parameter { value, variable: None });
        }
        parameters.0.retain(|_, parameter| !parameter.value.is_empty());
        Ok(parameters)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key).map(|parameter| parameter.value)
    }

    /// Takes a parameter that must have one of the `allowed` values.
    pub fn take_one_of(&mut self, key: &str, allowed: &[&'static str]) -> Result<Option<&'static str>> {
        let Some(parameter) = self.0.remove(key) else { return Ok(None) };
        let found = allowed.iter().copied().find(|value| value.eq_ignore_ascii_case(&parameter.value));
        let wrong =
            || Error::Failed(format!("{} must be one of: {}", parameter.name(key), allowed.join(", ")));
        found.map(Some).ok_or_else(wrong)
    }

    /// Makes the value of `from` the default of `to`.
    pub fn rename(&mut self, from: &str, to: &str) {
        if let Some(parameter) = self.0.remove(from) {
            self.0.entry(to.to_owned()).or_insert(parameter);
        }
    }

    /// Fails if a parameter is left.
    pub fn refuse_rest(&self) -> Result<()> {
        let Some((key, parameter)) = self.0.first_key_value() else { return Ok(()) };
        Err(Error::Failed(format!(
            "{} is not supported for connections to PostgreSQL; remove it",
            parameter.name(key)
        )))
    }
}

impl Parameter {
    fn name(&self, key: &str) -> String {
        self.variable
            .map_or_else(|| format!("the option `{key}`"), |variable| format!("the variable {variable}"))
    }
}

/// Splits `USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE?KEY=VALUE&KEY=VALUE`. Every part is optional.
fn split_url(url: &str) -> Option<Vec<(String, String)>> {
    // libpq ends the search for credentials at a slash. Generated passwords often contain one, so it is allowed there.
    let is_credentials = |before: &str| match before.split_once('/') {
        Some((first, _)) => first.contains(':') && !before.contains('?'),
        None => true,
    };
    let (credentials, rest) =
        url.split_once('@').filter(|(before, _)| is_credentials(before)).unwrap_or(("", url));
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
    let servers = servers.split(',').map(|server| match server.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once(']').map(|(host, port)| (host, port.trim_start_matches(':'))),
        None => Some(server.split_once(':').unwrap_or((server, ""))),
    });
    let (hosts, ports): (Vec<&str>, Vec<&str>) = servers.collect::<Option<_>>()?;
    let (hosts, ports) =
        (hosts.join(","), if ports.concat().is_empty() { String::new() } else { ports.join(",") });
    let parts =
        [("user", user), ("password", password), ("host", &hosts), ("port", &ports), ("dbname", database)];
    let parts = parts.into_iter().filter(|(_, value)| !value.is_empty()).map(Some);
    let query = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('='));
    let decode = |text: &str| percent_decode_str(text).decode_utf8().ok().map(String::from);
    parts.chain(query).map(|pair| Some((decode(pair?.0)?, decode(pair?.1)?))).collect()
}

/// Splits `key=value key='quoted value'`, with libpq's backslash escapes.
fn split_pairs(mut text: &str) -> Option<Vec<(String, String)>> {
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
        pairs.push((key.trim().to_owned(), value));
        text = chars.as_str().trim_start();
    }
    Some(pairs)
}
