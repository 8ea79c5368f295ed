//! Builds the node and region entries of list responses, from the leader's state and the store.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use metasrv_control::{ActiveLeader, health_name};
use metasrv_core::follower::FollowerState;
use metasrv_core::grant::Reported;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId, Role};
use metasrv_core::time::BootTime;
use metasrv_leader::mailbox::Pushers;
use metasrv_leader::{Node, NodeScheduling};
use metasrv_proto::admin::{self, NodeLeaseRecord, StatsRecord};
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::schema::region::Region;
use metasrv_store::store::{Record, Store, StoreError, for_each_record};
use tonic::Status;

use super::grpc_status;

/// Maximum number of items in one message of a streamed list.
pub const CHUNK_SIZE: usize = 1_000;

/// Number of node stats records read per page. Each record can be 512 KiB.
const STATS_PAGE_SIZE: usize = 32;

/// Timeout for reading the persisted node stats and leases.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns list entries for the newly created regions that are still on `node`.
pub fn describe_created(
    leader: &ActiveLeader,
    node: &NodeKey,
    created: &[Reported],
    now: BootTime,
) -> Vec<admin::Region> {
    let Some(entry) = leader.nodes().get(node) else { return Vec::new() };
    let listed = created.iter().filter_map(|created| {
        let region = entry.regions.get(&created.region)?;
        Some(describe_region(leader, node, &entry, created.region.0, region, now))
    });
    listed.collect()
}

/// Two maps by node: the number of persisted stats, and the term of the persisted lease record.
pub type PersistedNodeInfo = (HashMap<NodeKey, usize>, HashMap<NodeKey, u64>);

/// Reads the stats counts and lease terms of all nodes from the store, as the next leader would find them.
///
/// # Errors
/// Returns `UNAVAILABLE` if the read fails or times out.
pub async fn read_persisted(store: &dyn Store, keys: &Keys) -> Result<PersistedNodeInfo, Status> {
    let read = tokio::time::timeout(READ_TIMEOUT, scan_persisted(store, keys));
    read.await
        .map_err(|_| {
            Status::unavailable(format!("the store did not return the node records within {READ_TIMEOUT:?}"))
        })?
        .map_err(|error| Status::unavailable(format!("cannot read the node records from the store: {error}")))
}

/// Returns every node known to the leader, sorted by role, cluster and id.
///
/// # Errors
/// Returns the mapped control loop error if the query for scheduling states fails.
pub async fn list_nodes(
    leader: &ActiveLeader,
    pushers: &Pushers,
    persisted: PersistedNodeInfo,
) -> Result<Vec<admin::Node>, Status> {
    let duties = leader
        .control()
        .send(metasrv_control::commands::ListScheduling)
        .await
        .map_err(grpc_status::from_control_error)?;
    Ok(leader.nodes().run_walk(|| describe_nodes(leader, pushers, &duties, persisted)))
}

