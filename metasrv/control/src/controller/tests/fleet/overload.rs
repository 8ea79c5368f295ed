//! A leader that is behind its input. Each rule has a test that fails without it.

use std::time::Duration;

use metasrv_proto::admin::AutoSharding;

use super::impairment::fenced;
use super::machine::{Spec, key};
use super::world::{Installation, ROUND, World, sleep, sources};

/// Lets `seconds` pass, in which the leader measures this lag.
pub(super) async fn lag_for(world: &World, lag_ms: u64, seconds: u64) {
    for _ in 0..seconds * 10 {
        world
            .leader()
            .metrics()
            .lags
            .update(|lags| lags.own.observe(Duration::from_millis(lag_ms), world.now()));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

pub(super) fn freeze(world: &World, id: u64, is_frozen: bool) {
    world.machine(id, |it| (it.is_frozen, it.is_port_silent) = (is_frozen, is_frozen));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_behind_sheds_until_it_has_kept_up() {
    let world = World::new(Installation::NewWithFencing, vec![Spec::default(); 60]).await;
    let pace = || {
        let leader = world.leader();
        (
            leader.nodes().heartbeat_interval().as_millis(),
            leader.pacing().lane_interval().is_some(),
            leader.pacing().stats_interval().as_secs(),
        )
    };
    assert_eq!(pace(), (1_000, true, 0));
    lag_for(&world, 300, 1).await;
    lag_for(&world, 0, 9).await;
    assert_eq!(pace(), (2_500, false, 7));
    lag_for(&world, 0, 2).await;
    assert_eq!(pace(), (1_000, true, 0));
}

#[tokio::test(start_paused = true)]
async fn balancing_waits_for_the_end_of_an_overload() {
    let mut world = World::even(Installation::New, 1, AutoSharding::Off).await;
    lag_for(&world, 300, 1).await;
    world.start(2, Spec::default());
    lag_for(&world, 100, 10 * ROUND).await;
    assert_eq!(world.counts(), [16, 0]);
    lag_for(&world, 0, 10 * ROUND).await;
    assert_eq!(world.counts(), [8, 8]);
}

#[tokio::test(start_paused = true)]
async fn only_a_proven_exit_fails_over_while_the_leader_is_behind() {
    let mut world = fenced(6).await;
    lag_for(&world, 300, 1).await;
    freeze(&world, 1, true);
    let nonce = world.machine(2, |it| it.datanode.process.nonce);
    world.kill(2);
    world.leader().registrar().confirm_exit(&key(2), nonce, "for a test").await.unwrap();
    lag_for(&world, 300, 60).await;
    assert_eq!(sources(&world.failovers().await), [2].into());
    assert_eq!(world.events("node_lost").await.len(), 1);
    lag_for(&world, 0, 6).await;
    assert_eq!(sources(&world.failovers().await), [1, 2].into());
}

#[tokio::test(start_paused = true)]
async fn failovers_wait_while_starved_datanodes_return_after_an_overload() {
    let world = fenced(24).await;
    lag_for(&world, 300, 1).await;
    (1..=6).for_each(|id| freeze(&world, id, true));
    lag_for(&world, 300, 20).await;
    for id in 1..=5 {
        lag_for(&world, 0, 2).await;
        freeze(&world, id, false);
    }
    lag_for(&world, 0, 6).await;
    assert_eq!(sources(&world.failovers().await), [6].into());
}

#[tokio::test(start_paused = true)]
async fn a_successor_waits_for_the_datanodes_of_a_leader_that_was_far_behind() {
    for (lag_ms, is_failed_over) in [(900, true), (4_000, false)] {
        let world = fenced(6).await;
        let lag = Duration::from_millis(lag_ms);
        world.leader().metrics().lags.update(|lags| lags.own.succeed(lag, world.now()));
        freeze(&world, 1, true);
        lag_for(&world, 0, 10).await;
        assert_eq!(!world.failovers().await.is_empty(), is_failed_over, "{lag_ms}");
        lag_for(&world, 0, 10).await;
        assert_eq!(sources(&world.failovers().await), [1].into(), "{lag_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_probe_that_times_out_in_an_overload_is_no_evidence() {
    for (lag_ms, is_impaired) in [(0, true), (300, false)] {
        let world = fenced(6).await;
        world.machine(1, |it| it.is_port_silent = true);
        // Each burst of lag is too short for shedding.
        for _ in 0..60 {
            for lag in [lag_ms, 0, 0, 0, 0].map(Duration::from_millis) {
                world.leader().metrics().lags.update(|lags| lags.own.observe(lag, world.now()));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        assert_eq!(world.regions_of(1).is_empty(), is_impaired, "{lag_ms}");
    }
}

#[tokio::test(start_paused = true)]
async fn processes_that_return_give_no_region_a_strike() {
    let world = fenced(6).await;
    sleep(60).await;
    let region = world.regions_of(1)[0];
    let owner = || world.leader().nodes().route_of(region).unwrap().0.id.0;
    // Each owner hangs as soon as it has the region, and resumes after the region has left.
    for _ in 0..4 {
        let hung = owner();
        freeze(&world, hung, true);
        world.wait_until(20, |_| owner() != hung).await;
        freeze(&world, hung, false);
    }
    sleep(3).await;
    assert_eq!(world.events("region_quarantined").await, []);
    assert_eq!(world.writable().len(), 96);
}
