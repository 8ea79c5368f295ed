//! Removes hot keys from the text that releases up to 0.1.4 have stored or logged. Such a key may be a secret.

use std::borrow::Cow;

/// The words that follow the key and its share in `key NAME has 95 % of the region's load`.
const SHARE_SUFFIX: &str = " % of the region's load";

/// Replaces each `key NAME has 95 % of the region's load` with `one key has 95 % of the region's load`. `text` may be a
/// sentence, a log or JSON.
pub fn hide_hot_keys(text: &str) -> Cow<'_, str> {
    if !text.contains(SHARE_SUFFIX) {
        return Cow::Borrowed(text);
    }
    // A name cannot contain the suffix, because quoting escapes its apostrophe.
    let parts = text.split_inclusive(SHARE_SUFFIX);
    Cow::Owned(parts.map(|part| without_name(part).map_or(Cow::Borrowed(part), Cow::Owned)).collect())
}

/// Removes the name from a text that ends with a key's share. Returns `None` if it has none.
fn without_name(text: &str) -> Option<String> {
    let subject = text.strip_suffix(SHARE_SUFFIX)?.trim_end_matches(|it: char| it.is_ascii_digit());
    let subject = subject.strip_suffix(" has ")?;
    let share = text.get(subject.len()..)?;
    let subject = subject.strip_suffix(" (truncated)").unwrap_or(subject);
    let before = if subject.ends_with('\'') {
        // A quoted name may contain any words, but no line break.
        let line = subject.rfind('\n').unwrap_or(0);
        subject.get(..line + subject.get(line..)?.find("key '")?)?
    } else {
        subject.rsplit_once(' ')?.0.strip_suffix("key")?
    };
    Some(format!("{before}one key{share}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REST: &str = "has 97 % of the region's load. A split cannot spread one key: cache it";

    #[test]
    fn every_name_is_removed_from_sentences_logs_and_json() {
        let words = [
            "secret",
            "key",
            "one",
            "'",
            "\"",
            "\\",
            " ",
            "key '",
            " (truncated)",
            " has 5",
            SHARE_SUFFIX,
            "ü",
        ];
        let names =
            words.iter().flat_map(|a| words.iter().flat_map(move |b| words.map(|c| format!("{a}{b}{c}"))));
        let frames: [fn(&str) -> String; 4] = [
            str::to_owned,
            |why| format!("cannot split region 7: {why}"),
            |why| format!("INFO no key 'a'\nWARN why={why:?} term=3\nWARN {why}\n"),
            |why| format!(r#"{{"kind":"region_hot_key","why":{why:?},"again":{why:?}}}"#),
        ];
        for name in names {
            let is_plain = name.chars().all(char::is_alphanumeric);
            let word = if is_plain { name } else { format!("'{}'", name.replace('\'', r"'\''")) };
            for (frame, mark) in frames.iter().flat_map(|frame| [(frame, ""), (frame, " (truncated)")]) {
                let (old, clean) =
                    (frame(&format!("key {word}{mark} {REST}")), frame(&format!("one key {REST}")));
                assert_eq!(hide_hot_keys(&old), clean, "{old}");
            }
        }
    }

    #[test]
    fn text_without_a_name_is_unchanged() {
        for text in [
            &format!("one key {REST}"),
            &format!("region 7: one key {REST}"),
            "key a has 3 bytes",
            SHARE_SUFFIX,
        ] {
            assert_eq!(hide_hot_keys(text), text);
        }
    }
}
