//! Leader discovery, and the connection to the standby that is next to lead.
//!
//! Discovery queries the configured replicas in random order, and then the [learned](crate::replicas) ones.
//! The next query starts after a short delay, or as soon as
//! one fails, and earlier queries keep running. A slow or dead replica therefore costs only that delay, not a
//! full timeout.
//!
//! When a leader dies, all nodes reach its successor within one heartbeat interval. Opening those connections
//! costs both sides more than the heartbeats do. So the leader names its successor in
//! `HeartbeatConfig.standby`, and each node opens an idle second connection to it in advance, at a random
//! time.
//!
//! After losing the leader, a node skips discovery and sends its handshake to that standby. The standby
//! responds once it leads or knows the leader. If the connection could not be opened, or the prediction was
//! wrong, the node falls back to `ask_leader`.

use std::ops::Range;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metasrv_proto::meta::heartbeat_client::HeartbeatClient;
use metasrv_proto::meta::{AskLeaderRequest, AskLeaderResponse, HeartbeatResponse};
use rand::seq::SliceRandom as _;
use tokio::time::Instant;
use tonic::{Code, Status};
use tracing::debug;

use crate::back_off::BackOff;
use crate::belonging::Claim;
use crate::client::{Leader, MetaClient};
use crate::config::parse_address;
use crate::error::{ClientError, group_by_reason};

/// Backoff for polling the other replicas while the leader is unresponsive. If a thousand nodes poll at once,
/// each of three replicas gets 2,200 queries per second at first and 1,300 later. A replica can serve 10,000.
const LEADER_POLL_BACKOFF: BackOff =
    BackOff { first: Duration::from_millis(300), most: Duration::from_millis(500) };

/// Number of consecutive long polls of one replica while the replicas are busy.
const LONG_POLLS_PER_REPLICA: usize = 3;

/// Multiplier for the delay between queries after a leader has failed. The first replica holds the query
/// until it knows the new leader, which takes longer than one stagger under the load of a thousand nodes.
/// Querying more replicas would only add needless connections to that load.
const FAILED_LEADER_STAGGER_FACTOR: u32 = 3;

/// Fraction of the `ask` timeout for which a replica may hold a query while it knows no leader. The rest
/// covers the round trip, because a timeout evicts the connection.
const LONG_POLL_FRACTION: f64 = 0.8;

/// The result of querying one replica for the leader.
enum DiscoveryReply {
    /// The replica named a leader that passed validation.
    Leader(Leader),
    /// The replica responded without a usable leader. Holds the reason.
    NoLeader(String),
    /// The replica did not respond. Holds the error.
    Unreachable(String),
}

impl MetaClient {
    /// Runs one round of leader discovery, and caches and returns the leader.
    ///
    /// The first response wins that names a leader whose term is not lower than the highest term seen. A
    /// leader that has just failed is accepted only if it confirms its own leadership, or if no replica names
    /// another.
    ///
    /// A round takes at most the `ask` timeout plus a stagger delay for each further replica. If the previous
    /// round found no leader, it takes at most the `ask` timeout per replica. So it does while the heartbeats of a large fleet
    /// are slow, which also lengthens that timeout.
    ///
    /// # Errors
    /// [`ClientError::NoLeader`] or [`ClientError::NobodyReachable`]. A new client first waits up to 2 s for all configured
    /// replicas, and fails with [`ClientError::SeveralClusters`] if they disagree.
    pub async fn ask_leader(&self) -> Result<Leader, ClientError> {
        self.choose_cluster().await?;
        let mut found = self.run_discovery_round(self.replicas(), self.failed_leader()).await;
        if found.is_err() && self.follow_successor().await {
            found = self.run_discovery_round(self.replicas(), None).await;
        }
        self.set_leaderless(matches!(found, Err(ClientError::NoLeader { .. })));
        self.set_leader(found.clone()?);
        found
    }

    /// Returns the cached leader, or else repeats [`MetaClient::ask_leader`] with backoff until a leader is
    /// found.
    ///
    /// # Errors
    /// The last discovery error, once `limit` has passed. [`ClientError::SeveralClusters`] is returned at once.
    pub async fn find_leader(&self, limit: Duration) -> Result<Leader, ClientError> {
        if let Some(leader) = self.leader() {
            return Ok(leader);
        }
        let mut waits = self.config().back_off.start();
        let mut last = None;
        let search = async {
            loop {
                let began = Instant::now();
                match self.ask_leader().await {
                    Err(error) if error.is_retryable() => last = Some(error),
                    result => return result,
                }
                waits.wait_since(began).await;
            }
        };
        let found = tokio::time::timeout(limit, search).await;
        found.map_err(|_| {
            last.unwrap_or(ClientError::NobodyReachable { why: "no replica responded in time".to_owned() })
        })?
    }

