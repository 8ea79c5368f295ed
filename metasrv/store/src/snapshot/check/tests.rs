//! Tests the consistency check. Most tests start from a consistent store, and corrupt it in one way.

use metasrv_core::id::{ClusterId, Epoch, Incarnation, NodeId, NodeKey, RegionId, Term};
use metasrv_core::procedure::ProcedureId;
use metasrv_core::procedure::drain::Drain;
use metasrv_core::procedure::migrate::{Migration, RollbackReason, State};
use metasrv_proto::admin::{
    CandidateRecord, CounterRecord, EventsRecord, FailoverOrderRecord, InstallationRecord, NodeLeaseRecord,
    NodeOrderRecord, NodeRecord, PlacementRecord, RouteRecord, SpareRecord, StatsRecord, TermRecord,
};
use prost::Message;

use super::check_store;
use crate::schema::keys::Keys;
use crate::schema::procedure_record::{StoredDrain, StoredMigration, StoredProcedure};
use crate::schema::record::encode;
use crate::store::memory::MemoryStore;
use crate::store::{Change, Store, Txn};

const CLUSTER: ClusterId = ClusterId(1);
const TERM: u64 = 3;

/// A test store with terms 1 to 3, regions 1 to 3 on nodes 1 to 3, a migration of region 2, and a drain of
/// node 3.
struct StoreFixture {
    store: MemoryStore,
    keys: Keys,
}

fn node(id: u64) -> NodeKey {
    NodeKey::datanode(CLUSTER, NodeId(id))
}

fn migration(region: u64, state: State) -> StoredProcedure {
    StoredProcedure::Migration(StoredMigration {
        pins: false,
        cluster: CLUSTER,
        started_ms: 1,
        drain: None,
        migration: Migration {
            id: ProcedureId(1),
            region: RegionId(region),
            from: NodeId(2),
            leader: Incarnation { epoch: 1, nonce: 2 },
            to: NodeId(3),
            candidate: Some(Incarnation { epoch: 1, nonce: 3 }),
            epoch: Epoch(5),
            state,
            reason: String::new(),
        },
    })
}

impl StoreFixture {
    async fn consistent() -> StoreFixture {
        let stock = StoreFixture { store: MemoryStore::default(), keys: Keys::new("/m") };
        let keys = stock.keys.clone();
        stock.put(keys.term_current(), &CounterRecord { value: TERM }).await;
        stock.put(keys.region_sequence(), &CounterRecord { value: 3 }).await;
        stock.put(keys.installation(), &InstallationRecord::default()).await;
        let candidate = CandidateRecord { term: TERM, ..Default::default() };
        stock.put(format!("{}/694d7c", keys.election()), &candidate).await;
        for term in 1..=TERM {
            stock.put(keys.term_record(Term(term)), &TermRecord { term, ..Default::default() }).await;
        }
        stock.put(keys.term_spare(Term(TERM)), &SpareRecord::default()).await;
        for id in 1..=3 {
            let record = NodeRecord { node_epoch: 1, term: TERM, ..Default::default() };
            stock.put(keys.node(&node(id)), &record).await;
            stock.route(id, id, 5).await;
        }
        let lease = NodeLeaseRecord { term: TERM, ..Default::default() };
        stock.put(keys.lease(&node(1)), &lease).await;
        stock.put(keys.stats(&node(1)), &StatsRecord { term: TERM, ..Default::default() }).await;
        let order = NodeOrderRecord { cordoned: true, term: TERM, ..Default::default() };
        stock.put(keys.node_settings(&node(3)), &order).await;
        stock.put(keys.failover_settings(), &FailoverOrderRecord { term: TERM, ..Default::default() }).await;
        stock.procedure(1, &migration(2, State::Flushing)).await;
        stock.procedure(2, &drain(3)).await;
        let entry = EventsRecord { term: TERM, ..Default::default() };
        stock.put(keys.timeline_entry((TERM << 32) | 1), &entry).await;
        stock
    }

    async fn put(&self, key: String, value: &impl Message) {
        self.put_bytes(key, encode(value)).await;
    }

