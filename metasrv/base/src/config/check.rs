//! Parses and validates the settings into a [`Config`], and reports all errors at once.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use metasrv_core::sharding::ROUND;
use metasrv_core::timing::Timing;
use metasrv_core::unnamed_storage::is_private;
use metasrv_settings::address::{self, host_and_port, is_loopback};
use metasrv_settings::{log_filter, path, value, without_secrets};

use super::source::Settings;
use super::{Config, ConfigErrors, ConfigPurpose, LogConfig, LogFormat, Problem, StoreConfig, login, tls};

/// Maximum length of a replica's name, in bytes. Names appear in keys, logs and metrics. The limit is that of
/// a DNS label.
const MAX_NAME_BYTES: usize = 63;

/// Maximum length of the key prefix, in bytes. The prefix adds to the size of every key.
const MAX_PREFIX_BYTES: usize = 128;

/// Version segment of the key layout. Keys are stored under `PREFIX/v1/`, so that a later layout can coexist
/// with this one.
const LAYOUT: &str = "v1";

/// The default ports, which error messages suggest.
const DEFAULT_GRPC_PORT: u16 = 3002;
const DEFAULT_HTTP_PORT: u16 = 3003;
const DEFAULT_ETCD_PORT: u16 = 2379;
const DEFAULT_OTLP_PORT: u16 = 4317;

/// The result of validation. The fields are those of [`super::LoadedConfig`].
pub struct CheckedConfig {
    pub config: Result<Config, ConfigErrors>,
    pub warnings: Vec<Problem>,
    pub certificate_problems: Vec<Problem>,
}

/// Validates all settings, and adds derived values to `settings`. `problems` holds the errors that were found
/// earlier.
pub fn check(settings: &mut Settings, problems: Vec<Problem>, purpose: ConfigPurpose) -> CheckedConfig {
    let mut checker = ConfigChecker { settings, purpose, problems, warnings: Vec::new(), unfit: Vec::new() };
    let grpc_addr = checker.listen_addr("grpc-addr", DEFAULT_GRPC_PORT);
    let http_addr = checker.listen_addr("http-addr", DEFAULT_HTTP_PORT);
    if grpc_addr.is_some() && grpc_addr == http_addr {
        checker
            .add_error("http-addr", "must differ from grpc-addr, because gRPC and HTTP cannot share a port");
    }
    let advertise_addr = checker.advertise_addr(grpc_addr);
    let name = checker.name(grpc_addr);
    let store = checker.store();
    checker.warn_if_loopback_only(advertise_addr.as_deref(), store.as_ref());
    let prefix = checker.prefix();
    let timing = checker.timing();
    let replicas_tls = tls::check_replica_tls(&mut checker, advertise_addr.as_deref(), store.as_ref());
    let allows_plaintext = checker.switch("allow-plaintext");
    if purpose == ConfigPurpose::Serve {
        tls::check_exposure(&mut checker, [grpc_addr, http_addr], replicas_tls.as_ref(), allows_plaintext);
    }
    let etcd_tls = tls::check_etcd_tls(&mut checker, store.as_ref());
    let etcd_login = login::check_etcd_login(&mut checker, store.as_ref());
    let log = checker.log();
    let otlp_endpoint = checker.otlp_endpoint();
    let renewal_lane = checker.text("renewal-lane").map_or(Ok(true), |text| value::auto_or_off(&text));
    let renewal_lane = renewal_lane.map_err(|rule| checker.add_error("renewal-lane", &rule)).unwrap_or(true);
    let etcd_compaction = checker.switch("etcd-compaction");
    let adaptive_lease = checker.switch("adaptive-lease");
    let installation = checker.installation();
    let unnamed_storage = checker.unnamed_storage();
    let balance_delay = checker.duration("balance-delay");
    let follower_replace_after = checker.duration("follower-replace-after");
    let console = checker.console(replicas_tls.as_ref());
    let config = match (name, grpc_addr, http_addr, advertise_addr, store, prefix, timing, log) {
        (
            Some(name),
            Some(grpc_addr),
            Some(http_addr),
            Some(advertise_addr),
            Some(store),
            Some(prefix),
            Some(timing),
            Some(log),
        ) if checker.problems.is_empty() => Ok(Config {
            name,
            grpc_addr,
            http_addr,
            advertise_addr,
            store,
            prefix,
            timing,
            sharding_round: ROUND,
            balance_delay,
            follower_replace_after,
            renewal_lane,
            etcd_compaction,
            adaptive_lease,
            installation,
            unnamed_storage,
            console,
            tls: replicas_tls,
            etcd_tls,
            etcd_login,
            log,
            otlp_endpoint,
        }),
        _ => Err(ConfigErrors(checker.problems)),
    };
    CheckedConfig { config, warnings: checker.warnings, certificate_problems: checker.unfit }
}

