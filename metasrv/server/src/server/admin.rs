//! The `Admin` gRPC service: status, lists, region creation and leadership transfer.
//!
//! In a transfer, the candidates ahead of the chosen replica move to the back of the election queue. The
//! leader then hands over.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::actor;
use metasrv_base::clock::wall_clock_ms;
use metasrv_base::conditions::Kind;
use metasrv_base::format::unknown_name;
use metasrv_base::peer::PeerConnector;
use metasrv_control::ActiveLeader;
use metasrv_core::election::Leave;
use metasrv_core::id::{ClusterId, NodeId};
use metasrv_leader::{CreateError, NewRegions};
use metasrv_proto::admin::admin_server::Admin;
use metasrv_proto::admin::replica_client::ReplicaClient;
use metasrv_proto::admin::{
    CandidateRecord, CreateRegionsRequest, CreateRegionsResponse, GetStatusRequest, GetStatusResponse,
    ListMembersRequest, ListMembersResponse, ListNodesRequest, ListNodesResponse, ListRegionsRequest,
    ListRegionsResponse, Member, TransferLeadershipRequest, TransferLeadershipResponse, YieldRequest,
};
use metasrv_store::mirror::Mirror;
use metasrv_store::schema::event;
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::Store;
use metasrv_store::store::fenced::CommitError;
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::fleet_counts::FleetCounter;
use super::standby_view::StandbyReader;
use super::verdict::Assessor;
use super::{grpc_status, nodes, regions};
use crate::heartbeat::service::ReplicaState;

/// Maximum number of regions that one call may create.
const MAX_CREATED_REGIONS: u32 = 10_000;
/// Maximum length of a region group label, in bytes.
pub const MAX_GROUP_BYTES: usize = 256;

/// Implements the `Admin` gRPC service.
pub struct AdminService {
    shared: Arc<ReplicaState>,
    name: String,
    store: Arc<dyn Store>,
    keys: Keys,
    assessor: Arc<Assessor>,
    counter: FleetCounter,
}

type ListStream<T> = Pin<Box<dyn futures_util::Stream<Item = Result<T, Status>> + Send>>;

impl AdminService {
    /// Creates the service for the replica called `name`.
    pub fn new(
        shared: Arc<ReplicaState>,
        name: String,
        store: Arc<dyn Store>,
        keys: Keys,
        assessor: Arc<Assessor>,
    ) -> AdminService {
        AdminService { shared, name, store, keys, assessor, counter: FleetCounter::default() }
    }

    fn leader(&self) -> Result<Arc<ActiveLeader>, Status> {
        grpc_status::require_leader(&self.shared)
    }

    /// Returns a reader on the mirror, if this replica is a standby and the request allows a standby to
    /// respond.
    fn standby_reader(&self, allowed: bool) -> Result<Option<StandbyReader>, Status> {
        if !allowed || self.shared.leading().is_some() {
            return Ok(None);
        }
        StandbyReader::open(self.shared.mirror.as_ref(), &self.keys)
    }

    fn regions(&self, request: &ListRegionsRequest) -> Result<ListStream<ListRegionsResponse>, Status> {
        match self.standby_reader(request.allow_follower)? {
            Some(seen) => Ok(Box::pin(regions::list_from_standby(seen, request.node_id))),
            None => Ok(Box::pin(regions::list_from_leader(self.leader()?, request.node_id))),
        }
    }

    async fn nodes(&self, request: &ListNodesRequest) -> Result<ListStream<ListNodesResponse>, Status> {
        if let Some(seen) = self.standby_reader(request.allow_follower)? {
            let follower = Some(seen.view);
            return Ok(Box::pin(nodes::chunks(&seen.nodes(&self.keys)?, move |nodes| ListNodesResponse {
                nodes,
                term: 0,
                follower,
            })));
        }
        let leader = self.leader()?;
        let term = leader.leadership().term().0;
        let persisted = match request.leave_out_persisted {
            true => nodes::PersistedNodeInfo::default(),
            false => nodes::read_persisted(self.store.as_ref(), &self.keys).await?,
        };
        let nodes = nodes::list_nodes(&leader, self.shared.group.pushers(), persisted).await?;
        Ok(Box::pin(nodes::chunks(&nodes, move |nodes| ListNodesResponse { nodes, term, follower: None })))
    }