    async fn put_bytes(&self, key: String, value: Vec<u8>) {
        self.change(Change::Put { key, value }).await;
    }

    async fn change(&self, change: Change) {
        self.store.commit(Txn { compares: Vec::new(), changes: vec![change] }).await.unwrap();
    }

    async fn route(&self, region: u64, node_id: u64, epoch: u64) {
        let route = RouteRecord { cluster_id: 1, node_id, epoch, term: TERM, ..Default::default() };
        self.put(self.keys.region(RegionId(region)), &route).await;
    }

    /// Writes a procedure record whose id combines the current term with `serial`.
    async fn procedure(&self, serial: u64, procedure: &StoredProcedure) {
        let id = (TERM << 32) | serial;
        let record = metasrv_proto::admin::ProcedureRecord { id, ..procedure.to_record(TERM) };
        self.put(self.keys.procedure(ProcedureId(id)), &record).await;
    }

    /// Runs the check, and returns the findings as `KEY: MESSAGE` without the key prefix.
    async fn findings(&self) -> Vec<String> {
        let found = check_store(&self.store, &self.keys).await.unwrap().findings;
        found.iter().map(|it| format!("{}: {}", it.key.trim_start_matches("/m/v1/"), it.what)).collect()
    }

    /// Asserts that there is exactly one finding, under `key`, and that it contains `words`.
    async fn assert_one_finding(&self, key: &str, words: &str) {
        let found = self.findings().await;
        let is_it = |it: &&String| it.starts_with(key) && it.contains(words);
        assert!(found.len() == 1 && found.iter().any(|it| is_it(&it)), "{key} … {words}: {found:#?}");
    }
}

fn drain(id: u64) -> StoredProcedure {
    let drain =
        Drain { id: ProcedureId(1), node: NodeId(id), started_ms: 1, reason: String::new(), total: 1 };
    StoredProcedure::Drain(StoredDrain { cluster: CLUSTER, leaving_nonce: 0, drain })
}

#[tokio::test]
async fn a_sound_store_has_no_findings() {
    let stock = StoreFixture::consistent().await;
    assert_eq!(stock.findings().await, Vec::<String>::new());
    let answer = check_store(&stock.store, &stock.keys).await.unwrap();
    let page = stock.store.list("").await.unwrap();
    let records = u64::try_from(page.records.len()).unwrap();
    assert_eq!((answer.records, answer.revision), (records, u64::try_from(page.revision).unwrap()));
}

#[tokio::test]
async fn an_empty_store_has_no_findings() {
    let stock = StoreFixture { store: MemoryStore::default(), keys: Keys::new("/m") };
    assert_eq!(stock.findings().await, Vec::<String>::new());
}

#[tokio::test]
async fn a_placement_may_outlive_its_route_and_its_datanodes() {
    let stock = StoreFixture::consistent().await;
    for (region, node_ids) in [(1, vec![1, 2]), (2, vec![3, 99]), (3, vec![]), (99, vec![1, 2])] {
        let placement = PlacementRecord { node_ids, followers: 4, term: TERM };
        stock.put(stock.keys.placement(RegionId(region)), &placement).await;
    }
    assert_eq!(stock.findings().await, Vec::<String>::new());
}

#[tokio::test]
async fn a_damaged_placement_is_found() {
    let sound = PlacementRecord { node_ids: vec![1, 2], followers: 1, term: TERM };
    for (value, words) in [
        (encode(&PlacementRecord { node_ids: vec![2, 1, 2], ..sound.clone() }), "datanode 2 is listed twice"),
        (encode(&PlacementRecord { followers: 5, ..sound.clone() }), "the maximum is 4"),
        (encode(&PlacementRecord { term: TERM + 1, ..sound.clone() }), "the highest term"),
        (vec![99], "format"),
    ] {
        let stock = StoreFixture::consistent().await;
        stock.put_bytes(stock.keys.placement(RegionId(1)), value).await;
        stock.assert_one_finding("placement/", words).await;
    }
}

