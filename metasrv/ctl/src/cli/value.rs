//! Parsers for values on the command line and in the environment.
//!
//! Invalid values are rejected before any request is sent, and each error explains the expected syntax.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Local, NaiveDateTime, NaiveTime, TimeZone};
use clap::builder::{OsStringValueParser, TypedValueParser};
use metasrv_client::parse_address;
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

/// Returns a parser for file paths that strips surrounding whitespace and quotes.
pub fn path_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(|name: OsString| match name.to_str() {
        Some(text) => PathBuf::from(clean(text)),
        None => PathBuf::from(name),
    })
}

/// Maximum `--timeout`. A day exceeds any practical wait, and adding it to the current time cannot overflow.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Upper bound for relative times. The event log is trimmed by count and not by age, so any plausible age is
/// accepted.
const CENTURY: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// Parses the time limit of a command: more than zero, and at most a day.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    match value::duration(text)? {
        Duration::ZERO => Err("must be more than zero".to_owned()),
        timeout if timeout > MAX_TIMEOUT => Err("must not be longer than a day".to_owned()),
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

/// Parses a duration from zero to 100 years, such as the age given to `--since`.
pub fn parse_age(text: &str) -> Result<Duration, String> {
    parse_bounded_duration(text, Duration::ZERO, CENTURY, "at most 100 years")
}

/// Parses a datanode id in any form that the tools print, such as `3`, `d3` or `datanode-3`.
pub fn parse_node_id(text: &str) -> Result<u64, String> {
    let text = clean(text).to_lowercase();
    let number = ["datanode", "node", "d"].iter().find_map(|name| text.strip_prefix(name));
    let number = number.map_or(text.as_str(), |number| number.trim_start_matches(['-', ' ']));
    let id = number.parse().ok().filter(|id| *id > 0);
    id.ok_or_else(|| "write 3, d3 or datanode-3, from 1 on; datanode-7/3 is 3 --cluster 7".to_owned())
}

/// Parses an absolute or relative time into milliseconds since 1970. For a time without an offset, prints on
/// stderr how it was interpreted.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let text = clean(text);
    if !text.contains(':') {
        let ago = parse_age(text.trim_end_matches(" ago"))
            .map_err(|why| format!("{why}; or a time, such as 14:03"))?;
        return Ok(metasrv_base::clock::wall_clock_before(ago));
    }
    if let Some(time) = parse_in_zone(text, &Local::now()) {
        let time = time.ok_or("the clocks here skipped this time; give it with an offset")?;
        print_stderr(&format!("{text} means {}", time.to_rfc3339()));
        return Ok(u64::try_from(time.timestamp_millis()).unwrap_or_default());
    }
    let at_ms = parse_instant(text).map_err(|why| format!("{why}, or 14:03"))?;
    if NaiveDateTime::parse_from_str(&text.replace('T', " "), "%F %T%.f").is_ok() {
        // Scripts have relied on this format meaning UTC since the first release.
        print_stderr(&format!(
            "{text} means {}: with date and seconds, a time without an offset is UTC",
            metasrv_report::text::Timestamp(at_ms).format_utc()
        ));
    }
    Ok(at_ms)
}

/// Parses `14:03` or `14:03:07` as its latest occurrence, or `2026-12-18 14:03`, in the time zone of `now`.
/// Returns `Some(None)` if that time does not exist in the zone.
fn parse_in_zone<Z: TimeZone>(text: &str, now: &DateTime<Z>) -> Option<Option<DateTime<Z>>> {
    let time = match ["%R", "%T%.f"].iter().find_map(|form| NaiveTime::parse_from_str(text, form).ok()) {
        // A time less than an hour ahead means today: clocks differ, and `--until` may be in the future.
        Some(time) if (time - now.time()).num_hours() < 1 => now.date_naive().and_time(time),
        Some(time) => now.date_naive().pred_opt()?.and_time(time),
        None => NaiveDateTime::parse_from_str(&text.replace(['T', 't'], " "), "%F %R").ok()?,
    };
    Some(now.timezone().from_local_datetime(&time).earliest())
}