    async fn create(&self, request: CreateRegionsRequest) -> Result<CreateRegionsResponse, Status> {
        if request.count == 0 || request.count > MAX_CREATED_REGIONS {
            return Err(Status::invalid_argument(format!(
                "count: must be between 1 and {MAX_CREATED_REGIONS}, not {}",
                request.count
            )));
        }
        if request.node_id == Some(0) {
            return Err(Status::invalid_argument("node_id: must be at least 1"));
        }
        grpc_status::check_reason(&request.reason)?;
        if request.group.len() > MAX_GROUP_BYTES {
            return Err(Status::resource_exhausted(format!(
                "group: must be at most {MAX_GROUP_BYTES} bytes long"
            )));
        }
        grpc_status::check_followers(request.followers)?;
        let leader = self.leader()?;
        if let Some(dispute) = self.shared.installations.dispute() {
            return Err(Status::failed_precondition(format!(
                "{dispute}. {}",
                Kind::InstallationMissing.remedy()
            )));
        }
        // Spawn a task, so that the leader learns the outcome of each transaction even if the caller
        // disconnects. The task ends with its last transaction, at the latest when the term ends.
        let creating = create_and_announce(Arc::clone(&self.shared), leader, request);
        let creating = tokio::spawn(actor::inherit(creating).in_current_span());
        creating
            .await
            .map_err(|error| Status::internal(format!("the task that creates regions failed: {error}")))?
    }

    /// Returns the replicas in election queue order, leader first. No replica has the role `leader` unless it is
    /// known to lead now.
    pub fn members(&self) -> Vec<Member> {
        let view = self.shared.view.borrow().clone();
        // Identify the leader by position, because names may be duplicated. The oldest key leads.
        let leader = view.leader.filter(|_| self.is_leader_current()).map(|_| 0);
        view.members
            .into_iter()
            .enumerate()
            .map(|(place, member)| {
                let leads = leader == Some(place);
                Member {
                    role: if leads { "leader" } else { "follower" }.to_owned(),
                    term: if leads { member.term } else { 0 },
                    name: member.name,
                    addr: member.addr,
                    version: member.version,
                    started_at_ms: member.started_at_ms,
                    // Without this flag, `metactl` 0.1.4 refuses `--followers`.
                    knows_followers: Some(true),
                    commit: member.commit,
                }
            })
            .collect()
    }

    /// Returns whether the first replica in the view of the election is known to lead now.
    fn is_leader_current(&self) -> bool {
        self.shared.leading().is_some() || grpc_status::current_other_leader(&self.shared).is_some()
    }

    fn membership(&self) -> ListMembersResponse {
        let members = self.members();
        let view = self.shared.view.borrow();
        // Embedded mode never reads an election, so its view does not age.
        let age = view.stale_age(self.shared.clock.now()).filter(|_| self.shared.election.is_some());
        ListMembersResponse { members, age_ms: age.map_or(0, millis), missing: view.missing.clone() }
    }

    /// Returns this replica's status, with its assessment of the cluster.
    pub async fn assessed_status(&self, request: &GetStatusRequest) -> GetStatusResponse {
        let assessment = Some(self.assessor.assess().await);
        GetStatusResponse { assessment, ..self.status(request.allow_follower) }
    }

