//! The `Admin` service: what operators and tools ask.
//!
//! A planned change of leader is one of them: the candidates before the chosen one stand back, then the leader hands over.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::election::Leave;
use metasrv_core::id::{ClusterId, NodeId};
use metasrv_proto::admin::admin_server::Admin;
use metasrv_proto::admin::replica_client::ReplicaClient;
use metasrv_proto::admin::{
    CandidateRecord, CreateRegionsRequest, CreateRegionsResponse, GetStatusRequest, GetStatusResponse,
    ListMembersRequest, ListMembersResponse, ListNodesRequest, ListNodesResponse, ListRegionsRequest,
    ListRegionsResponse, Member, TransferLeadershipRequest, TransferLeadershipResponse, YieldRequest,
};
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::follower::Seen;
use super::verdict::Assessor;
use super::{nodes, regions, status};
use crate::actor;
use crate::clock::wall_clock_ms;
use crate::heartbeat::service::Shared;
use crate::leader::{CreateError, Leader, Wanted};
use crate::mirror::Mirror;
use crate::peer::Peers;
use crate::schema::event;
use crate::schema::keys::Keys;
use crate::store::Store;
use crate::store::fenced::CommitError;

/// Regions that one call may create.
const MOST_REGIONS: u32 = 10_000;
/// Bytes of the label of a group.
const GROUP_BYTES: usize = 256;

/// The service.
pub struct AdminService {
    shared: Arc<Shared>,
    name: String,
    store: Arc<dyn Store>,
    keys: Keys,
    assessor: Arc<Assessor>,
}

type ListStream<T> = Pin<Box<dyn futures_util::Stream<Item = Result<T, Status>> + Send>>;

impl AdminService {
    /// Over what the heartbeat streams share.
    pub fn new(
        shared: Arc<Shared>,
        name: String,
        store: Arc<dyn Store>,
        keys: Keys,
        assessor: Arc<Assessor>,
    ) -> AdminService {
        AdminService { shared, name, store, keys, assessor }
    }

    fn leader(&self) -> Result<Arc<Leader>, Status> {
        status::leader(&self.shared)
    }

    /// What this replica has seen in the store, where it does not lead and was allowed to say so.
    fn seen(&self, allowed: bool) -> Result<Option<Seen>, Status> {
        if !allowed || self.shared.leading().is_some() {
            return Ok(None);
        }
        Seen::in_mirror(self.shared.mirror.as_ref(), &self.keys)
    }

    fn regions(&self, request: &ListRegionsRequest) -> Result<ListStream<ListRegionsResponse>, Status> {
        match self.seen(request.allow_follower)? {
            Some(seen) => Ok(Box::pin(regions::of_follower(seen, request.node_id))),
            None => Ok(Box::pin(regions::of_leader(self.leader()?, request.node_id))),
        }
    }

    async fn nodes(&self, request: &ListNodesRequest) -> Result<ListStream<ListNodesResponse>, Status> {
        if let Some(seen) = self.seen(request.allow_follower)? {
            let follower = Some(seen.view);
            return Ok(Box::pin(nodes::chunks(&seen.nodes(&self.keys)?, move |nodes| ListNodesResponse {
                nodes,
                term: 0,
                follower,
            })));
        }
        let leader = self.leader()?;
        let term = leader.term().0;
        let persisted = match request.leave_out_persisted {
            true => nodes::Persisted::default(),
            false => nodes::read_persisted(self.store.as_ref(), &self.keys).await?,
        };
        let nodes = nodes::nodes(&leader, self.shared.group.pushers(), persisted).await?;
        Ok(Box::pin(nodes::chunks(&nodes, move |nodes| ListNodesResponse { nodes, term, follower: None })))
    }

    async fn create(&self, request: CreateRegionsRequest) -> Result<CreateRegionsResponse, Status> {
        if request.count == 0 || request.count > MOST_REGIONS {
            return Err(Status::invalid_argument(format!(
                "count: {} is not in 1..={MOST_REGIONS}",
                request.count
            )));
        }
        if request.node_id == Some(0) {
            return Err(Status::invalid_argument("node_id: 0 is no node"));
        }
        status::reason(&request.reason)?;
        if request.group.len() > GROUP_BYTES {
            return Err(Status::resource_exhausted(format!(
                "group (bytes): at most {GROUP_BYTES} are accepted"
            )));
        }
        let leader = self.leader()?;
        if let Some(dispute) = self.shared.installations.dispute() {
            return Err(Status::failed_precondition(format!(
                "{dispute}. `metactl snapshot restore FILE` brings lost content back; `metasrv serve --new-installation` begins anew"
            )));
        }
        // On a task of its own: a caller that goes away in the middle of a transaction must not keep this leader from
        // learning what became of it. The task ends with its last transaction, which the end of the term ends at the latest.
        let creating = create_and_announce(Arc::clone(&self.shared), leader, request);
        let creating = tokio::spawn(actor::inherit(creating).in_current_span());
        creating.await.map_err(|error| Status::internal(format!("creating regions ended badly: {error}")))?
    }

