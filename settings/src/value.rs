//! Parses numbers, durations, sizes, ids, keys, keywords and lists. An ambiguous value is rejected with a
//! suggestion.

use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use clap::Command;
use clap::builder::{BoolishValueParser, TypedValueParser as _};
use jiff::civil::date;
use jiff::fmt::friendly::{SpanParser, SpanPrinter};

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
            format!(": write {only_digits}, without separators")
        }
        () if !only_digits.is_empty() && only_digits == digits => ", and this number is too large".to_owned(),
        () => String::new(),
    };
    Err(format!("must be a whole number{hint}"))
}

/// Parses a duration with its unit, such as `5s`, `500ms`, `1m 30s` or `1.5 s`. Also accepts the forms in
/// which tables show estimates and remaining times: `about 5s` and `for 5m`.
///
/// # Errors
/// The text is not a duration, or has no unit.
pub fn duration(text: &str) -> Result<Duration, String> {
    let text = clean(text);
    let plain: String = text.chars().map(|c| if is_blank(c) { ' ' } else { c }).collect();
    let plain = ["about ", "for "].iter().find_map(|word| plain.strip_prefix(word)).unwrap_or(&plain);
    // Elsewhere `M` means months, so it must not become minutes.
    let has_capital_m = plain.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M");
    let span = SpanParser::new()
        .parse_span(plain.to_lowercase())
        .ok()
        .filter(|_| !has_capital_m && !plain.contains([',', ':']));
    // Months and years count from a fixed date, so that a value always has the same length.
    let meant = span.and_then(|span| Duration::try_from(span.to_duration(date(2001, 1, 1)).ok()?).ok());
    meant.or((plain == "0").then_some(Duration::ZERO)).ok_or_else(|| {
        let is_number = !text.is_empty() && text.chars().all(|c| c.is_ascii_digit());
        let hint = if is_number { format!(": write {text}s for seconds") } else { String::new() };
        format!("must be a duration with its unit, such as 5s, 500ms or 1m{hint}")
    })
}

/// Formats a duration exactly, as in `1m 30s`. [`duration`] reads it back.
pub fn format_duration(duration: Duration) -> String {
    SpanPrinter::new().unsigned_duration_to_string(&duration)
}

/// Parses a size in bytes, such as `1500`, `10GiB` or `1.5 MB`. A fraction of a byte is rounded down.
///
/// # Errors
/// The text is not a size, or the size overflows a `u64`.
pub fn bytes(text: &str) -> Result<u64, String> {
    const HOW: &str = "write a number with KiB, MiB, GiB or TiB (or kB, MB, GB, TB), such as 10GiB";
    let text = clean(text).to_lowercase();
    // `10G` could be decimal or binary, and the period in `10.000` could separate thousands.
    if !["kb", "mb", "gb", "tb", "pb", "ib"].iter().any(|unit| text.ends_with(unit)) {
        return number(text.trim_end_matches("bytes").trim_end_matches('b')).map_err(|_| HOW.to_owned());
    }
    match text.parse() {
        Ok(ByteSize(u64::MAX)) => Err("is too large".to_owned()),
        Ok(ByteSize(bytes)) => Ok(bytes),
        Err(_) => Err(HOW.to_owned()),
    }
}

/// Parses a datanode's id in any form that the tools print: `3`, `d3`, `datanode-3` or `datanode 3`. Also
/// returns the cluster if the text names one, as `datanode-7/3` and `datanode 3 of cluster 7` do.
///
/// # Errors
/// The text is not a datanode's id. Ids start at 1.
pub fn node_in_cluster(text: &str) -> Result<(u64, Option<u64>), String> {
    let text = without_noun(text, &["datanode", "node", "d"]);
    let prose = text.split_once(" of cluster ").or_else(|| text.split_once(" in cluster "));
    let ids = match prose.or_else(|| text.split_once('/').map(|(cluster, node)| (node, cluster))) {
        Some((node, cluster)) => node.parse().ok().zip(cluster.parse().ok().map(Some)),
        None => text.parse().ok().map(|node| (node, None)),
    };
    ids.filter(|(node, _)| *node > 0).ok_or_else(|| {
        "expected a datanode id, such as 3 or d3. `metactl node list -o wide` shows ids and hosts".to_owned()
    })
}

/// Parses a datanode's id like [`node_in_cluster`], for an input that cannot select a cluster.
///
/// # Errors
/// The text is not a datanode's id, or names a cluster other than 0.
pub fn node_id(text: &str) -> Result<u64, String> {
    match node_in_cluster(text)? {
        (node, None | Some(0)) => Ok(node),
        (node, Some(_)) => Err(format!("a cluster cannot be selected here. Write only the id: {node}")),
    }
}

/// Parses a region's id: `7`, `r7` or `region 7`.
///
/// # Errors
/// The text is not a region's id. Ids start at 1.
pub fn region_id(text: &str) -> Result<u64, String> {
    let id = without_noun(text, &["region", "r"]).parse().ok().filter(|id| *id > 0);
    id.ok_or_else(|| "expected a region id, such as 7. `metactl region list` shows the ids".to_owned())
}

