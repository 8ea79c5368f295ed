//! Tracks which cluster a client belongs to, and queries the replicas when that must be decided.
//!
//! [`metasrv_core::cluster_choice`] has the rules. A client applies them before its first request, and again when a configured
//! address leads to a copy of its cluster. An ordinary change of leader needs no such round.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metasrv_core::cluster_choice::{Answer, Choice, Kinship, Memory, Sighting, choose};
use metasrv_core::identity::Identity;
use metasrv_proto::meta::heartbeat_client::HeartbeatClient;
use metasrv_proto::meta::{AskLeaderRequest, ResponseHeader};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Status};
use tracing::warn;

use crate::client::{Leader, MetaClient};
use crate::config::{MetaClientConfig, parse_address};
use crate::error::{ClientError, sent_by_peer};

/// Longest wait for the remaining replicas once one has answered. A quarter of it applies once most have answered.
const MAX_PATIENCE: Duration = Duration::from_secs(2);

/// Delay before a disagreement is confirmed. The replicas of one store learn of a recovery some milliseconds apart.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(200);

/// The cluster of a client and its clones.
pub(crate) struct Belonging {
    installation: AtomicU64,
    lineage: AtomicU64,
    /// Whether the first choice has been made, or none is needed.
    is_chosen: AtomicBool,
    /// Whether a configured address has led to a copy since the last round.
    has_met_copy: AtomicBool,
    /// The identity changes only under this lock.
    contact: Mutex<Contact>,
    /// Held during a round, so that concurrent calls share its result.
    round: tokio::sync::Mutex<()>,
}

/// The latest signs that the client's cluster is alive.
#[derive(Default)]
struct Contact {
    /// The leader that last answered a heartbeat, and the send time of that heartbeat.
    leader: Option<(Leader, Instant)>,
    routes_at: Option<Instant>,
}

impl Belonging {
    pub(crate) fn new(config: &MetaClientConfig, addresses: usize) -> Belonging {
        let pinned = config.pin.map(|pin| pin.identity()).unwrap_or_default();
        let identity = pinned.or(Identity::new(config.installation, 0));
        Belonging {
            installation: AtomicU64::new(identity.installation),
            lineage: AtomicU64::new(identity.lineage),
            is_chosen: AtomicBool::new((addresses == 1 && config.pin.is_none()) || identity.lineage != 0),
            has_met_copy: AtomicBool::new(false),
            contact: Mutex::default(),
            round: tokio::sync::Mutex::default(),
        }
    }

    /// Reads the identity without a lock. A mixture of two identities matches no cluster.
    fn identity(&self) -> Identity {
        Identity::new(self.installation.load(Ordering::Acquire), self.lineage.load(Ordering::Acquire))
    }

    fn set(&self, _locked: &mut Contact, identity: Identity) {
        self.lineage.store(identity.lineage, Ordering::Release);
        self.installation.store(identity.installation, Ordering::Release);
    }

    fn contact(&self) -> MutexGuard<'_, Contact> {
        self.contact.lock()
    }
}

/// A replica's description of its cluster.
#[derive(Clone, Default)]
pub(crate) struct Claim {
    identity: Identity,
    /// The leader's address, or empty.
    leader: String,
    term: u64,
    term_age_ms: u64,
}

impl Claim {
    /// Reads the claim in a response that names `leader`.
    pub(crate) fn new(header: Option<&ResponseHeader>, leader: &str) -> Claim {
        header.map_or_else(Claim::default, |header| Claim {
            identity: Identity::new(header.installation, header.lineage),
            leader: Some(leader)
                .filter(|it| !it.is_empty())
                .and_then(|it| parse_address(it).ok())
                .unwrap_or_default(),
            term: header.term,
            term_age_ms: header.term_age_ms,
        })
    }

    /// Returns the claim of a message that names no leader.
    pub(crate) fn without_leader(identity: Identity) -> Claim {
        Claim { identity, ..Claim::default() }
    }

    fn answer(&self, is_configured: bool) -> Answer<'_> {
        let leader =
            Sighting { addr: &self.leader, term: self.term, age: Duration::from_millis(self.term_age_ms) };
        let is_known = self.term_age_ms > 0 && !self.leader.is_empty();
        Answer { identity: self.identity, is_configured, leader: is_known.then_some(leader) }
    }
}

/// The outcome of querying several addresses at once.
#[derive(Default)]
struct Round {
    claims: Vec<(String, Claim)>,
    failures: Vec<(String, Status)>,
    /// The addresses that have not responded in time.
    pending: Vec<String>,
}

impl Round {
    /// Returns whether a replica may be running at an address that has not answered.
    fn has_silent(&self) -> bool {
        let is_vacant = |status: &Status| {
            let mut causes = std::iter::successors(std::error::Error::source(status), |cause| cause.source());
            let is_refusal = |error: &io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
            status.code() == Code::Unimplemented || causes.any(|it| it.downcast_ref().is_some_and(is_refusal))
        };
        !self.pending.is_empty() || !self.failures.iter().all(|(_, status)| is_vacant(status))
    }
}

