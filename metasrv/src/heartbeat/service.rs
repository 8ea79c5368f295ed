//! The `Heartbeat` service: who leads, and a stream for each node.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use metasrv_core::id::Term;
use metasrv_core::time::Clock;
use metasrv_proto::codec::QuietCodec;
use metasrv_proto::lane::Key;
use metasrv_proto::meta::heartbeat_server::SERVICE_NAME;
use metasrv_proto::meta::{AskLeaderRequest, AskLeaderResponse, HeartbeatRequest, RequestHeader, Role};
use metasrv_proto::{PROTOCOL_VERSION, meta};
use tokio::sync::watch;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::framing::{self, Requests};
use super::handlers::{HeartbeatHandlerGroup, Others};
use super::slow_consumer::SlowConsumers;
use super::stream;
use crate::authorization::{Admission, peer};
use crate::election::ElectionHandle;
use crate::election::advertised::Advertised;
use crate::election::observer::{KnownLeader, View};
use crate::faults::Faults;
use crate::installation::Installations;
use crate::leader::Leader;
use crate::metrics::Metrics;
use crate::mirror::Mirror;
use crate::peer::Peers;
use crate::{limits, wire};

/// A question for the leader waits so long for one to be known, where it does not say how long it may: several times as
/// long as a change of leader takes, also where a thousand nodes keep the machine busy meanwhile.
const KNOWN_PATIENCE: Duration = Duration::from_millis(300);

/// No question waits longer, whatever it says: it holds a stream of its connection.
const MOST_PATIENCE: Duration = Duration::from_secs(5);

/// A node that comes to a replica which has won and does not lead yet waits so long. A takeover takes some milliseconds,
/// or a list of the whole state.
const TAKEOVER_PATIENCE: Duration = Duration::from_millis(500);

/// What every stream shares.
pub struct Shared {
    /// The line of handlers, the pushers, the mailbox.
    pub group: HeartbeatHandlerGroup,
    /// What this replica has as leader.
    pub leader: watch::Receiver<Option<Arc<Leader>>>,
    /// Who leads, as seen in the store.
    pub view: watch::Receiver<View>,
    /// What this replica has seen in the store while it does not lead; none in embedded mode.
    pub mirror: Option<Mirror>,
    /// Where `now` comes from.
    pub clock: Arc<dyn Clock>,
    /// Counters and gauges.
    pub metrics: Arc<Metrics>,
    /// The pulse of this replica's election; absent in embedded mode.
    pub election: Option<ElectionHandle>,
    /// Faults that somebody asked for; none in a replica that was not started for that.
    pub faults: Faults,
    /// The way to other replicas.
    pub peers: Peers,
    /// Who may do what.
    pub admission: Admission,
    /// Those who read the responses of heartbeats.
    pub readers: Arc<SlowConsumers>,
    /// Which installation this replica belongs to.
    pub installations: Arc<Installations>,
    /// Whether others reach it where it says that they do.
    pub advertised: Arc<Advertised>,
    /// What the keys of the renewal lane are derived from. `None`: this replica has no lane.
    pub lane_secret: Option<Key>,
}

impl Shared {
    /// The leader that the store shows, where it is another replica. Whether this one leads it knows better itself:
    /// while the store cannot be read, the last thing seen there may be that we did.
    pub fn other_leader(&self) -> Option<KnownLeader> {
        let view = self.view.borrow();
        let own = view.own_addr.as_deref();
        view.leader.as_ref().filter(|known| Some(known.addr.as_str()) != own).cloned()
    }

    /// What this replica has as leader, for a node that has lost the leader of a term. Where nobody is known who leads later,
    /// it waits for that, but not for ever: an answer that comes a little later spares a node its next questions, and it hears
    /// at once of the next leader.
    async fn leading_after(&self, failed: Term, patience: Duration) -> Option<Arc<Leader>> {
        let is_later = |known: &KnownLeader| known.term > failed;
        if self.leading_soon().await.is_none() && !self.other_leader().as_ref().is_some_and(is_later) {
            self.later_leader(failed, patience).await;
        }
        self.leading_soon().await
    }

    /// What this replica has as leader, for a node that opens a stream.
    pub async fn leading_for(&self, request: &HeartbeatRequest) -> Option<Arc<Leader>> {
        let leader = match request.failed_term {
            0 => self.leading_soon().await,
            failed => self.leading_after(Term(failed), KNOWN_PATIENCE).await,
        }?;
        let header = request.header.as_ref()?;
        self.hear_of_installation(header, &leader);
        // Who is admitted remembers this installation for good; it may be the wrong one.
        let is_new = header.installation == 0 && header.role == Role::Datanode as i32;
        if is_new && self.installations.dispute().is_some() && !has_datanodes(&leader) {
            return None;
        }
        Some(leader)
    }

