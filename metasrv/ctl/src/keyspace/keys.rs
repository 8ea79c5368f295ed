//! Interprets the keys and bounds on the command line.

use metasrv_core::keyspace::HASH_BYTES;
use metasrv_proto::admin::Route;
use metasrv_proto::key::place;
use metasrv_proto::key_text::{format_hex, format_key};
use metasrv_report::text::cell;
use metasrv_settings::shell::quote;
use metasrv_settings::value;

use crate::cli::TextArg;
use crate::exit::{Exit, Failure};
use crate::output::print_stderr;

/// Parses a key as text or as hexadecimal digits.
pub fn parse_key(word: &str, literal: TextArg) -> Result<Vec<u8>, Failure> {
    value::key_argument(word, literal.text)
        .map_err(|why| Failure::new(Exit::Usage, format!("{} is not a valid key: {why}", cell(word))))
}

/// Returns whether `routes` belong to a hash keyspace.
pub fn is_hashed(routes: &[Route]) -> bool {
    routes.iter().filter_map(|route| route.range.as_ref()).any(|range| range.hashed)
}

/// The value of `--at` in `split` and `merge`. Its meaning depends on the kind of the keyspace.
pub struct BoundArg {
    word: String,
    bytes: Vec<u8>,
    is_hex: bool,
}

impl BoundArg {
    /// Parses the value as a key.
    pub fn parse(word: String, literal: TextArg) -> Result<BoundArg, Failure> {
        let is_hex = !literal.text && word.starts_with("0x");
        Ok(BoundArg { bytes: parse_key(&word, literal)?, is_hex, word })
    }

    /// Returns the bound that the value means. A hash keyspace hashes a text key, with a note on stderr, and
    /// takes 16 hexadecimal digits as a hash.
    ///
    /// # Errors
    /// In a hash keyspace, any other number of digits is ambiguous: it can be a binary key or a mistyped hash.
    pub fn resolve(self, keyspace: &str, hashed: bool) -> Result<Vec<u8>, Failure> {
        if !hashed || self.bytes.is_empty() || (self.is_hex && self.bytes.len() == HASH_BYTES) {
            return Ok(self.bytes);
        }
        let hash = place(&self.bytes, true).into_owned();
        let (word, digits) = (cell(&self.word), format_hex(&hash));
        if self.is_hex {
            let what =
                format!("{keyspace} is a hash keyspace, and {word} is not a hash, which has 16 digits");
            return Err(Failure::new(Exit::Usage, what)
                .with_advice(format!("If {word} is a key, use its hash: --at {digits}")));
        }
        print_stderr(&format!(
            "note: {keyspace} is a hash keyspace, so key {word} stands for its hash {digits}"
        ));
        Ok(hash)
    }
}

/// Parses the split points of a new keyspace. Also returns a warning if one contains commas, because that is
/// more often a list than a key. The warning has the corrected `command_line`.
pub fn parse_split_points(
    words: &[String],
    literal: TextArg,
    command_line: &[String],
) -> Result<(Vec<Vec<u8>>, Option<String>), Failure> {
    let list = words.iter().find(|word| !literal.text && word.contains(','));
    let advice = || format!("For several split points, run `{}`.", without_commas(command_line));
    let parse = |word: &String| {
        parse_key(word, literal)
            .map_err(|failure| if word.contains(',') { failure.with_advice(advice()) } else { failure })
    };
    let warning = list.map(|list| {
        format!(
            "--at {} is a single split point that contains commas. {} If the commas belong to the key, add --text.",
            cell(&quote(list)),
            advice()
        )
    });
    Ok((words.iter().map(parse).collect::<Result<_, _>>()?, warning))
}

/// Rewrites a command line so that each comma-separated part of a split point has its own `--at`.
fn without_commas(command_line: &[String]) -> String {
    let mut words = vec!["metactl".to_owned()];
    let mut follows_at = false;
    for word in command_line.iter().skip(1) {
        let attached = word.strip_prefix("--at=");
        if word.starts_with('-') {
            follows_at = word == "--at";
        }
        let Some(list) = attached.or(follows_at.then_some(word.as_str())) else {
            words.push(quote(word));
            continue;
        };
        for part in list.split(',').map(str::trim).filter(|part| !part.is_empty() && word != "--at") {
            let key = quote(&value::key(part).map_or_else(|_| part.to_owned(), |key| format_key(&key)));
            // Only the attached form keeps the flag from taking the following words as further keys.
            words.push(format!("--at{}{key}", if attached.is_some() { '=' } else { ' ' }));
        }
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(word: &str, text: bool, hashed: bool) -> Result<Vec<u8>, Failure> {
        BoundArg::parse(word.to_owned(), TextArg { text })?.resolve("orders", hashed)
    }

    #[test]
    fn a_hash_keyspace_hashes_text_and_keeps_hashes() {
        let hash = |key: &str| Ok(place(key.as_bytes(), true).into_owned());
        assert_eq!(resolve("user-17", false, true), hash("user-17"));
        assert_eq!(resolve("customer", false, true), hash("customer"), "eight letters are not a hash");
        assert_eq!(resolve("0x5555555555555555", false, true), Ok(vec![0x55; 8]));
        assert_eq!(resolve("0x5555555555555555", true, true), hash("0x5555555555555555"));
        assert_eq!(resolve("customer", false, false), Ok(b"customer".to_vec()));
        let failure = resolve("0x55", false, true).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.to_string().ends_with(&format_hex(&hash("U").unwrap())), "{failure}");
    }

    #[test]
    fn the_corrected_command_has_one_flag_for_each_split_point() {
        for (typed, corrected) in [
            ("n --range --at g,n,t --zones a,b", "n --range --at g --at n --at t --zones a,b"),
            ("n --at g, n, t --range", "n --at g --at n --at t --range"),
            ("--at=it's,-x n --range", "--at=\"it's\" --at=0x2d78 n --range"),
        ] {
            let line: Vec<String> = format!("/bin/metactl {typed}").split(' ').map(str::to_owned).collect();
            assert_eq!(without_commas(&line), format!("metactl {corrected}"));
        }
    }
}
