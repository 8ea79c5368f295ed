//! Reads a list of keys, one per line, as shells and editors on any system write it.

use std::io::Read;

use metasrv_settings::value;

use crate::cli::TextArg;

/// Maximum size of the list. Allows [`MAX_KEYS`] keys of 300 bytes each.
const MAX_BYTES: usize = 32 << 20;

/// Maximum number of keys. All rows are kept in memory, so that the table can be aligned.
const MAX_KEYS: usize = 100_000;

/// The keys of a list.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct KeyList {
    /// The keys, in the order of their lines.
    pub keys: Vec<Vec<u8>>,
    /// Number of the first line from which whitespace was removed.
    pub first_trimmed_line: Option<usize>,
}

/// Reads keys in UTF-8, or in UTF-16 with a byte-order mark. Skips blank lines. Removes the whitespace around
/// each key, unless keys are literal text.
///
/// # Errors
/// The input is too long, has another encoding, or contains an invalid key. The message names the line.
pub fn read(input: impl Read, literal: TextArg) -> Result<KeyList, String> {
    let mut bytes = Vec::new();
    let limit = u64::try_from(MAX_BYTES + 1).unwrap_or(u64::MAX);
    input.take(limit).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() > MAX_BYTES {
        return Err(format!("the list is larger than {} MiB. Split it into several lists", MAX_BYTES >> 20));
    }
    let text = metasrv_settings::decode(&bytes)
        .map_err(|why| format!("the list {why}, and write binary keys as 0x and hexadecimal digits"))?;
    // DOS ends a file with Ctrl-Z, and each of several concatenated files can have a byte-order mark.
    let text = text.trim_end_matches('\u{1a}').replace("\r\n", "\n");
    let lines = text.split(['\n', '\r']).map(|line| line.trim_start_matches('\u{feff}'));
    let mut list = KeyList::default();
    for (number, line) in (1..).zip(lines).filter(|(_, line)| !line.trim().is_empty()) {
        if list.keys.len() == MAX_KEYS {
            return Err(format!("the list has more than {MAX_KEYS} keys. Split it into several lists"));
        }
        let word = if literal.text { line } else { line.trim() };
        if word != line {
            list.first_trimmed_line.get_or_insert(number);
        }
        list.keys
            .push(value::key_argument(word, literal.text).map_err(|why| format!("line {number}: {why}"))?);
    }
    Ok(list)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: TextArg = TextArg { text: false };

    #[test]
    fn encodings_and_line_endings_do_not_change_the_keys() {
        let text = "Müller\nnew\u{a0}york\n0x00ff\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("\u{feff}{}", text.replace('\n', "\r\n")).encode_utf16().flat_map(unit).collect()
        };
        for saved in [
            text.trim_end().into(),
            format!("\u{feff}{text}\u{1a}").into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            text.replace('\n', "\r\n \r\n\u{feff}").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            let keys = vec!["Müller".into(), "new\u{a0}york".into(), vec![0, 255]];
            assert_eq!(
                read(saved.as_slice(), PLAIN),
                Ok(KeyList { keys, first_trimmed_line: None }),
                "{saved:x?}"
            );
        }
    }

    #[test]
    fn only_literal_keys_keep_their_whitespace() {
        let list = &b"a\n0x61 \n"[..];
        assert_eq!(
            read(list, PLAIN),
            Ok(KeyList { keys: vec![b"a".to_vec(); 2], first_trimmed_line: Some(2) })
        );
        assert_eq!(read(list, TextArg { text: true }).unwrap().keys[1], b"0x61 ");
    }

    #[test]
    fn an_unreadable_or_endless_list_is_rejected_with_the_cause() {
        for (list, cause) in [
            (&b"a\nM\xfcller\n"[..], "not UTF-8 text in line 2"),
            (b"a\0\n\0", "not UTF-8 text in line 1"),
            (b"\xff\xfea", "not UTF-16LE text"),
            (b"a\r\n\r\n0xzz", "line 3: 0x must be followed"),
            ("a\n".repeat(MAX_KEYS + 1).as_bytes(), "more than 100000 keys"),
        ] {
            let why = read(list, PLAIN).unwrap_err();
            assert!(why.contains(cause), "{why}");
        }
        assert!(read(std::io::repeat(b'a'), PLAIN).unwrap_err().contains("larger than 32 MiB"));
    }
}
