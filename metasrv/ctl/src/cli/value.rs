//! Parsers for values on the command line and in the environment.
//!
//! Invalid values are rejected before any request is sent, and each error explains the expected syntax.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::builder::{OsStringValueParser, TypedValueParser};
use jiff::ZonedDateTime;
use metasrv_client::parse_address;
use metasrv_settings::path::expand_home;
pub use metasrv_settings::value::node_id as parse_node_id;
use metasrv_settings::{Environment, Program, address, clean, log_filter, setting, value};
use metasrv_tls::{CertificateUsage, FaultKind, TlsFiles};

use super::global::{GlobalArgs, TlsFlags};
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;

/// The environment variables that `metactl` reads.
const PROGRAM: Program = Program {
    prefix: "METACTL",
    settings: &[
        setting("metasrv", "ADDR,…", None, ""),
        setting("installation", "ID", None, ""),
        setting("tls-ca", "FILE", None, ""),
        setting("tls-certificate", "FILE", None, ""),
        setting("tls-key", "FILE", None, ""),
    ],
    others: &[],
};

/// The default gRPC port of metasrv.
const DEFAULT_PORT: u16 = 3002;

/// Normalizes the global flags, and warns on stderr about likely mistakes.
pub fn normalize_globals(global: &mut GlobalArgs) -> Result<(), Failure> {
    let environment = Environment::read(&PROGRAM, std::env::vars_os());
    for warning in environment.misspelt.iter().chain(&environment.ignored) {
        print_stderr(&format!("warning: {warning}"));
    }
    let written = global.metasrv.join(",");
    let written = if clean(&written).is_empty() { format!("127.0.0.1:{DEFAULT_PORT}") } else { written };
    let replicas = address::each_to_connect_to(&written, DEFAULT_PORT, parse_address);
    global.metasrv = replicas
        .map_err(|why| Failure::new(Exit::Usage, format!("--metasrv (or METACTL_METASRV): {why}")))?;
    let TlsFlags { tls_ca, tls_certificate, tls_key } = &mut global.tls;
    for path in [&mut *tls_ca, &mut *tls_certificate, &mut *tls_key] {
        // An empty environment variable counts as unset.
        path.take_if(|path| path.as_os_str().is_empty());
    }
    let files = TlsFiles::from_paths(tls_ca.clone(), tls_certificate.clone(), tls_key.clone()).ok().flatten();
    let used = CertificateUsage { is_client: true, ..CertificateUsage::default() };
    let faults = files.and_then(|files| files.faults(&used, SystemTime::now()).ok()).unwrap_or_default();
    // Do not warn about an unknown CA: replicas may trust other CAs than the one that signed their
    // certificates.
    for fault in faults.iter().filter(|fault| fault.kind != FaultKind::Authority) {
        print_stderr(&format!("warning: --tls-certificate: {}", fault.why));
    }
    Ok(())
}

/// Returns a parser for file paths that strips surrounding whitespace and quotes, and expands `~`.
pub fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(|name: OsString| match name.to_str() {
        Some(text) => PathBuf::from(expand_home(clean(text))),
        None => PathBuf::from(name),
    })
}

/// Maximum `--timeout`. A day exceeds any practical wait, and adding it to the current time cannot overflow.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Upper bound for durations without a limit of their own. Adding it to the current time cannot overflow.
const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// Parses the time limit of a command: more than zero, and at most a day.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    match value::duration(text)? {
        Duration::ZERO => Err("must be more than zero".to_owned()),
        timeout if timeout > MAX_TIMEOUT => Err("must be at most a day".to_owned()),
        timeout => Ok(timeout),
    }
}

/// Parses how long failover waits for a restarting datanode: 1 s to 1 h.
pub fn parse_restart_duration(text: &str) -> Result<Duration, String> {
    parse_bounded_duration(text, SECOND, HOUR, "from 1s to 1h")
}

/// Parses how long failovers are paused, or the brake on mass failovers is overridden: 1 s to 24 h.
pub fn parse_failover_duration(text: &str) -> Result<Duration, String> {
    parse_bounded_duration(text, SECOND, DAY, "from 1s to 24h")
}

/// Parses how long a temporary log filter applies: 1 s to 24 h.
pub fn parse_log_level_duration(text: &str) -> Result<Duration, String> {
    parse_bounded_duration(text, SECOND, DAY, "from 1s to 24h")
}