    /// The queue of candidates, the leader first.
    pub fn members(&self) -> Vec<Member> {
        let view = self.shared.view.borrow().clone();
        // The oldest key leads, whatever the names are.
        let leader = view.leader.map(|_| 0);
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
                }
            })
            .collect()
    }

    /// What this replica says of itself and of the whole.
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
            seen_ms_ago: view.read_at.map(|at| u64::try_from(now.since(at).as_millis()).unwrap_or(u64::MAX)),
            ..GetStatusResponse::default()
        };
        if self.shared.leading().is_none() {
            status.follower = self.shared.mirror.as_ref().and_then(Mirror::standing);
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
            status.term = leader.term().0;
            status.leader_addr = view.own_addr.unwrap_or_default();
            status.leader_name.clone_from(&self.name);
            status.installation = leader.installation();
            status.heartbeats = leader.heartbeats();
            let millis =
                |interval: std::time::Duration| u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
            status.heartbeat_interval_ms = millis(leader.nodes().heartbeat_interval());
            status.configured_interval_ms = millis(leader.timing().heartbeat_interval);
            status.nodes_on_lane =
                self.shared.lane_secret.map(|_| self.shared.metrics.lane_nodes.get().unsigned_abs());
            status.nodes_connected = nodes::as_u64(self.shared.group.pushers().len());
            for entry in leader.nodes().iter() {
                status.nodes = status.nodes.saturating_add(1);
                status.regions = status.regions.saturating_add(nodes::as_u64(entry.regions.len()));
                status.regions_writable = status
                    .regions_writable
                    .saturating_add(nodes::as_u64(nodes::writable(&entry, &leader, now)));
            }
        }
        status
    }
}

/// Creates regions and tells their nodes; what is told is also repeated with a heartbeat.
async fn create_and_announce(
    shared: Arc<Shared>,
    leader: Arc<Leader>,
    request: CreateRegionsRequest,
) -> Result<CreateRegionsResponse, Status> {
    let count = usize::try_from(request.count).unwrap_or(usize::MAX);
    let wanted = Wanted {
        cluster: ClusterId(request.cluster_id),
        on: request.node_id.map(NodeId),
        count,
        group: &request.group,
        reason: &request.reason,
        ranges: &[],
        zones: &[],
    };
    let created = leader.create_regions(shared.group.pushers(), &wanted).await.map_err(not_created)?;
    shared.installations.settle();
    let now = shared.clock.now();
    let mut regions = Vec::with_capacity(count);
    for (node, created) in created {
        for chunk in created.chunks(nodes::CHUNK) {
            leader.tell_to_open(shared.group.mailbox(), &node, chunk);
        }
        regions.extend(nodes::created(&leader, &node, &created, now));
    }
    regions.sort_unstable_by_key(|region| region.region_id);
    Ok(CreateRegionsResponse { regions })
}

