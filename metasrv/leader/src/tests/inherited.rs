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
async fn inherited_leases_are_written_over_a_region_lease() {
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
    for _ in 0..6 {
        (1..=NODES).for_each(|id| send_heartbeat(&second, id, if id == 17 { "h:2" } else { "h:1" }));
        tokio::time::sleep(Duration::from_secs(1)).await;
        written.push(count_term_leases(&store, &second).await);
    }
    assert!((1..50).contains(&written[0]), "in the first second the one that moved, and few: {written:?}");
    assert!(written.windows(2).all(|pair| pair[1] - pair[0] < 300), "in one later second: {written:?}");
    assert_eq!(written[5], 1_000, "after a region lease all of them: {written:?}");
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

    assert_eq!(identify(&leader, 1, 7).await, ProcessStatus::Current);
    let (mut last_revision, mut writes) = (0, Vec::new());
    for addr in ["h:1", "h:1", "h:1", "h:1", "h:2", "h:2"] {
        send_heartbeat(&leader, 1, addr);
        tokio::time::sleep(leader.leadership().timing().region_lease).await;
        let revision = store.get(&keys().lease(&node(1))).await.unwrap().unwrap().mod_revision;
        writes.push(std::mem::replace(&mut last_revision, revision) != revision);
    }
    assert_eq!(writes, [true, false, false, true, true, false]);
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
