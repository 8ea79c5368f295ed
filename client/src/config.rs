//! Client configuration, which is validated as a whole before the first connection.

use std::fmt;
use std::time::Duration;

use metasrv_core::identity::{Identity, InstallationPin};
use metasrv_proto::meta::Role;
use metasrv_tls::{ClientTls, Dialer};
use tonic::transport::Uri;

use crate::back_off::BackOff;
use crate::trace::TraceSource;

/// Configuration of a [`MetaClient`](crate::MetaClient). Start from [`MetaClientConfig::new`], and override
/// fields as needed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MetaClientConfig {
    /// Addresses of metasrv replicas, each `host:port`. A subset works, but listing all replicas tolerates
    /// more failures.
    pub peers: Vec<String>,
    /// The role in which this node connects, such as datanode or frontend.
    pub role: Role,
    /// Id of the cluster that this node belongs to. Node ids are unique within a cluster. Default: 0.
    pub cluster_id: u64,
    /// Id of this node. Use 0 for a frontend, whose id is assigned by metasrv.
    pub member_id: u64,
    /// Id of the metasrv installation that this node belongs to, if known from an earlier run. With 0, the
    /// default, the client adopts the id on which the configured replicas agree, and rejects all others.
    pub installation: u64,
    /// The installation that the operator expects. The client skips the replicas of all others. Default: `None`.
    pub pin: Option<InstallationPin>,
    /// TLS settings: the trusted authorities and the client certificate. `None`, the default, uses plaintext.
    pub tls: Option<ClientTls>,
    /// Timeouts for connecting, leader discovery, heartbeats and admin calls.
    pub timeouts: Timeouts,
    /// HTTP/2 keep-alive settings, which detect dead connections. The default for a datanode is 5 s and 5 s.
    pub keep_alive: KeepAlive,
    /// During leader discovery, the time to wait for one replica before also querying the next. Default: 50
    /// ms.
    pub stagger: Duration,
    /// Backoff between attempts to reach metasrv.
    pub back_off: BackOff,
    /// Maximum size of a sent or received message, in bytes. Default: 16 MiB. The heartbeat of a node with
    /// 100,000 regions takes a few MiB.
    pub max_message_bytes: usize,
    /// The dialer that opens connections to replicas.
    pub dialer: Dialer,
    /// Supplies the trace context of each request. By default, requests carry none. See `docs/operate/monitoring.md`.
    pub trace: TraceSource,
}

impl MetaClientConfig {
    /// Returns the default configuration for a node with the given replicas, role and id.
    pub fn new(
        peers: impl IntoIterator<Item = impl Into<String>>,
        role: Role,
        member_id: u64,
    ) -> MetaClientConfig {
        MetaClientConfig {
            peers: peers.into_iter().map(Into::into).collect(),
            role,
            cluster_id: 0,
            member_id,
            installation: 0,
            pin: None,
            tls: None,
            timeouts: Timeouts::default(),
            keep_alive: if role == Role::Datanode { DATANODE_KEEP_ALIVE } else { KeepAlive::default() },
            stagger: Duration::from_millis(50),
            back_off: BackOff::default(),
            max_message_bytes: 16 << 20,
            dialer: Dialer::default(),
            trace: TraceSource::default(),
        }
    }

