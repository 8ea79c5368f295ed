//! [`MetaClient`] and the state that its clones share: replica addresses, the cached leader and the highest term.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metasrv_proto::{PROTOCOL_VERSION, meta};
use parking_lot::Mutex;
use tracing::{debug, info, warn};

use crate::admin::AdminClient;
use crate::belonging::{Belonging, Claim};
use crate::channels::ChannelPool;
use crate::config::{ConfigError, MetaClientConfig};
use crate::error::ClientError;
use crate::inspection::InspectionClient;
use crate::keyspaces::KeyspacesClient;
use crate::lag::ObservedLag;
use crate::operations::OperationsClient;
use crate::replicas::LearnedReplicas;

/// The address and term of a metasrv leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leader {
    /// Address of the leader's gRPC service, as `host:port`.
    pub addr: String,
    /// The leader's term, which increases with each election. 0 if the server does not report terms.
    pub term: u64,
}

/// A client of a metasrv cluster. Discovers the leader and follows it across elections.
///
/// Create one with [`MetaClient::frontend`], [`MetaClient::datanode`] or [`MetaClient::try_new`]. Clones are
/// cheap, and share connections and the cached leader.
#[derive(Clone)]
pub struct MetaClient {
    inner: Arc<Inner>,
}

struct Inner {
    config: MetaClientConfig,
    peers: Vec<String>,
    channels: ChannelPool,
    discovery: Mutex<DiscoveryState>,
    belonging: Belonging,
    member_id: AtomicU64,
    lower_terms_refused: AtomicU64,
    suspicions: AtomicU64,
    lag: Arc<ObservedLag>,
}

/// The state of leader discovery, learned from the replicas' responses.
#[derive(Default)]
struct DiscoveryState {
    leader: Option<Leader>,
    /// The leader that failed most recently. Standbys keep reporting it until another leader is elected.
    failed: Option<Leader>,
    highest_term: u64,
    /// Address of the standby that the leader has named as its successor.
    standby: Option<String>,
    /// The leader whose connection broke. Cleared by the one attempt to reconnect to it.
    disconnected: Option<Leader>,
    /// The leader whose stream fell silent. Cleared by the next attempt to open a stream.
    silent: Option<Leader>,
    /// Whether the last discovery round found that there is no leader.
    leaderless: bool,
    learned: LearnedReplicas,
}

impl MetaClient {
    /// Creates a client for the datanode `id`, with default settings. `peers` are addresses of metasrv
    /// replicas, each `host:port`.
    ///
    /// # Errors
    /// [`ConfigError`] if `peers` is empty, an address is malformed, or `id` is 0.
    pub fn datanode(
        peers: impl IntoIterator<Item = impl Into<String>>,
        id: u64,
    ) -> Result<MetaClient, ConfigError> {
        MetaClient::try_new(MetaClientConfig::new(peers, meta::Role::Datanode, id))
    }

    /// Creates a client for a program that hosts no regions, such as a frontend or an admin tool, with
    /// default settings. `peers` are addresses of metasrv replicas, each `host:port`.
    ///
    /// # Errors
    /// [`ConfigError`] if `peers` is empty or an address is malformed.
    pub fn frontend(peers: impl IntoIterator<Item = impl Into<String>>) -> Result<MetaClient, ConfigError> {
        MetaClient::try_new(MetaClientConfig::new(peers, meta::Role::Frontend, 0))
    }

    /// Creates a client from a full configuration. No connection is opened before the first call.
    ///
    /// # Errors
    /// [`ConfigError`], which lists every invalid field.
    pub fn try_new(config: MetaClientConfig) -> Result<MetaClient, ConfigError> {
        let peers = config.validate()?;
        let (lag, dialer) = (Arc::default(), config.dialer.secured(config.tls.clone()));
        let channels = ChannelPool::new(config.timeouts, Arc::clone(&lag), config.keep_alive, dialer);
        let belonging = Belonging::new(&config, peers.len());
        let member_id = AtomicU64::new(config.member_id);
        let inner = Inner {
            config,
            peers,
            channels,
            discovery: Mutex::default(),
            belonging,
            member_id,
            lower_terms_refused: AtomicU64::new(0),
            suspicions: AtomicU64::new(0),
            lag,
        };
        Ok(MetaClient { inner: Arc::new(inner) })
    }

    /// Returns the configuration that the client was created with.
    pub fn config(&self) -> &MetaClientConfig {
        &self.inner.config
    }

    /// Returns whether the replicas are slow or serve a large fleet, so that optional requests should be left out.
    #[doc(hidden)]
    pub fn are_replicas_busy(&self) -> bool {
        self.inner.lag.is_busy()
    }

    /// Returns the lag of recent heartbeats, by which this client lengthens its timeouts.
    pub(crate) fn lag(&self) -> &ObservedLag {
        &self.inner.lag
    }

    /// Returns the addresses of the configured replicas as `host:port`, without duplicates.
    pub fn peers(&self) -> &[String] {
        &self.inner.peers
    }

    /// Returns the addresses of the configured replicas, followed by those of the leader and its successor.
    #[doc(hidden)]
    pub fn replicas(&self) -> Vec<String> {
        self.with_discovery(|known| known.learned.after(self.peers()))
    }