/// Parses a log filter: one level, or levels by module.
pub fn parse_log_filter(text: &str) -> Result<String, String> {
    log_filter(text)
}

/// Parses a size in bytes, with an optional unit.
pub fn parse_size(text: &str) -> Result<u64, String> {
    value::bytes(text)
}

/// Parses a duration from zero to 100 years.
pub fn parse_age(text: &str) -> Result<Duration, String> {
    parse_bounded_duration(text, Duration::ZERO, CENTURY, "at most 100 years")
}

/// Parses an absolute or relative time into milliseconds since 1970. If the time has no offset and its zone
/// may surprise, prints on stderr how it was interpreted.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let time = metasrv_report::text::time::parse(text, &ZonedDateTime::now())?;
    if let Some(note) = &time.note {
        print_stderr(note);
    }
    Ok(time.at_ms)
}

/// Parses an installation id of 16 hexadecimal digits.
pub fn parse_installation(text: &str) -> Result<u64, String> {
    let digits =
        Some(text).filter(|text| text.len() == 16).and_then(|text| u64::from_str_radix(text, 16).ok());
    digits.ok_or_else(|| "must be 16 hexadecimal digits, as `metactl status` shows them".to_owned())
}

fn parse_bounded_duration(
    text: &str,
    least: Duration,
    most: Duration,
    rule: &str,
) -> Result<Duration, String> {
    let duration = value::duration(text)?;
    if (least..=most).contains(&duration) { Ok(duration) } else { Err(format!("must be {rule}")) }
}

#[cfg(test)]
mod tests {
    use super::super::tests::parsed;
    use super::*;

    /// Checks that replica addresses are accepted in several notations, and that an invalid one gets a
    /// suggestion.
    #[test]
    fn replicas_are_named_in_many_ways() {
        let settled = |written: &str| {
            let mut global = parsed(&format!("metactl --metasrv {written} status")).ok().unwrap().global;
            normalize_globals(&mut global).map(|()| global.metasrv).map_err(|failure| failure.to_string())
        };
        for written in ["a:1,b:2", "\"a:1,b:2\"", "http://a:1,b:2,"] {
            assert_eq!(settled(written).unwrap(), ["a:1", "b:2"], "{written}");
        }
        assert_eq!(settled("\"\"").unwrap(), ["127.0.0.1:3002"]);
        assert!(settled("fd00::1:3002").unwrap_err().contains("write [fd00::1]:3002"));
    }

    #[test]
    fn a_filter_is_the_one_that_is_meant() {
        assert_eq!(parse_log_filter("debug ").as_deref(), Ok("debug"));
        assert_eq!(parse_log_filter("warn, metasrv=debug").as_deref(), Ok("warn,metasrv=debug"));
        assert!(parse_log_filter("loud").is_err());
    }

    #[test]
    fn sizes_have_units() {
        for (text, size) in [
            ("0", Some(0)),
            ("1500", Some(1_500)),
            ("10GiB", Some(10 << 30)),
            ("2 mb", Some(2_000_000)),
            ("1TiB", Some(1 << 40)),
            ("10G", None),
            ("GiB", None),
            ("-1", None),
            ("1.5GiB", Some(3 << 29)),
            ("99999999999TiB", None),
        ] {
            assert_eq!(parse_size(text).ok(), size, "{text}");
        }
    }

    #[test]
    fn durations_have_limits_and_say_them() {
        assert_eq!(parse_timeout("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(parse_restart_duration("1h"), Ok(HOUR));
        assert_eq!(parse_failover_duration("24h"), Ok(DAY));
        assert_eq!(parse_age("0s"), Ok(Duration::ZERO));
        for (refused, part) in [
            (parse_timeout("0s"), "more than zero"),
            (parse_timeout("25h"), "a day"),
            (parse_restart_duration("61m"), "1s to 1h"),
            (parse_restart_duration("100ms"), "1s to 1h"),
            (parse_failover_duration("25h"), "1s to 24h"),
            (parse_age("200years"), "100 years"),
            (parse_age("yesterday"), "such as 5s"),
            (parse_timeout("5"), "write 5s"),
        ] {
            let why = refused.expect_err(part);
            assert!(why.contains(part), "{part} is not in: {why}");
        }
    }
}