    /// Waits until a leader other than `present` is found, and caches it. Polling starts only after the
    /// response deadline, to give `present` time to respond.
    pub(crate) async fn wait_for_other_leader(&self, present: &Leader) -> Leader {
        let own = self.config().timeouts.response;
        // The timeouts of a leader that has failed count as lag, which must not delay the search for its successor.
        let has_failed = self.failed_leader().as_ref() == Some(present) && !self.lag().has_leaders_deadline();
        tokio::time::sleep(if has_failed { own } else { self.lag().deadline(own) }).await;
        // The order stays random, because the connected standby may hang too.
        self.poll_replicas(self.other_replicas(present), present, |found| found != present).await
    }

    /// Waits until a leader with a higher term than `suspected` is found, and caches it.
    pub(crate) async fn wait_for_higher_term(&self, suspected: &Leader) -> Leader {
        // Add jitter, because the response deadlines of many nodes can expire at the same moment.
        tokio::time::sleep(self.config().stagger.mul_f64(rand::random_range(0.0..=1.0))).await;
        let mut others = self.other_replicas(suspected);
        others.sort_by_key(|peer| !self.channels().contains(peer));
        self.poll_replicas(others, suspected, |found| found.term > suspected.term).await
    }

    /// Returns the replicas other than `present` in random order, or the only replica.
    fn other_replicas(&self, present: &Leader) -> Vec<String> {
        let mut others = self.replicas();
        if others.len() > 1 {
            others.retain(|peer| *peer != present.addr);
        }
        others.shuffle(&mut rand::rng());
        others
    }

    /// Polls `others` until one names a leader that satisfies `wanted`.
    async fn poll_replicas(
        &self,
        others: Vec<String>,
        present: &Leader,
        wanted: impl Fn(&Leader) -> bool,
    ) -> Leader {
        let (mut waits, mut polls) = (LEADER_POLL_BACKOFF.start(), 0);
        loop {
            // Busy replicas get long polls on the open connection. The others are tried too, because that replica may be
            // cut off from the store.
            let (began, is_busy) = (Instant::now(), self.lag().is_busy());
            let found = if is_busy {
                let peer = others[polls / LONG_POLLS_PER_REPLICA % others.len()].clone();
                match self.query_with_timeout(peer, present.term).await.1 {
                    DiscoveryReply::Leader(leader) => {
                        polls += 1;
                        Some(leader)
                    }
                    _ => {
                        polls = (polls + 1).next_multiple_of(LONG_POLLS_PER_REPLICA);
                        None
                    }
                }
            } else {
                // A round lasts until all replicas have responded. The timeout keeps a second hung replica from
                // blocking it.
                let round = self.run_discovery_round(others.clone(), Some(present.clone()));
                tokio::time::timeout(self.config().timeouts.response, round).await.ok().and_then(Result::ok)
            };
            if let Some(found) = found.filter(&wanted) {
                self.set_leader(found.clone());
                return found;
            }
            if self.follow_successor().await
                && let Ok(found) = self.ask_leader().await
            {
                return found;
            }
            waits.wait_since(if is_busy { began } else { Instant::now() }).await;
        }
    }

    /// Runs one discovery round over `peers`.
    ///
    /// `avoided` is a leader that has failed. Another replica's report of it is used only if no replica names
    /// a different leader. The failed leader itself is queried one stagger after the first replica. If it
    /// confirms that it leads, only its connection had failed.
    async fn run_discovery_round(
        &self,
        mut peers: Vec<String>,
        avoided: Option<Leader>,
    ) -> Result<Leader, ClientError> {
        let failed = avoided.as_ref().map(|avoided| avoided.addr.clone()).filter(|_| peers.len() > 1);
        let failed_term = avoided.as_ref().map_or(0, |avoided| avoided.term);
        peers.shuffle(&mut rand::rng());
        // After a leader failure, prefer replicas that are already connected, to avoid a connection storm.
        // Otherwise keep the order random, or a client could stick to a lagging replica forever.
        peers.sort_by_key(|peer| {
            (avoided.is_none() || !self.channels().contains(peer), !self.peers().contains(peer))
        });
        let stagger = self.config().stagger;
        let has_failed = |peer: &String| failed.as_ref() == Some(peer);
        let ask = |peer: String| {
            let is_failed = has_failed(&peer);
            async move {
                if is_failed {
                    tokio::time::sleep(stagger).await;
                }
                self.query_with_timeout(peer, failed_term).await
            }
        };
        // The delay before the next replica is queried. If the last round found no leader, one long poll at a
        // time is enough, because every replica learns of a new leader at once.
        let head_start = match (self.is_leaderless(), &failed) {
            (true, _) => self.ask_timeout(),
            (false, Some(_)) if self.lag().has_leaders_deadline() && !self.lag().allowance().is_zero() => {
                self.ask_timeout()
            }
            (false, Some(_)) => stagger * FAILED_LEADER_STAGGER_FACTOR,
            (false, None) => stagger,
        };
        let (itself, others): (Vec<_>, Vec<_>) = peers.into_iter().partition(has_failed);
        let mut waiting = others.into_iter();
        let mut asked: FuturesUnordered<_> = waiting.next().into_iter().chain(itself).map(ask).collect();
        let mut round = DiscoveryRound { avoided, ..DiscoveryRound::default() };
        loop {
            let is_anybody_left = !waiting.as_slice().is_empty();
            tokio::select! {
                biased;
                Some((peer, answer)) = asked.next(), if !asked.is_empty() => {
                    // An error from the failed leader is expected, so it does not trigger the next query
                    // early.
                    let is_failed = has_failed(&peer);
                    if let Some(leader) = round.record(peer, answer) {
                        return Ok(leader);
                    }
                    if !is_failed || asked.is_empty() {
                        asked.extend(waiting.next().map(ask));
                    }
                }
                () = tokio::time::sleep(head_start), if is_anybody_left => {
                    asked.extend(waiting.next().map(ask));
                }
                else => return round.finish(),
            }
        }
    }