    /// Validates all fields, and reports every violation at once. Returns the peers as `host:port`, without
    /// duplicates.
    pub(crate) fn validate(&self) -> Result<Vec<String>, ConfigError> {
        let mut violations = Vec::new();
        let mut peers = Vec::new();
        if self.peers.is_empty() {
            violations
                .push(Violation { field: "peers", rule: "must contain at least one address".to_owned() });
        }
        for peer in &self.peers {
            match parse_address(peer) {
                Ok(address) if peers.contains(&address) => {}
                Ok(address) => peers.push(address),
                Err(why) => violations.push(Violation { field: "peers", rule: format!("{peer:?} {why}") }),
            }
        }
        if self.role != Role::Frontend && self.member_id == 0 {
            violations.push(Violation {
                field: "member_id",
                rule: "must be at least 1, because node ids start at 1".to_owned(),
            });
        }
        if let Some(pin) = self.pin.filter(|pin| !pin.admits(Identity::new(self.installation, 0))) {
            let rule = format!("is {pin}, but this node belongs to installation {:016x}", self.installation);
            violations.push(Violation { field: "pin", rule });
        }
        let durations = [
            ("timeouts.connect", self.timeouts.connect),
            ("timeouts.ask", self.timeouts.ask),
            ("timeouts.handshake", self.timeouts.handshake),
            ("timeouts.response", self.timeouts.response),
            ("timeouts.send", self.timeouts.send),
            ("timeouts.admin", self.timeouts.admin),
            ("keep_alive.interval", self.keep_alive.interval),
            ("keep_alive.timeout", self.keep_alive.timeout),
        ];
        for (field, duration) in durations {
            if duration.is_zero() {
                violations.push(Violation { field, rule: "must be greater than zero".to_owned() });
            }
        }
        if self.max_message_bytes < 1 << 16 {
            violations
                .push(Violation { field: "max_message_bytes", rule: "must be at least 65536".to_owned() });
        }
        if violations.is_empty() { Ok(peers) } else { Err(ConfigError { violations }) }
    }
}

/// Timeouts of a client. Each applies to one step, and counts from the start of that step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    /// Timeout for opening a connection. Default: 1 s.
    pub connect: Duration,
    /// Timeout for a request to a single replica, such as `AskLeader`, including connecting. Default: 1 s.
    pub ask: Duration,
    /// Timeout from opening a stream to its first response, including connecting. Default: 2 s.
    pub handshake: Duration,
    /// Deadline for the response to a heartbeat. Default: 300 ms.
    ///
    /// A leader that misses this deadline is suspected: its stream stays in use, while the client polls the
    /// other replicas for a leader with a higher term. The value is capped at half the heartbeat interval. It
    /// should exceed the round-trip time to the farthest replica. It grows while responses are slow, and the leader of
    /// a large fleet raises it to 1 s.
    pub response: Duration,
    /// Timeout for queueing one heartbeat request, which blocks only if the peer has stopped reading.
    /// Default: 1 s.
    pub send: Duration,
    /// Timeout for an admin call, including all retries. Default: 15 s.
    pub admin: Duration,
}

impl Default for Timeouts {
    /// Returns the default timeouts.
    ///
    /// A heartbeat response normally takes 1 ms, and up to 250 ms while a thousand nodes reconnect to a new
    /// leader. The `response` default exceeds both, to avoid false alarms, and is still small compared to a 1
    /// s heartbeat interval.
    fn default() -> Timeouts {
        Timeouts {
            connect: Duration::from_secs(1),
            ask: Duration::from_secs(1),
            handshake: Duration::from_secs(2),
            response: Duration::from_millis(300),
            send: Duration::from_secs(1),
            admin: Duration::from_secs(15),
        }
    }
}

/// HTTP/2 keep-alive settings. Without keep-alive, TCP takes about 15 minutes to detect a peer that vanished
/// without a reset.
///
/// Pings are sent only while a call or stream is open, so an idle connection causes no traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeepAlive {
    /// Time without incoming data after which a ping is sent. Should exceed the heartbeat interval, because
    /// heartbeat responses already show that the peer is alive. Default: 1.5 s.
    pub interval: Duration,
    /// Time to wait for the reply to a ping before closing the connection. Default: 1 s.
    pub timeout: Duration,
}

/// A datanode's heartbeats detect a silent leader sooner. Pings would add to the load of a leader that has lengthened the
/// heartbeat interval, and their timeouts would close its connections.
const DATANODE_KEEP_ALIVE: KeepAlive =
    KeepAlive { interval: Duration::from_secs(5), timeout: Duration::from_secs(5) };

impl Default for KeepAlive {
    /// Returns settings that detect a silent peer within 2.5 s. That is half of a default region lease, which
    /// leaves time to find another leader.
    fn default() -> KeepAlive {
        KeepAlive { interval: Duration::from_millis(1_500), timeout: Duration::from_secs(1) }
    }
}

