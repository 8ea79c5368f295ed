//! Regions that kill processes or fail everywhere. Each rule has a test that fails without it.

use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::id::RegionId;
use metasrv_proto::admin::{AutoSharding, MigrateRegionRequest, RetryRegionsRequest};

use super::impairment::fenced;
use super::machine::Spec;
use super::world::{Installation, ROUND, World, sleep};

/// Makes the first region of datanode 1 too large for any process.
async fn oversize(world: &World) -> RegionId {
    let region = *world.machines.large.lock().insert(world.regions_of(1)[0]);
    sleep(3).await;
    *world.machines.oversized.lock().insert(region)
}

async fn retry(world: &World, region: RegionId) -> Vec<u64> {
    let request = RetryRegionsRequest { region_ids: vec![region.0], reason: String::new() };
    world.send(request).await.unwrap().region_ids
}

fn is_followed(world: &World, region: RegionId) -> bool {
    world.machines.running.lock().values().any(|machine| machine.datanode.followers.contains_key(&region))
}

async fn causes(world: &World) -> Vec<String> {
    world.status().await.1.into_iter().map(|(code, _)| code).collect()
}

#[tokio::test(start_paused = true)]
async fn an_oversized_region_kills_four_processes_in_two_minutes_and_is_named() {
    for installation in [Installation::New, Installation::NewWithFencing] {
        let mut world = super::impairment::fleet(installation, vec![Spec::default(); 4]).await;
        let region = oversize(&world).await;
        let kills = world.supervise(120, true).await;
        assert!((3..=4).contains(&kills), "{kills} kills");
        assert_eq!((world.writable().len(), causes(&world).await), (63, vec!["quarantined".to_owned()]));
        let condition = world.condition(Kind::RegionQuarantined).unwrap();
        assert!(condition.starts_with(&format!("region {region}: ")), "{condition}");

        *world.machines.oversized.lock() = None;
        assert_eq!(retry(&world, region).await, [region.0]);
        world.wait_until(5, |world| world.writable().len() == 64).await;
        sleep(10).await;
        assert_eq!(
            (world.condition(Kind::RegionQuarantined), retry(&world, region).await),
            (None, Vec::new())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_region_that_nothing_tells_apart_is_found_by_batches() {
    let mut world = fenced(4).await;
    *world.machines.oversized.lock() = Some(world.regions_of(1)[0]);
    let kills = world.supervise(120, true).await;
    assert!(kills <= 7, "{kills} kills");
    assert_eq!(world.writable().len(), 63);
}

#[tokio::test(start_paused = true)]
async fn without_a_supervisor_the_last_datanode_survives() {
    let mut world = fenced(4).await;
    oversize(&world).await;
    assert_eq!(world.supervise(600, false).await, 3);
    assert_eq!(world.writable().len(), 63);
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_continues_the_quarantine() {
    let mut world = fenced(4).await;
    oversize(&world).await;
    world.supervise(90, true).await;
    world.change_leader().await;
    assert_eq!(world.supervise(60, true).await, 0);
    assert_eq!(causes(&world).await, ["quarantined"]);
}

#[tokio::test(start_paused = true)]
async fn followers_are_held_back_with_their_region() {
    let mut world = World::followed(Installation::NewWithFencing, 6, 1, 4).await;
    oversize(&world).await;
    let kills = world.supervise(120, true).await;
    assert!(kills <= 4, "{kills} kills");
    assert_eq!(world.writable().len(), 23);
}

#[tokio::test(start_paused = true)]
async fn followers_return_when_a_quarantine_ends() {
    let mut world = World::followed(Installation::NewWithFencing, 6, 1, 4).await;
    let region = oversize(&world).await;
    world.supervise(90, true).await;
    world.change_leader().await;
    sleep(20).await;
    *world.machines.oversized.lock() = None;
    retry(&world, region).await;
    world.wait_until(10, |world| is_followed(world, region)).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_follower_waits_until_the_writer_has_survived_the_region() {
    let mut world = World::followed(Installation::NewWithFencing, 6, 1, 4).await;
    let (region, spec) = (world.regions_of(1)[0], world.machine(1, |machine| machine.spec.clone()));
    world.kill(1);
    world.wait_until(5, |world| world.writable().contains(&region)).await;
    world.start(1, spec);
    sleep(2).await;
    assert!(!is_followed(&world, region));
    world.wait_until(10, |world| is_followed(world, region)).await;
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_kills_a_small_datanode_is_held_back() {
    let mut world = World::followed(Installation::NewWithFencing, 2, 1, 1).await;
    let (region, spec) = (world.regions_of(1)[0], world.machine(2, |machine| machine.spec.clone()));
    let mut kills = 0;
    for _ in 0..120 {
        sleep(1).await;
        if world.machine(2, |machine| machine.datanode.followers.contains_key(&region)) {
            kills += 1;
            world.kill(2);
            world.start(2, spec.clone());
        }
    }
    assert!(kills <= 4, "{kills} kills");
    assert!(world.condition(Kind::RegionQuarantined).is_some_and(|it| it.contains("a copy")));
}

#[tokio::test(start_paused = true)]
async fn intact_regions_whose_datanodes_died_for_other_reasons_return_soon() {
    let mut world = fenced(4).await;
    let region = oversize(&world).await;
    while world.events("region_quarantined").await.is_empty() {
        world.supervise(1, true).await;
    }
    *world.machines.oversized.lock() = None;
    world.wait_until(25, |world| world.writable().contains(&region) && world.writable().len() == 64).await;
}

/// Waits until a region has a writer, and returns its id. Returns `None` once any region has been quarantined.
async fn next_writer(world: &World, region: RegionId) -> Option<u64> {
    while world.events("region_quarantined").await.is_empty() {
        let writes = |id: &u64| world.machine(*id, |it| it.datanode.writes(region, world.now()));
        match (1..=4).find(writes) {
            Some(id) => return Some(id),
            None => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
    None
}

/// Kills and restarts the writer of a region `times` times, each `delay` after it has got the lease. Returns the next
/// writer.
async fn chase(world: &mut World, region: RegionId, times: usize, delay: Duration) -> Option<u64> {
    for _ in 0..times {
        let writer = next_writer(world, region).await?;
        tokio::time::sleep(delay).await;
        let spec = world.machine(writer, |machine| machine.spec.clone());
        world.kill(writer);
        world.start(writer, spec);
    }
    next_writer(world, region).await
}

#[tokio::test(start_paused = true)]
async fn a_series_of_kills_is_blamed_only_on_a_large_region_or_an_early_death() {
    for (is_large, delay_ms, is_blamed) in [(false, 800, false), (false, 200, true), (true, 800, true)] {
        let mut world = fenced(4).await;
        let region = world.regions_of(1)[0];
        *world.machines.large.lock() = is_large.then_some(region);
        sleep(3).await;
        let writer = chase(&mut world, region, 8, Duration::from_millis(delay_ms)).await;
        assert_eq!(writer.is_none(), is_blamed, "large: {is_large}, killed after {delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_migration_clears_a_region_of_earlier_deaths() {
    let mut world = World::new(Installation::NewWithFencing, vec![Spec::default(); 4]).await;
    world.create_keyspace(1, AutoSharding::Off).await;
    world.wait_until(5, |world| !world.writable().is_empty()).await;
    let (region, delay) = (*world.writable().first().unwrap(), Duration::from_millis(200));
    *world.machines.large.lock() = Some(region);
    sleep(3).await;
    let writer = chase(&mut world, region, 2, delay).await.unwrap();
    sleep(1).await;
    let to_node = Some(writer % 4 + 1);
    world.send(MigrateRegionRequest { region_id: region.0, to_node, reason: String::new() }).await.unwrap();
    sleep(1).await;
    assert_eq!(next_writer(&world, region).await, to_node);
    assert!(chase(&mut world, region, 1, delay).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn damaged_regions_stop_moving_and_count_against_no_datanode() {
    let mut world = World::even(Installation::NewWithFencing, 3, AutoSharding::Off).await;
    let damaged = world.regions_of(1)[..4].to_vec();
    world.machines.damaged.lock().clone_from(&damaged);
    world.kill(1);
    world.start(1, Spec::default());
    sleep(10 * ROUND).await;
    assert!(causes(&world).await.iter().all(|code| code == "quarantined"), "{:?}", world.status().await);
    let failovers = world.failovers().await.len();
    world.assert_at_rest().await;
    assert_eq!((world.failovers().await.len(), world.writable().len()), (failovers, 44));

    world.kill(2);
    world.wait_until(15, |world| world.writable().len() == 44).await;
    world.machines.damaged.lock().clear();
    world.wait_until(45, |world| world.writable().len() == 48).await;
}
