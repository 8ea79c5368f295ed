//! Log lines: to stderr, one line each, as text or as JSON; and which of them, while the replica runs. And spans, where they
//! are exported.
//!
//! The filter is the configured one. An operator may put another one in its place for a while (`metactl log-level`): it goes
//! by itself, because nobody remembers to take it back, and debug lines for a week fill a disk. SIGHUP reads the configured one
//! again.

mod line;
mod recent;

use std::io::IsTerminal;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_core::time::{BootTime, Clock};
use metasrv_trace::export::{self, BoxedLayer, Export, Exporting};
use tokio::sync::Notify;
use tracing_subscriber::fmt::format::FmtSpan;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, reload};

use crate::config::{Config, LogConfig, LogFormat};
use line::MessageFirst;
use recent::Recent;

/// Sends everything that is logged from now on to stderr, and spans to the collector that the configuration names. Within
/// a runtime, which does the sending; what is left of spans is sent when the result is dropped.
///
/// # Errors
/// The filter does not parse, the collector's address is none, or logging was set up before.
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
    let (lines, logs) = lines(&config.log)?;
    let started = tracing_subscriber::registry().with(lines).with(spans).try_init();
    started.map_err(|error| format!("logging cannot be set up: {error}"))?;
    Ok((logs, exporting))
}

/// The lines, and what changes their filter.
fn lines(config: &LogConfig) -> Result<(BoxedLayer<Registry>, LogControl), String> {
    let (filter, _) = parsed(&config.level).map_err(|error| format!("log-level: {error}"))?;
    let (filter, handle) = reload::Layer::new(filter);
    let recent = Arc::<Recent>::default();
    let layer =
        tracing_subscriber::fmt::layer().with_writer(Arc::clone(&recent)).with_span_events(FmtSpan::NONE);
    let lines = match config.format {
        LogFormat::Text => {
            let format = MessageFirst { colours: colours(std::io::stderr().is_terminal()) };
            layer.with_ansi(false).event_format(format).with_filter(filter).boxed()
        }
        LogFormat::Json => layer.json().flatten_event(true).with_ansi(false).with_filter(filter).boxed(),
    };
    let apply = move |filter| handle.reload(filter).map_err(|error| error.to_string());
    Ok((lines, LogControl(LogControl::new(&config.level, Box::new(apply)).0, recent)))
}

/// A filter, and its text as it is meant.
fn parsed(filter: &str) -> Result<(EnvFilter, String), String> {
    let meant = metasrv_settings::log_filter(filter)?;
    let parsed =
        EnvFilter::try_new(metasrv_settings::without_libraries(&meant)).map_err(|error| error.to_string())?;
    Ok((parsed, meant))
}

/// Whether to write colours: to a terminal, unless NO_COLOR is set to anything (<https://no-color.org>).
pub fn colours(to_terminal: bool) -> bool {
    to_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

type Apply = Box<dyn Fn(EnvFilter) -> Result<(), String> + Send + Sync>;

/// What is logged, while a replica runs. Clones speak of the same; the default is of one that logs nowhere.
#[derive(Clone)]
pub struct LogControl(Arc<Inner>, Arc<Recent>);

struct Inner {
    apply: Apply,
    filters: Mutex<Filters>,
    changed: Notify,
}

struct Filters {
    configured: String,
    /// In its place, and until when.
    temporary: Option<(String, BootTime)>,
}

/// What is logged now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InForce {
    /// The filter.
    pub filter: String,
    /// The one that is configured.
    pub configured: String,
    /// When that comes back; zero where it is in force.
    pub left: Duration,
}

impl Default for LogControl {
    fn default() -> LogControl {
        LogControl::new("off", Box::new(|_| Ok(())))
    }
}

impl LogControl {
    fn new(configured: &str, apply: Apply) -> LogControl {
        let filters = Mutex::new(Filters { configured: configured.to_owned(), temporary: None });
        LogControl(Arc::new(Inner { apply, filters, changed: Notify::new() }), Arc::default())
    }

    /// What was logged lately.
    pub fn recent(&self) -> &Recent {
        &self.1
    }

    /// What is logged now.
    pub fn in_force(&self, now: BootTime) -> InForce {
        let filters = self.filters();
        let configured = filters.configured.clone();
        match &filters.temporary {
            Some((filter, until)) => InForce { filter: filter.clone(), configured, left: until.since(now) },
            None => InForce { filter: configured.clone(), configured, left: Duration::ZERO },
        }
    }

