//! The settings of the web console.

use metasrv_settings::address::is_name;
use metasrv_settings::value::{list, word};
use metasrv_tls::Clients;

use super::TlsConfig;
use super::check::Checker;

/// The web console of a replica.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ConsoleConfig {
    /// What it offers.
    pub mode: ConsoleMode,
    /// Names under which browsers reach it, beside those of the replica.
    pub hosts: Vec<String>,
}

/// What the console of a replica offers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum ConsoleMode {
    /// Pages without buttons.
    #[default]
    Read,
    /// Buttons too, for those whose certificate names an operator.
    Operate,
    /// Nothing.
    Off,
}

impl Checker<'_> {
    pub(super) fn console(&mut self, tls: Option<&TlsConfig>) -> ConsoleConfig {
        let mode = match self
            .text("console")
            .map_or(Some("read"), |text| word(&text, &["read", "operate", "off"]))
        {
            Some("read") => ConsoleMode::Read,
            Some("operate") => ConsoleMode::Operate,
            Some("off") => ConsoleMode::Off,
            _ => {
                self.wrong("console", "must be read, operate or off");
                ConsoleMode::Off
            }
        };
        if mode == ConsoleMode::Operate
            && !tls.is_some_and(|tls| tls.http && tls.clients == Clients::Required)
        {
            self.doubtful(
                "console",
                "gives no buttons without client certificates on the HTTP port: use `metactl console`",
            );
        }
        let hosts = self.text("console-hosts").unwrap_or_default();
        let hosts: Vec<String> = list(&hosts).into_iter().map(str::to_owned).collect();
        if !hosts.iter().all(|host| is_name(host)) {
            self.wrong(
                "console-hosts",
                "must be host names without scheme or port, such as meta.example.org",
            );
        }
        ConsoleConfig { mode, hosts }
    }
}
