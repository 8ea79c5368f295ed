//! Formats times, durations and ids: exactly for JSON, and briefly for tables.

pub mod time;

use jiff::ZonedDateTime;
pub use metasrv_settings::escape::{escape_except, is_invisible};
use serde::{Serialize, Serializer};

/// A wall-clock time recorded by a replica or a node, in milliseconds since 1970. Zero means "never".
///
/// Serializes as RFC 3339 in UTC, or as null. Tables show an age based on the local clock, which is
/// approximate because the two clocks may differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Returns the time elapsed since this timestamp in the largest unit that fits, or `-` if it is unset.
    pub fn age(self, now_ms: u64) -> String {
        if self.0 == 0 {
            return "-".to_owned();
        }
        format_ago(now_ms.saturating_sub(self.0))
    }

    /// Formats the time in UTC, to the second, for files. Screens use [`Self::format_local`].
    pub fn format_utc(self) -> String {
        let text = self.rfc3339().unwrap_or_else(|| "-".to_owned());
        match text.split_once('.') {
            Some((seconds, _)) => format!("{seconds}Z"),
            None => text,
        }
    }

    /// Formats the time in the local time zone, in a form that `--at` accepts: `14:03:07` for today,
    /// otherwise with date and offset.
    pub fn format_local(self) -> String {
        time::format(self.0, false, &ZonedDateTime::now()).unwrap_or_else(|| "-".to_owned())
    }

    /// Formats the time like [`Self::format_local`], but to the millisecond. An event's time needs that
    /// precision to select the event in `--at` and `--until`.
    pub fn format_exact(self) -> String {
        time::format(self.0, true, &ZonedDateTime::now()).unwrap_or_else(|| "-".to_owned())
    }

    fn rfc3339(self) -> Option<String> {
        Some(format!("{:.3}", time::instant(self.0)?))
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.rfc3339().serialize(serializer)
    }
}

/// Formats an age in milliseconds in the largest unit that fits, such as `5m ago`.
pub fn format_ago(millis: u64) -> String {
    format!("{} ago", format_span(millis))
}

/// Formats the time left until `moment`, such as `for 5m`. Returns `-` if `moment` is unset or has passed.
pub fn format_remaining(moment: Timestamp, now_ms: u64) -> String {
    match moment.0.checked_sub(now_ms) {
        Some(left @ 1..) => format!("for {}", format_span(left.saturating_add(999))),
        _ => "-".to_owned(),
    }
}

/// Formats a duration in milliseconds in the largest unit that fits, rounded down.
pub fn format_span(millis: u64) -> String {
    let seconds = millis / 1000;
    let (amount, unit) = match seconds {
        0..60 => (seconds, "s"),
        60..3_600 => (seconds / 60, "m"),
        3_600..86_400 => (seconds / 3_600, "h"),
        _ => (seconds / 86_400, "d"),
    };
    format!("{amount}{unit}")
}

/// Formats an estimated duration, rounded up to five seconds below a minute and to whole minutes above.
pub fn format_estimate(millis: u64) -> String {
    let seconds = millis.div_ceil(1000);
    match seconds {
        0..=55 => format!("about {}s", seconds.max(1).div_ceil(5).saturating_mul(5)),
        _ => format!("about {}m", seconds.div_ceil(60)),
    }
}

/// Formats a size in the largest unit that expresses it exactly, such as `10GiB`, `5MB` or `1234`.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 8] = [
        (1 << 40, "TiB"),
        (1_000_000_000_000, "TB"),
        (1 << 30, "GiB"),
        (1_000_000_000, "GB"),
        (1 << 20, "MiB"),
        (1_000_000, "MB"),
        (1 << 10, "KiB"),
        (1_000, "kB"),
    ];
    let unit = UNITS.into_iter().find(|(size, _)| bytes > 0 && bytes.is_multiple_of(*size));
    unit.map_or_else(|| bytes.to_string(), |(size, name)| format!("{}{name}", bytes / size))
}

