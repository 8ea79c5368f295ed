//! Parses numbers, durations, sizes, keywords and lists. An ambiguous value is rejected with a suggestion.

use std::str::FromStr;
use std::time::Duration;

use crate::text::{clean, is_blank};

/// Parses an integer. Digits may be grouped with underscores or spaces.
///
/// # Errors
/// The text is not an integer, or is out of range for `T`.
pub fn number<T: FromStr>(text: &str) -> Result<T, String> {
    let text = clean(text);
    let digits: String = text.chars().filter(|c| *c != '_' && !is_blank(*c)).collect();
    if let Ok(number) = digits.parse() {
        return Ok(number);
    }
    // Commas and periods are rejected: depending on the locale, 10,000 means ten thousand or ten.
    let only_digits: String = digits.chars().filter(char::is_ascii_digit).collect();
    let grouped = digits.chars().all(|c| c.is_ascii_digit() || matches!(c, ',' | '.' | '\''));
    let hint = match () {
        () if grouped && only_digits != digits && !only_digits.is_empty() => {
            format!(": write {only_digits}, if that is meant")
        }
        () if !only_digits.is_empty() && only_digits == digits => ", and this one is too large".to_owned(),
        () => String::new(),
    };
    Err(format!("must be a whole number{hint}"))
}

/// Parses a duration with its unit, such as `5s`, `500ms`, `1m 30s` or `1.5 s`.
///
/// # Errors
/// The text is not a duration, or has no unit.
pub fn duration(text: &str) -> Result<Duration, String> {
    let text = clean(text);
    let plain: String = text.chars().map(|c| if is_blank(c) { ' ' } else { c }).collect();
    // Try the original case first, because `M` means months. All other units are case-insensitive.
    let meant =
        humantime::parse_duration(&plain).or_else(|_| humantime::parse_duration(&plain.to_lowercase()));
    meant.map_err(|_| {
        let is_number = !text.is_empty() && text.chars().all(|c| c.is_ascii_digit());
        let hint = if is_number { format!(": write {text}s for seconds") } else { String::new() };
        format!("must be a duration with its unit, such as 5s, 500ms or 1m{hint}")
    })
}

/// Parses a size in bytes, with an optional unit such as `MiB` or `GB`.
///
/// # Errors
/// The text is not a size, or the size overflows a `u64`.
pub fn bytes(text: &str) -> Result<u64, String> {
    const HOW: &str = "write a number with KiB, MiB, GiB or TiB (or kB, MB, GB, TB), such as 10GiB";
    let text = clean(text);
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit = match unit.trim_start().to_lowercase().as_str() {
        "" | "b" => 1,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "kib" => 1 << 10,
        "mib" => 1 << 20,
        "gib" => 1 << 30,
        "tib" => 1 << 40,
        _ => return Err(HOW.to_owned()),
    };
    let number: u64 = number.parse().map_err(|_| HOW.to_owned())?;
    number.checked_mul(unit).ok_or_else(|| "is too large".to_owned())
}

/// Parses a key from the command line: literal text, or `0x` followed by hexadecimal digits.
///
/// # Errors
/// `0x` is not followed by pairs of hexadecimal digits.
pub fn key(text: &str) -> Result<Vec<u8>, String> {
    let Some(digits) = text.strip_prefix("0x") else { return Ok(text.as_bytes().to_vec()) };
    let wrong = || "0x is followed by pairs of hexadecimal digits".to_owned();
    let pairs = digits.as_bytes().chunks(2).map(|pair| {
        let pair = std::str::from_utf8(pair).ok().filter(|pair| pair.len() == 2 && !pair.starts_with('+'));
        pair.and_then(|pair| u8::from_str_radix(pair, 16).ok()).ok_or_else(wrong)
    });
    let key: Vec<u8> = pairs.collect::<Result<_, _>>()?;
    if key.is_empty() { Err(wrong()) } else { Ok(key) }
}

