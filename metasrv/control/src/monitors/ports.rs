//! Probes datanode ports, to detect a dead or hung process before its lease expires.
//!
//! | observation | the datanode counts as lost |
//! | --- | --- |
//! | its stream has ended, and its port refuses connections twice | at once |
//! | its heartbeat is overdue, and its port gives no response within [`PROBE_TIMEOUT`] | after that timeout, unless it is within its [`SILENCE_GRACE_PERIOD`] |
//!
//! The kernel accepts connections even for a hung process, and some live ports never respond (another
//! protocol, a proxy). Silence therefore counts only on a port that has responded before.
//!
//! A timeout is no evidence if the leader itself was slow meanwhile.
//!
//! Both signals can be wrong: a firewall also refuses connections, and a host may be busy. They are used only
//! while storages reject older writers ([`metasrv_leader::Fencing`]), so a mistake costs a move but no
//! acknowledged write. [`SILENCE_GRACE_PERIOD`] keeps an overloaded fleet from moving the same regions
//! repeatedly. A new leader applies the grace period to all datanodes, because it does not know which regions
//! its predecessor moved.
//!
//! Whether a port accepts connections is stored with the datanode's address, so that detection also works
//! when a datanode and the leader fail together. [`refusals`] decides which refusals to trust.
//!
//! [`reachability`] uses the same probe for another purpose: to find a dead port on a live datanode, and a port
//! that stays open after its datanode has stopped.

mod reachability;
mod refusals;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, SystemTime};

use metasrv_base::peer::{PeerConnector, is_invalid_certificate, server_expiry};
use metasrv_core::detector::SilenceClock;
use metasrv_core::guard::Rule;
use metasrv_core::id::{Incarnation, NodeKey};
use metasrv_core::time::BootTime;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::context::Context;
use crate::context::tasks::Tasks;
use crate::failover::SILENCE_GRACE_PERIOD;
use metasrv_leader::{Leader, Node, ProbeState};
pub use reachability::ReachabilityProber;
use refusals::RefusalTracker;

/// Time limit for a process to respond to a probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// Delay before the second probe that confirms a result, such as a refusal.
const CONFIRM_DELAY: Duration = Duration::from_millis(50);

/// Interval between probes while a datanode's heartbeats are missing, or a failed probe is unexplained.
const SUSPECT_PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between probes while a datanode appears healthy, or its port has never accepted a connection.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of concurrent probes.
const MAX_PROBES: usize = 64;

/// The HTTP/2 connection preface with empty settings. An HTTP/2 server replies with its own settings, and
/// most other servers close the connection.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The schedule and the running tasks of port probes.
#[derive(Default)]
pub struct PortProber {
    in_flight: usize,
    /// The earliest time of the next search for due probes.
    next_walk: BootTime,
    /// The time of each datanode's next probe, and whether the datanode was in doubt at the last one. A
    /// datanode that comes into doubt is probed at once. The time is [`BootTime::MAX`] while a probe is
    /// running.
    next_probe: BTreeMap<NodeKey, (BootTime, bool)>,
    refusals: RefusalTracker,
    tasks: Tasks<ProbeResult>,
}

impl PortProber {
    fn is_due(&self, node: &Node, key: &NodeKey, listening: &SilenceClock, now: BootTime) -> bool {
        match self.next_probe.get(key) {
            None => true,
            Some((BootTime::MAX, _)) => false,
            Some((_, was_in_doubt)) => !was_in_doubt && is_in_doubt(node, listening, now),
        }
    }
}

/// The result of probing one datanode's port.
#[derive(Debug)]
struct ProbeResult {
    node: NodeKey,
    process: Option<Incarnation>,
    began: ProbeStart,
    outcome: ProbeOutcome,
}

/// The start of a probe, by the leader's clock and by its [`SilenceClock`].
#[derive(Clone, Copy, Debug)]
struct ProbeStart(BootTime, Duration);

impl ProbeStart {
    fn new(leader: &Leader, now: BootTime) -> ProbeStart {
        ProbeStart(now, leader.nodes().silence_clock().elapsed(now))
    }