/// Returns the error in a log filter, or `None` if the filter is valid.
pub fn log_filter_error(filter: &str) -> Option<String> {
    log_filter(filter).err()
}

/// Returns the address at which a local process can reach a listener. A wildcard address is replaced by
/// 127.0.0.1.
pub fn local_address(listening: SocketAddr) -> SocketAddr {
    let ip = match listening.ip() {
        // Use IPv4 for [::] too, because ::1 does not exist in containers that disable IPv6.
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, listening.port())
}

pub(super) struct ConfigChecker<'a> {
    settings: &'a mut Settings,
    purpose: ConfigPurpose,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
    unfit: Vec<Problem>,
}

impl ConfigChecker<'_> {
    pub(super) fn add_error(&mut self, name: &str, rule: impl Into<String>) {
        self.problems.push(Problem { subject: self.settings.subject(name), rule: rule.into() });
    }

    /// Records a warning about a setting that may work, but is probably a mistake.
    pub(super) fn add_warning(&mut self, name: &str, rule: impl Into<String>) {
        self.warnings.push(Problem { subject: self.settings.subject(name), rule: rule.into() });
    }

    /// Records a problem that will make peers reject this replica, but does not prevent startup.
    pub(super) fn unfit(&mut self, name: &str, rule: impl Into<String>) {
        self.unfit.push(Problem { subject: self.settings.subject(name), rule: rule.into() });
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.settings.get(name).map(|value| value.text.clone())
    }

    /// Returns a parsed value, or records its error and returns `None`.
    fn value_or_error<T>(&mut self, name: &str, value: Result<T, String>) -> Option<T> {
        value.map_err(|rule| self.add_error(name, rule)).ok()
    }

    fn listen_addr(&mut self, name: &str, usual: u16) -> Option<SocketAddr> {
        let text = self.text(name)?;
        self.value_or_error(name, address::to_listen_on(&text, usual))
    }

    fn advertise_addr(&mut self, grpc_addr: Option<SocketAddr>) -> Option<String> {
        let Some(text) = self.text("advertise-addr") else {
            let grpc_addr = grpc_addr?;
            if grpc_addr.ip().is_unspecified() {
                self.add_error(
                    "advertise-addr",
                    format!("must be set, because clients cannot connect to the wildcard grpc-addr {grpc_addr}. Add --advertise-addr HOST:{}", grpc_addr.port()),
                );
                return None;
            }
            self.settings.derive("advertise-addr", grpc_addr.to_string());
            return Some(grpc_addr.to_string());
        };
        self.value_or_error("advertise-addr", address::to_advertise(&text, DEFAULT_GRPC_PORT))
    }

    /// Warns if the replica advertises a loopback address while etcd is remote. The other replicas and the
    /// nodes are then probably remote too.
    fn warn_if_loopback_only(&mut self, advertised: Option<&str>, store: Option<&StoreConfig>) {
        let (Some(advertised), Some(StoreConfig::Etcd { endpoints })) = (advertised, store) else { return };
        let host = |text: &str| host_and_port(text).map(|(host, _)| host.to_owned());
        let bare = |endpoint: &String| host(endpoint.rsplit('/').next().unwrap_or(endpoint));
        let elsewhere =
            endpoints.iter().find(|endpoint| bare(endpoint).is_some_and(|host| !is_loopback(&host)));
        if let Some(elsewhere) = elsewhere.filter(|_| host(advertised).is_some_and(|host| is_loopback(&host)))
        {
            let rule = format!(
                "is a loopback address, but etcd runs on another machine ({elsewhere}). Set it to an address at which the other \
                 replicas and the datanodes can reach this replica, such as 10.0.0.1:{DEFAULT_GRPC_PORT}"
            );
            self.add_warning("advertise-addr", rule);
        }
    }

    fn name(&mut self, grpc_addr: Option<SocketAddr>) -> Option<String> {
        let Some(name) = self.text("name") else {
            let host =
                host_name().filter(|host| is_name(host) && host.len() <= MAX_NAME_BYTES - "-65535".len());
            let name = format!("{}-{}", host.as_deref().unwrap_or("metasrv"), grpc_addr?.port());
            self.settings.derive("name", name.clone());
            return Some(name);
        };
        if !is_name(&name) {
            self.add_error(
                "name",
                format!("must be 1 to {MAX_NAME_BYTES} letters, digits, '.', '_' or '-', beginning with a letter or digit"),
            );
            return None;
        }
        Some(name)
    }

    fn store(&mut self) -> Option<StoreConfig> {
        match (self.text("etcd-endpoints"), self.settings.get("embedded").cloned()) {
            (Some(etcd), Some(embedded)) => {
                let rule = format!(
                    "conflicts with embedded = {:?} ({}). Set only one of the two",
                    embedded.text, embedded.source
                );
                self.add_error("etcd-endpoints", rule);
                self.endpoints(&etcd);
                None
            }
            (Some(etcd), None) => self.endpoints(&etcd).map(|endpoints| StoreConfig::Etcd { endpoints }),
            (None, Some(embedded)) if embedded.text.is_empty() => {
                self.add_error("embedded", "must be a directory");
                None
            }
            (None, Some(embedded)) => {
                self.value_or_error("embedded", path::check_expanded(&embedded.text))?;
                Some(StoreConfig::Embedded { dir: PathBuf::from(embedded.text) })
            }
            (None, None) => {
                self.add_error(
                    "etcd-endpoints",
                    "must be set, such as http://127.0.0.1:2379. To run one replica without etcd, set embedded to a directory",
                );
                None
            }
        }
    }

    fn endpoints(&mut self, text: &str) -> Option<Vec<String>> {
        let endpoints: Vec<String> =
            value::list(text).into_iter().map(|part| part.trim_end_matches('/').to_owned()).collect();
        let is_sound = |endpoint: &str| {
            let bare = endpoint.strip_prefix("http://").or(endpoint.strip_prefix("https://"));
            bare.is_some_and(|bare| host_and_port(bare).is_some())
        };
        let wrong: Vec<String> = match endpoints.is_empty() {
            true => vec![format!("{text:?}")],
            false => endpoints
                .iter()
                .filter(|endpoint| !is_sound(endpoint))
                .map(|endpoint| describe_bad_endpoint(endpoint))
                .collect(),
        };
        if wrong.is_empty() {
            return Some(endpoints);
        }
        let rule = "must be http://HOST:PORT or https://HOST:PORT, such as http://127.0.0.1:2379";
        self.add_error("etcd-endpoints", format!("{} {rule}", wrong.join(", ")));
        None
    }

    fn prefix(&mut self) -> Option<String> {
        let prefix = self.text("prefix")?;
        let segments =
            prefix.strip_prefix('/').map(|rest| rest.split('/').all(|segment| !segment.is_empty()));
        let plain = prefix.chars().all(|c| c.is_ascii_graphic());
        if segments != Some(true) || !plain || prefix.len() > MAX_PREFIX_BYTES {
            self.add_error(
                "prefix",
                format!(
                    "must begin with '/' and look like /metasrv or /databases/blue: at most {MAX_PREFIX_BYTES} ASCII characters, \
                     without spaces, empty segments or a trailing '/'"
                ),
            );
            return None;
        }
        let above: Vec<&str> = prefix.split('/').take_while(|part| *part != LAYOUT).collect();
        let above = above.join("/");
        if above != prefix {
            let whose = if above.is_empty() { "/" } else { &above };
            let rule = format!(
                "must not contain the segment {LAYOUT}, because its keys would mix with those of an installation with the prefix \
                 {whose}. Choose another prefix, such as /metasrv-2. `metactl snapshot save` can still read the existing data"
            );
            match self.purpose {
                ConfigPurpose::Serve | ConfigPurpose::Write => {
                    self.add_error("prefix", rule);
                    return None;
                }
                ConfigPurpose::Read => self.add_warning("prefix", rule),
            }
        }
        Some(prefix)
    }

    fn installation(&mut self) -> Option<metasrv_core::identity::InstallationPin> {
        let text = self.text("installation")?;
        // A restore changes the lineage, and the replica would then refuse its own store.
        let pin = if text.contains('-') {
            Err("must be an installation's id without a lineage".to_owned())
        } else {
            text.parse()
        };
        self.value_or_error("installation", pin)
    }

    fn timing(&mut self) -> Option<Timing> {
        let election_ttl = self.duration("etcd-lease-ttl");
        let heartbeat_interval = self.duration("heartbeat-interval");
        let region_lease = self.duration("region-lease");
        let full_rate_nodes = self.number("full-rate-nodes");
        let timing = Timing {
            full_rate_nodes: full_rate_nodes?,
            election_ttl: election_ttl?,
            heartbeat_interval: heartbeat_interval?,
            region_lease: region_lease?,
        };
        for violation in timing.validate() {
            self.add_error(violation.field, violation.rule);
        }
        Some(timing)
    }

    fn duration(&mut self, name: &str) -> Option<Duration> {
        let text = self.text(name)?;
        self.value_or_error(name, value::duration(&text))
    }

    /// Returns whether an `on|off` setting is on.
    fn switch(&mut self, name: &str) -> bool {
        let is_on = self.text(name).map_or(Ok(false), |text| value::boolean(&text));
        self.value_or_error(name, is_on.map_err(|_| "must be on or off".to_owned())).unwrap_or(false)
    }

    fn number(&mut self, name: &str) -> Option<usize> {
        let text = self.text(name)?;
        self.value_or_error(name, value::number(&text))
    }

    fn unnamed_storage(&mut self) -> Option<String> {
        let id = self.text("unnamed-storage")?;
        // `off` would read as the absence of the declaration.
        let is_switch = ["off", "false", "no", "none", "0"].contains(&id.to_ascii_lowercase().as_str());
        let is_valid =
            (1..=crate::limits::MAX_NAME_BYTES).contains(&id.len()) && !is_switch && !is_private(&id);
        let rule = "must be a storage id, such as `shared`. Omit it if the datanodes do not share their data";
        self.value_or_error("unnamed-storage", is_valid.then_some(id).ok_or_else(|| rule.to_owned()))
    }

    fn otlp_endpoint(&mut self) -> Option<String> {
        let endpoint = self.text("otlp-endpoint").filter(|text| !text.is_empty())?;
        if endpoint.strip_prefix("http://").and_then(host_and_port).is_none() {
            let meant = address::suggest_address(&endpoint, DEFAULT_OTLP_PORT)
                .map_or(String::new(), |meant| format!("; write http://{meant}"));
            self.add_error(
                "otlp-endpoint",
                format!("must be http://HOST:PORT, such as http://127.0.0.1:4317{meant}"),
            );
        } else if !metasrv_trace::export::IS_BUILT_IN {
            self.add_error(
                "otlp-endpoint",
                "needs a build with span export. Run `cargo build -p metasrv --features otlp`",
            );
        }
        Some(endpoint)
    }

    fn log(&mut self) -> Option<LogConfig> {
        let (level, format) = (self.text("log-level")?, self.text("log-format")?);
        let level = self.value_or_error("log-level", log_filter(&level));
        let format = match value::word(&format, &["text", "json"]) {
            Some("text") => Some(LogFormat::Text),
            Some(_) => Some(LogFormat::Json),
            None => {
                self.add_error("log-format", "must be text or json");
                None
            }
        };
        Some(LogConfig { level: level?, format: format? })
    }
}

/// Describes an invalid etcd endpoint for an error message, with secrets removed. Suggests a correction if
/// possible.
fn describe_bad_endpoint(endpoint: &str) -> String {
    let shown = without_secrets(endpoint);
    if endpoint.contains('@') {
        return format!(
            "{shown:?} contains credentials, which belong in etcd-user and etcd-password-file. An endpoint"
        );
    }
    let scheme = if endpoint.starts_with("https") { "https" } else { "http" };
    let meant =
        address::suggest_address(endpoint, DEFAULT_ETCD_PORT).filter(|meant| host_and_port(meant).is_some());
    meant.map_or(format!("{shown:?}"), |meant| format!("{shown:?} (write {scheme}://{meant})"))
}

fn is_name(text: &str) -> bool {
    text.len() <= MAX_NAME_BYTES
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
}

/// Returns the first label of this machine's host name.
fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .or_else(|_| std::fs::read_to_string("/etc/hostname"));
    let name = name.ok().or_else(|| std::env::var("HOSTNAME").ok())?;
    name.trim().split('.').next().map(str::to_owned)
}

#[cfg(test)]
mod tests;
