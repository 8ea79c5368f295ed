//! The gRPC services of the test metasrv, served over in-memory connections.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use metasrv_client::tls::dial::{Connection, Dialer, Network};
use metasrv_core::id::{NodeId, RegionId};
use metasrv_core::time::{BootTime, Clock};
use metasrv_proto::admin as wire;
use metasrv_proto::admin::admin_server::{Admin, AdminServer};
use metasrv_proto::admin::keyspaces_server::{Keyspaces, KeyspacesServer};
use metasrv_proto::admin::routes_server::{Routes, RoutesServer};
use metasrv_proto::admin::supervisor_server::{Supervisor, SupervisorServer};
use metasrv_proto::meta::heartbeat_server::{Heartbeat, HeartbeatServer};
use metasrv_proto::meta::{AskLeaderRequest, AskLeaderResponse, HeartbeatRequest, HeartbeatResponse, Peer};
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::heartbeat::{INSTALLATION, Stream, TERM, header};
use super::leader::{Leader, TICK_INTERVAL};

/// Address of the test metasrv. The `.invalid` name never resolves in DNS.
pub(super) const ADDR: &str = "metasrv.invalid:1";

/// Capacity of the accept queue, and of each stream's response queue. An instruction that does not fit is
/// dropped and resent later.
const QUEUE_CAPACITY: usize = 1_024;

/// Buffer size for each direction of an in-memory connection.
const BUFFER_BYTES: usize = 1 << 16;

type RpcResult<T> = Result<Response<T>, Status>;
type RpcStream<T> = BoxStream<'static, Result<T, Status>>;

/// A boot clock driven by Tokio's time, which reads one hour at the start of the test.
#[derive(Clone, Copy)]
pub(super) struct TokioClock(Instant);

impl Clock for TokioClock {
    fn now(&self) -> BootTime {
        BootTime::from_millis(3_600_000) + self.0.elapsed()
    }
}

/// The leader's state and clock, shared by the test and the gRPC services.
#[derive(Clone)]
pub(super) struct Shared {
    pub clock: TokioClock,
    leader: Arc<Mutex<Leader>>,
}

impl Shared {
    pub fn new() -> Shared {
        let clock = TokioClock(Instant::now());
        Shared { clock, leader: Arc::new(Mutex::new(Leader::new(clock.now()))) }
    }

    pub fn with<T>(&self, work: impl FnOnce(&mut Leader) -> T) -> T {
        let mut leader = self.leader.lock();
        leader.now = self.clock.now();
        work(&mut leader)
    }

    fn regions(&self, is_wanted: impl Fn(&wire::Route) -> bool) -> Vec<wire::Region> {
        self.with(|leader| {
            let region = |wire::Route { region_id, node_id, node_addr, epoch, .. }| wire::Region {
                region_id,
                node_id,
                node_addr,
                epoch,
                writable: leader.is_writable(RegionId(region_id)),
                ..Default::default()
            };
            leader.routes().filter(is_wanted).map(region).collect()
        })
    }

    /// Returns the keyspace `name` with its routes in key order.
    fn keyspace(&self, name: &str) -> Result<wire::ListKeyspacesResponse, Status> {
        self.with(|leader| {
            let found = leader
                .keyspaces
                .get(name)
                .ok_or_else(|| Status::not_found(format!("keyspace {name} does not exist")))?;
            let is_of_it =
                |route: &wire::Route| route.range.as_ref().is_some_and(|it| it.keyspace_id == found.id);
            let mut routes: Vec<_> = leader.routes().filter(is_of_it).collect();
            routes.sort_by_cached_key(|route| route.range.clone().map(|range| range.start));
            let keyspaces = vec![wire::Keyspace { regions: routes.len() as u64, ..found.clone() }];
            Ok(wire::ListKeyspacesResponse {
                revision: *leader.revision.borrow(),
                keyspaces,
                routes,
                age_ms: 0,
            })
        })
    }
}

struct InMemory(mpsc::Sender<DuplexStream>);

#[async_trait]
impl Network for InMemory {
    async fn connect(&self, _: &str) -> io::Result<Connection> {
        let (near, far) = tokio::io::duplex(BUFFER_BYTES);
        self.0.send(far).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(Box::new(near))
    }
}