/// What it is on the wire that regions were not created.
pub fn not_created(error: CreateError) -> Status {
    let words = error.to_string();
    match error {
        CreateError::NotEnoughDatanodes(_) | CreateError::Excluded(_) => Status::resource_exhausted(words),
        CreateError::NoSuchNode(_) => Status::not_found(words),
        CreateError::Unfit { .. } => Status::failed_precondition(words),
        CreateError::Store { created: 0, error, .. } => status::of_control(error.into()),
        CreateError::Store { error: CommitError::TermOver | CommitError::LeadershipEnded, .. } => {
            Status::aborted(words)
        }
        CreateError::Store { .. } => Status::unavailable(words),
        CreateError::Control(error) => status::of_control(error),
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
        status::counted(&self.shared, "create_regions", result)
    }

    async fn list_regions(
        &self,
        request: Request<ListRegionsRequest>,
    ) -> Result<Response<Self::ListRegionsStream>, Status> {
        let result = self.regions(request.get_ref());
        status::counted(&self.shared, "list_regions", result)
    }

    async fn list_nodes(
        &self,
        request: Request<ListNodesRequest>,
    ) -> Result<Response<Self::ListNodesStream>, Status> {
        let result = self.nodes(request.get_ref()).await;
        status::counted(&self.shared, "list_nodes", result)
    }

    async fn list_members(
        &self,
        _: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        status::counted(&self.shared, "list_members", Ok(ListMembersResponse { members: self.members() }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let request = request.into_inner();
        let transfer = async {
            status::reason(&request.reason)?;
            transfer(&self.shared, self.leader()?, &request).await
        };
        let result = transfer.await;
        status::counted(&self.shared, "transfer_leadership", result)
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        let status = self.assessed_status(request.get_ref()).await;
        status::counted(&self.shared, "get_status", Ok(status))
    }
}

/// A transfer waits so long for the leader to have given up: its last drain, and room.
const PATIENCE: Duration = Duration::from_secs(5);

/// The others have so long to stand back: a second until they queue again, and room.
const YIELD: Duration = Duration::from_secs(3);

/// Deadline of asking one of them.
const ASK: Duration = Duration::from_secs(1);

/// Gives leadership up, to the replica that was named or to whoever is next.
///
/// # Errors
/// FAILED_PRECONDITION where several have this name, NOT_FOUND where no replica of this name stands in the queue, UNAVAILABLE where nobody can take over, or the others did
/// not stand back: then this leader goes on. DEADLINE_EXCEEDED where it has not given up in time.
pub async fn transfer(
    shared: &Shared,
    leader: Arc<Leader>,
    request: &TransferLeadershipRequest,
) -> Result<TransferLeadershipResponse, Status> {
    let election = shared.election.as_ref().ok_or_else(|| {
        Status::unimplemented("embedded mode has one replica: there is nobody to hand over to")
    })?;
    let members = queue(shared);
    // The first is this replica.
    if members.len() < 2 {
        return Err(Status::unavailable("there is no other replica in the queue to hand over to"));
    }
    tracing::info!(term = %leader.term(), to = request.to, reason = request.reason, "asked to transfer leadership");
    if !request.to.is_empty() {
        bring_forward(shared, &members, request).await?;
    }
    // A store that is slow or full must not keep an operator from changing the leader.
    let told = vec![event::transfer_requested(&request.reason)];
    let _ = tokio::time::timeout(ASK, leader.writer().write_events(leader.writer().new_id(), told)).await;
    let ended = leader.ended();
    election.leave(Leave::Transfer).await;
    match tokio::time::timeout(PATIENCE, ended).await {
        Ok(()) => Ok(TransferLeadershipResponse { term: leader.term().0 }),
        Err(_) => Err(Status::deadline_exceeded("the leader has not given up in time; it goes on trying")),
    }
}

/// The queue of candidates as it was seen last, the leader first.
fn queue(shared: &Shared) -> Vec<CandidateRecord> {
    shared.view.borrow().members.clone()
}

/// Lets everybody before the chosen one leave the queue and queue again, and waits until it is the next: etcd's queue knows only the
/// order of arrival.
async fn bring_forward(
    shared: &Shared,
    members: &[CandidateRecord],
    request: &TransferLeadershipRequest,
) -> Result<(), Status> {
    let to = &request.to;
    let Some(position) = members.iter().position(|member| member.name == *to) else {
        let names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        let why = format!("to: no replica named {to:?} stands in the queue; there are {}", names.join(", "));
        return Err(Status::not_found(why));
    };
    let of_name: BTreeSet<&str> =
        members.iter().filter(|member| member.name == *to).map(|member| member.addr.as_str()).collect();
    if of_name.len() > 1 {
        let addrs = Vec::from_iter(of_name).join(" and at ");
        return Err(Status::failed_precondition(format!(
            "to: {to:?} is the name of several replicas, at {addrs}: give each a --name of its own; the leader stays"
        )));
    }
    if position == 0 {
        return Err(Status::invalid_argument(format!("to: {to:?} leads already")));
    }
    for before in members.get(1..position).unwrap_or_default() {
        let asked = tokio::time::timeout(
            ASK,
            stand_back(&shared.peers, &before.addr, format!("{to} shall lead next")),
        )
        .await;
        match asked {
            Ok(Ok(())) => {}
            Ok(Err(why)) => return Err(cannot_yield(before, &why)),
            Err(_) => return Err(cannot_yield(before, "no answer")),
        }
    }
    let mut view = shared.view.clone();
    let next = view.wait_for(|view| view.members.get(1).is_some_and(|member| member.name == *to));
    let is_next = tokio::time::timeout(YIELD, next).await.is_ok_and(|seen| seen.is_ok());
    if is_next {
        return Ok(());
    }
    let next = queue(shared).get(1).map_or_else(|| "nobody".to_owned(), |member| member.name.clone());
    let why = format!("{to} is not next in the queue after {YIELD:?}, {next} is; the leader stays");
    Err(Status::unavailable(why))
}

fn cannot_yield(before: &CandidateRecord, why: &str) -> Status {
    let name = &before.name;
    Status::unavailable(format!(
        "{name} stands before it in the queue and does not stand back ({why}); the leader stays"
    ))
}

async fn stand_back(peers: &Peers, addr: &str, reason: String) -> Result<(), String> {
    let asked = ReplicaClient::new(peers.connect(addr).await?).r#yield(YieldRequest { reason }).await;
    asked.map(drop).map_err(|status| status.message().to_owned())
}
