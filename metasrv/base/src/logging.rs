//! Sets up logging to stderr, as text or JSON, and the export of spans. Also controls the log filter at
//! runtime.
//!
//! An operator can override the configured filter with `metactl log-level`. The override expires
//! automatically, because forgotten debug logging would fill the disk. SIGHUP reloads the configured filter.

mod line;
mod recent;

use std::io::IsTerminal;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::time::{BootTime, Clock};
use metasrv_settings::escape::{EscapedFields, EscapedJson};
use metasrv_trace::export::{self, BoxedLayer, Export, Exporting};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, reload};

use crate::config::{Config, LogConfig, LogFormat};
use line::TextLineFormat;
use recent::RecentLog;

/// Installs the global subscriber, which logs to stderr and exports spans to the configured collector. Must
/// be called inside the Tokio runtime that runs the export. Dropping the returned exporter flushes the
/// remaining spans.
///
/// # Errors
/// The filter or the collector's address is invalid, or logging is already set up.
pub fn start(config: &Config) -> Result<(LogControl, Option<Exporting>), String> {
    let to = config.otlp_endpoint.as_ref().map(|endpoint| Export {
        endpoint: endpoint.clone(),
        service: "metasrv",
        instance: config.name.clone(),
    });
    let (spans, exporting) = match to {
        Some(to) => {
            let (layer, exporting) = export::start(&to).map_err(|error| format!("otlp-endpoint: {error}"))?;
            (Some(layer), Some(exporting))
        }
        None => (None, None),
    };
    let (lines, logs) = build_log_layer(&config.log)?;
    let started = tracing_subscriber::registry().with(lines).with(spans).try_init();
    started.map_err(|error| format!("cannot set up logging: {error}"))?;
    Ok((logs, exporting))
}

/// Builds the layer that writes log lines, and the handle that changes its filter.
fn build_log_layer(config: &LogConfig) -> Result<(BoxedLayer<Registry>, LogControl), String> {
    let (filter, _) = parse_filter(&config.level).map_err(|error| format!("log-level: {error}"))?;
    let (filter, handle) = reload::Layer::new(filter);
    let recent = Arc::<RecentLog>::default();
    let layer =
        tracing_subscriber::fmt::layer().with_writer(Arc::clone(&recent)).with_span_events(FmtSpan::NONE);
    let lines = match config.format {
        LogFormat::Text => {
            let format = TextLineFormat { colours: use_colours(std::io::stderr().is_terminal()) };
            layer.with_ansi(false).fmt_fields(EscapedFields).event_format(format).with_filter(filter).boxed()
        }
        LogFormat::Json => layer
            .json()
            .flatten_event(true)
            .with_ansi(false)
            .map_event_format(EscapedJson)
            .with_filter(filter)
            .boxed(),
    };
    let apply = move |filter| handle.reload(filter).map_err(|error| error.to_string());
    Ok((lines, LogControl(LogControl::new(&config.level, Box::new(apply)).0, recent)))
}

/// Parses a log filter. Returns the filter and its normalized text.
fn parse_filter(filter: &str) -> Result<(EnvFilter, String), String> {
    let meant = metasrv_settings::log_filter(filter)?;
    let parsed =
        EnvFilter::try_new(metasrv_settings::without_libraries(&meant)).map_err(|error| error.to_string())?;
    Ok((parsed, meant))
}

/// Returns whether to use colours: only on a terminal, and only if `NO_COLOR` is unset or empty
/// (<https://no-color.org>).
pub fn use_colours(to_terminal: bool) -> bool {
    to_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

type ApplyFilter = Box<dyn Fn(EnvFilter) -> Result<(), String> + Send + Sync>;

/// A handle for changing the log filter and reading recent log lines at runtime. Clones share the state. The
/// default handle is not connected to any logger.
#[derive(Clone)]
pub struct LogControl(Arc<Inner>, Arc<RecentLog>);

struct Inner {
    apply: ApplyFilter,
    filters: Mutex<Filters>,
    changed: Notify,
}

struct Filters {
    configured: String,
    /// The temporary override of the configured filter, and its expiry time.
    temporary: Option<(String, BootTime)>,
}

/// The current state of the log filter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogFilterStatus {
    /// The filter that is in effect.
    pub filter: String,
    /// The configured filter, which applies when there is no override.
    pub configured: String,
    /// Time until the override expires, or zero if there is none.
    pub left: Duration,
}

impl Default for LogControl {
    fn default() -> LogControl {
        LogControl::new("off", Box::new(|_| Ok(())))
    }
}

impl LogControl {
    fn new(configured: &str, apply: ApplyFilter) -> LogControl {
        let filters = Mutex::new(Filters { configured: configured.to_owned(), temporary: None });
        LogControl(Arc::new(Inner { apply, filters, changed: Notify::new() }), Arc::default())
    }

    /// Returns the in-memory buffer of recent log lines.
    pub fn recent(&self) -> &RecentLog {
        &self.1
    }

