//! Escapes users' text before it reaches a log or a terminal, where a line break would forge a line, and an
//! escape sequence or a bidirectional override would change what the reader sees.

use std::fmt::{self, Write as _};

use tracing::{Event, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Escapes control and invisible characters, other than those in `kept`, as `\n` or `\u{202e}`.
pub fn escape_except(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        // Persian, Indic scripts and emoji need joiners after their own characters.
        let joins =
            matches!(character, '\u{200c}' | '\u{200d}') && escaped.ends_with(|c: char| !c.is_ascii());
        if is_invisible(character) && !joins && !kept.contains(&character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Returns whether a character has no glyph. Such characters can reorder or hide text, or control a terminal.
pub fn is_invisible(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{17b4}' | '\u{17b5}' | '\u{180e}'
                | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}'
                | '\u{3164}' | '\u{feff}' | '\u{ffa0}' | '\u{fff9}'..='\u{fffb}'
                | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e007f}'
        )
}

/// Replaces the invisible characters in the strings of a JSON document with JSON's own escapes. The document
/// keeps its meaning.
pub fn escape_json(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        // JSON has no raw character below the space in a string, so such a character is layout.
        if character >= ' ' && is_invisible(character) {
            for unit in character.encode_utf16(&mut [0; 2]) {
                // Writing to a `String` cannot fail.
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Formats the message and the fields of events and spans for a text log, with [`escape_except`]. Pass it to
/// `fmt_fields` of `tracing_subscriber`.
#[derive(Clone, Copy, Default, Debug)]
pub struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_except(&text, &[]))
    }
}

/// Applies [`escape_json`] to the lines of a JSON log. Pass it to `map_event_format` of `tracing_subscriber`.
#[derive(Clone, Copy, Debug)]
pub struct EscapedJson<F>(pub F);

impl<S, N, F> FormatEvent<S, N> for EscapedJson<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0.format_event(context, Writer::new(&mut line), event)?;
        writer.write_str(&escape_json(&line))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::sync::Arc;

    use super::*;

    const TEXT: &str = "a\nb\r\u{1b}[2J\u{7f}\u{9b}\u{85}\u{202e}\u{2028}\u{e0041}ü";

    /// Logs [`TEXT`] in each way that `tracing` offers, and returns the one line without its end.
    fn logged<S: Subscriber + Send + Sync>(subscriber: impl FnOnce(Arc<std::io::PipeWriter>) -> S) -> String {
        let (mut reader, writer) = std::io::pipe().unwrap();
        tracing::subscriber::with_default(subscriber(Arc::new(writer)), || {
            let span = tracing::info_span!("span", shown = %TEXT, later = tracing::field::Empty).entered();
            span.record("later", tracing::field::display(TEXT));
            let error = std::io::Error::other(TEXT);
            tracing::info!(shown = %TEXT, text = TEXT, error = &error as &dyn std::error::Error, "{TEXT}");
        });
        let mut line = String::new();
        reader.read_to_string(&mut line).unwrap();
        assert_eq!(line.pop(), Some('\n'));
        line
    }

    #[test]
    fn no_part_of_a_text_log_has_an_invisible_character() {
        let line = logged(|to| {
            tracing_subscriber::fmt().with_ansi(false).with_writer(to).fmt_fields(EscapedFields).finish()
        });
        assert!(!line.contains(is_invisible), "{line:?}");
        assert_eq!(line.matches(r"a\nb\r").count(), 6, "{line}");
    }

    #[test]
    fn no_part_of_a_json_log_has_an_invisible_character() {
        let line = logged(|to| {
            tracing_subscriber::fmt().with_writer(to).json().map_event_format(EscapedJson).finish()
        });
        assert!(!line.contains(is_invisible), "{line:?}");
        assert!(line.contains(r#""a\nb\r\u001b[2J\u007f\u009b\u0085\u202e\u2028\udb40\udc41ü""#), "{line}");
    }
}
