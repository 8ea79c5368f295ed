//! The text format of log lines.

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};
use tracing_subscriber::registry::LookupSpan;

const RED: &str = "\u{1b}[31m";
const YELLOW: &str = "\u{1b}[33m";
const PLAIN: &str = "\u{1b}[0m";

/// Formats a log line as time, level, message and fields, followed by the spans and the module.
pub struct TextLineFormat {
    /// Whether to print the level of warnings in yellow and of errors in red.
    pub colours: bool,
}

impl<S, N> FormatEvent<S, N> for TextLineFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        SystemTime.format_time(&mut line)?;
        let level = *event.metadata().level();
        let (on, off) = match level {
            Level::ERROR if self.colours => (RED, PLAIN),
            Level::WARN if self.colours => (YELLOW, PLAIN),
            _ => ("", ""),
        };
        write!(line, " {on}{level:>5}{off} ")?;
        context.format_fields(line.by_ref(), event)?;
        for span in context.event_scope().into_iter().flat_map(|scope| scope.from_root()) {
            if let Some(fields) = span.extensions().get::<FormattedFields<N>>() {
                write!(line, " {}{{{fields}}}", span.name())?;
            }
        }
        writeln!(line, " module={}", event.metadata().target())
    }
}

/// Returns a log line without its colour escape codes.
pub fn without_colours(line: &str) -> String {
    [RED, YELLOW, PLAIN].iter().fold(line.to_owned(), |line, colour| line.replace(colour, ""))
}
