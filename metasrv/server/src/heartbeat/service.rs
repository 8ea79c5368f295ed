//! The `Heartbeat` gRPC service: leader discovery, and a heartbeat stream for each node.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use metasrv_base::authorization::{Authorizer, peer};
use metasrv_base::faults::Faults;
use metasrv_base::metrics::Metrics;
use metasrv_base::peer::PeerConnector;
use metasrv_base::{limits, wire};
use metasrv_control::ActiveLeader;
use metasrv_core::disruption::Disruption;
use metasrv_core::id::Term;
use metasrv_core::identity::Identity;
use metasrv_core::time::Clock;
use metasrv_leader::Leader;
use metasrv_proto::PROTOCOL_VERSION;
use metasrv_proto::codec::QuietCodec;
use metasrv_proto::meta::heartbeat_server::SERVICE_NAME;
use metasrv_proto::meta::{self, AskLeaderRequest, AskLeaderResponse, HeartbeatRequest, RequestHeader, Role};
use metasrv_proto::udp_renewal::Key;
use metasrv_store::installation::InstallationTracker;
use metasrv_store::mirror::Mirror;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::framing::{self, RequestReader};
use super::handlers::{HeartbeatHandlerGroup, LeaderHint};
use super::lag::LagMonitor;
use super::slow_consumer::SlowConsumers;
use super::stream;
use crate::election::ElectionHandle;
use crate::election::advertised::AdvertisedAddress;
use crate::election::observer::{ElectionView, KnownLeader};

/// Default time that a request waits for a leader to become known. Several times the duration of a leader
/// change, even under the load of a thousand nodes.
const DEFAULT_LEADER_WAIT: Duration = Duration::from_millis(300);

/// Upper limit for the wait that an `AskLeader` request may specify. A waiting request occupies an HTTP/2
/// stream.
const MAX_LEADER_WAIT: Duration = Duration::from_secs(5);

/// Maximum time that a node waits at a replica that has won the election but does not lead yet. A takeover
/// takes a few milliseconds, or one full read of the stored state.
const TAKEOVER_TIMEOUT: Duration = Duration::from_millis(500);

/// The replica's state that all heartbeat streams and gRPC services share.
pub struct ReplicaState {
    /// The handler chain, with the pushers and the instruction mailbox.
    pub group: HeartbeatHandlerGroup,
    /// This replica's leader state. `None` on a standby.
    pub leader: watch::Receiver<Option<Arc<ActiveLeader>>>,
    /// The latest view of the election queue.
    pub view: watch::Receiver<ElectionView>,
    /// The standby's copy of the stored state. `None` in embedded mode.
    pub mirror: Option<Mirror>,
    /// The replica's monotonic clock.
    pub clock: Arc<dyn Clock>,
    /// The replica's metrics.
    pub metrics: Arc<Metrics>,
    /// Handle to this replica's election loop. `None` in embedded mode.
    pub election: Option<ElectionHandle>,
    /// Injected faults. Empty unless the replica was started with fault injection.
    pub faults: Faults,
    /// Connects to other replicas.
    pub peers: PeerConnector,
    /// Authorizes callers by their certificates.
    pub admission: Authorizer,
    /// Monitors heartbeat streams for nodes that stop reading.
    pub slow_consumers: Arc<SlowConsumers>,
    /// Measures the replica's lag, and admits new streams.
    pub lag: Arc<LagMonitor>,
    /// Tracks which installation this replica belongs to.
    pub installations: Arc<InstallationTracker>,
    /// Tracks whether this replica is reachable at its advertised address.
    pub advertised: Arc<AdvertisedAddress>,
    /// The cluster's current disruption, as this replica knows it.
    pub disruption: Arc<Mutex<Disruption>>,
    /// The secret from which UDP renewal session keys are derived. `None` if UDP renewal is off.
    pub udp_secret: Option<Key>,
}

impl ReplicaState {
    /// Returns the leader shown in the election queue, unless that is this replica. The view can be stale
    /// while the store is unreadable, so it is not trusted about this replica's own leadership.
    pub fn other_leader(&self) -> Option<KnownLeader> {
        let view = self.view.borrow();
        let own = view.own_addr.as_deref();
        view.leader.as_ref().filter(|known| Some(known.addr.as_str()) != own).cloned()
    }

