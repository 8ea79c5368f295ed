//! Runs a replica as an OS process, and handles its signals.
//!
//! | signal | effect |
//! | --- | --- |
//! | SIGTERM, SIGINT | hands leadership over, drains and exits; a second signal exits at once |
//! | SIGHUP | reloads the configuration and applies `log-level`; logs the other changed settings, which need a restart |
//!
//! Certificates need no signal: they are reloaded whenever their files change.

use metasrv_base::config::setting::{Flags, SETTINGS};
use metasrv_base::config::source::Settings;
use metasrv_base::config::{self, Config};
use metasrv_base::faults::Faults;
use metasrv_base::logging::LogControl;
use metasrv_store::installation::InstallationMode;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use super::environment;
use super::error::ServeError;
use crate::heartbeat::embedded::EmbeddedHandler;

/// Name of the only setting that SIGHUP applies without a restart.
const RELOADABLE_SETTING: &str = "log-level";

/// Process-wide state that a replica needs besides its configuration.
#[derive(Clone, Default)]
pub struct ProcessContext {
    /// Controls the log filter, and holds recent log lines.
    pub logs: LogControl,
    /// The effective settings and their sources, for the `Inspection` service.
    pub settings: Settings,
    /// The command-line flags, kept for reloading the configuration.
    pub flags: Flags,
    /// The operator's startup options for the installation, such as `--new-installation`.
    pub asked: InstallationMode,
    /// The heartbeat handlers that an embedder has added.
    pub handlers: Vec<EmbeddedHandler>,
}

/// Runs a replica until SIGTERM or SIGINT. A second signal skips the graceful shutdown.
///
/// # Errors
/// Returns [`ServeError`] if the replica fails to start or stops abnormally.
pub async fn run(config: Config, faults: Option<Faults>, process: ProcessContext) -> Result<(), ServeError> {
    let mut terminate = signal(SignalKind::terminate()).map_err(ServeError::Signals)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(ServeError::Signals)?;
    let mut hang_up = signal(SignalKind::hangup()).map_err(ServeError::Signals)?;
    let (tell, shutdown) = watch::channel(false);
    let replica = environment::serve(config, faults, process.clone(), shutdown);
    tokio::pin!(replica);
    loop {
        tokio::select! {
            biased;
            result = &mut replica => return result,
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            _ = hang_up.recv() => {
                process.reload();
                continue;
            }
        }
        if tell.send_replace(true) {
            tracing::warn!("second signal: exiting immediately");
            return Ok(());
        }
        tracing::info!("shutting down: handing leadership over and closing streams");
    }
}

impl ProcessContext {
    /// Reloads the configuration and applies its log level. An invalid configuration changes nothing.
    fn reload(&self) {
        let loaded = config::load(&self.flags, std::env::vars_os());
        let config = match loaded.config {
            Ok(config) => config,
            Err(problems) => {
                for problem in &problems.0 {
                    tracing::error!(%problem, "configuration reload failed; keeping the current settings");
                }
                return;
            }
        };
        if let Err(error) = self.logs.configure(&config.log.level) {
            return tracing::error!(error, "cannot apply log-level; keeping the current filter");
        }
        tracing::info!(log_level = config.log.level, "configuration reloaded");
        let waiting = settings_needing_restart(&self.settings, &loaded.settings);
        if !waiting.is_empty() {
            tracing::warn!(
                settings = waiting.join(", "),
                "changed settings take effect only after a restart"
            );
        }
    }
}

/// Returns the names of the changed settings that need a restart.
fn settings_needing_restart(now: &Settings, then: &Settings) -> Vec<&'static str> {
    let text = |settings: &Settings, name: &str| settings.get(name).map(|value| value.text.clone());
    let names = SETTINGS.iter().map(|setting| setting.name).filter(|name| *name != RELOADABLE_SETTING);
    names.filter(|name| text(now, name) != text(then, name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_takes_a_restart_is_named() {
        let settings = |values: [(&'static str, &str); 2]| {
            let flags =
                Flags { config: None, values: values.map(|(name, text)| (name, text.to_owned())).into() };
            config::load(&flags, []).settings
        };
        let now = settings([("log-level", "info"), ("region-lease", "5s")]);
        assert_eq!(
            settings_needing_restart(&now, &settings([("log-level", "debug"), ("region-lease", "5s")])),
            Vec::<&str>::new()
        );
        assert_eq!(
            settings_needing_restart(&now, &settings([("log-level", "debug"), ("region-lease", "6s")])),
            ["region-lease"]
        );
    }
}