/// Parses a procedure's id: `9` or `procedure 9`.
///
/// # Errors
/// The text is not a procedure's id. Ids start at 1.
pub fn procedure_id(text: &str) -> Result<u64, String> {
    let id = without_noun(text, &["procedure", "migration", "drain"]).parse().ok().filter(|id| *id > 0);
    id.ok_or_else(|| "expected a procedure id. `metactl procedure list` shows the ids".to_owned())
}

/// Returns an id in lower case, without the first of `nouns` that precedes it.
fn without_noun(text: &str, nouns: &[&str]) -> String {
    let text = clean(text).to_lowercase().replace(is_blank, " ");
    let rest = nouns.iter().find_map(|noun| text.strip_prefix(noun));
    rest.map_or(text.as_str(), |rest| rest.trim_start_matches(['-', ' '])).to_owned()
}

/// Parses a key: literal text, or `0x` followed by hexadecimal digits.
///
/// # Errors
/// `0x` is not followed by pairs of hexadecimal digits.
pub fn key(text: &str) -> Result<Vec<u8>, String> {
    if !text.starts_with("0x") {
        return Ok(text.as_bytes().to_vec());
    }
    let key = const_hex::decode(text).ok().filter(|key| !key.is_empty());
    key.ok_or_else(|| "0x must be followed by pairs of hexadecimal digits".to_owned())
}

/// Parses a key for a command that has the flag `--text`. With that flag, `is_text`, a leading `0x` is part
/// of the key.
///
/// # Errors
/// Without the flag, `0x` is not followed by pairs of hexadecimal digits.
pub fn key_argument(text: &str, is_text: bool) -> Result<Vec<u8>, String> {
    if is_text {
        return Ok(text.as_bytes().to_vec());
    }
    key(text).map_err(|why| format!("{why}. If the key is text that starts with 0x, add --text"))
}

/// Parses a boolean such as `true`, `no`, `on` or `0`, ignoring case.
///
/// # Errors
/// The text is not a known spelling of true or false.
pub fn boolean(text: &str) -> Result<bool, String> {
    let parsed = BoolishValueParser::new().parse_ref(&Command::default(), None, clean(text).as_ref());
    parsed.map_err(|_| "must be true or false".to_owned())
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
        for (written, hours) in [("0", 0), ("7d", 168), ("1day 2h", 26), ("2 Weeks", 336), ("1y", 8_760)] {
            assert_eq!(duration(written), Ok(Duration::from_hours(hours)), "{written}");
        }
        for ambiguous in ["5M", "1,500s", "1:30:00", "1h ago", "-1s"] {
            assert!(duration(ambiguous).is_err(), "{ambiguous}");
        }
        assert!(duration("5").unwrap_err().ends_with("write 5s for seconds"));
        for wrong in ["", "s", "1,5s", "soon", "-1s"] {
            assert!(duration(wrong).unwrap_err().contains("with its unit"), "{wrong}");
        }
    }

    #[test]
    fn sizes_may_have_a_fraction_only_with_a_unit() {
        assert_eq!(bytes("1.5 GiB"), Ok(3 << 29));
        assert_eq!(bytes("12 bytes"), Ok(12));
        for wrong in ["10.000", "1.5 B", "1.2.3 MB", ". MB", "1,5 GiB"] {
            assert!(bytes(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn ids_may_have_their_noun() {
        for written in
            ["3", "d3", "D3", "datanode-3", "datanode 3", "Datanode\u{a0}3", "node 3", "datanode-0/3"]
        {
            assert_eq!(node_id(written), Ok(3), "{written:?}");
        }
        for written in ["datanode-7/3", "datanode 3 of cluster 7"] {
            assert_eq!(node_in_cluster(written), Ok((3, Some(7))), "{written}");
            assert!(node_id(written).unwrap_err().ends_with("only the id: 3"), "{written}");
        }
        for wrong in ["", "0", "-3", "d", "region 3", "frontend-3", "host-3", "7/"] {
            assert!(node_id(wrong).unwrap_err().contains("such as 3 or d3"), "{wrong}");
        }
        assert_eq!(["7", "r7", "region 7"].map(region_id), [Ok(7), Ok(7), Ok(7)]);
        assert!(region_id("d7").is_err() && region_id("0").is_err());
        assert_eq!(procedure_id("procedure 9"), Ok(9));
    }

    #[test]
    fn a_key_is_text_or_hexadecimal_digits() {
        assert_eq!(key("user-17"), Ok(b"user-17".to_vec()));
        assert_eq!(key("0x00Ff"), Ok(vec![0, 255]));
        assert_eq!(key(""), Ok(Vec::new()));
        for wrong in ["0x", "0x1", "0xzz", "0x+1", "0x0x61", "0xää"] {
            assert!(key_argument(wrong, false).unwrap_err().ends_with("add --text"), "{wrong}");
            assert_eq!(key_argument(wrong, true), Ok(wrong.as_bytes().to_vec()));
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
