//! From the settings' texts to a [`Config`]: every text is looked at, and everything that is wrong comes out at once.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use metasrv_core::sharding::ROUND;
use metasrv_core::timing::Timing;
use metasrv_settings::address::{self, host_and_port, is_loopback};
use metasrv_settings::{log_filter, value, without_secrets};

use super::source::Settings;
use super::{Config, LogConfig, LogFormat, Problem, Problems, Purpose, StoreConfig, login, tls};

/// Names stand in keys, logs and metrics; no host name's label is longer.
const LONGEST_NAME: usize = 63;

/// A prefix stands in front of every key.
const LONGEST_PREFIX: usize = 128;

/// Keys stand below `PREFIX/v1/`, so that a later layout can stand beside this one.
const LAYOUT: &str = "v1";

/// The usual ports, for what an error proposes.
const GRPC: u16 = 3002;
const HTTP: u16 = 3003;
const ETCD: u16 = 2379;
const OTLP: u16 = 4317;

/// What came out; see [`super::Loaded`].
pub struct Checked {
    pub config: Result<Config, Problems>,
    pub warnings: Vec<Problem>,
    pub unfit: Vec<Problem>,
}

/// Checks everything, and completes `settings` by what follows from them. `problems` are those found before.
pub fn check(settings: &mut Settings, problems: Vec<Problem>, purpose: Purpose) -> Checked {
    let mut checker = Checker { settings, purpose, problems, warnings: Vec::new(), unfit: Vec::new() };
    let grpc_addr = checker.listen_addr("grpc-addr", GRPC);
    let http_addr = checker.listen_addr("http-addr", HTTP);
    if grpc_addr.is_some() && grpc_addr == http_addr {
        checker.wrong("http-addr", "must differ from grpc-addr: one port takes one protocol");
    }
    let advertise_addr = checker.advertise_addr(grpc_addr);
    let name = checker.name(grpc_addr);
    let store = checker.store();
    checker.others_reach(advertise_addr.as_deref(), store.as_ref());
    let prefix = checker.prefix();
    let timing = checker.timing();
    let replicas_tls = tls::of_replicas(&mut checker, advertise_addr.as_deref(), store.as_ref());
    let etcd_tls = tls::of_etcd(&mut checker, store.as_ref());
    let etcd_login = login::of_etcd(&mut checker, store.as_ref());
    let log = checker.log();
    let otlp_endpoint = checker.otlp_endpoint();
    let renewal_lane = checker.text("renewal-lane").map_or(Ok(true), |text| value::auto_or_off(&text));
    let renewal_lane = renewal_lane.map_err(|rule| checker.wrong("renewal-lane", &rule)).unwrap_or(true);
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
            renewal_lane,
            console,
            tls: replicas_tls,
            etcd_tls,
            etcd_login,
            log,
            otlp_endpoint,
        }),
        _ => Err(Problems(checker.problems)),
    };
    Checked { config, warnings: checker.warnings, unfit: checker.unfit }
}

/// What is wrong with a filter of log lines: a level, or levels by module.
pub fn wrong_level(filter: &str) -> Option<String> {
    log_filter(filter).err()
}

/// The address under which a local process reaches one that listens here: loopback for "every address".
pub fn loopback_of(listening: SocketAddr) -> SocketAddr {
    let ip = match listening.ip() {
        // Also for [::]: where IPv6 is switched off, as in many containers, there is no ::1.
        ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
        ip => ip,
    };
    SocketAddr::new(ip, listening.port())
}

pub(super) struct Checker<'a> {
    settings: &'a mut Settings,
    purpose: Purpose,
    problems: Vec<Problem>,
    warnings: Vec<Problem>,
    unfit: Vec<Problem>,
}