    /// Returns the cached leader without contacting a replica. [`MetaClient::find_leader`] discovers the
    /// leader if none is cached.
    pub fn leader(&self) -> Option<Leader> {
        self.with_discovery(|known| known.leader.clone())
    }

    /// Returns the highest leader term seen in any response, or 0 before the first response.
    pub fn highest_term(&self) -> u64 {
        self.with_discovery(|known| known.highest_term)
    }

    /// Returns the id of the metasrv installation that this client belongs to, or 0 if it is not known yet.
    pub fn installation(&self) -> u64 {
        self.identity().installation
    }

    /// Returns this node's id. A datanode's id is configured. A frontend's id is assigned by metasrv, and is
    /// 0 until then.
    pub fn member_id(&self) -> u64 {
        self.inner.member_id.load(Ordering::Acquire)
    }

    /// Returns how many responses were rejected because their term was lower than the highest term seen.
    pub fn lower_terms_refused(&self) -> u64 {
        self.inner.lower_terms_refused.load(Ordering::Relaxed)
    }

    /// Returns how many times a leader missed the heartbeat response deadline, over all streams.
    pub fn suspicions(&self) -> u64 {
        self.inner.suspicions.load(Ordering::Relaxed)
    }

    /// Returns a client for the `Admin` service, which creates and lists regions, lists nodes and replicas,
    /// and transfers leadership.
    pub fn admin(&self) -> AdminClient {
        AdminClient::new(self.clone())
    }

    /// Returns a client for the `Operations` service, which migrates regions, drains nodes and controls
    /// failover.
    pub fn operations(&self) -> OperationsClient {
        OperationsClient::new(self.clone())
    }

    /// Returns a client for the `Keyspaces` service, which manages keyspaces and locates keys.
    pub fn keyspaces(&self) -> KeyspacesClient {
        KeyspacesClient::new(self.clone())
    }

    /// Returns a client for the `Inspection` service, which reads the state and log of a single replica.
    pub fn inspection(&self) -> InspectionClient {
        InspectionClient::new(self.clone())
    }

    /// Caches the leader that a standby has redirected to. Returns `false`, and ignores the hint, if the
    /// address is malformed or `term` is lower than the highest term seen.
    ///
    /// If the hinted address is unreachable, the next failure triggers a new discovery.
    #[doc(hidden)]
    pub fn hint(&self, addr: &str, term: u64) -> bool {
        let Ok(addr) = crate::config::parse_address(addr) else {
            warn!(hint = addr, "ignoring a redirect to an invalid leader address");
            return false;
        };
        self.with_discovery(|known| {
            let believable = term >= known.highest_term;
            if believable {
                known.set_leader(Leader { addr, term }, self.peers());
            }
            believable
        })
    }

    /// Records that a leader failed or no longer leads. Clears the cached leader, unless another leader has
    /// been cached since.
    #[doc(hidden)]
    pub fn forget_leader(&self, failed: &Leader) {
        self.with_discovery(|known| {
            if known.leader.as_ref() == Some(failed) {
                debug!(leader = failed.addr, term = failed.term, "dropped the cached leader after a failure");
                known.leader = None;
            }
            known.failed = Some(failed.clone());
        });
    }

    /// Returns the address of the standby that the leader has named as its successor, if any.
    pub fn standby(&self) -> Option<String> {
        self.with_discovery(|known| known.standby.clone())
    }

    /// Records the standby that `leader` has named as the next to lead, and forgets all other learned addresses. Returns
    /// whether the standby has changed.
    pub(crate) fn set_standby(&self, leader: &str, standby: Option<&str>) -> bool {
        self.with_discovery(|known| {
            known.learned = LearnedReplicas::default();
            standby.into_iter().chain([leader]).for_each(|addr| known.learned.record(addr, self.peers()));
            std::mem::replace(&mut known.standby, standby.map(str::to_owned)).as_deref() != standby
        })
    }

    /// Forgets the replicas of the cluster that this client leaves. The highest term stays, because it shows a rollback to the
    /// next leader.
    pub(crate) fn forget_replicas(&self) {
        self.with_discovery(|known| {
            *known = DiscoveryState { highest_term: known.highest_term, ..DiscoveryState::default() };
        });
    }

    pub(crate) fn belonging(&self) -> &Belonging {
        &self.inner.belonging
    }

    /// Returns whether the last discovery round found that there is no leader.
    pub(crate) fn is_leaderless(&self) -> bool {
        self.with_discovery(|known| known.leaderless)
    }

    pub(crate) fn set_leaderless(&self, leaderless: bool) {
        self.with_discovery(|known| known.leaderless = leaderless);
    }

    /// Records that the connection to `leader` broke without a status from the server.
    pub(crate) fn record_disconnect(&self, leader: &Leader) {
        self.with_discovery(|known| known.disconnected = Some(leader.clone()));
    }

    /// Takes the leader whose connection broke, at most once per disconnect. Returns `None` if a leader is
    /// cached again.
    pub(crate) fn take_disconnected(&self) -> Option<Leader> {
        self.with_discovery(|known| known.disconnected.take().filter(|_| known.leader.is_none()))
    }