/// The error for an invalid configuration. Lists every invalid field.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{}", join_violations(.violations))]
pub struct ConfigError {
    /// All violations that validation found.
    pub violations: Vec<Violation>,
}

/// An invalid field of a configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Name of the field, for example `peers` in [`MetaClientConfig`].
    pub field: &'static str,
    /// Description of the rule that the value breaks.
    pub rule: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.rule)
    }
}

fn join_violations(violations: &[Violation]) -> String {
    violations.iter().map(Violation::to_string).collect::<Vec<_>>().join("; ")
}

/// Normalizes an address to `host:port`. Accepts an `http://` prefix, and the form `NAME@IP:PORT` of
/// [`metasrv_tls::dial::dialed`].
///
/// # Errors
/// A description of the mistake, worded to follow the address in a sentence.
pub fn parse_address(address: &str) -> Result<String, String> {
    let bare = address.trim().strip_prefix("http://").unwrap_or(address.trim());
    if bare.contains("://") {
        return Err(
            "is not host:port: remove the scheme. The TLS settings decide whether connections are encrypted"
                .to_owned(),
        );
    }
    let uri: Uri = format!("http://{}", bare.trim_end_matches('/'))
        .parse()
        .map_err(|error| format!("is not host:port: {error}"))?;
    let authority = uri.authority().ok_or("is not host:port: the host is missing")?;
    if authority.host().is_empty()
        || metasrv_tls::dial::dialed(authority.as_str()).contains('@')
        || uri.path() != "/"
        || uri.query().is_some()
    {
        return Err("is not host:port".to_owned());
    }
    match authority.port_u16() {
        None => Err("is not host:port: the port is missing".to_owned()),
        Some(0) => Err("is not host:port: the port must not be 0".to_owned()),
        Some(_) => Ok(authority.as_str().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_host_and_port() {
        for (written, meant) in [
            ("127.0.0.1:3002", "127.0.0.1:3002"),
            ("http://meta-0.meta:3002/", "meta-0.meta:3002"),
            ("meta-0.meta@[::1]:3002", "meta-0.meta@[::1]:3002"),
            (" [::1]:3002 ", "[::1]:3002"),
        ] {
            assert_eq!(parse_address(written).as_deref(), Ok(meant));
        }
        for bad in [
            "",
            "localhost",
            "localhost:",
            ":3002",
            "a:b",
            "a:99999",
            "a:0",
            "https://a:1",
            "a:1/x",
            "u@a:1",
            "u:secret@10.0.0.1:1",
            "@10.0.0.1:1",
            "a b:1",
        ] {
            let why = parse_address(bad).expect_err(bad);
            assert!(why.starts_with("is not host:port"), "{bad}: {why}");
        }
    }

    #[test]
    fn every_violation_is_reported_at_once_and_names_its_field() {
        let mut config = MetaClientConfig::new(["a:1", "nonsense", "b"], Role::Datanode, 0);
        config.timeouts.ask = Duration::ZERO;
        let error = config.validate().expect_err("three mistakes");
        let fields: Vec<_> = error.violations.iter().map(|violation| violation.field).collect();
        assert_eq!(fields, ["peers", "peers", "member_id", "timeouts.ask"]);
        assert!(error.to_string().contains(r#"peers: "nonsense" is not host:port"#), "{error}");
        let nobody = MetaClientConfig::new(Vec::<String>::new(), Role::Frontend, 0).validate();
        assert_eq!(nobody.expect_err("no peers").violations[0].field, "peers");
    }

    #[test]
    fn a_peer_that_is_named_twice_is_asked_once() {
        let config = MetaClientConfig::new(["a:1", "http://a:1", "b:1"], Role::Frontend, 0);
        assert_eq!(config.validate().expect("valid"), ["a:1", "b:1"]);
    }

    #[test]
    fn no_text_makes_parsing_panic() {
        for a in (0_u8..=127).map(char::from) {
            for b in (0_u8..=127).map(char::from) {
                let _ = parse_address(&format!("{a}:{b}"));
                let _ = parse_address(&format!("{a}{b}:1"));
            }
        }
    }
}