/// A random 64-bit id, shown as 16 hexadecimal digits. Most JSON parsers would round it if it were a number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HexId(pub u64);

impl std::fmt::Display for HexId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl Serialize for HexId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Escapes control and invisible characters in untrusted text for a table cell, and returns `-` for empty
/// text. A line break would split the row, and an escape sequence would control the user's terminal.
pub fn cell(text: &str) -> String {
    if text.is_empty() { "-".to_owned() } else { escape_except(text, &[]) }
}

/// Converts zero, the protocol's value for "absent", to `None`.
pub fn unless_zero(number: u64) -> Option<u64> {
    Some(number).filter(|number| *number != 0)
}

/// Returns `None` for an empty string, which the protocol uses for an absent value.
pub fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// Formats a count, or returns `-` if it is unknown.
pub fn format_count(count: Option<u64>) -> String {
    count.map_or_else(|| "-".to_owned(), |count| count.to_string())
}

/// Formats a boolean as `yes` or `no`, or returns `-` if it is unknown.
pub fn yes_or_no(answer: Option<bool>) -> String {
    match answer {
        Some(true) => "yes",
        Some(false) => "no",
        None => "-",
    }
    .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rfc_3339_in_utc_with_milliseconds() {
        let json = |moment| serde_json::to_string(&Timestamp(moment)).unwrap();
        assert_eq!(json(1_700_000_000_123), "\"2023-11-14T22:13:20.123Z\"");
        assert_eq!(json(253_402_128_000_000), "\"9999-12-30T00:00:00.000Z\"");
        assert_eq!(json(0), "null", "never");
        assert_eq!(json(253_402_300_800_000), "null", "a broken clock is no panic");
        assert_eq!(json(u64::MAX), "null", "a broken clock is no panic");
    }

    #[test]
    fn ages_have_one_unit() {
        let now = 1_700_000_000_000;
        for (seconds, age) in
            [(0, "0s ago"), (59, "59s ago"), (60, "1m ago"), (7_199, "1h ago"), (172_800, "2d ago")]
        {
            assert_eq!(Timestamp(now - seconds * 1000).age(now), age);
        }
        assert_eq!(Timestamp(now + 5_000).age(now), "0s ago", "another machine's clock is ahead");
        assert_eq!(Timestamp(0).age(now), "-");
    }

    #[test]
    fn what_is_to_come_is_never_said_too_short() {
        let now = 1_700_000_000_000;
        assert_eq!(format_remaining(Timestamp(now + 59_001), now), "for 1m");
        assert_eq!(format_remaining(Timestamp(now + 1), now), "for 1s");
        assert_eq!(format_remaining(Timestamp(now), now), "-", "it has passed");
        assert_eq!(format_remaining(Timestamp(0), now), "-");
        for (millis, text) in [
            (0, "about 5s"),
            (5_001, "about 10s"),
            (55_000, "about 55s"),
            (55_001, "about 1m"),
            (61_000, "about 2m"),
        ] {
            assert_eq!(format_estimate(millis), text);
        }
        assert_eq!(Timestamp(1_700_000_000_123).format_utc(), "2023-11-14T22:13:20Z");
        assert_eq!(Timestamp(0).format_utc(), "-");
    }

    #[test]
    fn random_numbers_keep_all_their_digits() {
        assert_eq!(serde_json::to_string(&HexId(0xab)).unwrap(), "\"00000000000000ab\"");
        assert_eq!(HexId(u64::MAX).to_string(), "ffffffffffffffff");
    }

    #[test]
    fn foreign_text_stays_in_its_cell() {
        assert_eq!(cell("a\nb\u{1b}[31mc"), "a\\nb\\u{1b}[31mc");
        assert_eq!(cell("a\u{202e}b\u{2066}c\u{200d}"), r"a\u{202e}b\u{2066}c\u{200d}");
        for kept in ["plän", "pla\u{308}n", "می\u{200c}خواهم"] {
            assert_eq!(cell(kept), kept);
        }
        assert_eq!(cell(""), "-");
    }
}
