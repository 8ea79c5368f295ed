//! Checks that an unreadable record affects only the object that it describes, and does not prevent a new
//! leader from starting.

use metasrv_base::conditions::Kind;

use super::*;
use metasrv_leader::TakeoverError;

/// An undecodable value, such as a manual edit of the store would leave.
const GARBAGE: &[u8] = b"garbage";

#[tokio::test(start_paused = true)]
async fn garbage_costs_what_it_stands_for_and_no_leader() {
    let mut world = World::new(3, 2).await;
    let garbled = [
        keys().region(RegionId(101)),
        keys().node(&node(2)),
        keys().lease(&node(3)),
        keys().node_settings(&node(3)),
        keys().failover_settings(),
        keys().region_sequence(),
        keys().term_current(),
        format!("{}not-a-number", keys().regions()),
    ];
    for key in &garbled {
        world.store.put(key.clone(), GARBAGE.to_vec()).await;
    }
    world.change_leader().await;
    assert_eq!(world.leader.nodes().route_of(RegionId(101)), None);
    assert_eq!(world.leader.nodes().route_of(RegionId(102)).map(|(home, _)| home), Some(node(1)));
    let why = ExplainRegionRequest { region_id: 101 };
    let why = world.leader.control().send(why).await.unwrap_err();
    assert!(why.to_string().contains(&garbled[0]), "{why}");

    // The record of datanode 2 is unreadable, so the process that connects may differ from the recorded one.
    *world.restarts.entry(2).or_default() += 1;
    world.connect(2);
    world.advance(15, [1, 2, 3]).await;
    let recorded: NodeRecord = decode(&world.store.get(&garbled[1]).await.unwrap().unwrap()).unwrap();
    assert_eq!(recorded.node_epoch, world.process(2).epoch);
    assert_eq!(world.leader.nodes().route_of(RegionId(201)).map(|(home, _)| home), Some(node(2)));
    let found = world.leader.conditions();
    let named = |key: &String| {
        found.iter().any(|found| found.kind == Kind::RecordUnreadable && found.subject == *key)
    };
    assert!(named(&garbled[0]) && named(&garbled[7]) && !named(&garbled[2]), "{found:?}");
}

#[tokio::test(start_paused = true)]
async fn what_a_later_version_wrote_is_not_led_without() {
    let world = World::new(1, 1).await;
    world.store.put(keys().region(RegionId(101)), vec![3, 8, 1]).await;
    let candidate = Candidate::fresh(CandidateRecord::default(), world.store.clone(), keys());
    let key = keys().embedded_fence();
    let create_revision = world.store.get(&key).await.unwrap().unwrap().create_revision;
    let lease = Arc::new(LeadershipLease::new(BootTime::MAX, Duration::from_secs(5)));
    let refused = take_over(candidate, Fence { key, create_revision }, lease, None).await;
    assert!(matches!(refused.map(drop), Err(TakeoverError::Record(error)) if error.is_newer));
}
