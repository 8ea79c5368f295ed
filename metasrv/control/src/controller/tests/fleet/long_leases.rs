//! Leases that lengthen under load. Each machine asserts at each grant that no other one holds the region.

use std::time::Duration;

use metasrv_proto::admin::{AutoSharding, CounterRecord, TermRecord};
use metasrv_store::schema::record::{decode, encode};
use metasrv_store::store::{Change, Page, Store as _, Txn};

use super::machine::Spec;
use super::overload::{freeze, lag_for};
use super::world::{Installation, World, keys, sleep, sources};

async fn world() -> World {
    World::even(Installation::New, 4, AutoSharding::Off).await
}

/// Lets `seconds` pass, in which the leader works through a backlog of 1.5 s.
async fn overload_for(world: &World, seconds: u64) {
    for _ in 0..seconds {
        world.leader().metrics().lags.update(|lags| lags.progress_at = Some(world.now()));
        lag_for(world, 1_500, 1).await;
    }
}

/// Returns the lengths of the granted and of the recorded lease, in seconds.
async fn lengths(world: &World) -> (u64, u64) {
    let leader = world.leader();
    let stored = world.store.get(&keys().term_record(leader.leadership().term())).await.unwrap().unwrap();
    let recorded = decode::<TermRecord>(&stored).unwrap().region_lease_ms / 1_000;
    (leader.leadership().lease_lengths().granted().as_secs(), recorded)
}

/// Ends the term, and puts an earlier content of the store back.
pub(super) async fn roll_back(world: &World, backup: Page) {
    world.leader().end();
    let present = world.store.list(&keys().all()).await.unwrap().records;
    let deletes = present.into_iter().map(|it| Change::Delete { key: it.key });
    let puts = backup.records.into_iter().map(|it| Change::Put { key: it.key, value: it.value });
    // A put cannot bring back the revision of the last change, but an absent record is older than any.
    for change in deletes.chain(puts).chain([Change::Delete { key: keys().last_change() }]) {
        world.store.commit(Txn { compares: Vec::new(), changes: vec![change] }).await.unwrap();
    }
}

/// Returns a backup, after which the regions of datanode 1 have moved to datanodes that have long leases and are silent.
async fn outdated_backup(world: &mut World) -> Page {
    let backup = world.store.list(&keys().all()).await.unwrap();
    freeze(world, 1, true);
    world.wait_until(20, |world| world.regions_of(1).is_empty()).await;
    freeze(world, 1, false);
    overload_for(world, 4).await;
    (2..=4).for_each(|id| freeze(world, id, true));
    backup
}

/// Checks that datanode 1 gets its regions back only after the long leases have expired.
async fn assert_waits_for_long_leases(world: &World) {
    sleep(15).await;
    let (verdict, causes) = world.status().await;
    assert!(verdict == "unhealthy" && causes.contains(&("unrecorded_leases".to_owned(), 0)), "{causes:?}");
    (2..=4).for_each(|id| freeze(world, id, false));
    sleep(15).await;
    assert_eq!((world.regions_of(1).len(), world.downtime(3).await), (16, 0));
}

#[tokio::test(start_paused = true)]
async fn leases_lengthen_and_the_record_returns_after_the_last_long_one() {
    let world = world().await;
    assert_eq!(lengths(&world).await, (5, 5));
    overload_for(&world, 2).await;
    assert_eq!(lengths(&world).await, (20, 20));
    lag_for(&world, 0, 21).await;
    assert_eq!(lengths(&world).await, (5, 20));
    lag_for(&world, 0, 18).await;
    assert_eq!(lengths(&world).await, (5, 20));
    lag_for(&world, 0, 3).await;
    assert_eq!(lengths(&world).await, (5, 5));
    freeze(&world, 1, true);
    sleep(7).await;
    assert_eq!(sources(&world.failovers().await), [1].into());
}