fn describe_nodes(
    leader: &ActiveLeader,
    pushers: &Pushers,
    duties: &BTreeMap<NodeKey, NodeScheduling>,
    (stats, leases): PersistedNodeInfo,
) -> Vec<admin::Node> {
    let listening = leader.nodes().silence_clock();
    let now = leader.clock().now();
    let mut nodes: Vec<(NodeKey, admin::Node)> = leader
        .nodes()
        .iter()
        .map(|entry| {
            let key = *entry.key();
            let process = entry.labels.sender().unwrap_or_default();
            let duty = duties.get(&key);
            // Health is tracked only for datanodes, because other roles hold no regions.
            let is_judged = key.role == Role::Datanode;
            let is_heard = leader.nodes().contact(&entry, now) == Contact::Heard;
            let [rcus_per_second, wcus_per_second, approximate_bytes] =
                if is_heard { entry.load.throughput().rates_and_size() } else { [None; 3] };
            let (mut assigned, reports) =
                (leader.followers().placements().regions_on(&key), entry.follower_reports());
            assigned.retain(|region| !entry.regions.contains_key(region));
            let warm =
                assigned.iter().filter(|it| is_heard && reports.state(**it) == Some(FollowerState::Warm));
            let node = admin::Node {
                node_id: key.id.0,
                cluster_id: key.cluster.0,
                role: key.role.name().to_owned(),
                addr: entry.labels.addr().to_owned(),
                node_epoch: process.epoch,
                incarnation_nonce: process.nonce,
                connected: pushers.is_connected(&key),
                last_activity_ms: entry.liveness.last_activity_ms(),
                regions: as_u64(entry.regions.len()),
                regions_writable: as_u64(count_writable(&entry, leader, now)),
                persisted_stats: as_u64(stats.get(&key).copied().unwrap_or(0)),
                version: entry.labels.version().to_string(),
                persisted_term: leases.get(&key).copied().unwrap_or(0),
                hostname: entry.labels.hostname().to_string(),
                zone: entry.labels.zone().to_owned(),
                host: entry.labels.host().to_owned(),
                weight: entry.labels.capacity(),
                health: match is_judged {
                    true => health_name(&leader.nodes().health(&entry, &listening, now)).to_owned(),
                    false => String::new(),
                },
                heartbeats: entry.liveness.heartbeat_count(),
                duty: duty.map(NodeScheduling::name).unwrap_or_default().to_owned(),
                restarting_ms: duty
                    .and_then(|duty| duty.restarting_until)
                    .map_or(0, |until| millis_until(until, now)),
                storage: entry.storage.reported_id().to_owned(),
                rcus_per_second,
                wcus_per_second,
                approximate_bytes,
                keyspaces: entry.labels.keyspaces().to_vec(),
                max_regions: entry.labels.max_regions(),
                fitness: if is_judged {
                    entry.health.vitals().fitness().name().to_owned()
                } else {
                    String::new()
                },
                storage_check: storage_check_name(&entry).to_owned(),
                stuck_regions: as_u64(entry.stuck_regions()),
                problem: entry.describe_problems(),
                followers: as_u64(assigned.len()),
                followers_warm: as_u64(warm.count()),
                follower_lag_ms: (is_heard && !reports.copies().is_empty()).then_some(reports.max_lag_ms()),
                takes_followers: entry.process.abilities().takes_followers,
                port_probe: if is_judged { leader.port_probe_name(&entry) } else { "" }.to_owned(),
                commit: entry.labels.commit().to_owned(),
                storage_is_bucket: entry.storage.info().is_bucket,
            };
            (key, node)
        })
        .collect();
    nodes.sort_unstable_by_key(|(key, _)| *key);
    nodes.into_iter().map(|(_, node)| node).collect()
}

/// Returns the result of a datanode's latest storage check, or an empty string if it reports none.
fn storage_check_name(node: &Node) -> &'static str {
    match node.health.vitals().checks().filter(|run| run.count > 0) {
        Some(run) if run.failed => "failed",
        Some(_) => "passed",
        None => "",
    }
}

/// Scans the store for each datanode's number of stats, and the term of each node's lease record.
async fn scan_persisted(store: &dyn Store, keys: &Keys) -> Result<PersistedNodeInfo, StoreError> {
    let (mut stats, mut leases) = (HashMap::new(), HashMap::new());
    let see = |stored: &Record| {
        if let (Some(node), Ok(record)) =
            (keys.parse_stats(&stored.key), record::decode::<StatsRecord>(stored))
        {
            stats.insert(node, record.stats.len());
        }
    };
    for_each_record(store, &keys.all_stats(), STATS_PAGE_SIZE, see).await?;
    let see = |stored: &Record| {
        if let (Some(node), Ok(record)) =
            (keys.parse_lease(&stored.key), record::decode::<NodeLeaseRecord>(stored))
        {
            leases.insert(node, record.term);
        }
    };
    for_each_record(store, &keys.leases(), CHUNK_SIZE, see).await?;
    Ok((stats, leases))
}

