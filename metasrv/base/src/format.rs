//! Formats durations, counts, lists and keys for messages to operators.

use std::fmt::Display;
use std::time::Duration;

use metasrv_proto::admin::AutoSharding;

/// Formats a duration, for example as `0.4 s`, `9m 51s` or `2h 5m`.
pub fn format_duration(time: Duration) -> String {
    match time.as_secs() {
        0..60 => format!("{:.1} s", time.as_secs_f64()),
        seconds @ 60..3_600 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds => format!("{}h {}m", seconds / 3_600, seconds / 60 % 60),
    }
}

/// Formats a count with its noun, for example `1 region` or `4 regions`.
pub fn format_count(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    format!("{count} {noun}{}", if count == "1" { "" } else { "s" })
}

/// Formats a list of which at most five items are named, for example `a, b and c` or `a, b, c, d, e and 7
/// more`.
pub fn format_list<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let mut items = items.into_iter();
    let mut named: Vec<String> = items.by_ref().take(5).map(|item| item.to_string()).collect();
    let last = match items.count() {
        0 => named.pop().unwrap_or_default(),
        more => format!("{more} more"),
    };
    if named.is_empty() { last } else { format!("{} and {last}", named.join(", ")) }
}

/// Returns a warning if some of the `wanted` zones are not among the zones of the datanodes. It lists the zones that exist.
pub fn unknown_zones_warning(
    wanted: &[String],
    existing: impl IntoIterator<Item = String>,
) -> Option<String> {
    const MAX_LISTED: usize = 32;
    let existing: std::collections::BTreeSet<String> =
        existing.into_iter().filter(|zone| !zone.is_empty()).collect();
    let unknown: Vec<&str> =
        wanted.iter().filter(|zone| !existing.contains(*zone)).map(String::as_str).collect();
    if unknown.is_empty() {
        return None;
    }
    let named: Vec<&str> = existing.iter().take(MAX_LISTED).map(String::as_str).collect();
    let existing = match existing.len() {
        0 => "no datanode has a zone".to_owned(),
        1..=MAX_LISTED => format!("existing zones: {}", named.join(", ")),
        all => format!("existing zones: {} and {} more", named.join(", "), all.saturating_sub(MAX_LISTED)),
    };
    let effect = if unknown.len() == wanted.len() {
        ", so regions of the keyspace have nowhere to go, even in a failover"
    } else {
        ""
    };
    Some(format!("no datanode is in zone {}{effect} ({existing})", unknown.join(", ")))
}

/// Formats bytes in the hexadecimal form that `metactl` accepts for keys, for example `0x00ff`.
pub fn format_hex(bytes: &[u8]) -> String {
    bytes.iter().fold("0x".to_owned(), |text, byte| format!("{text}{byte:02x}"))
}

/// Returns the name of a sharding mode, as `metactl` accepts and prints it.
pub fn sharding_mode_name(auto: AutoSharding) -> &'static str {
    match auto {
        AutoSharding::Unspecified | AutoSharding::Advise => "advise",
        AutoSharding::On => "on",
        AutoSharding::Off => "off",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn they_read_as_one_says_them() {
        let times = [400, 591_700, 7_500_000].map(|ms| format_duration(Duration::from_millis(ms)));
        assert_eq!(times, ["0.4 s", "9m 51s", "2h 5m"]);
        assert_eq!([0, 1].map(|count| format_count(count, "region")), ["0 regions", "1 region"]);
        assert_eq!(
            [1, 3, 7].map(|last| format_list(1..=last)),
            ["1", "1, 2 and 3", "1, 2, 3, 4, 5 and 2 more"]
        );
    }
}
