//! The notation in which every program prints keys and bounds.
//!
//! A key is printed as text if a person can read and retype that text. Any other key is printed as `0x` and
//! two hexadecimal digits per byte. `metactl`, `datanode` and the web console accept both forms.

/// Letters that render as blank space.
const INVISIBLE_LETTERS: [char; 5] = ['\u{115f}', '\u{1160}', '\u{2800}', '\u{3164}', '\u{ffa0}'];

/// Formats a key so that the command line and the console read it back as the same bytes.
///
/// The result may contain spaces or quotes. Quote it before putting it into a shell command.
pub fn format_key(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if is_typeable(text) => text.to_owned(),
        _ => format_hex(key),
    }
}

/// Formats the bound of a region. A bound in a hash keyspace is a hash, and is always hexadecimal.
pub fn format_bound(bound: &[u8], hashed: bool) -> String {
    if hashed && !bound.is_empty() { format_hex(bound) } else { format_key(bound) }
}

/// Formats bytes as `0x` and hexadecimal digits, for example `0x00ff`.
pub fn format_hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    "0x".chars().chain(digits.filter_map(|digit| char::from_digit(digit.into(), 16))).collect()
}

fn is_typeable(text: &str) -> bool {
    // A leading hyphen would be read as a flag, and two spaces separate the columns of a table.
    let is_ambiguous = text.starts_with("0x") || text.starts_with(['-', ' ']) || text.ends_with(' ');
    !is_ambiguous && !text.contains("  ") && text.chars().all(is_visible)
}

fn is_visible(character: char) -> bool {
    match character {
        ' '..='~' => true,
        // `escape_debug` escapes control, formatting, combining, unassigned and space characters.
        _ => character.escape_debug().len() == 1 && !INVISIBLE_LETTERS.contains(&character),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readable_keys_are_text() {
        for key in ["", "user-17", "Müller", "new york", "東京", "it's", "a,b", r"t\x80"] {
            assert_eq!(format_key(key.as_bytes()), key);
        }
    }

    #[test]
    fn keys_that_cannot_be_retyped_are_hexadecimal() {
        assert_eq!(format_key(b"t\x80\x00\x01"), "0x74800001");
        for key in ["0xab", "-", "-v", " a", "a ", "a  b", "a\tb", "a\u{202e}b", "a\u{a0}b", "u\u{308}"] {
            assert_eq!(format_key(key.as_bytes()), format_hex(key.as_bytes()), "{key:?}");
        }
    }

    #[test]
    fn a_hash_is_never_text() {
        assert_eq!(format_bound(b"customer", true), "0x637573746f6d6572");
        assert_eq!(format_bound(b"customer", false), "customer");
    }
}