    /// Returns this replica's leader state for a node that has lost the leader of term `failed`. If no later
    /// leader is known, first waits up to `patience` for one. The wait saves the node from polling, and gets
    /// it the next leader without delay.
    async fn leading_after(&self, failed: Term, patience: Duration) -> Option<Arc<ActiveLeader>> {
        let is_later = |known: &KnownLeader| known.term > failed;
        if self.leading_after_takeover().await.is_none()
            && !self.other_leader().as_ref().is_some_and(is_later)
        {
            self.wait_for_later_leader(failed, patience).await;
        }
        self.leading_after_takeover().await
    }

    /// Returns this replica's leader state for a node that opens a stream. Returns `None` on a standby, or if
    /// a new datanode must not join yet.
    pub async fn leading_for(&self, request: &HeartbeatRequest) -> Option<Arc<ActiveLeader>> {
        let leader = match request.failed_term {
            0 => self.leading_after_takeover().await,
            failed => self.leading_after(Term(failed), DEFAULT_LEADER_WAIT).await,
        }?;
        let header = request.header.as_ref()?;
        self.report_foreign_node(header, &leader);
        // Admit no first datanode while the installation is disputed. The datanode would store the id
        // permanently.
        let is_new = header.installation == 0 && header.role == Role::Datanode as i32;
        if is_new && self.installations.dispute().is_some() && !has_datanodes(&leader) {
            return None;
        }
        Some(leader)
    }

    /// Counts and reports a node that belongs to another installation, so that an operator notices the
    /// rejection.
    fn report_foreign_node(&self, header: &RequestHeader, leader: &Leader) {
        let (theirs, ours) = (header.installation, leader.leadership().installation());
        if theirs == 0 || theirs == ours || header.role == Role::Frontend as i32 {
            return;
        }
        self.metrics.heartbeat_refused.with_label_values(&["other_installation"]).inc();
        if let Some(node) = wire::node_key(header) {
            self.installations.report_foreign_peer(&node.to_string(), theirs, ours);
        }
    }

    async fn wait_for_later_leader(&self, failed: Term, patience: Duration) {
        let (mut leader, mut view) = (self.leader.clone(), self.view.clone());
        let known = async {
            tokio::select! {
                _ = leader.wait_for(Option::is_some) => {}
                _ = view.wait_for(|view| view.leader_after(failed).is_some()) => {}
            }
        };
        if tokio::time::timeout(patience, known).await.is_err() {
            tracing::trace!(%failed, "no later leader is known yet");
        }
    }

    /// Returns this replica's leader state, after waiting for any takeover in progress.
    async fn leading_after_takeover(&self) -> Option<Arc<ActiveLeader>> {
        if let Some(election) = self.election.as_ref().filter(|_| self.leading().is_none()) {
            election.wait_for_takeover(TAKEOVER_TIMEOUT).await;
        }
        self.leading()
    }

    /// Returns the identity and the `term_age_ms` that this replica reports, as `leader` or else as a standby.
    pub fn introduce(&self, leader: Option<&ActiveLeader>) -> (Identity, u64) {
        let (now, view) = (self.clock.now(), self.view.borrow());
        let (identity, term) = match leader.map(|leader| leader.leadership()) {
            Some(own) => (self.installations.stored().for_leader(own.installation()), Some(own.term())),
            None => {
                let known = view.leader.as_ref().filter(|_| view.stale_age(now).is_none());
                (self.installations.identity(), known.map(|known| known.term))
            }
        };
        let age = term.map(|term| metasrv_base::clock::millis(view.term_age(term, now)));
        (identity, age.map_or(0, |age| age.max(1)))
    }

    /// Returns this replica's leader state if it currently leads.
    pub fn leading(&self) -> Option<Arc<ActiveLeader>> {
        self.leader.borrow().clone().filter(|leader| leader.leadership().leads(self.clock.now()))
    }
}

fn has_datanodes(leader: &Leader) -> bool {
    leader.nodes().iter().any(|node| node.key().role == metasrv_core::id::Role::Datanode)
}