#[tokio::test]
async fn keys_of_no_scheme_are_found() {
    for key in ["region/7", "what", "election/leader", "timeline/1", "node/datanode/1/1"] {
        let stock = StoreFixture::consistent().await;
        stock.put_bytes(format!("/m/v1/{key}"), Vec::new()).await;
        stock.assert_one_finding(key, "does not match the key layout").await;
    }
}

#[tokio::test]
async fn records_that_cannot_be_read_are_found() {
    let keys = Keys::new("/m");
    let id = (TERM << 32) | 1;
    for key in [keys.stats(&node(1)), keys.timeline_entry(id), keys.failover_settings(), keys.term_current()]
    {
        let stock = StoreFixture::consistent().await;
        stock.put_bytes(key.clone(), vec![9, 1]).await;
        stock.assert_one_finding(key.trim_start_matches("/m/v1/"), "format 9").await;
    }
}

#[tokio::test]
async fn missing_counters_are_found() {
    let stock = StoreFixture::consistent().await;
    stock.change(Change::Delete { key: stock.keys.term_current() }).await;
    stock.assert_one_finding("term/current", "missing").await;
    let stock = StoreFixture::consistent().await;
    stock.change(Change::Delete { key: stock.keys.region_sequence() }).await;
    stock.assert_one_finding("sequence/region", "could be reused").await;
}

#[tokio::test]
async fn records_of_terms_that_were_not_yet_are_found() {
    let stock = StoreFixture::consistent().await;
    let record = NodeRecord { node_epoch: 1, term: TERM + 1, ..Default::default() };
    stock.put(stock.keys.node(&node(1)), &record).await;
    stock.assert_one_finding("node/datanode/", "term 4").await;
    let stock = StoreFixture::consistent().await;
    stock.put(stock.keys.term_record(Term(4)), &TermRecord { term: 4, ..Default::default() }).await;
    stock.assert_one_finding("term/record/", "the highest term is 3").await;
    let stock = StoreFixture::consistent().await;
    stock.put(stock.keys.timeline_entry(4 << 32), &EventsRecord::default()).await;
    stock.assert_one_finding("timeline/", "term 4").await;
}

#[tokio::test]
async fn a_term_record_under_the_key_of_another_term_is_found() {
    let stock = StoreFixture::consistent().await;
    stock.put(stock.keys.term_record(Term(2)), &TermRecord { term: 1, ..Default::default() }).await;
    stock.assert_one_finding("term/record/", "record of term 1").await;
}

#[tokio::test]
async fn a_route_to_a_node_that_nobody_knows_is_found() {
    let stock = StoreFixture::consistent().await;
    stock.route(1, 9, 5).await;
    stock.assert_one_finding("region/", "the route names datanode").await;
}

#[tokio::test]
async fn a_node_that_only_has_a_lease_is_known() {
    let stock = StoreFixture::consistent().await;
    stock.change(Change::Delete { key: stock.keys.node(&node(1)) }).await;
    assert_eq!(stock.findings().await, Vec::<String>::new());
}

#[tokio::test]
async fn regions_beyond_the_counter_and_epochs_of_zero_are_found() {
    let stock = StoreFixture::consistent().await;
    stock.route(4, 1, 5).await;
    stock.assert_one_finding("region/", "the region id counter is only at 3").await;
    let stock = StoreFixture::consistent().await;
    stock.route(1, 1, 0).await;
    stock.assert_one_finding("region/", "invalid epoch 0").await;
}

#[tokio::test]
async fn an_order_for_a_node_that_nobody_knows_is_found() {
    let stock = StoreFixture::consistent().await;
    stock.put(stock.keys.node_settings(&node(9)), &NodeOrderRecord::default()).await;
    stock.assert_one_finding("order/node/", "the setting is for").await;
    let decommissioned = NodeOrderRecord { cordoned: true, decommissioned: true, ..Default::default() };
    stock.put(stock.keys.node_settings(&node(9)), &decommissioned).await;
    assert_eq!(
        stock.findings().await,
        Vec::<String>::new(),
        "nobody has to know a node that was decommissioned"
    );
}