    /// Replaces the leader whose stream fell silent, and returns the previous one.
    pub(crate) fn replace_silent(&self, leader: Option<Leader>) -> Option<Leader> {
        self.with_discovery(|known| std::mem::replace(&mut known.silent, leader))
    }

    /// Takes the address of the designated successor, and returns it with the leader that failed. Returns
    /// `None` if a leader is cached, or if there is no connection to the successor. Each named successor is
    /// returned at most once.
    pub(crate) fn take_successor(&self) -> Option<(String, Leader)> {
        self.with_discovery(|known| {
            let failed = known.failed.clone().filter(|_| known.leader.is_none())?;
            let next =
                known.standby.take().filter(|next| *next != failed.addr && self.channels().contains(next))?;
            Some((next, failed))
        })
    }

    pub(crate) fn count_suspicion(&self) {
        self.inner.suspicions.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn channels(&self) -> &ChannelPool {
        &self.inner.channels
    }

    pub(crate) fn failed_leader(&self) -> Option<Leader> {
        self.with_discovery(|known| known.failed.clone())
    }

    pub(crate) fn set_leader(&self, leader: Leader) {
        self.with_discovery(|known| known.set_leader(leader, self.peers()));
    }

    /// Builds the header for a heartbeat or `AskLeader` request.
    pub(crate) fn request_header(&self) -> meta::RequestHeader {
        let (term, identity) = (self.highest_term(), self.identity());
        meta::RequestHeader {
            protocol_version: PROTOCOL_VERSION,
            cluster_id: self.inner.config.cluster_id,
            member_id: self.member_id(),
            role: self.inner.config.role as i32,
            tracing_context: self.inner.config.trace.to_header_map(),
            term,
            installation: identity.installation,
            lineage: identity.lineage,
        }
    }

    /// Validates a response header from `addr` that describes `leader`, and records its term, identity and assigned member
    /// id. Fails if the header carries an error, a lower term or another cluster.
    pub(crate) fn check_header(
        &self,
        addr: &str,
        leader: &str,
        header: Option<&meta::ResponseHeader>,
    ) -> Result<(), ClientError> {
        let unset = meta::ResponseHeader::default();
        let header = header.unwrap_or(&unset);
        // Only the first response of a stream has the term's age, and the others need no address.
        let leader = header.leader.as_ref().map_or(leader, |named| &named.addr);
        self.check_claim(addr, &Claim::new(Some(header), if header.term_age_ms > 0 { leader } else { "" }))?;
        if let Some(error) = header.error.as_ref().filter(|error| error.code != 0) {
            return Err(self.error_from_header(addr, header, error));
        }
        let highest = self.with_discovery(|known| {
            let before = known.highest_term;
            known.highest_term = before.max(header.term);
            before
        });
        if header.term < highest {
            self.inner.lower_terms_refused.fetch_add(1, Ordering::Relaxed);
            warn!(peer = addr, term = header.term, highest, "rejected a response from a deposed leader");
            return Err(ClientError::LowerTerm { addr: addr.to_owned(), term: header.term, highest });
        }
        if self.inner.config.role == meta::Role::Frontend && header.member_id != 0 {
            self.inner.member_id.store(header.member_id, Ordering::Release);
        }
        Ok(())
    }

    fn error_from_header(
        &self,
        addr: &str,
        header: &meta::ResponseHeader,
        error: &meta::Error,
    ) -> ClientError {
        use metasrv_proto::code;
        let addr = addr.to_owned();
        let message = error.err_msg.clone();
        match error.code {
            code::NOT_LEADER => ClientError::NotLeader {
                addr,
                leader: header
                    .leader
                    .as_ref()
                    .map(|leader| leader.addr.clone())
                    .filter(|leader| !leader.is_empty()),
                term: header.term,
            },
            code::STALE_INCARNATION => {
                ClientError::StaleIncarnation { known: error.known_node_epoch, message }
            }
            code::SUPERSEDED => ClientError::Superseded { message },
            code::OTHER_INSTALLATION => ClientError::OtherInstallation {
                addr,
                ours: self.installation(),
                theirs: header.installation,
            },
            other => ClientError::Transport { addr, why: format!("error {other}: {message}") },
        }
    }

    /// Runs `look` on the discovery state, and tells the lag if that has raised the highest term.
    fn with_discovery<T>(&self, look: impl FnOnce(&mut DiscoveryState) -> T) -> T {
        let known = &mut *self.inner.discovery.lock();
        let (before, result) = (known.highest_term, look(known));
        if known.highest_term > before {
            self.lag().record_new_term();
        }
        result
    }
}

impl DiscoveryState {
    fn set_leader(&mut self, leader: Leader, configured: &[String]) {
        self.highest_term = self.highest_term.max(leader.term);
        if self.leader.as_ref() != Some(&leader) {
            info!(leader = leader.addr, term = leader.term, "found the metasrv leader");
            self.learned.record(&leader.addr, configured);
            self.leader = Some(leader);
        }
    }
}
