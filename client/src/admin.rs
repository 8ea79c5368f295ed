//! Client for the `metasrv.v1.Admin` service. The `admin_call` module implements leader discovery and retries
//! for it.

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use metasrv_proto::admin::admin_client::AdminClient as Stub;
use metasrv_proto::admin::{
    CreateRegionsRequest, FollowerView, GetStatusRequest, GetStatusResponse, ListMembersRequest,
    ListMembersResponse, ListNodesRequest, ListNodesResponse, ListRegionsRequest, ListRegionsResponse,
    Member, Node, Region, TransferLeadershipRequest,
};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::admin_call::{AdminCaller, Idempotency};
use crate::client::MetaClient;
use crate::error::ClientError;
use crate::trace::TracedChannel;

/// Maximum number of items collected from a streamed list. This is ten times the size of the largest known
/// installations.
const MAX_LIST_ITEMS: usize = 10_000_000;

/// Client for metasrv's `Admin` service, created by [`MetaClient::admin`]. Clones are cheap.
///
/// # Retries
///
/// These rules apply to all calls to the leader, including those of
/// [`OperationsClient`](crate::OperationsClient) and [`KeyspacesClient`](crate::KeyspacesClient). A request
/// that was certainly not executed, because it reached a standby or no connection could be opened, is retried
/// until the deadline. Other failures depend on the call:
///
/// | failure | read or idempotent change | non-idempotent change |
/// | --- | --- | --- |
/// | no response before the deadline | [`ClientError::TimedOut`] | [`ClientError::Unknown`] |
/// | the connection breaks after sending | retried | [`ClientError::Unknown`] |
/// | the leader reports an unknown outcome | retried | [`ClientError::Unknown`] |
/// | the leader is temporarily unavailable | retried | [`ClientError::Failed`] |
/// | the leader rejects the request | returned | returned |
///
/// If no replica is reachable, a call fails after at most 3 s of retries with
/// [`ClientError::NobodyReachable`].
#[derive(Clone)]
pub struct AdminClient {
    caller: AdminCaller,
}

/// A list of regions, in which each region appears once. A region that changes during the listing appears in
/// either its old or its new state.
#[derive(Clone, PartialEq, Debug)]
pub struct RegionList {
    /// The regions, ordered by id.
    pub regions: Vec<Region>,
    /// Term of the leader that served the list, or 0 if a standby served it.
    pub term: u64,
    /// How current the standby's view was, if a standby served the list. `None` if the leader served it.
    pub follower: Option<FollowerView>,
}

/// A list of nodes at one point in time.
#[derive(Clone, PartialEq, Debug)]
pub struct NodeList {
    /// The nodes, ordered by role, cluster and id.
    pub nodes: Vec<Node>,
    /// Term of the leader that served the list, or 0 if a standby served it.
    pub term: u64,
    /// How current the standby's view was, if a standby served the list. `None` if the leader served it.
    pub follower: Option<FollowerView>,
}

impl AdminClient {
    pub(crate) fn new(client: MetaClient) -> AdminClient {
        AdminClient { caller: AdminCaller::new(client) }
    }

    /// Returns this client with a timeout of `limit` per call, including retries.
    pub fn with_deadline(self, limit: Duration) -> AdminClient {
        AdminClient { caller: AdminCaller { limit, ..self.caller } }
    }