    pub(crate) fn ask_timeout(&self) -> Duration {
        self.config().timeouts.ask + self.lag().allowance()
    }

    async fn query_with_timeout(&self, peer: String, failed_term: u64) -> (String, DiscoveryReply) {
        // The standbys are slow too when a large fleet queries them, and each timeout costs them a new connection.
        let limit = self.ask_timeout() + self.lag().leaders_deadline();
        let answer = match tokio::time::timeout(limit, self.query_replica(&peer, failed_term)).await {
            Ok(answer) => answer,
            Err(_) => {
                // The replica may be hung or partitioned, so use a new connection for the next query.
                if let Ok(lent) = self.channels().get(&peer) {
                    self.channels().evict(&lent);
                }
                DiscoveryReply::Unreachable(format!("no response within {limit:?}"))
            }
        };
        (peer, answer)
    }

    /// Queries one replica only to open a connection to it. As with any query, a higher term is recorded, and
    /// a failure evicts the connection.
    pub(crate) async fn warm_connection(&self, peer: &str) {
        if let (_, DiscoveryReply::Unreachable(why)) = self.query_with_timeout(peer.to_owned(), 0).await {
            debug!(peer, why, "could not connect to the standby that is next in line");
        }
    }

    /// Returns whether a replica of this client's cluster responds at `peer`. The query uses a new connection, as a
    /// restarted process would.
    pub(crate) async fn has_replica_at(&self, peer: &str) -> bool {
        let query = async {
            let claim = self.query_claim(self.channels().connect(peer).await.ok()?).await.ok()?;
            self.check_claim(peer, &claim).ok()
        };
        let limit = self.config().timeouts.connect + self.ask_timeout() + self.lag().leaders_deadline();
        matches!(tokio::time::timeout(limit, query).await, Ok(Some(())))
    }

    async fn query_replica(&self, peer: &str, failed_term: u64) -> DiscoveryReply {
        let lent = match self.channels().get(peer) {
            Ok(lent) => lent,
            Err(error) => return DiscoveryReply::Unreachable(error.to_string()),
        };
        let wait_ms =
            u64::try_from(self.ask_timeout().mul_f64(LONG_POLL_FRACTION).as_millis()).unwrap_or(u64::MAX);
        let request = AskLeaderRequest { header: Some(self.request_header()), failed_term, wait_ms };
        match HeartbeatClient::new(lent.channel.clone()).ask_leader(request).await {
            Ok(response) => self.validate_reply(peer, response.into_inner()),
            Err(status) => {
                self.channels().evict(&lent);
                DiscoveryReply::Unreachable(self.describe_query_failure(peer, &status).await)
            }
        }
    }

    /// Describes why an `AskLeader` call to `peer` has failed.
    pub(crate) async fn describe_query_failure(&self, peer: &str, status: &Status) -> String {
        match status.code() {
            // Every version of metasrv implements this call.
            Code::Unimplemented => "the server is not a metasrv replica (correct the address)".to_owned(),
            _ => self.channels().diagnose(peer, status).await,
        }
    }

