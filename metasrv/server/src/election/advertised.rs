//! Checks that this replica's advertised address reaches this process. Nodes and other replicas have no other
//! address for it.
//!
//! The replica sends `AskLeader` to its own advertised address, with a random token. If a response arrives
//! but this process never received the token, another process owns the address.
//!
//! | responder | conclusion |
//! | --- | --- |
//! | this process | reachable |
//! | another process | unreachable: nodes connect to that process |
//! | none, on the leader | reachable if heartbeats arrive or a standby reaches the leader (a NAT without hairpinning); unreachable if a standby suspects the leader; if no standby responds, the leader stays |
//! | none, on a standby | the previous conclusion holds |
//!
//! An unreachable replica gives up leadership and its place in the election queue (`metasrv_core::election`).
//! If there is no other candidate, it leads anyway.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::metrics::Metrics;
use metasrv_base::peer::PeerConnector;
use metasrv_control::ActiveLeader;
use metasrv_core::id::Term;
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::PROTOCOL_VERSION;
use metasrv_proto::admin::CandidateRecord;
use metasrv_proto::meta::heartbeat_client::HeartbeatClient;
use metasrv_proto::meta::{AskLeaderRequest, RequestHeader, Role};
use tokio::sync::watch;
use tonic::Code;

use super::observer::ElectionView;
use super::standby::query_suspicion;

/// Interval between checks of the advertised address.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for a call to the advertised address, or for a query to another replica.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Number of consecutive unanswered calls before the address is suspected. A busy machine may respond late.
const MAX_MISSES: u32 = 3;

/// Tracks whether this replica is reachable at its advertised address.
pub struct AdvertisedAddress {
    addr: String,
    /// Random token that identifies this process's calls to itself. Never 0.
    token: u64,
    /// Whether this process has received its own latest call.
    token_received: AtomicBool,
    is_reachable: AtomicBool,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
}

/// The result of a call to this replica's own advertised address.
#[derive(Clone, PartialEq, Eq, Debug)]
enum SelfCheckResult {
    ThisProcess,
    OtherProcess,
    /// No process responded. Holds the error message.
    NoResponse(String),
}

/// Whether nodes can reach this replica at its advertised address.
enum Reachability {
    Reachable,
    /// Nodes cannot reach this replica. Holds the reason.
    Unreachable(String),
    /// The replica cannot reach itself, and no other replica responded to a query about it.
    Unknown(String),
}

impl AdvertisedAddress {
    /// Creates a tracker for `addr`. The address counts as reachable until a check fails.
    pub fn new(addr: &str, clock: Arc<dyn Clock>, metrics: Arc<Metrics>) -> AdvertisedAddress {
        let (arrived, is_fit) = (AtomicBool::new(false), AtomicBool::new(true));
        AdvertisedAddress {
            addr: addr.to_owned(),
            token: rand::random::<u64>().max(1),
            token_received: arrived,
            is_reachable: is_fit,
            clock,
            metrics,
        }
    }

    /// Records an incoming `AskLeader` call with the member id `number`, to detect this process's own token.
    pub fn record_caller(&self, number: u64) {
        if number == self.token {
            self.token_received.store(true, Ordering::Release);
        }
    }

    /// Returns `false` if the latest check showed that nodes cannot reach this replica.
    pub fn is_reachable(&self) -> bool {
        self.is_reachable.load(Ordering::Acquire)
    }