    /// Returns the active and configured filters, and the time until an override expires.
    pub fn filter_status(&self, now: BootTime) -> LogFilterStatus {
        let filters = self.filters();
        let configured = filters.configured.clone();
        match &filters.temporary {
            Some((filter, until)) => {
                LogFilterStatus { filter: filter.clone(), configured, left: until.since(now) }
            }
            None => LogFilterStatus { filter: configured.clone(), configured, left: Duration::ZERO },
        }
    }

    /// Overrides the configured filter for the duration `lasts`.
    ///
    /// # Errors
    /// The filter does not parse.
    pub fn set_override(&self, filter: &str, lasts: Duration, now: BootTime) -> Result<(), String> {
        let mut filters = self.filters();
        let (parsed, filter) = parse_filter(filter)?;
        (self.0.apply)(parsed)?;
        filters.temporary = Some((filter, now + lasts));
        drop(filters);
        self.0.changed.notify_one();
        Ok(())
    }

    /// Ends the override, and restores the configured filter.
    ///
    /// # Errors
    /// The configured filter cannot be applied. This is unexpected, because it was validated before.
    pub fn clear_override(&self) -> Result<(), String> {
        let mut filters = self.filters();
        filters.temporary = None;
        (self.0.apply)(parse_filter(&filters.configured)?.0)
    }

    /// Replaces the configured filter. The new filter takes effect at once, or when the current override
    /// expires.
    ///
    /// # Errors
    /// The filter does not parse. The previous filter then stays configured.
    pub fn configure(&self, filter: &str) -> Result<(), String> {
        let mut filters = self.filters();
        let (parsed, filter) = parse_filter(filter)?;
        if filters.temporary.is_none() {
            (self.0.apply)(parsed)?;
        }
        filters.configured = filter;
        Ok(())
    }

    /// Restores the configured filter whenever an override expires. Runs forever.
    pub async fn expire_overrides(self, clock: Arc<dyn Clock>) {
        loop {
            let until = self.filters().temporary.as_ref().map(|(_, until)| *until);
            let left = until.map(|until| until.since(clock.now()));
            match left {
                Some(Duration::ZERO) => match self.clear_override() {
                    Ok(()) => tracing::info!(
                        filter = self.filters().configured,
                        "the temporary log filter expired, and the configured filter is restored"
                    ),
                    Err(error) => tracing::error!(error, "cannot restore the configured log filter"),
                },
                Some(left) => tokio::select! {
                    () = tokio::time::sleep(left) => {}
                    () = self.0.changed.notified() => {}
                },
                None => self.0.changed.notified().await,
            }
        }
    }

    fn filters(&self) -> MutexGuard<'_, Filters> {
        self.0.filters.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::VirtualClock;

    fn recording(configured: &str) -> (LogControl, Arc<Mutex<Vec<String>>>) {
        let applied = Arc::new(Mutex::new(Vec::new()));
        let told = Arc::clone(&applied);
        let apply = Box::new(move |filter: EnvFilter| {
            told.lock().push(filter.to_string());
            Ok(())
        });
        (LogControl::new(configured, apply), applied)
    }

    /// Checks that an override of the log filter expires automatically.
    #[tokio::test(start_paused = true)]
    async fn a_temporary_filter_goes_by_itself() {
        let (control, applied) = recording("info");
        let clock: Arc<dyn Clock> = Arc::new(VirtualClock(tokio::time::Instant::now()));
        let keeping = tokio::spawn(control.clone().expire_overrides(Arc::clone(&clock)));
        control.set_override("debug", Duration::from_secs(60), clock.now()).unwrap();
        tokio::time::sleep(Duration::from_secs(30)).await;
        let now = control.filter_status(clock.now());
        assert_eq!((now.filter.as_str(), now.left), ("debug", Duration::from_secs(30)));
        // A second override replaces the first, including its expiry time.
        control.set_override("trace", Duration::from_secs(60), clock.now()).unwrap();
        tokio::time::sleep(Duration::from_secs(59)).await;
        assert_eq!(control.filter_status(clock.now()).filter, "trace");
        tokio::time::sleep(Duration::from_secs(2)).await;
        let now = control.filter_status(clock.now());
        assert_eq!((now.filter.as_str(), now.left), ("info", Duration::ZERO));
        assert_eq!(
            *applied.lock(),
            ["datanode=debug,metasrv=debug,info", "datanode=trace,metasrv=trace,info", "info"]
        );
        keeping.abort();
    }

    #[test]
    fn what_is_configured_anew_waits_for_the_end_of_a_temporary_one() {
        let (control, applied) = recording("info");
        control.set_override("debug", Duration::from_secs(60), BootTime::ZERO).unwrap();
        control.configure("warn").unwrap();
        assert_eq!(control.filter_status(BootTime::ZERO).filter, "debug");
        control.clear_override().unwrap();
        assert_eq!(control.filter_status(BootTime::ZERO).filter, "warn");
        control.configure("error").unwrap();
        assert_eq!(*applied.lock(), ["datanode=debug,metasrv=debug,info", "warn", "error"]);
        assert!(control.set_override("metasrv=nonsense", Duration::from_secs(1), BootTime::ZERO).is_err());
        assert!(control.configure("metasrv=nonsense").is_err());
        assert_eq!(control.filter_status(BootTime::ZERO).configured, "error");
    }
}
