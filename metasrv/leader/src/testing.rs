//! Fixtures for tests that run a leader on a memory store, in this crate and in the crates above it.

#![allow(clippy::panic, clippy::unwrap_used, reason = "only tests call these functions")]

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::grant::Reported;
use metasrv_core::id::{ClusterId, Epoch, Fence, Incarnation, NodeId, NodeKey, RegionId};
use metasrv_core::lease::LeadershipLease;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{CandidateRecord, RouteRecord};
use metasrv_proto::meta::NodeInfo;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record::{decode, encode};
use metasrv_store::store::memory::MemoryStore;
use metasrv_store::store::{Change, Outcome, Store, Txn};

use crate::leader::Leader;
use crate::leases::ListGrant;
use crate::nodes::Abilities;
use crate::registrar::{Handshake, ProcessStatus};
use crate::routes::NewRegions;
use crate::takeover::{Candidate, PreparedTerm, TakeoverError, take_over};

/// Time that [`identify`] waits for the store.
pub const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the keys of the test installation.
pub fn keys() -> Keys {
    Keys::new("/test")
}

/// Returns a candidate whose election TTL and region lease are five seconds.
pub fn candidate<S: Store>(store: &Arc<S>) -> Candidate {
    let record = CandidateRecord {
        name: "one".to_owned(),
        election_ttl_ms: 5_000,
        region_lease_ms: 5_000,
        ..CandidateRecord::default()
    };
    Candidate::fresh(record, store.clone(), keys())
}

/// Commits one change unconditionally, and returns its revision.
pub async fn write(store: &MemoryStore, change: Change) -> i64 {
    match store.commit(Txn { compares: vec![], changes: vec![change] }).await {
        Ok(Outcome::Done { revision }) => revision,
        other => panic!("{other:?}"),
    }
}

/// Simulates an election win: replaces the election key and runs the takeover.
pub async fn win(store: &MemoryStore, candidate: Candidate) -> Result<PreparedTerm, TakeoverError> {
    let key = keys().embedded_fence();
    write(store, Change::Delete { key: key.clone() }).await;
    let value = encode(&candidate.record);
    let create_revision = write(store, Change::Put { key: key.clone(), value }).await;
    let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
    take_over(candidate, Fence { key, create_revision }, lease, None).await
}

/// Returns the key of a datanode in cluster 0.
pub fn node(id: u64) -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(id))
}

/// Returns a process whose epoch and nonce are both `epoch`.
pub fn process(epoch: u64) -> Incarnation {
    Incarnation { epoch, nonce: epoch }
}

/// Sends the handshake of process `epoch` of datanode `id`.
pub async fn identify(leader: &Leader, id: u64, epoch: u64) -> ProcessStatus {
    leader.registrar().identify(&node(id), process(epoch), "127.0.0.1:1", Handshake::default(), TIMEOUT).await
}

/// Renews the `reported` leases of a process, as its heartbeat would.
pub fn grant(
    leader: &Leader,
    node: &NodeKey,
    process: Incarnation,
    reported: Vec<Reported>,
) -> Option<ListGrant> {
    leader.leases().grant(&mut leader.nodes().lock(node)?, process, reported)
}

/// One detail that a datanode could have reported, or that the leader could have stored.
#[allow(missing_docs, reason = "each variant names its detail")]
pub enum Detail<'a> {
    Info(NodeInfo),
    Storage(&'a str),
    NoRanges,
    HotKeysWithEmptyCache,
    Route(RegionId, Epoch, i64),
}

/// Changes one detail of a known datanode, without the other effects of a heartbeat.
pub fn report(leader: &Leader, id: u64, detail: Detail<'_>) {
    let node = &mut **leader.nodes().get_mut(&node(id)).unwrap();
    match detail {
        Detail::Info(info) => _ = node.labels.record_info(&info),
        Detail::Storage(id) => node.rename_storage(id.into()),
        Detail::NoRanges => {
            node.process.declare(Abilities { supports_ranges: false, ..node.process.abilities() }, false)
        }
        Detail::HotKeysWithEmptyCache => _ = [false, true].map(|is_able| node.load.declare_hot_keys(is_able)),
        Detail::Route(region, epoch, revision) => node.regions.adopt_external(region, (epoch, revision)),
    }
}

/// Stores routes to node `id`, as if an earlier leader had written them.
pub async fn routes(store: &MemoryStore, id: u64, regions: std::ops::Range<u64>) {
    for region in regions {
        let route = RouteRecord { node_id: id, epoch: 3, term: 1, ..RouteRecord::default() };
        write(store, Change::Put { key: keys().region(RegionId(region)), value: encode(&route) }).await;
    }
}

/// Reads and decodes a record that must exist.
pub async fn stored<M: prost::Message + Default>(store: &MemoryStore, key: String) -> M {
    decode(&store.get(&key).await.unwrap().unwrap()).unwrap()
}

/// Returns a request for regions without a group or a keyspace, on any datanode of cluster 0.
pub fn new_regions(count: usize) -> NewRegions<'static> {
    let (cluster, reason) = (ClusterId(0), "a test");
    NewRegions { cluster, on: None, count, group: "", reason, ranges: &[], zones: &[], followers: 0 }
}

/// Returns a report of these regions under one epoch.
pub fn reported(regions: std::ops::Range<u64>, epoch: u64) -> Vec<Reported> {
    regions.map(|region| Reported { region: RegionId(region), epoch: Epoch(epoch) }).collect()
}
