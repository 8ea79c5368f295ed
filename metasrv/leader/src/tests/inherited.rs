//! Tests that a new leader rewrites the lease records of all inherited nodes, and spreads those writes over
//! time.

use std::time::Duration;

use super::*;

const NODES: u64 = 1_000;

fn send_heartbeat(leader: &Leader, id: u64, addr: &str) {
    leader.reports().on_heartbeat(&node(id), Some(process(7)), addr, None, leader.clock().now(), 1);
}

/// Counts the stored lease records that were written in the leader's term.
async fn count_term_leases(store: &MemoryStore, leader: &Leader) -> usize {
    let page = store.list(&keys().leases()).await.unwrap();
    let leases = page.records.iter().map(|record| decode::<NodeLeaseRecord>(record).unwrap());
    leases.filter(|lease| lease.term == leader.leadership().term().0).count()
}

#[tokio::test(start_paused = true)]
async fn inherited_leases_are_written_over_a_region_lease_for_every_250_nodes() {
    let store = Arc::new(MemoryStore::default());
    let (first, _tasks) = lead(&store).await;
    for id in 1..=NODES {
        assert_eq!(identify(&first, id, 7).await, ProcessStatus::Current);
        send_heartbeat(&first, id, "h:1");
    }
    first.writer().drain(TIMEOUT).await;
    assert_eq!(count_term_leases(&store, &first).await, 1_000, "nodes that nobody knew are written at once");

    let (second, _tasks) = lead(&store).await;
    let mut written = Vec::new();
    for _ in 0..21 {
        (1..=NODES).for_each(|id| send_heartbeat(&second, id, if id == 17 { "h:2" } else { "h:1" }));
        tokio::time::sleep(Duration::from_secs(1)).await;
        written.push(count_term_leases(&store, &second).await);
    }
    assert!((1..50).contains(&written[0]), "in the first second the one that moved, and few: {written:?}");
    assert!(written.windows(2).all(|pair| pair[1] - pair[0] < 75), "in one later second: {written:?}");
    assert_eq!(written[20], 1_000, "after four region leases all of them: {written:?}");
    let moved: NodeLeaseRecord = stored(&store, keys().lease(&node(17))).await;
    assert_eq!(moved.addr, "h:2");
}

#[tokio::test(start_paused = true)]
async fn a_large_fleet_rewrites_unchanged_leases_and_lists_statistics_less_often() {
    let store = Arc::new(MemoryStore::default());
    let (leader, _tasks) = lead(&store).await;
    leader.pacing().set_fleet_size(250, 250);
    assert_eq!(leader.pacing().stats_interval(), Duration::ZERO);
    leader.pacing().set_fleet_size(3_000, 3_000);
    assert_eq!(leader.pacing().stats_interval(), leader.nodes().heartbeat_interval() * 10);
    leader.pacing().set_fleet_size(750, 750);

    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    let (mut last_revision, mut writes) = (0, Vec::new());
    for (other, addr) in (2..).zip(["h:1", "h:1", "h:1", "h:1", "h:2", "h:2"]) {
        // The record of another node is the one write that each period needs.
        send_heartbeat(&leader, other, addr);
        send_heartbeat(&leader, 1, addr);
        tokio::time::sleep(leader.leadership().timing().region_lease).await;
        let revision = store.get(&keys().lease(&node(1))).await.unwrap().unwrap().mod_revision;
        writes.push(std::mem::replace(&mut last_revision, revision) != revision);
    }
    assert_eq!(writes, [true, false, false, true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn large_unchanged_leases_are_rewritten_less_often_but_some_lease_is_in_each_period() {
    const REGIONS: u64 = 50;
    for (nodes, fleet) in (1..=8).flat_map(|nodes| [(nodes, nodes as usize), (nodes, 100_000)]) {
        let store = Arc::new(MemoryStore::default());
        let regions = |id| id * REGIONS..(id + 1) * REGIONS;
        for id in 1..=nodes {
            routes(&store, id, regions(id)).await;
        }
        let (leader, _tasks) = lead(&store).await;
        leader.pacing().set_fleet_size(fleet, fleet);
        let report = |id, position| {
            let state = |region_id| metasrv_proto::admin::ServedRegion { region_id, epoch: 3, position };
            let (now, states) = (leader.clock().now(), Vec::from_iter(regions(id).map(state)));
            let mut node = leader.reports().on_heartbeat(&node(id), Some(process(7)), "h:1", None, now, 1);
            leader.reports().record_served(&mut node, process(7), &states);
        };
        for id in 1..=nodes {
            assert_eq!(identify(&leader, id, 7).await, ProcessStatus::Current);
        }
        // The number of records that were written in each second.
        let (mut written, mut newest) = (Vec::new(), 0);
        for second in 0..120 {
            (1..=nodes.min(second + 1)).for_each(|id| report(id, 1));
            tokio::time::sleep(Duration::from_secs(1)).await;
            let records = store.list(&keys().leases()).await.unwrap().records;
            written.push(records.iter().filter(|it| it.mod_revision > newest).count() as u64);
            newest = records.iter().map(|it| it.mod_revision).max().unwrap();
        }
        assert!(written.windows(5).all(|period| period.iter().any(|count| *count > 0)), "{written:?}");
        let in_twelve_periods: u64 = written[60..].iter().sum();
        assert!(in_twelve_periods <= 12 + 3 * (nodes - 1), "{nodes} nodes: {written:?}");

        for _ in 0..6 {
            (1..=nodes).for_each(|id| report(id, 2));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        for id in 1..=nodes {
            let record: NodeLeaseRecord = stored(&store, keys().lease(&node(id))).await;
            assert_eq!(record.served[0].position, 2, "a change is not delayed");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_knows_its_predecessor_even_if_that_never_served() {
    let store = std::sync::Arc::default();
    let named = |name: &str| {
        let mut candidate = crate::testing::candidate(&store);
        name.clone_into(&mut candidate.record.name);
        crate::testing::win(&store, candidate)
    };
    let start = metasrv_core::time::BootTime::ZERO;
    assert_eq!(named("m1").await.unwrap().lead(start).leader.leadership().predecessor(), None);
    drop(named("m2").await.unwrap());
    let leader = named("m3").await.unwrap().lead(start).leader;
    assert_eq!(leader.leadership().predecessor().map(|term| term.name.as_str()), Some("m2"));
}
