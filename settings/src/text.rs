//! Decodes text files, and removes quotes and whitespace from the values of settings.
//!
//! `docker --env-file` keeps quotes, and Windows ends lines with a carriage return.

/// Returns `text` without surrounding whitespace, invisible characters and one pair of quotes.
pub fn clean(text: &str) -> &str {
    let bare = text.trim_matches(is_blank);
    let inside = ['"', '\''].into_iter().find_map(|quote| {
        let inside = bare.strip_prefix(quote)?.strip_suffix(quote)?;
        // Keep the quotes of `"a","b"`, which is a list of two values.
        (!inside.contains(quote)).then_some(inside)
    });
    inside.map_or(bare, |inside| inside.trim_matches(is_blank))
}

/// Returns whether a character is whitespace or otherwise invisible.
pub(crate) fn is_blank(character: char) -> bool {
    character.is_whitespace()
        || character.is_control()
        || matches!(character, '\u{feff}' | '\u{ad}' | '\u{2060}' | '\u{200b}'..='\u{200f}')
}

/// Decodes a file as UTF-8, or as UTF-16 if it has that byte-order mark.
///
/// # Errors
/// The file has another encoding. The message names the line.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    let is_invalid =
        |line: &str| line.contains('\0') || has_errors && line.contains(char::REPLACEMENT_CHARACTER);
    match text.lines().position(is_invalid) {
        Some(index) => {
            Err(format!("is not {} text in line {}: save it as UTF-8", encoding.name(), index + 1))
        }
        None => Ok(text.into_owned()),
    }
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

    /// Checks that common encodings decode to the same text, and that the error for others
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