#[tokio::test]
async fn a_procedure_that_makes_no_sense_is_found() {
    let stock = StoreFixture::consistent().await;
    let id = (TERM << 32) | 1;
    let empty = metasrv_proto::admin::ProcedureRecord { id, ..Default::default() };
    stock.put(stock.keys.procedure(ProcedureId(id)), &empty).await;
    stock.assert_one_finding("procedure/", "kind").await;
    let stock = StoreFixture::consistent().await;
    let record = migration(2, State::Flushing).to_record(TERM);
    stock.put(stock.keys.procedure(ProcedureId(id)), &record).await;
    stock.assert_one_finding("procedure/", "the record of procedure 1").await;
}

#[tokio::test]
async fn procedures_of_regions_and_nodes_that_are_not_there_are_found() {
    let stock = StoreFixture::consistent().await;
    stock.procedure(1, &migration(4, State::Flushing)).await;
    stock.assert_one_finding("procedure/", "region 4 was never created").await;
    let stock = StoreFixture::consistent().await;
    stock.change(Change::Delete { key: stock.keys.region(RegionId(2)) }).await;
    assert_eq!(
        stock.findings().await,
        Vec::<String>::new(),
        "it was dropped, and the procedure will see that"
    );
    stock.procedure(1, &migration(2, State::Downgrading)).await;
    stock.assert_one_finding("procedure/", "has no route").await;
    let stock = StoreFixture::consistent().await;
    stock.procedure(2, &drain(9)).await;
    stock.assert_one_finding("procedure/", "neither a record nor a lease").await;
}

/// Checks the table in the documentation of `check_procedures`. The migration started at epoch 5, from node 2
/// to node 3.
#[tokio::test]
async fn procedures_and_routes_that_disagree_are_found() {
    let undone = State::Undoing { why: RollbackReason::SourceSlow, owes_epoch: true };
    for (state, node_id, epoch, words) in [
        (State::Downgrading, 2, 4, "below the procedure's epoch 5"),
        (State::Flushing, 1, 5, "the procedure expects region"),
        (undone.clone(), 3, 5, "the procedure expects region"),
        (State::Upgrading, 2, 5, "below the procedure's epoch 6"),
        (State::Upgrading, 2, 6, "the procedure expects region"),
        (State::Closing, 2, 6, "the procedure expects region"),
    ] {
        let stock = StoreFixture::consistent().await;
        stock.procedure(1, &migration(2, state)).await;
        stock.route(2, node_id, epoch).await;
        stock.assert_one_finding("procedure/", words).await;
    }
    for (state, node_id, epoch) in
        [(State::Upgrading, 3, 6), (State::Closing, 1, 7), (undone, 2, 6), (State::Flushing, 1, 6)]
    {
        let stock = StoreFixture::consistent().await;
        stock.procedure(1, &migration(2, state.clone())).await;
        stock.route(2, node_id, epoch).await;
        assert_eq!(stock.findings().await, Vec::<String>::new(), "{state:?}");
    }
}

#[tokio::test]
async fn procedures_in_each_others_way_are_found() {
    let stock = StoreFixture::consistent().await;
    stock.procedure(3, &migration(2, State::Flushing)).await;
    stock.assert_one_finding("procedure/", "another procedure also changes the route of region 2").await;
    let stock = StoreFixture::consistent().await;
    stock.procedure(3, &drain(3)).await;
    stock.assert_one_finding("procedure/", "another drain of").await;
}

#[tokio::test]
async fn more_findings_than_an_answer_holds_are_counted() {
    let stock = StoreFixture::consistent().await;
    for at in 0..super::MAX_FINDINGS + 2 {
        stock.put_bytes(format!("/m/v1/x{at}"), Vec::new()).await;
    }
    let found = stock.findings().await;
    assert_eq!(found.len(), super::MAX_FINDINGS + 1);
    assert!(found.last().unwrap().contains("and 2 more"), "{:?}", found.last());
}