impl MetaClient {
    /// Returns the installation and the lineage of the cluster that this client belongs to. Takes no lock.
    pub fn identity(&self) -> Identity {
        self.belonging().identity()
    }

    /// Sets the cluster that this node belonged to in an earlier run. Call it before the first request. Parts that are
    /// already known stay as they are.
    pub fn expect_identity(&self, earlier: Identity) {
        let belonging = self.belonging();
        let mut contact = belonging.contact();
        if belonging.identity().matches(earlier) {
            belonging.set(&mut contact, belonging.identity().or(earlier));
            belonging.is_chosen.fetch_or(earlier.lineage != 0, Ordering::AcqRel);
        }
    }

    /// Makes a client of the installation `replaced` join its successor. Only a node without stored regions may do so.
    #[doc(hidden)]
    pub fn follow_installation(&self, replaced: u64, successor: u64) {
        let mut contact = self.belonging().contact();
        if self.installation() == replaced && successor != 0 {
            *contact = Contact::default();
            self.belonging().set(&mut contact, Identity::new(successor, 0));
        }
    }

    /// Records that `leader` has answered a heartbeat that was sent at `sent`.
    pub(crate) fn record_leader_contact(&self, leader: Leader, sent: Instant) {
        self.belonging().contact().leader = Some((leader, sent));
    }

    /// Records that a replica has sent current routes.
    pub(crate) fn record_route_contact(&self) {
        self.belonging().contact().routes_at = Some(Instant::now());
    }