impl LeaderHint for ReplicaState {
    fn leader(&self) -> Option<KnownLeader> {
        self.other_leader()
    }
}

/// The `Heartbeat` gRPC service. Replaces the generated server in order to use [`framing`].
#[derive(Clone)]
pub struct HeartbeatService {
    shared: Arc<ReplicaState>,
}

impl HeartbeatService {
    /// Creates the service from the replica's shared state.
    pub fn new(shared: Arc<ReplicaState>) -> HeartbeatService {
        HeartbeatService { shared }
    }
}

impl NamedService for HeartbeatService {
    const NAME: &str = SERVICE_NAME;
}

impl tower::Service<hyper::Request<Body>> for HeartbeatService {
    type Response = hyper::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: hyper::Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            Ok(match request.uri().path().splitn(3, '/').last() {
                Some("Heartbeat") => service.heartbeat(Request::from_http(request)),
                Some("AskLeader") => service.ask_leader(request).await,
                _ => Status::unimplemented("").into_http(),
            })
        })
    }
}

impl HeartbeatService {
    fn heartbeat(self, request: Request<Body>) -> hyper::Response<Body> {
        if request.metadata().get("grpc-encoding").is_some_and(|encoding| encoding != "identity") {
            return Status::unimplemented("grpc-encoding: send heartbeats without compression").into_http();
        }
        framing::respond(stream::open(self.shared, peer(&request), RequestReader::new(request.into_inner())))
    }

    async fn ask_leader(self, request: hyper::Request<Body>) -> hyper::Response<Body> {
        let answer = tower::service_fn(|request: Request<AskLeaderRequest>| {
            let span = wire::ask_leader_span(request.get_ref().header.as_ref());
            self.resolve_leader(request).instrument(span)
        });
        Grpc::new(QuietCodec::default())
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
            .unary(answer, request)
            .await
    }

    async fn resolve_leader(
        &self,
        request: Request<AskLeaderRequest>,
    ) -> Result<Response<AskLeaderResponse>, Status> {
        let (header, node) = limits::check_header(request.get_ref().header.as_ref())?;
        self.shared.advertised.record_caller(header.member_id);
        let failed = Term(request.get_ref().failed_term);
        let patience = match request.get_ref().wait_ms {
            0 => DEFAULT_LEADER_WAIT,
            ms => Duration::from_millis(ms).min(MAX_LEADER_WAIT),
        };
        let (leading, other) =
            (self.shared.leading_after(failed, patience).await, self.shared.other_leader());
        if let Some(leader) = &leading {
            self.shared.report_foreign_node(header, leader);
        }
        let seen = self.shared.view.borrow().leader.as_ref().map_or(Term(0), |known| known.term);
        let (identity, term_age_ms) = self.shared.introduce(leading.as_deref());
        let theirs = Identity::new(header.installation, header.lineage);
        let term = match &leading {
            Some(leader) if theirs.is_known() && identity.matches(theirs) => {
                limits::check_term(header, leader.leadership().term())?;
                // Echo the node's term if it is higher. Otherwise the node would take this leader for a stale
                // one and open no stream. The leader adopts a higher term only from a node that it has
                // admitted on a stream.
                leader.leadership().term().max(Term(header.term))
            }
            Some(leader) => leader.leadership().term(),
            None => seen,
        };
        let header = meta::ResponseHeader {
            protocol_version: PROTOCOL_VERSION,
            cluster_id: node.cluster.0,
            term: term.0,
            installation: identity.installation,
            lineage: identity.lineage,
            term_age_ms,
            ..Default::default()
        };
        let standing = self.shared.mirror.as_ref().filter(|_| leading.is_none()).and_then(Mirror::freshness);
        let revision = standing.map_or(0, |standing| standing.revision);
        let leader = match leading {
            Some(_) => self.shared.view.borrow().own_addr.clone(),
            // A copy of etcd has the original's election keys at first. Only the lineage keeps a client from that leader.
            None => other.filter(|_| identity.lineage != 0).map(|other| other.addr),
        };
        Ok(Response::new(AskLeaderResponse {
            header: Some(header),
            leader: leader.as_deref().map(wire::peer),
            revision,
        }))
    }
}