    /// Creates regions and returns them. Not retried once the request has been sent.
    pub async fn create_regions(&self, request: CreateRegionsRequest) -> Result<Vec<Region>, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = request.clone();
            async move { Ok(stub.create_regions(request).await?.into_inner().regions) }
        };
        self.caller.call_leader("create regions", Idempotency::NonIdempotent, call).await
    }

    /// Creates regions, and returns them once all are writable. `limit` bounds both steps together.
    ///
    /// # Errors
    /// As for [`AdminClient::create_regions`]. [`ClientError::Failed`] if the regions were created but are
    /// not writable in time.
    pub async fn create_regions_and_wait(
        &self,
        request: CreateRegionsRequest,
        limit: Duration,
    ) -> Result<Vec<Region>, ClientError> {
        let ends = Instant::now() + limit;
        let created = self.clone().with_deadline(limit).create_regions(request).await?;
        let ids: BTreeSet<u64> = created.iter().map(|region| region.region_id).collect();
        let mut waited_for = ids.first().copied().unwrap_or_default();
        let mut waits = self.caller.client.config().back_off.start();
        let writable = async {
            loop {
                if let Ok(RegionList { mut regions, .. }) = self.list_regions(None).await {
                    regions.retain(|region| region.writable && ids.contains(&region.region_id));
                    match ids.iter().find(|id| regions.binary_search_by_key(*id, |it| it.region_id).is_err())
                    {
                        Some(id) => waited_for = *id,
                        None => return regions,
                    }
                }
                tokio::time::sleep(waits.next_wait()).await;
            }
        };
        let writable = tokio::time::timeout_at(ends, writable).await;
        writable.map_err(|_| {
            ClientError::Failed(format!(
                "the regions were created, but region {waited_for} is still not writable after {limit:?}. \
                 Do not create them again. To find the cause, run `metactl why region {waited_for}`"
            ))
        })
    }

    /// Lists all regions, or only the regions that are routed to `node_id`.
    pub async fn list_regions(&self, node_id: Option<u64>) -> Result<RegionList, ClientError> {
        let request = ListRegionsRequest { node_id, allow_follower: false };
        let call = |channel| collect_regions(self.stub(channel), request, self.caller.limit);
        self.caller.call_leader("list regions", Idempotency::Idempotent, call).await
    }

    /// Like [`AdminClient::list_regions`], but queries the replica at `addr`. A standby responds from its own
    /// view of the store.
    pub async fn regions_seen_by(&self, addr: &str, node_id: Option<u64>) -> Result<RegionList, ClientError> {
        let request = ListRegionsRequest { node_id, allow_follower: true };
        let call = |channel| collect_regions(self.stub(channel), request, self.caller.replica_timeout());
        self.caller.client.choose_cluster().await?;
        let call = |channel| self.caller.checked(addr, channel, call);
        self.caller.call_replica_within(self.caller.limit, "list regions", addr, call).await
    }

    /// Lists the nodes of all roles.
    pub async fn list_nodes(&self) -> Result<NodeList, ClientError> {
        self.nodes(ListNodesRequest::default()).await
    }

    /// Like [`AdminClient::list_nodes`], but omits the persisted data of each node. This avoids a read from
    /// the store, so prefer it for polling.
    pub async fn list_nodes_briefly(&self) -> Result<NodeList, ClientError> {
        self.nodes(ListNodesRequest { leave_out_persisted: true, ..ListNodesRequest::default() }).await
    }

    async fn nodes(&self, request: ListNodesRequest) -> Result<NodeList, ClientError> {
        let call = |channel| collect_nodes(self.stub(channel), request, self.caller.limit);
        self.caller.call_leader("list datanodes", Idempotency::Idempotent, call).await
    }

    /// Like [`AdminClient::list_nodes`], but queries the replica at `addr`. A standby responds from its own
    /// view of the store.
    pub async fn nodes_seen_by(&self, addr: &str) -> Result<NodeList, ClientError> {
        let request = ListNodesRequest { allow_follower: true, ..ListNodesRequest::default() };
        let call = |channel| collect_nodes(self.stub(channel), request, self.caller.replica_timeout());
        self.caller.client.choose_cluster().await?;
        let call = |channel| self.caller.checked(addr, channel, call);
        self.caller.call_replica_within(self.caller.limit, "list datanodes", addr, call).await
    }

    /// Makes the leader step down, in favour of the replica named `to` unless that is empty. Returns the term
    /// that ended.
    ///
    /// Not retried once the request has been sent, because a retry could make the next leader step down too.
    pub async fn transfer_leadership(&self, to: &str, reason: &str) -> Result<u64, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            let request = TransferLeadershipRequest { reason: reason.to_owned(), to: to.to_owned() };
            async move { Ok(stub.transfer_leadership(request).await?.into_inner().term) }
        };
        self.caller.call_leader("transfer leadership", Idempotency::NonIdempotent, call).await
    }

    /// Lists the metasrv replicas, as reported by the first replica that responds. Needs no leader.
    pub async fn list_members(&self) -> Result<Vec<Member>, ClientError> {
        let client = &self.caller.client;
        client.choose_cluster().await?;
        let ask = |peer| async move {
            self.caller
                .call_replica("list replicas", peer, |channel| client.check_channel(peer, channel))
                .await?;
            self.members_of(peer).await
        };
        let mut asked: FuturesUnordered<_> = client.peers().iter().map(String::as_str).map(ask).collect();
        let mut why = Vec::new();
        while let Some(answer) = asked.next().await {
            match answer {
                Ok(members) => return Ok(members),
                Err(error) => why.push(error.to_string()),
            }
        }
        Err(ClientError::NobodyReachable { why: why.join("; ") })
    }

    /// Lists the metasrv replicas, as reported by the replica at `addr`.
    pub async fn members_of(&self, addr: &str) -> Result<Vec<Member>, ClientError> {
        Ok(self.membership_of(addr).await?.members)
    }

    /// Returns the full member list of the replica at `addr`, with its age and the replicas that are missing.
    pub async fn membership_of(&self, addr: &str) -> Result<ListMembersResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            async move { Ok(stub.list_members(ListMembersRequest {}).await?.into_inner()) }
        };
        self.caller.call_replica("list members", addr, call).await
    }

    /// Returns the status of the replica at `addr`, whether it is the leader or a standby.
    pub async fn status_of(&self, addr: &str) -> Result<GetStatusResponse, ClientError> {
        let call = |channel| {
            let mut stub = self.stub(channel);
            async move { Ok(stub.get_status(GetStatusRequest { allow_follower: true }).await?.into_inner()) }
        };
        self.caller.call_replica("read the status", addr, call).await
    }

    /// Queries all configured replicas concurrently. Returns each address with its status, in the configured
    /// order.
    pub async fn status(&self) -> Vec<(String, Result<GetStatusResponse, ClientError>)> {
        let peers = self.caller.client.peers();
        let all = peers.iter().map(|peer| async move { (peer.clone(), self.status_of(peer).await) });
        futures_util::future::join_all(all).await
    }

    fn stub(&self, channel: Channel) -> Stub<TracedChannel> {
        let largest = self.caller.max_message_bytes();
        Stub::new(self.caller.client.config().trace.wrap_channel(channel))
            .max_decoding_message_size(largest)
            .max_encoding_message_size(largest)
    }
}