    fn memory<'a>(&self, contact: &'a Contact) -> Memory<'a> {
        let sighting = |(leader, at): &'a (Leader, Instant)| Sighting {
            addr: &leader.addr,
            term: leader.term,
            age: at.elapsed(),
        };
        let heard_at = contact.leader.as_ref().map(|(_, at)| *at).max(contact.routes_at);
        Memory {
            identity: self.identity(),
            pin: self.config().pin,
            leader: contact.leader.as_ref().map(sighting),
            since_contact: heard_at.map(|at| at.elapsed()),
        }
    }

    fn kinship(&self, claim: &Claim) -> Kinship {
        self.memory(&self.belonging().contact()).kinship(&claim.answer(false))
    }

    /// Checks that the replica at `addr` belongs to this client's cluster, and learns the unknown parts of its identity.
    pub(crate) fn check_claim(&self, addr: &str, claim: &Claim) -> Result<(), ClientError> {
        let belonging = self.belonging();
        let mut contact = belonging.contact();
        let (ours, theirs) = (self.identity(), claim.identity);
        match self.memory(&contact).kinship(&claim.answer(false)) {
            Kinship::Own => {
                belonging.set(&mut contact, ours.or(theirs));
                belonging.is_chosen.fetch_or(theirs.is_known(), Ordering::AcqRel);
                Ok(())
            }
            Kinship::Copy => {
                belonging.has_met_copy.fetch_or(self.is_configured(addr), Ordering::AcqRel);
                Err(ClientError::OtherLineage { addr: addr.to_owned(), ours, theirs })
            }
            Kinship::Foreign if ours.is_known() && ours.installation == theirs.installation => {
                Err(ClientError::OtherLineage { addr: addr.to_owned(), ours, theirs })
            }
            Kinship::Foreign => Err(ClientError::OtherInstallation {
                addr: addr.to_owned(),
                ours: ours.installation,
                theirs: theirs.installation,
            }),
        }
    }

    /// Checks that `channel` leads to this client's cluster, before a call whose response names none. A replica that
    /// refuses the query is left to refuse the call.
    pub(crate) async fn check_channel(&self, addr: &str, channel: Channel) -> Result<(), Status> {
        match self.query_claim(channel).await {
            Ok(claim) => {
                self.check_claim(addr, &claim).map_err(|error| Status::unavailable(error.to_string()))
            }
            Err(status) if sent_by_peer(&status) => Ok(()),
            Err(status) => Err(status),
        }
    }

    fn is_configured(&self, addr: &str) -> bool {
        self.peers().iter().any(|peer| peer == addr)
    }

    /// Queries all configured replicas, unless this client has already chosen its cluster. Every call that depends on the
    /// cluster begins with this.
    ///
    /// # Errors
    /// [`ClientError::SeveralClusters`], or [`ClientError::NobodyReachable`].
    #[doc(hidden)]
    pub async fn choose_cluster(&self) -> Result<(), ClientError> {
        let is_chosen = || self.belonging().is_chosen.load(Ordering::Acquire);
        if is_chosen() {
            return Ok(());
        }
        let _turn = self.belonging().round.lock().await;
        if is_chosen() {
            return Ok(());
        }
        Box::pin(self.choose_first()).await
    }

    async fn choose_first(&self) -> Result<(), ClientError> {
        let mut round = self.run_round(self.peers().to_vec(), true).await;
        if self.decide(&round) == Choice::Refuse {
            tokio::time::sleep(CONFIRMATION_DELAY).await;
            let again = self.run_round(self.peers().to_vec(), true).await;
            // A replica that is silent now has not withdrawn its answer.
            round.claims.retain(|(addr, _)| again.claims.iter().all(|(other, _)| other != addr));
            round.claims.extend(again.claims);
        }
        let is_own = |claim: &Claim| self.kinship(claim) == Kinship::Own;
        match self.decide(&round) {
            Choice::Join(identity) => {
                self.expect_identity(identity);
                self.belonging().is_chosen.store(true, Ordering::Release);
                Ok(())
            }
            Choice::Refuse => {
                let named =
                    round.claims.iter().filter(|(_, claim)| claim.identity.is_known() && is_own(claim));
                Err(ClientError::several_clusters(named.map(|(addr, claim)| (addr.clone(), claim.identity))))
            }
            Choice::Stay
                if round.claims.iter().any(|(_, claim)| self.config().pin.is_none() || is_own(claim)) =>
            {
                Ok(())
            }
            Choice::Stay => self.describe_failures(round).await,
        }
    }

    /// Returns the error of a round without a usable answer. Succeeds if a replica has only refused this query.
    async fn describe_failures(&self, round: Round) -> Result<(), ClientError> {
        let is_refusal =
            |status: &Status| matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated);
        if round.failures.iter().any(|(_, status)| is_refusal(status)) {
            return Ok(());
        }
        let diagnosed = round.failures.iter().map(|(addr, status)| async move {
            (addr.clone(), self.describe_query_failure(addr, status).await)
        });
        let mut reasons = futures_util::future::join_all(diagnosed).await;
        let late = format!("no response within {:?}", self.ask_timeout());
        reasons.extend(round.pending.into_iter().map(|addr| (addr, late.clone())));
        for (addr, claim) in round.claims {
            reasons.extend(self.check_claim(&addr, &claim).err().map(|error| (addr, error.to_string())));
        }
        Err(ClientError::nobody_reachable(reasons))
    }

    /// Joins the successor of this client's cluster, if a configured address has led to one. Returns whether it did.
    pub(crate) async fn follow_successor(&self) -> bool {
        let belonging = self.belonging();
        if !belonging.has_met_copy.swap(false, Ordering::AcqRel) {
            return false;
        }
        let before = self.identity();
        let _turn = belonging.round.lock().await;
        if self.identity() != before {
            return true;
        }
        let round = Box::pin(self.run_round(self.replicas(), false)).await;
        let Choice::Join(successor) = self.decide(&round) else { return false };
        warn!(%before, now = %successor, "the metadata was restored, recovered or moved; joining its new cluster");
        self.forget_replicas();
        let mut contact = belonging.contact();
        *contact = Contact::default();
        belonging.set(&mut contact, successor);
        true
    }

    fn decide(&self, round: &Round) -> Choice {
        let answers: Vec<_> =
            round.claims.iter().map(|(addr, claim)| claim.answer(self.is_configured(addr))).collect();
        choose(&self.memory(&self.belonging().contact()), &answers, self.peers().len(), round.has_silent())
    }

    /// Queries all `addresses` at once. After the first choice, one answer from the client's own cluster ends the round.
    async fn run_round(&self, addresses: Vec<String>, is_first: bool) -> Round {
        let (began, timeouts) = (Instant::now(), self.config().timeouts);
        let patience = MAX_PATIENCE.min(timeouts.ask * 2).min(timeouts.admin / 4);
        let query = |addr: String| async move { (self.query_claim_at(&addr).await, addr) };
        let mut queries: FuturesUnordered<_> = addresses.iter().cloned().map(query).collect();
        let mut round = Round { pending: addresses, ..Round::default() };
        let (mut limit, mut own) = (if is_first { self.ask_timeout() } else { patience }, 0);
        while let Ok(Some((result, addr))) = timeout_at(began + limit, queries.next()).await {
            round.pending.retain(|pending| *pending != addr);
            match result {
                Ok(claim) => {
                    own += usize::from(claim.identity.is_known() && self.kinship(&claim) == Kinship::Own);
                    round.claims.push((addr, claim));
                }
                Err(status) => round.failures.push((addr, status)),
            }
            match own {
                0 => {}
                _ if !is_first => return round,
                _ if own > self.peers().len() / 2 => limit = patience / 4,
                _ => limit = patience,
            }
        }
        round.pending.iter().for_each(|addr| self.channels().evict_address(addr));
        round
    }

    async fn query_claim_at(&self, addr: &str) -> Result<Claim, Status> {
        let lent = self.channels().get(addr).map_err(|error| Status::unavailable(error.to_string()))?;
        self.query_claim(lent.channel.clone()).await.inspect_err(|_| self.channels().evict(&lent))
    }

    /// Queries a replica without waiting for an election.
    pub(crate) async fn query_claim(&self, channel: Channel) -> Result<Claim, Status> {
        let request = AskLeaderRequest { header: Some(self.request_header()), failed_term: 0, wait_ms: 1 };
        let response = HeartbeatClient::new(channel).ask_leader(request).await?.into_inner();
        Ok(Claim::new(response.header.as_ref(), response.leader.as_ref().map_or("", |leader| &leader.addr)))
    }
}