    /// Takes note of a node that belongs to another installation: it is refused, and somebody has to know.
    fn hear_of_installation(&self, header: &RequestHeader, leader: &Leader) {
        let (theirs, ours) = (header.installation, leader.installation());
        if theirs == 0 || theirs == ours || header.role == Role::Frontend as i32 {
            return;
        }
        self.metrics.heartbeat_refused.with_label_values(&["other_installation"]).inc();
        if let Some(node) = wire::node_key(header) {
            self.installations.hear_of_other(&node.to_string(), theirs, ours);
        }
    }

    async fn later_leader(&self, failed: Term, patience: Duration) {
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

    /// What this replica has as leader; waits where it is about to have it.
    async fn leading_soon(&self) -> Option<Arc<Leader>> {
        if let Some(election) = self.election.as_ref().filter(|_| self.leading().is_none()) {
            election.taken_over(TAKEOVER_PATIENCE).await;
        }
        self.leading()
    }

    /// What this replica has as leader, if it leads at this instant.
    pub fn leading(&self) -> Option<Arc<Leader>> {
        self.leader.borrow().clone().filter(|leader| leader.leads(self.clock.now()))
    }
}

fn has_datanodes(leader: &Leader) -> bool {
    leader.nodes().iter().any(|node| node.key().role == metasrv_core::id::Role::Datanode)
}

impl Others for Shared {
    fn leader(&self) -> Option<KnownLeader> {
        self.other_leader()
    }
}

/// The service. It takes the place of the generated server, for the sake of [`framing`].
#[derive(Clone)]
pub struct HeartbeatService {
    shared: Arc<Shared>,
}

impl HeartbeatService {
    /// Over what every stream shares.
    pub fn new(shared: Arc<Shared>) -> HeartbeatService {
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
        framing::respond(stream::open(self.shared, peer(&request), Requests::new(request.into_inner())))
    }

    async fn ask_leader(self, request: hyper::Request<Body>) -> hyper::Response<Body> {
        let answer = tower::service_fn(|request: Request<AskLeaderRequest>| {
            let span = wire::ask_leader_span(request.get_ref().header.as_ref());
            self.leader_for(request).instrument(span)
        });
        Grpc::new(QuietCodec::default())
            .max_decoding_message_size(limits::MESSAGE_BYTES)
            .unary(answer, request)
            .await
    }

    async fn leader_for(
        &self,
        request: Request<AskLeaderRequest>,
    ) -> Result<Response<AskLeaderResponse>, Status> {
        let (header, node) = limits::header(request.get_ref().header.as_ref())?;
        self.shared.advertised.heard_from(header.member_id);
        let failed = Term(request.get_ref().failed_term);
        let patience = match request.get_ref().wait_ms {
            0 => KNOWN_PATIENCE,
            ms => Duration::from_millis(ms).min(MOST_PATIENCE),
        };
        let (leading, other) =
            (self.shared.leading_after(failed, patience).await, self.shared.other_leader());
        if let Some(leader) = &leading {
            self.shared.hear_of_installation(header, leader);
        }
        let seen = self.shared.view.borrow().leader.as_ref().map_or(Term(0), |known| known.term);
        let (term, installation) = match &leading {
            Some(leader) if leader.installation() == header.installation => {
                limits::term(header, leader.term())?;
                // A node that has seen a higher term than this one takes an answer of it for that of an older leader, and opens no
                // stream. There it is admitted, and this leader believes it; so it is told the term that it knows.
                (leader.term().max(Term(header.term)), leader.installation())
            }
            Some(leader) => (leader.term(), leader.installation()),
            None => (seen, 0),
        };
        let header = meta::ResponseHeader {
            protocol_version: PROTOCOL_VERSION,
            cluster_id: node.cluster.0,
            term: term.0,
            installation,
            ..Default::default()
        };
        let standing = self.shared.mirror.as_ref().filter(|_| leading.is_none()).and_then(Mirror::standing);
        let revision = standing.map_or(0, |standing| standing.revision);
        let leader = match leading {
            Some(_) => self.shared.view.borrow().own_addr.clone(),
            None => other.map(|other| other.addr),
        };
        Ok(Response::new(AskLeaderResponse {
            header: Some(header),
            leader: leader.as_deref().map(wire::peer),
            revision,
        }))
    }
}