/// Returns the number of the node's regions that are [writable](metasrv_leader::NodeTable::is_writable), and not in
/// doubt.
pub fn count_writable(node: &Node, leader: &ActiveLeader, now: BootTime) -> usize {
    if !leader.nodes().is_alive(node, now) {
        return 0;
    }
    leader.nodes().leased_count(node, now).saturating_sub(node.regions_in_doubt())
}

/// Returns the milliseconds from `now` to `until`, at least 1.
fn millis_until(until: BootTime, now: BootTime) -> u64 {
    u64::try_from(until.since(now).as_millis()).unwrap_or(u64::MAX).max(1)
}

/// Converts a count to `u64` for a response, saturating on overflow.
pub fn as_u64(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

/// Builds the list entry for a region from the leader's state. [`add_followers`] completes it.
pub fn describe_region(
    leader: &ActiveLeader,
    key: &NodeKey,
    node: &Node,
    id: u64,
    region: &Region,
    now: BootTime,
) -> admin::Region {
    let writer = leader.leases().writer_of(node, RegionId(id), now);
    let writable = !writer.is_missing() && leader.nodes().is_writable(node, RegionId(id), now);
    let state = match (writable, node.regions.granted_at(&RegionId(id)), node.regions.is_opening()) {
        (true, ..) => "leased",
        _ if node.regions.lacks_data_of(RegionId(id)) => "without_data",
        _ if leader.nodes().is_leased(node, RegionId(id), now) => "silent",
        (false, Some(_), _) => "expired",
        (false, None, true) => "opening",
        (false, None, false) => "unreported",
    };
    let rates = leader.nodes().request_rates(node, RegionId(id), now);
    admin::Region {
        region_id: id,
        cluster_id: key.cluster.0,
        node_id: key.id.0,
        node_addr: node.labels.addr().to_owned(),
        node_name: node.sidecar_name().unwrap_or_default(),
        epoch: region.epoch.0,
        writable,
        state: state.to_owned(),
        created_at_ms: region.created_at_ms,
        reason: region.attributes.reason.clone(),
        group: region.group().map(|group| (**group).to_owned()).unwrap_or_default(),
        storage: node.storage_of(RegionId(id)).to_owned(),
        failure: node.regions.failure(RegionId(id)).map(|failure| failure.why.clone()).unwrap_or_default(),
        range: region.range().map(|range| range.unpack()),
        load: region.range().and(rates).map(|rates| rates.total()),
        reads_per_second: rates.map(|rates| rates.reads),
        writes_per_second: rates.map(|rates| rates.writes),
        bytes: region.range().map(|_| node.load.by_region().get(RegionId(id)).bytes),
        writer: writer.name().to_owned(),
        pinned: region.attributes.pinned,
        wanted_followers: leader.wanted_followers(RegionId(id), region),
        followers: Vec::new(),
    }
}

/// Adds the followers to list entries. This locks their datanodes, so the caller must hold no node's lock.
pub fn add_followers(leader: &ActiveLeader, regions: &mut [admin::Region]) {
    let now = leader.clock().now();
    for region in regions.iter_mut().filter(|region| region.wanted_followers > 0) {
        let routed = NodeKey::datanode(ClusterId(region.cluster_id), NodeId(region.node_id));
        region.followers = leader.followers().describe_followers(RegionId(region.region_id), &routed, now);
    }
}

/// Splits a list into a stream of messages. An empty list yields one empty message.
pub fn chunks<I: Clone, M: Send + 'static, F: Fn(Vec<I>) -> M>(
    items: &[I],
    message: F,
) -> impl futures_util::Stream<Item = Result<M, Status>> + Send + use<I, M, F> {
    let cut: Vec<M> = match items.is_empty() {
        true => vec![message(Vec::new())],
        false => items.chunks(CHUNK_SIZE).map(<[I]>::to_vec).map(message).collect(),
    };
    futures_util::stream::iter(cut.into_iter().map(Ok))
}