/// Starts the services and the leader's loop, and returns a dialer for them. Dropping `tasks` closes all
/// connections.
pub(super) fn serve(shared: &Shared, tasks: &mut JoinSet<()>) -> Dialer {
    let (network, mut dialled) = mpsc::channel(QUEUE_CAPACITY);
    let (accept, accepted) = mpsc::channel::<io::Result<DuplexStream>>(QUEUE_CAPACITY);
    let serving = tonic::transport::Server::builder()
        .add_service(HeartbeatServer::new(shared.clone()))
        .add_service(RoutesServer::new(shared.clone()))
        .add_service(KeyspacesServer::new(shared.clone()))
        .add_service(SupervisorServer::new(shared.clone()))
        .add_service(AdminServer::new(shared.clone()))
        .serve_with_incoming(ReceiverStream::new(accepted));
    // The server fails only if accepting fails, and the in-memory channel yields no errors.
    tasks.spawn(async { drop(serving.await) });
    // tonic detaches each connection's task. Relay the bytes through a task in `tasks`, so that dropping it
    // closes the connection.
    tasks.spawn(async move {
        let mut relays = JoinSet::new();
        while let Some(mut outer) = dialled.recv().await {
            let (mut inner, served) = tokio::io::duplex(BUFFER_BYTES);
            while relays.try_join_next().is_some() {}
            relays.spawn(async move { tokio::io::copy_bidirectional(&mut outer, &mut inner).await });
            let _ = accept.send(Ok(served)).await;
        }
    });
    let shared = shared.clone();
    tasks.spawn(async move {
        loop {
            sleep(TICK_INTERVAL).await;
            shared.with(Leader::tick);
        }
    });
    Dialer::over(Arc::new(InMemory(network)))
}

fn unserved<T>(call: &str) -> RpcResult<T> {
    Err(Status::unimplemented(format!(
        "TestMetasrv does not serve `{call}`: use its own methods, or `metasrv serve --embedded DIR`"
    )))
}

#[async_trait]
impl Heartbeat for Shared {
    type HeartbeatStream = RpcStream<HeartbeatResponse>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<HeartbeatRequest>>,
    ) -> RpcResult<Self::HeartbeatStream> {
        let (responses, sent) = mpsc::channel(QUEUE_CAPACITY);
        let (shared, mut requests) = (self.clone(), request.into_inner());
        let stream = Stream { id: self.with(Leader::next_id), responses };
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                if let Some(response) = shared.with(|leader| leader.heartbeat(&request, &stream)) {
                    // A failed send means that the node is gone, and then its request stream ends too.
                    let _ = stream.responses.send(Ok(response)).await;
                }
            }
            shared.with(|leader| leader.stream_ended(stream.id));
        });
        Ok(Response::new(ReceiverStream::new(sent).boxed()))
    }

    async fn ask_leader(&self, _: Request<AskLeaderRequest>) -> RpcResult<AskLeaderResponse> {
        let leader = Some(Peer { id: 0, addr: ADDR.to_owned() });
        Ok(Response::new(AskLeaderResponse { header: Some(header()), leader, revision: 0 }))
    }
}

#[async_trait]
impl Routes for Shared {
    type WatchStream = RpcStream<wire::WatchRoutesResponse>;

    /// Streams a full snapshot after each route change, and an empty keepalive message after each idle
    /// second.
    async fn watch(&self, _: Request<wire::WatchRoutesRequest>) -> RpcResult<Self::WatchStream> {
        let mut changes = self.with(|leader| leader.revision.subscribe());
        changes.mark_changed();
        let messages = stream::unfold((self.clone(), changes, 0), |(shared, mut changes, sent)| async move {
            let _ = timeout(Duration::from_secs(1), changes.changed()).await;
            let message = shared.with(|leader| {
                let revision = *changes.borrow_and_update();
                let changed = if revision > sent { leader.routes().collect() } else { Vec::new() };
                wire::WatchRoutesResponse {
                    revision,
                    installation: INSTALLATION,
                    snapshot: revision > sent,
                    complete: true,
                    changed,
                    ..Default::default()
                }
            });
            let next = (shared, changes, message.revision);
            Some((Ok(message), next))
        });
        Ok(Response::new(messages.boxed()))
    }
}

#[async_trait]
impl Supervisor for Shared {
    async fn certify_end(
        &self,
        request: Request<wire::CertifyEndRequest>,
    ) -> RpcResult<wire::CertifyEndResponse> {
        let ended = request.into_inner();
        self.with(|leader| leader.leave(NodeId(ended.node_id), ended.incarnation_nonce, true))?;
        Ok(Response::new(wire::CertifyEndResponse { term: TERM, newer_is_known: false }))
    }

    async fn leave(&self, request: Request<wire::LeaveRequest>) -> RpcResult<wire::LeaveResponse> {
        let wire::LeaveRequest { node_id, incarnation_nonce, writes_ended, .. } = request.into_inner();
        let why = self.with(|leader| leader.leave(NodeId(node_id), incarnation_nonce, writes_ended))?;
        Ok(Response::new(wire::LeaveResponse { term: TERM, why }))
    }
}