async fn collect_regions(
    mut stub: Stub<TracedChannel>,
    request: ListRegionsRequest,
    first_answer: Duration,
) -> Result<RegionList, Status> {
    let begun = stub.list_regions(request);
    let read = |part: ListRegionsResponse| (part.regions, part.term, part.follower);
    let (regions, term, follower) = collect(begun, first_answer, read).await?;
    Ok(RegionList { regions, term, follower })
}

async fn collect_nodes(
    mut stub: Stub<TracedChannel>,
    request: ListNodesRequest,
    first_answer: Duration,
) -> Result<NodeList, Status> {
    let begun = stub.list_nodes(request);
    let read = |part: ListNodesResponse| (part.nodes, part.term, part.follower);
    let (nodes, term, follower) = collect(begun, first_answer, read).await?;
    Ok(NodeList { nodes, term, follower })
}

/// Collects a streamed list. Returns all items, with the term and the standby view from the last message.
async fn collect<P, I>(
    begun: impl Future<Output = Result<Response<Streaming<P>>, Status>>,
    first_answer: Duration,
    read: impl Fn(P) -> (Vec<I>, u64, Option<FollowerView>),
) -> Result<(Vec<I>, u64, Option<FollowerView>), Status> {
    let begun = tokio::time::timeout(first_answer, begun).await;
    let mut parts = begun.map_err(|_| first_response_timeout())??.into_inner();
    let mut list = (Vec::new(), 0, None);
    while let Some(part) = parts.message().await? {
        let (items, term, follower) = read(part);
        list.0.extend(items);
        (list.1, list.2) = (term, follower);
        check_length(list.0.len())?;
    }
    Ok(list)
}

fn first_response_timeout() -> Status {
    Status::deadline_exceeded("the replica did not start to respond in time")
}

fn check_length(length: usize) -> Result<(), Status> {
    if length > MAX_LIST_ITEMS {
        return Err(Status::resource_exhausted(format!(
            "the list has more than {MAX_LIST_ITEMS} entries, which is the client's limit"
        )));
    }
    Ok(())
}
