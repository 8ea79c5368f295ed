//! Formats and parses the timestamps of text output. [`parse`] accepts every result of [`format`].

use std::time::Duration;

use jiff::civil::{DateTime, Time};
use jiff::tz::Offset;
use jiff::{Timestamp, ZonedDateTime};
use metasrv_settings::{clean, value};

/// Upper bound for relative times. The event log is trimmed by count and not by age, so any plausible age is
/// accepted.
const MAX_AGE: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// A time that a user typed.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ParsedTime {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    /// How a time without an offset was interpreted.
    pub note: Option<String>,
}

/// Returns `None` if `at_ms` is 0 or beyond the year 9999.
pub(super) fn instant(at_ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(at_ms.try_into().ok()?).ok().filter(|_| at_ms > 0)
}

/// Returns the milliseconds since 1970, or 0 for an earlier time.
fn millis(time: Timestamp) -> u64 {
    time.as_millisecond().try_into().unwrap_or_default()
}

/// Formats a time in the zone of `now`: as `14:03:07` if it is today and that form is unambiguous, otherwise
/// in RFC 3339. Returns `None` if `at_ms` is 0 or beyond the year 9999.
pub fn format(at_ms: u64, with_millis: bool, now: &ZonedDateTime) -> Option<String> {
    let time = instant(at_ms)?.to_zoned_datetime(now.time_zone().clone());
    let (shown_ms, digits) = if with_millis { (at_ms, 3) } else { (at_ms - at_ms % 1_000, 0) };
    let short = format!("{:.digits$}", time.time());
    let read_ms = parse_in_zone(&short, now).flatten().map(|read| millis(read.timestamp()));
    Some(match time.offset() {
        _ if time.date() == now.date() && read_ms == Some(shown_ms) => short,
        Offset::UTC => format!("{:.digits$}", time.timestamp()),
        offset => format!("{:.digits$}", time.timestamp().display_with_offset(offset)),
    })
}

/// Parses an age (`10m`, `10m ago`), a time of day (`14:03`), a date with a time, or RFC 3339. A time without
/// an offset is in the zone of `now`, unless it has both a date and seconds: then it is UTC.
///
/// # Errors
/// The text is not a time. The message shows the accepted forms.
pub fn parse(text: &str, now: &ZonedDateTime) -> Result<ParsedTime, String> {
    let text = clean(text).replace(char::is_whitespace, " ");
    if !text.contains(':') {
        let age = value::duration(text.trim_end_matches(" ago"))
            .map_err(|why| format!("{why}; or a time, such as 14:03"))?;
        let age_ms = u64::try_from(age.as_millis()).ok().filter(|_| age <= MAX_AGE);
        let at_ms = millis(now.timestamp()).saturating_sub(age_ms.ok_or("must be at most 100 years")?);
        return Ok(ParsedTime { at_ms, note: None });
    }
    if let Some(time) = parse_in_zone(&text, now) {
        let time =
            time.ok_or("this time does not exist in the local time zone; add an offset, such as +01:00")?;
        let note = format!("{text} means {}", time.timestamp().display_with_offset(time.offset()));
        return Ok(ParsedTime { at_ms: millis(time.timestamp()), note: Some(note) });
    }
    if let Some(time) = parse_time_of_day_with_offset(&text, now) {
        return Ok(ParsedTime { at_ms: millis(time.timestamp()), note: None });
    }
    let at_ms = parse_instant(&text).map_err(|why| format!("{why}, or 14:03"))?;
    // Scripts have relied on this format meaning UTC since the first release.
    let note = DateTime::strptime("%F %T%.f", text.replace('T', " ")).is_ok().then(|| {
        let utc = super::Timestamp(at_ms).format_utc();
        format!("{text} means {utc}: with date and seconds, a time without an offset is UTC")
    });
    Ok(ParsedTime { at_ms, note })
}