#[async_trait]
impl Keyspaces for Shared {
    async fn create(
        &self,
        request: Request<wire::CreateKeyspaceRequest>,
    ) -> RpcResult<wire::CreateKeyspaceResponse> {
        let name = request.get_ref().name.clone();
        self.with(|leader| leader.create_keyspace(request.into_inner()))
            .map_err(Status::failed_precondition)?;
        Ok(Response::new(wire::CreateKeyspaceResponse {
            keyspace: self.keyspace(&name)?.keyspaces.pop(),
            warnings: Vec::new(),
        }))
    }

    async fn list(
        &self,
        request: Request<wire::ListKeyspacesRequest>,
    ) -> RpcResult<wire::ListKeyspacesResponse> {
        if !request.get_ref().name.is_empty() {
            return self.keyspace(&request.get_ref().name).map(Response::new);
        }
        let (revision, all) = self.with(|leader| (*leader.revision.borrow(), leader.keyspaces.clone()));
        let keyspaces = all.keys().flat_map(|name| self.keyspace(name)).flat_map(|it| it.keyspaces).collect();
        Ok(Response::new(wire::ListKeyspacesResponse { revision, keyspaces, routes: Vec::new(), age_ms: 0 }))
    }

    async fn locate(&self, request: Request<wire::LocateRequest>) -> RpcResult<wire::LocateResponse> {
        let wire::ListKeyspacesResponse { revision, routes, .. } =
            self.keyspace(&request.get_ref().keyspace)?;
        let find = |key: &Vec<u8>| {
            routes.iter().find(|it| it.range.as_ref().is_some_and(|range| range.has_key(key)))
        };
        let routes = request.get_ref().keys.iter().filter_map(find).cloned().collect();
        Ok(Response::new(wire::LocateResponse { revision, routes, age_ms: 0 }))
    }

    async fn drop(&self, _: Request<wire::DropKeyspaceRequest>) -> RpcResult<wire::DropKeyspaceResponse> {
        unserved("drop")
    }

    async fn split(&self, _: Request<wire::SplitRequest>) -> RpcResult<wire::SplitResponse> {
        unserved("split")
    }

    async fn merge(&self, _: Request<wire::MergeRequest>) -> RpcResult<wire::MergeResponse> {
        unserved("merge")
    }

    async fn configure(
        &self,
        _: Request<wire::ConfigureKeyspaceRequest>,
    ) -> RpcResult<wire::ConfigureKeyspaceResponse> {
        unserved("configure")
    }

    async fn advise(&self, _: Request<wire::AdviseRequest>) -> RpcResult<wire::AdviseResponse> {
        unserved("advise")
    }
}

#[async_trait]
impl Admin for Shared {
    type ListRegionsStream = RpcStream<wire::ListRegionsResponse>;
    type ListNodesStream = RpcStream<wire::ListNodesResponse>;

    async fn create_regions(
        &self,
        request: Request<wire::CreateRegionsRequest>,
    ) -> RpcResult<wire::CreateRegionsResponse> {
        let wire::CreateRegionsRequest { count, node_id, .. } = request.into_inner();
        let created =
            self.with(|leader| leader.create_regions(count, node_id)).map_err(Status::failed_precondition)?;
        let regions = self.regions(|route| created.binary_search(&RegionId(route.region_id)).is_ok());
        Ok(Response::new(wire::CreateRegionsResponse { regions }))
    }

    async fn list_regions(
        &self,
        request: Request<wire::ListRegionsRequest>,
    ) -> RpcResult<Self::ListRegionsStream> {
        let regions =
            self.regions(|route| request.get_ref().node_id.is_none_or(|node| node == route.node_id));
        let list = wire::ListRegionsResponse { regions, term: TERM, follower: None };
        Ok(Response::new(stream::iter([Ok(list)]).boxed()))
    }

    async fn list_nodes(&self, _: Request<wire::ListNodesRequest>) -> RpcResult<Self::ListNodesStream> {
        unserved("list_nodes")
    }

    async fn list_members(
        &self,
        _: Request<wire::ListMembersRequest>,
    ) -> RpcResult<wire::ListMembersResponse> {
        unserved("list_members")
    }

    async fn transfer_leadership(
        &self,
        _: Request<wire::TransferLeadershipRequest>,
    ) -> RpcResult<wire::TransferLeadershipResponse> {
        unserved("transfer_leadership")
    }

    async fn get_status(&self, _: Request<wire::GetStatusRequest>) -> RpcResult<wire::GetStatusResponse> {
        unserved("get_status")
    }
}