    /// Periodically checks the advertised address, and checks for replicas that share a name or an address.
    /// Never returns.
    pub async fn watch(
        self: Arc<Self>,
        peers: PeerConnector,
        leader: watch::Receiver<Option<Arc<ActiveLeader>>>,
        view: watch::Receiver<ElectionView>,
    ) {
        let (mut heartbeats, mut known, mut misses) = (0, BTreeMap::new(), 0_u32);
        loop {
            let called = self.call_self(&peers).await;
            misses =
                if matches!(called, SelfCheckResult::NoResponse(_)) { misses.saturating_add(1) } else { 0 };
            if (1..MAX_MISSES).contains(&misses) {
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            let leading = leader.borrow().clone();
            let answered = leading.as_ref().map_or(0, |leader| leader.reports().heartbeat_count());
            let hears_nodes = answered > std::mem::replace(&mut heartbeats, answered);
            let members = view.borrow().members.clone();
            let verdict = match (called, leading) {
                (SelfCheckResult::OtherProcess, _) => {
                    Reachability::Unreachable("another process responds at that address".to_owned())
                }
                (SelfCheckResult::NoResponse(why), Some(leader)) if !hears_nodes => {
                    self.check_via_standbys(&peers, &members, leader.leadership().term(), why).await
                }
                (SelfCheckResult::NoResponse(why), None) if !self.is_reachable() => {
                    Reachability::Unreachable(format!("no process responds at that address: {why}"))
                }
                (SelfCheckResult::ThisProcess | SelfCheckResult::NoResponse(_), _) => Reachability::Reachable,
            };
            self.is_reachable.store(!matches!(verdict, Reachability::Unreachable(_)), Ordering::Release);
            match verdict {
                Reachability::Reachable => self.metrics.found.clear(Kind::UnreachableAddress, ""),
                Reachability::Unreachable(why) | Reachability::Unknown(why) => {
                    let what = format!("--advertise-addr {} does not reach this replica: {why}", self.addr);
                    self.metrics.found.raise(Kind::UnreachableAddress, "", &what, self.clock.now());
                }
            }
            self.report_duplicates(&members, &mut known);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Queries the standbys to find out whether they reach this leader. Used when the leader cannot reach
    /// itself.
    async fn check_via_standbys(
        &self,
        peers: &PeerConnector,
        members: &[CandidateRecord],
        term: Term,
        why: String,
    ) -> Reachability {
        let mut is_missed = false;
        for other in members.iter().filter(|member| member.addr != self.addr) {
            match tokio::time::timeout(CALL_TIMEOUT, query_suspicion(peers, &other.addr, term)).await {
                Ok(Some(false)) => return Reachability::Reachable,
                Ok(Some(true)) => is_missed = true,
                Ok(None) | Err(_) => {}
            }
        }
        match is_missed {
            true => Reachability::Unreachable(format!("the other replicas get no response either: {why}")),
            false => Reachability::Unknown(format!(
                "no node has connected, and no other replica can check the address: {why}"
            )),
        }
    }

    async fn call_self(&self, peers: &PeerConnector) -> SelfCheckResult {
        self.token_received.store(false, Ordering::Release);
        let header = RequestHeader {
            protocol_version: PROTOCOL_VERSION,
            role: Role::Frontend as i32,
            member_id: self.token,
            ..RequestHeader::default()
        };
        let question = AskLeaderRequest { header: Some(header), wait_ms: 1, ..AskLeaderRequest::default() };
        let asked = async {
            let channel = peers.connect(&self.addr).await?;
            match HeartbeatClient::new(channel).ask_leader(question).await {
                Ok(_) => Ok(()),
                // These codes are not transport errors: some server has read the request.
                Err(status) if matches!(status.code(), Code::Unimplemented | Code::InvalidArgument) => Ok(()),
                Err(status) => Err(status.message().to_owned()),
            }
        };
        let answer = tokio::time::timeout(CALL_TIMEOUT, asked).await;
        match answer {
            _ if self.token_received.load(Ordering::Acquire) => SelfCheckResult::ThisProcess,
            Ok(Ok(())) => SelfCheckResult::OtherProcess,
            Ok(Err(why)) => SelfCheckResult::NoResponse(why),
            Err(_) => SelfCheckResult::NoResponse(format!("no response within {CALL_TIMEOUT:?}")),
        }
    }

    /// Raises conditions for replicas that have shared a name or an address for two election TTLs. The delay
    /// is needed because a killed and restarted replica is in the queue twice until its old lease expires.
    fn report_duplicates(&self, members: &[CandidateRecord], known: &mut BTreeMap<String, BootTime>) {
        let now = self.clock.now();
        let found = find_duplicates(members);
        known.retain(|subject, _| found.iter().any(|double| double.subject == *subject));
        for DuplicateReplica { subject, message: what, lease, is_address } in found {
            let since = *known.entry(subject.clone()).or_insert(now);
            if now.since(since) < lease.saturating_mul(2) {
                continue;
            }
            self.metrics.found.raise(Kind::DuplicateReplicaName, &subject, &what, now);
            if is_address {
                self.metrics.found.raise(Kind::UnreachableAddress, &subject, &what, now);
            }
        }
    }
}

/// Two replicas that share a name or an advertised address.
#[derive(Clone, PartialEq, Eq, Debug)]
struct DuplicateReplica {
    /// The name or address that both replicas use.
    subject: String,
    message: String,
    /// The longer election TTL of the two replicas. A dead replica can stay in the queue for this time.
    lease: Duration,
    is_address: bool,
}

fn find_duplicates(members: &[CandidateRecord]) -> Vec<DuplicateReplica> {
    let mut found = Vec::new();
    for (index, one) in members.iter().enumerate() {
        for other in members.iter().skip(index.saturating_add(1)) {
            // One process can briefly have two election keys, under an old lease and a new one.
            let is_one_process =
                (&one.name, &one.addr, one.started_at_ms) == (&other.name, &other.addr, other.started_at_ms);
            let lease = Duration::from_millis(one.election_ttl_ms.max(other.election_ttl_ms));
            if is_one_process {
                continue;
            }
            if one.name == other.name {
                let what = format!("two replicas have this name, at {} and at {}", one.addr, other.addr);
                found.push(DuplicateReplica {
                    subject: one.name.clone(),
                    message: what,
                    lease,
                    is_address: false,
                });
            }
            if one.addr == other.addr {
                let what = format!("{} and {} both advertise this address", one.name, other.name);
                found.push(DuplicateReplica {
                    subject: one.addr.clone(),
                    message: what,
                    lease,
                    is_address: true,
                });
            }
        }
    }
    found
}

#[cfg(test)]
mod tests;