    /// Returns whether the leader is overloaded, or has stalled since the start. It may then have missed the response.
    fn is_late(self, leader: &Leader, now: BootTime) -> bool {
        let listened = leader.nodes().silence_clock().elapsed(now).saturating_sub(self.1);
        (leader.pacing().is_shedding() || listened < now.since(self.0))
            && Rule::LateProbeIsNoEvidence.is_enabled()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProbeOutcome {
    /// The process responded on the connection.
    Responded,
    /// The connection was accepted, but the process did not respond.
    Accepted,
    Refused,
    /// The connection attempt timed out, or failed without a refusal.
    NoConnection,
}

impl PortProber {
    /// Starts the probes that are due and could change the state of a port. If the last search was too recent,
    /// returns the time at which the caller must tick again.
    pub fn tick(&mut self, cx: &Context, now: BootTime) -> Option<BootTime> {
        if !cx.leader.fencing().has_any() {
            return None;
        }
        if now < self.next_walk {
            return Some(self.next_walk);
        }
        self.next_walk = now + cx.walk_gap();
        // Dropping past deadlines also removes the entries of deleted datanodes.
        self.next_probe.retain(|_, (at, _)| *at > now);
        self.refusals.retain_current(&cx.leader);
        let listening = cx.leader.nodes().silence_clock();
        let is_shedding = cx.leader.pacing().is_shedding();
        let datanodes = cx.leader.nodes().datanodes();
        let mut due: Vec<(bool, NodeKey)> = datanodes
            .filter(|entry| cx.leader.fencing().is_storage_fenced(entry))
            // Only a refusal can count in an overload, and a process that has a stream has not exited.
            .filter(|it| {
                !is_shedding || !it.liveness.has_stream() || it.liveness.port() != ProbeState::Responsive
            })
            .filter(|entry| {
                is_probe_useful(entry, &listening, now) || self.refusals.needs_probe(entry.key(), entry)
            })
            .filter(|entry| self.is_due(entry, entry.key(), &listening, now))
            .map(|entry| (!is_in_doubt(&entry, &listening, now), *entry.key()))
            .filter(|(is_routine, _)| !is_routine || !is_shedding || self.refusals.needs_reachable_port())
            .collect();
        // A datanode that may have failed goes before those whose port is merely unknown.
        due.sort_by_key(|(is_routine, _)| *is_routine);
        for (_, node) in due.into_iter().take(MAX_PROBES.saturating_sub(self.in_flight)) {
            let Some(entry) = cx.leader.nodes().get(&node) else { continue };
            let (process, addr) = (entry.process.current(), entry.labels.addr().to_owned());
            let has_left = entry.liveness.is_seen() && !entry.liveness.has_stream();
            drop(entry);
            self.in_flight = self.in_flight.saturating_add(1);
            self.next_probe.insert(node, (BootTime::MAX, false));
            let (peers, began) = (cx.peers.clone(), ProbeStart::new(&cx.leader, now));
            self.tasks.spawn(&cx.leader, async move {
                let mut outcome = probe(&peers, &addr).await;
                // The kernel closes the sockets of a killed process one after another: its port may outlive
                // its stream by a moment.
                if has_left && matches!(outcome, ProbeOutcome::Accepted | ProbeOutcome::Responded) {
                    tokio::time::sleep(CONFIRM_DELAY).await;
                    outcome = probe(&peers, &addr).await;
                }
                if outcome == ProbeOutcome::Refused {
                    tokio::time::sleep(CONFIRM_DELAY).await;
                    outcome = probe(&peers, &addr).await;
                }
                ProbeResult { node, process, began, outcome }
            });
        }
        None
    }
}

/// Returns whether a probe is needed, either to learn how the port behaves or to check that the process is
/// alive.
fn is_probe_useful(node: &Node, listening: &SilenceClock, now: BootTime) -> bool {
    let is_informative = match node.liveness.port() {
        ProbeState::Unknown => node.liveness.has_stream(),
        ProbeState::Inherited | ProbeState::Accepting => true,
        ProbeState::Responsive => is_in_doubt(node, listening, now),
        ProbeState::Refusing(_) | ProbeState::Unresponsive(_) => false,
    };
    is_informative && !node.regions.is_empty() && !node.is_dead()
}

fn is_in_doubt(node: &Node, listening: &SilenceClock, now: BootTime) -> bool {
    !node.liveness.has_stream() || node.liveness.is_overdue(listening, now)
}

/// Returns whether an unanswered probe is enough to mark the datanode as lost.
fn silence_proves_loss(node: &Node, listening: &SilenceClock, now: BootTime) -> bool {
    node.liveness.is_overdue(listening, now)
        && listening.elapsed(now) >= SILENCE_GRACE_PERIOD
        && !node.liveness.is_trusted(now)
}

/// Everything that one probe has found.
struct Probe {
    outcome: ProbeOutcome,
    timed_out: bool,
    /// Whether the port has completed a TLS handshake with a valid certificate, or answered in HTTP/2.
    is_verified: bool,
    /// The expiry time of a valid certificate.
    expiry: Option<SystemTime>,
    /// The reason why the port's certificate is invalid.
    tls_error: Option<String>,
}

async fn probe(peers: &PeerConnector, addr: &str) -> ProbeOutcome {
    probe_within(peers, addr, PROBE_TIMEOUT).await.outcome
}

/// Probes a port. If the probe times out, the result shows how far it got.
async fn probe_within(peers: &PeerConnector, addr: &str, limit: Duration) -> Probe {
    let mut found = Probe {
        outcome: ProbeOutcome::NoConnection,
        timed_out: false,
        is_verified: false,
        expiry: None,
        tls_error: None,
    };
    let attempt = async {
        let connection = match peers.open(addr).await {
            Ok(connection) => connection,
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => return ProbeOutcome::Refused,
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return ProbeOutcome::Accepted,
            Err(_) => return ProbeOutcome::NoConnection,
        };
        found.outcome = ProbeOutcome::Accepted;
        let Some(tls) = peers.tls() else {
            let Ok(is_http2) = exchange_preface(connection).await else { return ProbeOutcome::Accepted };
            found.is_verified = is_http2;
            return ProbeOutcome::Responded;
        };
        match tls.probe(addr.rsplit_once(':').map_or(addr, |(host, _)| host), connection).await {
            Ok(stream) => (found.is_verified, found.expiry) = (true, server_expiry(&stream)),
            Err(error) => found.tls_error = is_invalid_certificate(&error).then(|| error.to_string()),
        }
        // A TLS handshake that ends, even with an error, shows that a process is running.
        ProbeOutcome::Responded
    };
    match tokio::time::timeout(limit, attempt).await {
        Ok(outcome) => Probe { outcome, ..found },
        Err(_) => Probe { timed_out: true, ..found },
    }
}

/// Sends the HTTP/2 preface, and waits until the peer sends data or closes the connection. Returns whether the data
/// begins with a `SETTINGS` frame. A reset is an error, because it comes from the kernel.
async fn exchange_preface(mut connection: impl AsyncRead + AsyncWrite + Unpin) -> std::io::Result<bool> {
    connection.write_all(HTTP2_PREFACE).await?;
    let mut reply = [0_u8; 16];
    let length = connection.read(&mut reply).await?;
    Ok(matches!(reply.get(..length), Some([0, _, _, 4, ..])))
}

impl PortProber {
    /// Applies the results of finished probes.
    pub fn collect(&mut self, cx: &Context) {
        for result in self.tasks.take_results() {
            self.apply(cx, result);
        }
    }

    /// Updates the state of a port with the result of its probe.
    fn apply(&mut self, cx: &Context, ProbeResult { node, process, began, outcome }: ProbeResult) {
        let now = cx.leader.clock().now();
        let listening = cx.leader.nodes().silence_clock();
        self.in_flight = self.in_flight.saturating_sub(1);
        self.next_probe.remove(&node);
        let Some(mut entry) = cx.leader.nodes().lock(&node) else { return };
        if entry.process.current() != process {
            return;
        }
        let refusals = &mut self.refusals;
        let next = match (outcome, refusals.record_outcome(&cx.leader, &node, &entry, outcome, now)) {
            (
                ProbeOutcome::Responded,
                ProbeState::Unknown | ProbeState::Inherited | ProbeState::Accepting,
            ) => ProbeState::Responsive,
            (ProbeOutcome::Accepted, ProbeState::Unknown | ProbeState::Inherited) => ProbeState::Accepting,
            (ProbeOutcome::Accepted | ProbeOutcome::NoConnection, ProbeState::Responsive)
                if silence_proves_loss(&entry, &listening, now) && !began.is_late(&cx.leader, now) =>
            {
                ProbeState::Unresponsive(now)
            }
            (_, port) => port,
        };
        entry.record_port_state(next);
        let is_in_doubt = is_in_doubt(&entry, &listening, now);
        let addr = entry.labels.addr().to_owned();
        drop(entry);
        let why = match next {
            ProbeState::Refusing(_) => "the heartbeat stream has ended, and the port refuses connections",
            ProbeState::Unresponsive(_) => "a heartbeat is overdue, and the port does not respond",
            ProbeState::Unknown | ProbeState::Inherited | ProbeState::Accepting | ProbeState::Responsive => {
                let is_undecided = refusals.is_undecided(&node);
                let pause = match next {
                    ProbeState::Inherited if is_undecided => CONFIRM_DELAY,
                    _ if is_undecided || (is_in_doubt && next != ProbeState::Unknown) => {
                        SUSPECT_PROBE_INTERVAL
                    }
                    _ => IDLE_PROBE_INTERVAL,
                };
                self.next_probe.insert(node, (now + pause, is_in_doubt));
                return;
            }
        };
        tracing::debug!(term = %cx.leader.leadership().term(), %node, addr, why, "port probe marked a datanode as lost");
        cx.leader.control_loop().wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that a probe distinguishes a hung, a live and an ended process. A local listener that never
    /// calls `accept` stands in for the hung process.
    #[tokio::test]
    async fn a_port_says_whether_its_process_lives() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let peers = PeerConnector::default();
        assert_eq!(probe(&peers, &addr).await, ProbeOutcome::Accepted, "nobody has accepted it");
        let server = tokio::spawn(async move {
            loop {
                let (mut connection, _) = listener.accept().await.unwrap();
                let mut greeting = [0_u8; HTTP2_PREFACE.len()];
                connection.read_exact(&mut greeting).await.unwrap();
                // The first probe has already timed out, so the write to its connection may fail.
                drop(connection.write_all(b"\0").await);
            }
        });
        assert_eq!(probe(&peers, &addr).await, ProbeOutcome::Responded);
        server.abort();
        assert!(server.await.is_err_and(|ended| ended.is_cancelled()));
        assert_eq!(probe(&peers, &addr).await, ProbeOutcome::Refused);
    }
}
