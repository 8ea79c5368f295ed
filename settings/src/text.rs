//! Removes quotes, whitespace and encoding artifacts from setting values and files.
//!
//! `docker --env-file` keeps quotes, Windows ends lines with a carriage return, text copied from a web page
//! has non-breaking spaces, and some editors add a byte-order mark.

/// Opening and closing quotes that may surround a value, including the typographic ones that editors
/// substitute.
const QUOTES: [(char, char); 5] = [('"', '"'), ('\'', '\''), ('`', '`'), ('“', '”'), ('‘', '’')];

/// Returns `text` without surrounding whitespace, invisible characters and one pair of quotes.
pub fn clean(text: &str) -> &str {
    let bare = text.trim_matches(is_blank);
    let inside = QUOTES.iter().find_map(|(open, close)| {
        let inside = bare.strip_prefix(*open)?.strip_suffix(*close)?;
        // Keep the quotes of `"a","b"`, which is a list of two values.
        (!inside.contains([*open, *close])).then_some(inside)
    });
    inside.map_or(bare, |inside| inside.trim_matches(is_blank))
}

/// Returns `text` without a trailing ` # comment`, which systemd and `docker --env-file` leave in the value of
/// a variable. A `#` inside quotes, or without whitespace before it, is part of the value.
pub(crate) fn without_comment(text: &str) -> &str {
    let start = text.len() - text.trim_start_matches(is_blank).len();
    let quoted_until = QUOTES.iter().find_map(|(open, close)| {
        let inside = text.get(start..)?.strip_prefix(*open)?;
        Some(start + open.len_utf8() + inside.find(*close)?)
    });
    let starts_comment = |at: &usize| {
        quoted_until.is_none_or(|end| *at > end)
            && text.get(..*at).is_some_and(|before| before.ends_with(is_blank))
    };
    let comment = text.match_indices('#').map(|(at, _)| at).find(starts_comment);
    comment.and_then(|at| text.get(..at)).unwrap_or(text)
}

/// Returns whether a character is whitespace or otherwise invisible.
pub(crate) fn is_blank(character: char) -> bool {
    character.is_whitespace()
        || character.is_control()
        || matches!(character, '\u{feff}' | '\u{ad}' | '\u{2060}' | '\u{200b}'..='\u{200f}')
}

/// Decodes a settings file as UTF-8, or as UTF-16 if it has that byte-order mark. Normalizes line endings and
/// non-breaking spaces.
///
/// # Errors
/// The file has another encoding. The message explains how to fix that.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => match std::str::from_utf8(bytes) {
            Ok(text) if text.contains('\0') => {
                return Err(encoding_error("contains null bytes, and is probably UTF-16"));
            }
            Ok(text) => text.to_owned(),
            Err(error) => {
                let before = bytes.get(..error.valid_up_to()).unwrap_or_default();
                let line = before.iter().filter(|byte| **byte == b'\n').count() + 1;
                return Err(encoding_error(&format!("is not UTF-8 in line {line}")));
            }
        },
    };
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    Ok(text.replace("\r\n", "\n").replace('\r', "\n").replace(['\u{a0}', '\u{202f}'], " "))
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text = String::from_utf16(&pairs.iter().map(|pair| unit(*pair)).collect::<Vec<_>>());
    match text {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err(encoding_error("has a UTF-16 byte-order mark, but is not valid UTF-16")),
    }
}

fn encoding_error(what: &str) -> String {
    format!("{what}: save it as UTF-8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_surrounds_a_value_is_no_part_of_it() {
        for written in [
            "info",
            " info ",
            "info\r",
            "info\r\n",
            "\u{feff}info",
            "\u{a0}info\u{a0}",
            "\"info\"",
            "'info'",
            "“info”",
            "\" info \"\r",
            "\tinfo\u{200b}",
        ] {
            assert_eq!(clean(written), "info", "{written:?}");
        }
        for empty in ["", " ", "\r\n", "\"\"", "''", "\" \""] {
            assert_eq!(clean(empty), "", "{empty:?}");
        }
        for kept in ["a b", "\"a\",\"b\"", "\"a", "it's", "\""] {
            assert_eq!(clean(kept), kept);
        }
    }

    #[test]
    fn a_trailing_comment_is_removed() {
        for (written, value) in [
            ("/var/lib/metasrv # data", "/var/lib/metasrv"),
            ("9s\t#longer # than usual\r", "9s"),
            ("\"a # b\" # c", "a # b"),
            (" # unset", ""),
            ("rack#2", "rack#2"),
            ("#2", "#2"),
        ] {
            assert_eq!(clean(without_comment(written)), value, "{written:?}");
        }
    }

    /// Checks that common encodings and line endings decode to the same text, and that the error for others
    /// recommends UTF-8.
    #[test]
    fn a_file_is_read_as_editors_save_it() {
        let text = "name = \"ä\"\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect()
        };
        let saved = [
            text.as_bytes().to_vec(),
            format!("\u{feff}{text}").into_bytes(),
            text.replace('\n', "\r\n").into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            text.replace(' ', "\u{a0}").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ];
        for bytes in saved {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:x?}");
        }
        let unmarked: Vec<u8> = "name".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [&b"\nname = \"\xe4\"\n"[..], &unmarked, b"\xff\xfen\0a"] {
            let why = decode(bytes).unwrap_err();
            assert!(why.ends_with("save it as UTF-8"), "{why}");
        }
        assert!(decode(b"\nname = \"\xe4\"\n").unwrap_err().contains("line 2"));
    }
}