/// Parses a boolean such as `true`, `no`, `on` or `0`, ignoring case.
///
/// # Errors
/// The text is not a known spelling of true or false.
pub fn boolean(text: &str) -> Result<bool, String> {
    match clean(text).to_lowercase().as_str() {
        "true" | "1" | "yes" | "on" | "y" | "t" | "enabled" => Ok(true),
        "false" | "0" | "no" | "off" | "n" | "f" | "disabled" => Ok(false),
        _ => Err("must be true or false".to_owned()),
    }
}

/// Parses the switch of a feature that is used only where available: `auto` (true), `off` (false), or any
/// [`boolean`].
///
/// # Errors
/// The text is neither `auto` nor a boolean.
pub fn auto_or_off(text: &str) -> Result<bool, String> {
    word(text, &["auto"])
        .map_or_else(|| boolean(text), |_| Ok(true))
        .map_err(|_| "must be auto or off".to_owned())
}

/// Returns the entry of `words` that equals `text`, ignoring ASCII case.
pub fn word(text: &str, words: &[&'static str]) -> Option<&'static str> {
    words.iter().find(|word| word.eq_ignore_ascii_case(clean(text))).copied()
}

/// Splits a list at commas, semicolons, whitespace and line breaks. Items may be quoted, but cannot contain a
/// separator.
pub fn list(text: &str) -> Vec<&str> {
    // Accept a JSON or TOML array. A bracket that no quote follows starts an IPv6 address instead.
    let text = clean(text);
    let inside = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).map(str::trim);
    let text = inside.filter(|inside| inside.starts_with(['"', '\''])).unwrap_or(text);
    text.split(|c: char| matches!(c, ',' | ';') || is_blank(c))
        .map(clean)
        .filter(|part| !part.is_empty())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_may_have_groups() {
        for written in ["10000", " 10000\r", "10_000", "10 000", "10\u{a0}000", "\"10000\"", "+10000"] {
            assert_eq!(number(written), Ok(10_000_u64), "{written:?}");
        }
        for (wrong, hint) in [
            ("10,000", "write 10000"),
            ("10.000", "write 10000"),
            ("ten", "whole number"),
            ("", "whole number"),
            ("-1", "whole number"),
            ("99999999999999999999999", "too large"),
        ] {
            let why = number::<u64>(wrong).unwrap_err();
            assert!(why.contains(hint), "{wrong}: {why}");
        }
    }

    #[test]
    fn durations_have_a_unit() {
        for written in ["1500ms", "1s 500ms", "1.5s", "1.5 s", "1500 MS", "1500\u{a0}ms\r", "'1500ms'"] {
            assert_eq!(duration(written), Ok(Duration::from_millis(1500)), "{written:?}");
        }
        assert!(duration("5").unwrap_err().ends_with("write 5s for seconds"));
        for wrong in ["", "s", "1,5s", "soon", "-1s"] {
            assert!(duration(wrong).unwrap_err().contains("with its unit"), "{wrong}");
        }
    }

    #[test]
    fn yes_and_no_have_many_words() {
        for yes in ["1", "true", "TRUE", "yes", "On", "\"1\"", "true\r"] {
            assert_eq!(boolean(yes), Ok(true), "{yes:?}");
        }
        for no in ["0", "false", "No", "off"] {
            assert_eq!(boolean(no), Ok(false), "{no:?}");
        }
        assert!(boolean("maybe").is_err() && boolean("").is_err());
        assert_eq!(word(" JSON ", &["text", "json"]), Some("json"));
        assert_eq!(word("xml", &["text", "json"]), None);
    }

    #[test]
    fn lists_may_have_blanks_and_quotes() {
        for written in [
            "a:1,b:2",
            " a:1 , b:2 ,\r",
            "a:1 b:2",
            "a:1\nb:2\n",
            "a:1;b:2",
            "\"a:1,b:2\"",
            "\"a:1\",\"b:2\"",
            "[\"a:1\", \"b:2\"]",
        ] {
            assert_eq!(list(written), ["a:1", "b:2"], "{written:?}");
        }
        assert_eq!(list("[::1]:1,[::2]:2"), ["[::1]:1", "[::2]:2"]);
        assert_eq!(list(" , "), Vec::<&str>::new());
    }
}