    fn validate_reply(&self, peer: &str, response: AskLeaderResponse) -> DiscoveryReply {
        let Some(named) = response.leader.filter(|leader| !leader.addr.is_empty()) else {
            // A response without a leader has no meaningful term, so check only the identity.
            let claim = Claim::new(response.header.as_ref(), "");
            return DiscoveryReply::NoLeader(match self.check_claim(peer, &claim) {
                Err(error) => error.to_string(),
                Ok(()) => "the replica knows no leader".to_owned(),
            });
        };
        if let Err(error) = self.check_header(peer, &named.addr, response.header.as_ref()) {
            return DiscoveryReply::NoLeader(error.to_string());
        }
        match parse_address(&named.addr) {
            Ok(addr) => {
                DiscoveryReply::Leader(Leader { addr, term: response.header.map_or(0, |header| header.term) })
            }
            Err(why) => {
                DiscoveryReply::NoLeader(format!("the reported leader address {:?} {why}", named.addr))
            }
        }
    }
}

/// The replies collected so far in one discovery round.
#[derive(Default)]
struct DiscoveryRound {
    avoided: Option<Leader>,
    /// Whether the failed leader itself responded without naming a leader.
    denied: bool,
    fallback: Option<Leader>,
    any_reply: bool,
    /// Each replica that reported no leader, and the reason.
    reasons: Vec<(String, String)>,
}

impl DiscoveryRound {
    /// Records one reply. Returns the leader if the reply decides the round.
    fn record(&mut self, peer: String, answer: DiscoveryReply) -> Option<Leader> {
        let why = match answer {
            DiscoveryReply::Leader(leader)
                if self.avoided.as_ref() == Some(&leader) && leader.addr != peer =>
            {
                self.any_reply = true;
                self.fallback = Some(leader);
                return None;
            }
            DiscoveryReply::Leader(leader) => return Some(leader),
            DiscoveryReply::NoLeader(why) => {
                self.any_reply = true;
                self.denied |= self.avoided.as_ref().is_some_and(|avoided| avoided.addr == peer);
                why
            }
            DiscoveryReply::Unreachable(why) => why,
        };
        debug!(peer, why, "replica reported no leader");
        self.reasons.push((peer, why));
        None
    }

    /// Returns the result of a round in which no reply was decisive.
    fn finish(self) -> Result<Leader, ClientError> {
        // Ignore reports of the failed leader if it has denied leading. Standbys that are cut off from the
        // store keep reporting the last leader they saw.
        match self.fallback.filter(|_| !self.denied) {
            Some(leader) => Ok(leader),
            None if self.any_reply => Err(ClientError::NoLeader { why: group_by_reason(self.reasons) }),
            None => Err(ClientError::nobody_reachable(self.reasons)),
        }
    }
}

/// Range of the random delay before connecting to a newly named standby, in seconds. After a leader change,
/// all nodes learn of a new standby within a second, while the new leader is still busy with their
/// reconnects.
const STANDBY_CONNECT_DELAY_SECS: Range<f64> = 1.0..4.0;

impl MetaClient {
    /// Guesses the leader after a failure, without running discovery. Also returns the failed term if the
    /// guess is another replica, and 0 otherwise.
    ///
    /// Tries the previous leader first, because only its connections may have broken. If its process died,
    /// the connection is refused within one round trip, and the guess is the designated standby. Each
    /// candidate is returned only once.
    pub(crate) async fn guess_leader(&self) -> Option<(Leader, u64)> {
        if let Some(lost) = self.take_disconnected() {
            let reopening = self.channels().reopen(&lost.addr);
            if matches!(tokio::time::timeout(self.config().stagger, reopening).await, Ok(Ok(()))) {
                return Some((lost, 0));
            }
        }
        let (next, failed) = self.take_successor()?;
        Some((Leader { addr: next, term: failed.term }, failed.term))
    }

    /// Connects in the background to the standby that a heartbeat response names, if that standby has
    /// changed.
    pub(crate) fn track_standby(&self, leader: &str, response: &HeartbeatResponse) {
        let Some(config) = &response.heartbeat_config else { return };
        let named = config.standby.as_ref().and_then(|peer| parse_address(&peer.addr).ok());
        if self.set_standby(leader, named.as_deref())
            && let Some(addr) = named
        {
            // The task needs no handle: it ends within seconds, and is spawned only when the standby changes.
            tokio::spawn(self.clone().connect_standby(addr));
        }
    }

    async fn connect_standby(self, addr: String) {
        tokio::time::sleep(Duration::from_secs_f64(rand::random_range(STANDBY_CONNECT_DELAY_SECS))).await;
        if self.standby().as_ref() != Some(&addr) {
            return;
        }
        // The query opens the connection, which then stays in the pool.
        self.warm_connection(&addr).await;
        let leader = self.leader().map(|leader| leader.addr);
        let kept: Vec<String> = leader.into_iter().chain([addr]).collect();
        self.channels().evict_all_except(&kept);
    }
}