/// Law: leases stay long if the overload shows again, or the leader changes, at any point in a trial of the normal pace.
#[tokio::test(start_paused = true)]
async fn a_lasting_overload_has_no_short_leases() {
    for (trial_seconds, changes_leader) in [1, 5, 9].into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut world = world().await;
        overload_for(&world, 2).await;
        lag_for(&world, 0, 10 + trial_seconds).await;
        assert!(!world.leader().pacing().is_shedding());
        assert_eq!(lengths(&world).await, (20, 20), "{trial_seconds} s");
        if changes_leader {
            world.change_leader().await;
        }
        lag_for(&world, 300, 1).await;
        assert_eq!(lengths(&world).await, (20, 20), "{trial_seconds} s, {changes_leader}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slight_lag_raises_only_the_record_of_a_large_fleet() {
    let world = World::new(Installation::New, vec![Spec::default(); 60]).await;
    lag_for(&world, 60, 1).await;
    assert_eq!(lengths(&world).await, (5, 10));
    lag_for(&world, 0, 1).await;
    assert_eq!(lengths(&world).await, (5, 5));
}

#[tokio::test(start_paused = true)]
async fn leases_stay_short_while_the_store_is_full_or_the_leader_hangs() {
    let world = world().await;
    lag_for(&world, 1_500, 5).await;
    assert_eq!(lengths(&world).await, (5, 5));
    world.store.set_full(true);
    overload_for(&world, 5).await;
    assert_eq!(lengths(&world).await, (5, 5));
    world.store.set_full(false);
    overload_for(&world, 2).await;
    assert_eq!(lengths(&world).await, (20, 20));

    world.store.set_full(true);
    lag_for(&world, 0, 50).await;
    assert_eq!(lengths(&world).await, (5, 20));
    assert_eq!(world.leader().leadership().lease_lengths().longest(), Duration::from_secs(5));
}

#[tokio::test(start_paused = true)]
async fn a_datanode_is_lost_only_after_a_long_lease_of_silence() {
    let world = world().await;
    overload_for(&world, 3).await;
    freeze(&world, 1, true);
    lag_for(&world, 0, 18).await;
    assert_eq!(world.events("node_lost").await, []);
    lag_for(&world, 0, 4).await;
    assert_eq!(sources(&world.failovers().await), [1].into());
}

#[tokio::test(start_paused = true)]
async fn a_successor_continues_long_leases_and_waits_for_them() {
    let mut world = world().await;
    overload_for(&world, 3).await;
    freeze(&world, 1, true);
    world.change_leader().await;
    lag_for(&world, 0, 1).await;
    assert_eq!(lengths(&world).await, (20, 20));
    lag_for(&world, 0, 23).await;
    assert_eq!(world.failovers().await, []);
    lag_for(&world, 0, 20).await;
    assert_eq!((sources(&world.failovers().await), lengths(&world).await), ([1].into(), (5, 5)));
}

/// Law: however often the leader changes, leases return to the setting 20 s after an overload, and stay there.
#[tokio::test(start_paused = true)]
async fn changes_of_leader_do_not_prolong_an_overload() {
    for gap in [1, 3, 7, 12, 19, 25] {
        let mut world = world().await;
        overload_for(&world, 2).await;
        for second in 1..=50 {
            lag_for(&world, 0, 1).await;
            match second {
                ..=19 => assert_eq!(lengths(&world).await.0, 20, "{second} s, every {gap} s"),
                20..=23 => {}
                _ => assert_eq!(lengths(&world).await.0, 5, "{second} s, every {gap} s"),
            }
            if second % gap == 0 {
                world.change_leader().await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_that_was_raised_in_advance_is_no_overload() {
    let mut world = World::new(Installation::New, vec![Spec::default(); 60]).await;
    lag_for(&world, 60, 1).await;
    assert_eq!(lengths(&world).await, (5, 10));
    world.change_leader().await;
    lag_for(&world, 0, 1).await;
    assert_eq!((lengths(&world).await, world.leader().pacing().is_shedding()), ((5, 5), false));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_replica_assumes_that_the_overload_lasts() {
    let mut world = world().await;
    overload_for(&world, 2).await;
    world.is_cold = true;
    world.change_leader().await;
    lag_for(&world, 0, 1).await;
    assert_eq!((lengths(&world).await, world.leader().pacing().is_shedding()), ((20, 20), true));
}

/// An older `metactl` raises the term after it has waited for the configured lease only.
#[tokio::test(start_paused = true)]
async fn a_leader_completes_the_wait_of_an_older_restore() {
    let mut world = world().await;
    let backup = outdated_backup(&mut world).await;
    roll_back(&world, backup).await;
    world.store.put(keys().term_current(), encode(&CounterRecord { value: 10_000 })).await;
    // The second leader has a record of its predecessor, and must wait all the same.
    world.change_leader().await;
    sleep(1).await;
    world.change_leader().await;
    assert_waits_for_long_leases(&world).await;
}

#[tokio::test(start_paused = true)]
async fn a_replica_notices_a_backup_of_the_same_term() {
    let mut world = world().await;
    let backup = outdated_backup(&mut world).await;
    roll_back(&world, backup).await;
    world.change_leader().await;
    assert_waits_for_long_leases(&world).await;
}

/// Datanode 1 was silent while its regions moved, so only a datanode that is silent now has seen the lost changes.
#[tokio::test(start_paused = true)]
async fn a_restarted_replica_waits_for_the_datanodes_that_are_missing() {
    let mut world = world().await;
    let backup = outdated_backup(&mut world).await;
    roll_back(&world, backup).await;
    world.machine(1, |machine| machine.stamp = None);
    world.is_cold = true;
    world.change_leader().await;
    assert_waits_for_long_leases(&world).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_replicas_resume_within_two_heartbeats_if_most_datanodes_return() {
    for (outage, missing) in [(0, 0), (12, 0), (0, 1), (12, 1)] {
        let mut world = world().await;
        world.leader().end();
        (1..=missing).for_each(|id| world.kill(id));
        let regions = 64 - 16 * usize::try_from(missing).unwrap();
        sleep(outage).await;
        world.is_cold = true;
        world.change_leader().await;
        sleep(2).await;
        assert_eq!(world.writable().len(), regions, "after {outage} s, without {missing}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_valid_lease_is_renewed_throughout_a_hold() {
    let mut world = world().await;
    (2..=4).for_each(|id| world.kill(id));
    world.is_cold = true;
    world.change_leader().await;
    let own = world.regions_of(1);
    for _ in 0..20 {
        sleep(1).await;
        assert!(world.leader().leadership().hold().is_open(world.now()));
        assert!(own.iter().all(|region| world.writable().contains(region)));
    }
}