    /// Another filter for so long.
    ///
    /// # Errors
    /// It does not parse.
    pub fn set_for(&self, filter: &str, lasts: Duration, now: BootTime) -> Result<(), String> {
        let mut filters = self.filters();
        let (parsed, filter) = parsed(filter)?;
        (self.0.apply)(parsed)?;
        filters.temporary = Some((filter, now + lasts));
        drop(filters);
        self.0.changed.notify_one();
        Ok(())
    }

    /// The configured one again.
    ///
    /// # Errors
    /// It does not parse any more, which it did.
    pub fn set_back(&self) -> Result<(), String> {
        let mut filters = self.filters();
        filters.temporary = None;
        (self.0.apply)(parsed(&filters.configured)?.0)
    }

    /// Another one is configured from now on. It is in force at once, or when a temporary one ends.
    ///
    /// # Errors
    /// It does not parse; the one before stays.
    pub fn configure(&self, filter: &str) -> Result<(), String> {
        let mut filters = self.filters();
        let (parsed, filter) = parsed(filter)?;
        if filters.temporary.is_none() {
            (self.0.apply)(parsed)?;
        }
        filters.configured = filter;
        Ok(())
    }

    /// Brings the configured filter back in time, for ever.
    pub async fn keep(self, clock: Arc<dyn Clock>) {
        loop {
            let until = self.filters().temporary.as_ref().map(|(_, until)| *until);
            let left = until.map(|until| until.since(clock.now()));
            match left {
                Some(Duration::ZERO) => match self.set_back() {
                    Ok(()) => tracing::info!(
                        filter = self.filters().configured,
                        "the log filter is the configured one again"
                    ),
                    Err(error) => tracing::error!(error, "the configured log filter cannot be brought back"),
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
        self.0.filters.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Virtual;

    fn recording(configured: &str) -> (LogControl, Arc<Mutex<Vec<String>>>) {
        let applied = Arc::new(Mutex::new(Vec::new()));
        let told = Arc::clone(&applied);
        let apply = Box::new(move |filter: EnvFilter| {
            told.lock().unwrap().push(filter.to_string());
            Ok(())
        });
        (LogControl::new(configured, apply), applied)
    }

    /// Goal: what an operator turned up goes by itself. Method: virtual time.
    #[tokio::test(start_paused = true)]
    async fn a_temporary_filter_goes_by_itself() {
        let (control, applied) = recording("info");
        let clock: Arc<dyn Clock> = Arc::new(Virtual(tokio::time::Instant::now()));
        let keeping = tokio::spawn(control.clone().keep(Arc::clone(&clock)));
        control.set_for("debug", Duration::from_secs(60), clock.now()).unwrap();
        tokio::time::sleep(Duration::from_secs(30)).await;
        let now = control.in_force(clock.now());
        assert_eq!((now.filter.as_str(), now.left), ("debug", Duration::from_secs(30)));
        // A second one takes its place, and its end.
        control.set_for("trace", Duration::from_secs(60), clock.now()).unwrap();
        tokio::time::sleep(Duration::from_secs(59)).await;
        assert_eq!(control.in_force(clock.now()).filter, "trace");
        tokio::time::sleep(Duration::from_secs(2)).await;
        let now = control.in_force(clock.now());
        assert_eq!((now.filter.as_str(), now.left), ("info", Duration::ZERO));
        assert_eq!(
            *applied.lock().unwrap(),
            ["datanode=debug,metasrv=debug,info", "datanode=trace,metasrv=trace,info", "info"]
        );
        keeping.abort();
    }

    #[test]
    fn what_is_configured_anew_waits_for_the_end_of_a_temporary_one() {
        let (control, applied) = recording("info");
        control.set_for("debug", Duration::from_secs(60), BootTime::ZERO).unwrap();
        control.configure("warn").unwrap();
        assert_eq!(control.in_force(BootTime::ZERO).filter, "debug");
        control.set_back().unwrap();
        assert_eq!(control.in_force(BootTime::ZERO).filter, "warn");
        control.configure("error").unwrap();
        assert_eq!(*applied.lock().unwrap(), ["datanode=debug,metasrv=debug,info", "warn", "error"]);
        assert!(control.set_for("metasrv=nonsense", Duration::from_secs(1), BootTime::ZERO).is_err());
        assert!(control.configure("metasrv=nonsense").is_err());
        assert_eq!(control.in_force(BootTime::ZERO).configured, "error");
    }
}