impl Checker<'_> {
    pub(super) fn wrong(&mut self, name: &str, rule: impl Into<String>) {
        self.problems.push(Problem { subject: self.settings.subject(name), rule: rule.into() });
    }

    /// What works, or may work, and is probably not what was meant.
    pub(super) fn doubtful(&mut self, name: &str, rule: impl Into<String>) {
        self.warnings.push(Problem { subject: self.settings.subject(name), rule: rule.into() });
    }

    /// What others will refuse.
    pub(super) fn unfit(&mut self, name: &str, rule: impl Into<String>) {
        self.unfit.push(Problem { subject: self.settings.subject(name), rule: rule.into() });
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        self.settings.get(name).map(|value| value.text.clone())
    }

    /// The value, or what is wrong with it.
    fn take<T>(&mut self, name: &str, value: Result<T, String>) -> Option<T> {
        value.map_err(|rule| self.wrong(name, rule)).ok()
    }

    fn listen_addr(&mut self, name: &str, usual: u16) -> Option<SocketAddr> {
        let text = self.text(name)?;
        self.take(name, address::to_listen_on(&text, usual))
    }

    fn advertise_addr(&mut self, grpc_addr: Option<SocketAddr>) -> Option<String> {
        let Some(text) = self.text("advertise-addr") else {
            let grpc_addr = grpc_addr?;
            if grpc_addr.ip().is_unspecified() {
                self.wrong(
                    "advertise-addr",
                    format!("must be set: grpc-addr {grpc_addr} is every address, and no address that others can use"),
                );
                return None;
            }
            self.settings.derive("advertise-addr", grpc_addr.to_string());
            return Some(grpc_addr.to_string());
        };
        self.take("advertise-addr", address::to_advertise(&text, GRPC))
    }

    /// Where etcd is on another host, the other replicas and the nodes probably are too.
    fn others_reach(&mut self, advertised: Option<&str>, store: Option<&StoreConfig>) {
        let (Some(advertised), Some(StoreConfig::Etcd { endpoints })) = (advertised, store) else { return };
        let host = |text: &str| host_and_port(text).map(|(host, _)| host.to_owned());
        let bare = |endpoint: &String| host(endpoint.rsplit('/').next().unwrap_or(endpoint));
        let elsewhere =
            endpoints.iter().find(|endpoint| bare(endpoint).is_some_and(|host| !is_loopback(&host)));
        if let Some(elsewhere) = elsewhere.filter(|_| host(advertised).is_some_and(|host| is_loopback(&host)))
        {
            let rule = format!(
                "is reached from this machine alone, and etcd is on another one ({elsewhere}): set it to an address by which the other \
                 replicas and the datanodes reach this one, such as 10.0.0.1:{GRPC}"
            );
            self.doubtful("advertise-addr", rule);
        }
    }

    fn name(&mut self, grpc_addr: Option<SocketAddr>) -> Option<String> {
        let Some(name) = self.text("name") else {
            let host =
                host_name().filter(|host| is_name(host) && host.len() <= LONGEST_NAME - "-65535".len());
            let name = format!("{}-{}", host.as_deref().unwrap_or("metasrv"), grpc_addr?.port());
            self.settings.derive("name", name.clone());
            return Some(name);
        };
        if !is_name(&name) {
            self.wrong(
                "name",
                format!("must be 1 to {LONGEST_NAME} letters, digits, '.', '_' or '-', beginning with a letter or digit"),
            );
            return None;
        }
        Some(name)
    }

    fn store(&mut self) -> Option<StoreConfig> {
        match (self.text("etcd-endpoints"), self.settings.get("embedded").cloned()) {
            (Some(etcd), Some(embedded)) => {
                let rule = format!(
                    "excludes embedded = {:?} ({}): set one of the two",
                    embedded.text, embedded.source
                );
                self.wrong("etcd-endpoints", rule);
                self.endpoints(&etcd);
                None
            }
            (Some(etcd), None) => self.endpoints(&etcd).map(|endpoints| StoreConfig::Etcd { endpoints }),
            (None, Some(embedded)) if embedded.text.is_empty() => {
                self.wrong("embedded", "must be a directory");
                None
            }
            (None, Some(embedded)) => Some(StoreConfig::Embedded { dir: PathBuf::from(embedded.text) }),
            (None, None) => {
                self.wrong(
                    "etcd-endpoints",
                    "must be set, such as http://127.0.0.1:2379; or set embedded to a directory",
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
                .map(|endpoint| as_meant(endpoint))
                .collect(),
        };
        if wrong.is_empty() {
            return Some(endpoints);
        }
        let rule = "must be http://HOST:PORT or https://HOST:PORT, such as http://127.0.0.1:2379";
        self.wrong("etcd-endpoints", format!("{} {rule}", wrong.join(", ")));
        None
    }

    fn prefix(&mut self) -> Option<String> {
        let prefix = self.text("prefix")?;
        let segments =
            prefix.strip_prefix('/').map(|rest| rest.split('/').all(|segment| !segment.is_empty()));
        let plain = prefix.chars().all(|c| c.is_ascii_graphic());
        if segments != Some(true) || !plain || prefix.len() > LONGEST_PREFIX {
            self.wrong(
                "prefix",
                format!(
                    "must begin with '/', not end with it, contain no empty part, no space and only ASCII, and be at \
                     most {LONGEST_PREFIX} bytes long, such as /metasrv or /databases/blue"
                ),
            );
            return None;
        }
        let above: Vec<&str> = prefix.split('/').take_while(|part| *part != LAYOUT).collect();
        let above = above.join("/");
        if above != prefix {
            let whose = if above.is_empty() { "another one" } else { &above };
            let rule = format!(
                "must have no part {LAYOUT}: an installation keeps its keys below PREFIX/{LAYOUT}, so that {whose} as a prefix would \
                 have these among its own. Choose one beside it, such as /metasrv-2; `metactl snapshot save` still reads what is there"
            );
            match self.purpose {
                Purpose::Serve => {
                    self.wrong("prefix", rule);
                    return None;
                }
                Purpose::Read => self.doubtful("prefix", rule),
            }
        }
        Some(prefix)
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
            self.wrong(violation.field, violation.rule);
        }
        Some(timing)
    }

    fn duration(&mut self, name: &str) -> Option<Duration> {
        let text = self.text(name)?;
        self.take(name, value::duration(&text))
    }

    fn number(&mut self, name: &str) -> Option<usize> {
        let text = self.text(name)?;
        self.take(name, value::number(&text))
    }

    fn otlp_endpoint(&mut self) -> Option<String> {
        let endpoint = self.text("otlp-endpoint").filter(|text| !text.is_empty())?;
        if endpoint.strip_prefix("http://").and_then(host_and_port).is_none() {
            let meant = address::meant(&endpoint, OTLP)
                .map_or(String::new(), |meant| format!("; write http://{meant}"));
            self.wrong(
                "otlp-endpoint",
                format!("must be http://HOST:PORT, such as http://127.0.0.1:4317{meant}"),
            );
        } else if !metasrv_trace::export::IS_BUILT_IN {
            self.wrong(
                "otlp-endpoint",
                "needs a build that can export: cargo build -p metasrv --features otlp",
            );
        }
        Some(endpoint)
    }

    fn log(&mut self) -> Option<LogConfig> {
        let (level, format) = (self.text("log-level")?, self.text("log-format")?);
        let level = self.take("log-level", log_filter(&level));
        let format = match value::word(&format, &["text", "json"]) {
            Some("text") => Some(LogFormat::Text),
            Some(_) => Some(LogFormat::Json),
            None => {
                self.wrong("log-format", "must be text or json");
                None
            }
        };
        Some(LogConfig { level: level?, format: format? })
    }
}

/// An address of etcd that is none, without secrets, and what to write in its place.
fn as_meant(endpoint: &str) -> String {
    let shown = without_secrets(endpoint);
    if endpoint.contains('@') {
        return format!("{shown:?} has a user, who is set by etcd-user and etcd-password-file; it");
    }
    let scheme = if endpoint.starts_with("https") { "https" } else { "http" };
    let meant = address::meant(endpoint, ETCD).filter(|meant| host_and_port(meant).is_some());
    meant.map_or(format!("{shown:?}"), |meant| format!("{shown:?} (write {scheme}://{meant})"))
}

fn is_name(text: &str) -> bool {
    text.len() <= LONGEST_NAME
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
}

/// The first label of the host's name.
fn host_name() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .or_else(|_| std::fs::read_to_string("/etc/hostname"));
    let name = name.ok().or_else(|| std::env::var("HOSTNAME").ok())?;
    name.trim().split('.').next().map(str::to_owned)
}

#[cfg(test)]
#[path = "check_tests.rs"]
mod tests;