/// Parses `14:03` or `14:03:07` as its latest occurrence, or `2026-12-18 14:03`, in the time zone of `now`.
/// Returns `Some(None)` if that time does not exist in the zone.
fn parse_in_zone(text: &str, now: &ZonedDateTime) -> Option<Option<ZonedDateTime>> {
    let time = match ["%R", "%T%.f"].iter().find_map(|form| Time::strptime(form, text).ok()) {
        // A time less than an hour ahead means today: clocks differ, and `--until` may be in the future.
        Some(time) if time.duration_since(now.time()).as_hours() < 1 => now.date().to_datetime(time),
        Some(time) => now.date().yesterday().ok()?.to_datetime(time),
        None => DateTime::strptime("%F %R", text.replace(['T', 't'], " ")).ok()?,
    };
    // A time occurs twice when the clocks are set back, and never when they skip it.
    let found = now.time_zone().to_ambiguous_zoned_datetime(time).earlier().ok();
    Some(found.filter(|found| found.datetime() == time))
}

/// Parses `14:03:07Z`, `14:03 UTC` or `14:03+05:30` as its latest occurrence at that offset.
fn parse_time_of_day_with_offset(text: &str, now: &ZonedDateTime) -> Option<ZonedDateTime> {
    let text = text.to_uppercase();
    let (time, offset) = text.split_at(text.find(['Z', 'U', '+', '-'])?);
    let minutes = match offset.split_at(1) {
        ("Z", "") | ("U", "TC") => 0,
        ("+", digits) => offset_minutes(digits)?,
        ("-", digits) => -offset_minutes(digits)?,
        _ => return None,
    };
    let zone = Offset::from_seconds(i32::try_from(minutes * 60).ok()?).ok()?.to_time_zone();
    parse_in_zone(time.trim_end(), &now.with_time_zone(zone))?
}

/// Parses an RFC 3339 time into milliseconds since 1970. A time without an offset is UTC.
fn parse_instant(text: &str) -> Result<u64, String> {
    const SYNTAX_HINT: &str = "write 2026-01-31T12:00:00Z, or with an offset 2026-01-31T13:00:00+01:00";
    let text = clean(text).to_uppercase().replace('−', "-").replace("UTC", "Z");
    // Only the first space belongs to the syntax.
    let text = text.trim().replacen(' ', if text.contains('T') { "" } else { "T" }, 1).replace(' ', "");
    let instant = text.parse().or_else(|_| format!("{text}Z").parse());
    instant.map(millis).map_err(|_| format!("not a valid time; {SYNTAX_HINT}"))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_short_form_is_used_only_if_it_reads_back() {
        let now = "2026-12-18T03:00:00.250[+01:00]".parse::<ZonedDateTime>().unwrap();
        let shown = |minutes: i64, with_millis| {
            format(
                u64::try_from(now.timestamp().as_millisecond() + minutes * 60_000).unwrap(),
                with_millis,
                &now,
            )
            .unwrap()
        };
        assert_eq!(shown(-1, true), "02:59:00.250");
        assert_eq!(shown(5, false), "03:05:00");
        assert_eq!(shown(120, false), "2026-12-18T05:00:00+01:00", "05:00 would mean yesterday");
        assert_eq!(shown(-240, true), "2026-12-17T23:00:00.250+01:00");
        assert_eq!([0, u64::MAX].map(|at_ms| format(at_ms, false, &now)), [None, None]);
    }

    #[test]
    fn a_time_of_day_is_the_last_one_in_the_zone() {
        let now = "2026-12-18T03:00:00[+01:00]".parse::<ZonedDateTime>().unwrap();
        for (typed, meant) in [
            ("2:59", "18T02:59:00"),
            ("03:01:07", "18T03:01:07"),
            ("23:30", "17T23:30:00"),
            ("2026-12-01 14:03", "01T14:03:00"),
        ] {
            assert_eq!(
                parse_in_zone(typed, &now).flatten().unwrap().to_string(),
                format!("2026-12-{meant}+01:00[+01:00]")
            );
        }
        assert_eq!(parse("1970-01-01 00:00:01", &now).map(|time| time.at_ms), Ok(1_000), "as released");
        for typed in ["01:59Z", "01:59:00 UTC", "07:29+05:30", "20:59:00-05:00"] {
            assert_eq!(parse(typed, &now), parse("1m ago", &now), "{typed}");
        }
        assert!(parse("25:00", &now).is_err());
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
            ["2026-01-31T12:00:00+26:00", "2026-01-31T12:00:00+1", "2026-01-31T12:00:00+", "2026-01-31", ""]
        {
            assert!(parse_instant(text).is_err(), "{text}");
        }
        let why = parse_instant("noon").expect_err("no time");
        assert!(why.contains("2026-01-31T12:00:00Z"), "{why}");
    }
}
