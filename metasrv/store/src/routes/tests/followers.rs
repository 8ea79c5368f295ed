//! Checks how placement records appear in routes, and which changes send a route again.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_proto::admin::{NodeLeaseRecord, PlacementRecord, RouteState};

use super::super::embedded::EmbeddedSource;
use super::super::table::RouteTableState;
use super::board;
use super::reader::{Reader, SimulatedStore, keys};
use crate::store::embedded::EmbeddedStore;
use crate::store::reflector::ReflectorSource as _;
use crate::store::{Change, Store as _, Txn};

/// A store with datanodes 1 to 4, each in its own zone, and regions 5 and 6 on datanode 1.
fn store() -> SimulatedStore {
    let mut store = SimulatedStore::new();
    for node in 1..=4 {
        store.address(node, &format!("n{node}:1"));
        store.zone(node, &format!("z{node}"));
    }
    store.route(5, 1, 1, "");
    store.route(6, 1, 1, "");
    store
}

/// Returns the state and zone of region 5, and each follower as `ID ADDRESS ZONE TAILS`.
fn describe(table: &RouteTableState) -> (RouteState, String, Vec<String>) {
    let route = table.route_of(RegionId(5)).unwrap();
    let followers =
        route.followers.iter().map(|it| format!("{} {} {} {}", it.node_id, it.node_addr, it.zone, it.tails));
    (route.state(), route.zone.clone(), followers.collect())
}

#[test]
fn a_route_lists_the_target_of_a_migration_and_then_the_followers() {
    let mut store = store();
    let mut table = board(&store);
    let mut check = |store: &SimulatedStore, state, zone: &str, followers: &[&str]| {
        store.deliver_to(&mut table);
        let expected = (state, zone.to_owned(), followers.iter().map(|it| (*it).to_owned()).collect());
        assert_eq!(describe(&table), expected);
        assert_eq!(describe(&board(store)), expected, "after a list");
    };
    check(&store, RouteState::Serving, "", &[]);
    store.place(5, &[2, 1, 3, 2]);
    check(&store, RouteState::Serving, "z1", &["2 n2:1 z2 true", "3 n3:1 z3 true"]);
    store.migrate(5, 4);
    check(&store, RouteState::Moving, "z1", &["4 n4:1  false", "2 n2:1 z2 true", "3 n3:1 z3 true"]);
    store.migrate(5, 3);
    check(&store, RouteState::Moving, "z1", &["3 n3:1 z3 true", "2 n2:1 z2 true"]);
    store.route(5, 3, 2, "");
    check(&store, RouteState::Serving, "z3", &["2 n2:1 z2 true", "1 n1:1 z1 true"]);
    store.place(5, &[3, 9]);
    check(&store, RouteState::Serving, "z3", &["9   true"]);
    store.put_bytes(keys().placement(RegionId(5)), vec![99]);
    check(&store, RouteState::Serving, "", &[]);
}

/// Resumes the watch after each change, and compares the regions that are sent.
#[test]
fn a_change_sends_exactly_the_routes_that_show_it() {
    let mut store = store();
    let (mut table, mut reader) = (board(&store), Reader::default());
    let mut sent = |store: &SimulatedStore| {
        store.deliver_to(&mut table);
        let mut cursor = reader.connect(&table);
        reader.drain(&table, &mut cursor);
        assert_eq!((&reader.routes, reader.snapshots), (&store.expected_routes(), 1));
        reader.received.drain(..).map(|(region, _)| region).collect::<Vec<_>>()
    };
    assert_eq!(sent(&store), [5, 6]);
    type Edit = fn(&mut SimulatedStore);
    let edits: [(Edit, &[u64]); 12] = [
        (|store| store.place(5, &[1, 2]), &[5]),
        (|store| store.place(5, &[1, 2]), &[]),
        (|store| store.address(2, "n2:2"), &[5]),
        (|store| store.zone(2, "elsewhere"), &[5]),
        (|store| store.zone(2, "elsewhere"), &[]),
        (|store| store.zone(1, "elsewhere"), &[5]),
        (|store| store.address(1, "n1:2"), &[5, 6]),
        (|store| store.end(2), &[]),
        (
            |store| {
                let namesake = NodeKey::datanode(ClusterId(1), NodeId(2));
                store.put(
                    keys().lease(&namesake),
                    &NodeLeaseRecord { zone: "far".to_owned(), ..Default::default() },
                );
                store.place(7, &[1, 2]);
            },
            &[],
        ),
        (|store| store.route(7, 1, 1, ""), &[7]),
        (|store| store.place(5, &[]), &[5]),
        (|store| store.address(2, "n2:3"), &[7]),
    ];
    for (step, (edit, regions)) in edits.into_iter().enumerate() {
        edit(&mut store);
        assert_eq!(sent(&store), regions, "step {step}");
    }
}

#[tokio::test]
async fn the_embedded_store_delivers_placements() {
    let directory = tempfile::tempdir().unwrap();
    let embedded = Arc::new(EmbeddedStore::open(directory.path()).unwrap());
    let commit = async |changes| embedded.commit(Txn { compares: Vec::new(), changes }).await.unwrap();
    let records = store().page().records.into_iter();
    commit(records.map(|record| Change::Put { key: record.key, value: record.value }).collect()).await;
    let source = EmbeddedSource::new(Arc::clone(&embedded), keys().route_table_range());
    let (mut table, page) =
        (RouteTableState::default(), crate::store::reflector::testing::list_whole(&source).await);
    table.install(&keys(), &page);
    let mut watch = source.watch(page.revision).await.unwrap();
    let key = keys().placement(RegionId(5));
    let value =
        crate::schema::record::encode(&PlacementRecord { node_ids: vec![1, 2], ..Default::default() });
    for (change, followers) in
        [(Change::Put { key: key.clone(), value }, vec!["2 n2:1 z2 true"]), (Change::Delete { key }, vec![])]
    {
        commit(vec![change]).await;
        let batch = tokio::time::timeout(Duration::from_secs(10), watch.next()).await.unwrap().unwrap();
        assert_eq!(table.apply(&keys(), &batch.events).unwrap(), 1);
        assert_eq!(describe(&table).2, followers);
    }
}