    fn status(&self, allow_follower: bool) -> GetStatusResponse {
        let now = self.shared.clock.now();
        let view = self.shared.view.borrow().clone();
        let mut status = GetStatusResponse {
            name: self.name.clone(),
            role: if view.own.is_some() { "follower" } else { "candidate" }.to_owned(),
            term: view.leader.as_ref().map_or(0, |leader| leader.term.0),
            leader_addr: view.leader.as_ref().map(|leader| leader.addr.clone()).unwrap_or_default(),
            leader_name: view.leader.as_ref().map(|leader| leader.name.clone()).unwrap_or_default(),
            conditions: self
                .shared
                .metrics
                .found
                .current(now)
                .iter()
                .map(|found| found.to_wire(now))
                .collect(),
            prefix: self.keys.prefix().to_owned(),
            wall_clock_ms: wall_clock_ms(),
            advertise_addr: view.own_addr.clone().unwrap_or_default(),
            seen_ms_ago: view.read_at.map(|at| millis(now.since(at))),
            ..GetStatusResponse::default()
        };
        let (identity, term_age_ms) = self.shared.introduce(self.shared.leading().as_deref());
        (status.installation, status.lineage, status.term_age_ms) =
            (identity.installation, identity.lineage, term_age_ms);
        if self.shared.leading().is_none() {
            status.follower = self.shared.mirror.as_ref().and_then(Mirror::freshness);
        }
        if allow_follower
            && self.shared.leading().is_none()
            && let Some((nodes, regions)) = self.shared.mirror.as_ref().and_then(Mirror::counts)
        {
            (status.nodes, status.regions) = (nodes::as_u64(nodes), nodes::as_u64(regions));
        }
        if let Ok(leader) = self.leader() {
            status.follower = None;
            status.seen_ms_ago = None;
            status.role = "leader".to_owned();
            status.term = leader.leadership().term().0;
            status.leader_addr = view.own_addr.unwrap_or_default();
            status.leader_name.clone_from(&self.name);
            status.installation = leader.leadership().installation();
            status.complete_region_id = leader.complete_region_id();
            status.heartbeats = leader.reports().heartbeat_count();
            let counts = self.counter.count(&leader);
            status.fencing = Some(counts.fencing);
            status.heartbeat_interval_ms = millis(leader.nodes().heartbeat_interval());
            status.configured_interval_ms = millis(leader.leadership().timing().heartbeat_interval);
            status.region_lease_ms = millis(leader.leadership().lease_lengths().granted());
            status.configured_lease_ms = millis(leader.leadership().timing().region_lease);
            status.nodes_on_lane =
                self.shared.udp_secret.map(|_| self.shared.metrics.lane_nodes.get().unsigned_abs());
            status.lane_interval_ms =
                self.shared.udp_secret.map(|_| leader.pacing().lane_interval().map_or(0, millis));
            [status.followers_wanted, status.followers_warm] = ["wanted", "warm"]
                .map(|state| self.shared.metrics.followers.with_label_values(&[state]).get().unsigned_abs());
            status.nodes_connected = nodes::as_u64(self.shared.group.pushers().len());
            (status.nodes, status.regions, status.regions_writable) =
                (counts.nodes, counts.regions, counts.writable);
        }
        status
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Creates regions and instructs their datanodes to open them. Heartbeat responses repeat a lost instruction.
async fn create_and_announce(
    shared: Arc<ReplicaState>,
    leader: Arc<ActiveLeader>,
    request: CreateRegionsRequest,
) -> Result<CreateRegionsResponse, Status> {
    let count = usize::try_from(request.count).unwrap_or(usize::MAX);
    let wanted = NewRegions {
        cluster: ClusterId(request.cluster_id),
        on: request.node_id.map(NodeId),
        count,
        group: &request.group,
        reason: &request.reason,
        ranges: &[],
        zones: &[],
        followers: request.followers,
    };
    let created =
        leader.routes().create_regions(shared.group.pushers(), &wanted).await.map_err(create_error_status)?;
    shared.installations.mark_settled();
    let now = shared.clock.now();
    let mut regions = Vec::with_capacity(count);
    for (node, created) in created {
        for chunk in created.chunks(nodes::CHUNK_SIZE) {
            leader.opener().send_open_instruction(shared.group.mailbox(), &node, chunk);
        }
        regions.extend(nodes::describe_created(&leader, &node, &created, now));
    }
    regions.sort_unstable_by_key(|region| region.region_id);
    Ok(CreateRegionsResponse { regions })
}

/// Converts a region creation error into a gRPC status.
pub fn create_error_status(error: CreateError) -> Status {
    let words = error.to_string();
    match error {
        CreateError::NotEnoughDatanodes(_) | CreateError::Excluded(_) => Status::resource_exhausted(words),
        CreateError::NoSuchNode(_) => Status::not_found(words),
        CreateError::Unfit { .. } => Status::failed_precondition(words),
        CreateError::Store { created: 0, error, .. } => grpc_status::from_control_error(error.into()),
        CreateError::Store { error: CommitError::TermOver | CommitError::LeadershipEnded, .. } => {
            Status::aborted(words)
        }
        CreateError::Store { .. } => Status::unavailable(words),
        CreateError::Control(error) => grpc_status::from_control_error(error),
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    type ListRegionsStream = ListStream<ListRegionsResponse>;
    type ListNodesStream = ListStream<ListNodesResponse>;

    async fn create_regions(
        &self,
        request: Request<CreateRegionsRequest>,
    ) -> Result<Response<CreateRegionsResponse>, Status> {
        let result = self.create(request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "create_regions", result)
    }

    async fn list_regions(
        &self,
        request: Request<ListRegionsRequest>,
    ) -> Result<Response<Self::ListRegionsStream>, Status> {
        let result = self.regions(request.get_ref());
        grpc_status::count_and_respond(&self.shared, "list_regions", result)
    }

    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<Self::ListNodesStream>, Status> {
        let result = self.nodes(request.get_ref()).await;
        grpc_status::count_and_respond(&self.shared, "list_nodes", result)
    }

    async fn list_members(
        &self,
        _: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        grpc_status::count_and_respond(&self.shared, "list_members", Ok(self.membership()))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let request = request.into_inner();
        let transfer = async {
            grpc_status::check_reason(&request.reason)?;
            transfer(&self.shared, self.leader()?, &request).await
        };
        let result = transfer.await;
        grpc_status::count_and_respond(&self.shared, "transfer_leadership", result)
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        let status = self.assessed_status(request.get_ref()).await;
        grpc_status::count_and_respond(&self.shared, "get_status", Ok(status))
    }
}

/// Timeout for the leader to step down in a transfer. Covers the final flush of writes, plus a margin.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the chosen replica to become next in the queue. Other candidates take one second to requeue;
/// the rest is margin.
const REQUEUE_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for one `Yield` call to another replica, and for writing the transfer event.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Transfers leadership to the named replica, or to the next candidate if the request names none.
///
/// # Errors
/// - `FAILED_PRECONDITION` if several replicas have the name.
/// - `NOT_FOUND` if no candidate has the name.
/// - `UNAVAILABLE` if there is no other candidate, or the candidates ahead did not yield. This replica stays
///   leader.
/// - `DEADLINE_EXCEEDED` if this replica has not stepped down in time.
pub async fn transfer(
    shared: &ReplicaState,
    leader: Arc<ActiveLeader>,
    request: &TransferLeadershipRequest,
) -> Result<TransferLeadershipResponse, Status> {
    let election = shared.election.as_ref().ok_or_else(|| {
        Status::unimplemented("cannot transfer leadership: embedded mode has only one replica")
    })?;
    let members = election_queue(shared);
    // The first member of the queue is this replica.
    if members.len() < 2 {
        return Err(Status::unavailable(
            "cannot transfer leadership: no other replica is in the election. Start one first",
        ));
    }
    tracing::info!(term = %leader.leadership().term(), to = request.to, reason = request.reason, "leadership transfer requested");
    if !request.to.is_empty() {
        make_next_in_queue(shared, &members, request).await?;
    }
    // Write the event on a best-effort basis. A slow or full store must not block a leadership transfer.
    if let Some(entry) = leader.writer().timeline_entry(vec![event::transfer_requested(&request.reason)]) {
        let _ = tokio::time::timeout(CALL_TIMEOUT, leader.writer().write_entry(entry)).await;
    }
    let ended = leader.leadership().ended();
    election.leave(Leave::Transfer).await;
    match tokio::time::timeout(TRANSFER_TIMEOUT, ended).await {
        Ok(()) => Ok(TransferLeadershipResponse { term: leader.leadership().term().0 }),
        Err(_) => Err(Status::deadline_exceeded("the leader did not step down in time, and is still trying")),
    }
}

/// Returns the last observed election queue, leader first.
fn election_queue(shared: &ReplicaState) -> Vec<CandidateRecord> {
    shared.view.borrow().members.clone()
}

/// Makes every candidate ahead of the chosen replica requeue, and waits until that replica is next. An etcd
/// election queue is ordered only by arrival.
async fn make_next_in_queue(
    shared: &ReplicaState,
    members: &[CandidateRecord],
    request: &TransferLeadershipRequest,
) -> Result<(), Status> {
    let to = &request.to;
    let Some(position) = members.iter().position(|member| member.name == *to) else {
        let names = members.iter().map(|member| &member.name);
        return Err(Status::not_found(unknown_name("replica", to, names)));
    };
    let of_name: BTreeSet<&str> =
        members.iter().filter(|member| member.name == *to).map(|member| member.addr.as_str()).collect();
    if of_name.len() > 1 {
        let addrs = Vec::from_iter(of_name).join(" and at ");
        return Err(Status::failed_precondition(format!(
            "cannot transfer leadership: several replicas are named {to:?}, at {addrs}. Give each its own --name"
        )));
    }
    if position == 0 {
        return Err(Status::invalid_argument(format!("{to} is already the leader")));
    }
    for before in members.get(1..position).unwrap_or_default() {
        let asked = tokio::time::timeout(
            CALL_TIMEOUT,
            request_yield(&shared.peers, &before.addr, format!("leadership is being transferred to {to}")),
        )
        .await;
        match asked {
            Ok(Ok(())) => {}
            Ok(Err(why)) => return Err(cannot_yield(before, &why)),
            Err(_) => return Err(cannot_yield(before, "no response")),
        }
    }
    let mut view = shared.view.clone();
    let next = view.wait_for(|view| view.members.get(1).is_some_and(|member| member.name == *to));
    let is_next = tokio::time::timeout(REQUEUE_TIMEOUT, next).await.is_ok_and(|seen| seen.is_ok());
    if is_next {
        return Ok(());
    }
    let next =
        election_queue(shared).get(1).map_or_else(|| "no replica".to_owned(), |member| member.name.clone());
    let why = format!(
        "cannot transfer leadership: after {REQUEUE_TIMEOUT:?}, {next} is next in the election instead of {to}"
    );
    Err(Status::unavailable(why))
}

fn cannot_yield(before: &CandidateRecord, why: &str) -> Status {
    let name = &before.name;
    Status::unavailable(format!(
        "cannot transfer leadership: {name} is ahead in the election, and did not yield its place ({why})"
    ))
}

async fn request_yield(peers: &PeerConnector, addr: &str, reason: String) -> Result<(), String> {
    let asked = ReplicaClient::new(peers.connect(addr).await?).r#yield(YieldRequest { reason }).await;
    asked.map(drop).map_err(|status| status.message().to_owned())
}
