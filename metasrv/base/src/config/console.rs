//! The settings of the web console.

use metasrv_settings::address::is_name;
use metasrv_settings::value::{boolean, list, word};
use metasrv_tls::Clients;

use super::TlsConfig;
use super::check::ConfigChecker;

/// The settings of a replica's web console.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ConsoleConfig {
    /// Whether the console is read-only, allows actions, or is disabled.
    pub mode: ConsoleMode,
    /// Host names under which browsers may reach the console, in addition to the replica's own.
    pub hosts: Vec<String>,
}

/// The access level of a replica's web console.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ConsoleMode {
    /// The console is read-only.
    #[default]
    Read,
    /// The console also offers actions, to clients with an operator certificate.
    Operate,
    /// The console is disabled.
    Off,
}

impl ConfigChecker<'_> {
    pub(super) fn console(&mut self, tls: Option<&TlsConfig>) -> ConsoleConfig {
        // `on` and `true` select the default mode.
        let text = self.text("console").filter(|text| boolean(text) != Ok(true));
        let mode = match text.map_or(Some("read"), |text| word(&text, &["read", "operate", "off"])) {
            Some("read") => ConsoleMode::Read,
            Some("operate") => ConsoleMode::Operate,
            Some("off") => ConsoleMode::Off,
            _ => {
                self.add_error("console", "must be read, operate or off");
                ConsoleMode::Off
            }
        };
        if mode == ConsoleMode::Operate
            && !tls.is_some_and(|tls| tls.http && tls.clients == Clients::Required)
        {
            self.add_warning(
                "console",
                "offers no actions, because the HTTP port does not require client certificates. Run `metactl console` instead",
            );
        }
        let hosts = self.text("console-hosts").unwrap_or_default();
        let hosts: Vec<String> = list(&hosts).into_iter().map(str::to_owned).collect();
        if !hosts.iter().all(|host| is_name(host)) {
            self.add_error(
                "console-hosts",
                "must be host names without scheme or port, such as meta.example.org",
            );
        }
        ConsoleConfig { mode, hosts }
    }
}