/// Parses an RFC 3339 time into milliseconds since 1970. A time without an offset is UTC.
fn parse_instant(text: &str) -> Result<u64, String> {
    const SYNTAX_HINT: &str = "write 2026-01-31T12:00:00Z, or with an offset 2026-01-31T13:00:00+01:00";
    /// Length of a date and time up to the minutes. A sign after that position starts the UTC offset.
    const LEN_TO_MINUTES: usize = "2026-01-31T12:00".len();
    let text = clean(text).to_uppercase().replace(',', ".");
    let split = text.char_indices().find(|(at, c)| *at >= LEN_TO_MINUTES && matches!(c, '+' | '-' | '−'));
    let (local, offset) = match split {
        Some((at, sign)) => {
            let (local, offset) = (text.get(..at).unwrap_or_default(), text.get(at + sign.len_utf8()..));
            let minutes = offset
                .and_then(offset_minutes)
                .ok_or_else(|| format!("its offset is none; {SYNTAX_HINT}"))?;
            (local, if sign == '+' { -minutes } else { minutes })
        }
        None => (text.trim_end_matches('Z'), 0),
    };
    let local = local.trim_end();
    let seconds = if local.len() == LEN_TO_MINUTES { ":00" } else { "" };
    let instant: SystemTime = humantime::parse_rfc3339_weak(&format!("{local}{seconds}"))
        .map_err(|error| format!("{error}; {SYNTAX_HINT}"))?;
    let since_1970 = instant.duration_since(UNIX_EPOCH).unwrap_or_default();
    let at_ms = u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX);
    Ok(at_ms.saturating_add_signed(offset * 60_000))
}

/// Parses a UTC offset written as `01:00`, `0100` or `01` into minutes.
fn offset_minutes(text: &str) -> Option<i64> {
    let digits = text.trim().replace(':', "");
    let is_sound = matches!(digits.len(), 2 | 4) && digits.chars().all(|c| c.is_ascii_digit());
    let (hours, minutes) = digits.split_at_checked(2).filter(|_| is_sound)?;
    let minutes = if minutes.is_empty() { 0 } else { minutes.parse::<i64>().ok()? };
    let hours = hours.parse::<i64>().ok()?;
    (hours < 24 && minutes < 60).then_some(hours * 60 + minutes)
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
            ("1.5GiB", None),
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

    #[test]
    fn a_time_of_day_is_the_last_one_in_the_zone() {
        let now = DateTime::parse_from_rfc3339("2026-12-18T03:00:00+01:00").unwrap();
        for (typed, meant) in [
            ("2:59", "18T02:59:00"),
            ("03:01:07", "18T03:01:07"),
            ("23:30", "17T23:30:00"),
            ("2026-12-01 14:03", "01T14:03:00"),
        ] {
            assert_eq!(
                parse_in_zone(typed, &now).flatten().unwrap().to_rfc3339(),
                format!("2026-12-{meant}+01:00")
            );
        }
        assert_eq!(parse_time("1970-01-01 00:00:01"), Ok(1_000), "as released");
        assert!(parse_time("25:00").is_err());
    }

    #[test]
    fn instants_have_an_offset_or_are_utc() {
        let noon = 1_769_860_800_000;
        for text in ["2026-01-31T12:00:00Z", "2026-01-31 12:00:00", "2026-01-31T12:00:00.000Z"] {
            assert_eq!(parse_instant(text), Ok(noon), "{text}");
        }
        for text in [
            "2026-01-31T13:00:00+01:00",
            "2026-01-31 13:00:00 +0100",
            "2026-01-31t13:00:00+01",
            "2026-01-31T06:30:00.000-05:30",
            "2026-01-31T12:00Z",
            "2026-01-31T12:00:00,000Z\r",
            "2026-02-01T00:00:00+12:00",
        ] {
            assert_eq!(parse_instant(text), Ok(noon), "{text}");
        }
        for text in
            ["2026-01-31T12:00:00+24:00", "2026-01-31T12:00:00+1", "2026-01-31T12:00:00+", "2026-01-31", ""]
        {
            assert!(parse_instant(text).is_err(), "{text}");
        }
        let why = parse_instant("noon").expect_err("no time");
        assert!(why.contains("2026-01-31T12:00:00Z"), "{why}");
    }
}
