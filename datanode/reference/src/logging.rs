//! Sets up logging to stderr, and the optional export of spans.

use std::io::IsTerminal as _;

use metasrv_settings::escape::{EscapedFields, EscapedJson};
use metasrv_trace::export::{self, Export, Exporting};
use metasrv_trace::stderr::Stderr;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogFormat {
    /// Human-readable log lines, coloured on a terminal.
    Text,
    /// One JSON object per line, with the same layout as in the log of a replica.
    Json,
}

impl LogFormat {
    /// Parses the value of `--log-format`.
    pub fn parse(text: &str) -> Result<LogFormat, String> {
        match metasrv_settings::value::word(text, &["text", "json"]) {
            Some("json") => Ok(LogFormat::Json),
            Some(_) => Ok(LogFormat::Text),
            None => Err("must be text or json".to_owned()),
        }
    }
}

/// Installs the global subscriber. With `otlp`, this must run inside a runtime, and dropping the result
/// flushes the remaining spans.
///
/// # Errors
/// The filter does not parse, or the collector's address is invalid.
pub fn start(level: &str, format: LogFormat, otlp: Option<&Export>) -> Result<Option<Exporting>, String> {
    let filter = EnvFilter::try_new(with_quiet_engine(&metasrv_settings::without_libraries(level)))
        .map_err(|error| format!("--log-level: {error}"))?;
    let plain = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let layer = tracing_subscriber::fmt::layer().with_writer(Stderr::default);
    let lines = match format {
        LogFormat::Text => layer
            .with_ansi(std::io::stderr().is_terminal() && !plain)
            .fmt_fields(EscapedFields)
            .with_filter(filter)
            .boxed(),
        LogFormat::Json => layer
            .json()
            .flatten_event(true)
            .with_ansi(false)
            .map_event_format(EscapedJson)
            .with_filter(filter)
            .boxed(),
    };
    let (spans, exporting) = match otlp {
        Some(to) => {
            let (layer, exporting) =
                export::start(to).map_err(|error| format!("--otlp-endpoint: {error}"))?;
            (Some(layer), Some(exporting))
        }
        None => (None, None),
    };
    let started = tracing_subscriber::registry().with(lines).with(spans).try_init();
    started.map_err(|error| format!("cannot set up logging: {error}"))?;
    Ok(exporting)
}

/// Silences the storage's libraries, unless a rule names them. They log every retry, and each ordinary
/// failover as an error. The storage reports their failures itself.
fn with_quiet_engine(filter: &str) -> String {
    let unnamed = ["slatedb", "object_store"].into_iter().filter(|library| !filter.contains(library));
    unnamed.fold(filter.to_owned(), |all, library| format!("{all},{library}=off"))
}
