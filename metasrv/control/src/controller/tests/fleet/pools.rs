//! The brake of each pool. The simulation's phase `healing` runs the same rules with the real SDK.

use super::impairment::fleet;
use super::machine::Spec;
use super::world::{Installation, ROUND, World, sleep};

#[tokio::test(start_paused = true)]
async fn replacements_release_the_brake_across_a_change_of_leader_and_restarts_do_not() {
    let mut world = fleet(Installation::New, vec![Spec::default(); 4]).await;
    world.machines.vanished.lock().extend(1..=4);
    (1..=4).for_each(|id| world.kill(id));
    sleep(10).await;
    world.start(1, Spec::default());
    world.start(5, Spec::default());
    sleep(60).await;
    world.change_leader().await;
    sleep(60).await;
    assert_eq!((world.failovers().await.len(), world.writable().len()), (0, 16));
    world.start(6, Spec::default());
    world.wait_until(3, |world| world.writable().len() == 64).await;
}

#[tokio::test(start_paused = true)]
async fn an_empty_datanode_that_restarts_under_a_new_leader_replaces_no_other() {
    let mut world = fleet(Installation::New, vec![Spec::default(); 5]).await;
    for id in [4, 5] {
        world.kill(id);
        world.wait_until(30, |world| world.regions_of(id).is_empty()).await;
        sleep(60).await;
    }
    world.machines.vanished.lock().extend(1..=3);
    (1..=3).for_each(|id| world.kill(id));
    world.change_leader().await;
    sleep(10).await;
    (4..=5).for_each(|id| world.start(id, Spec::default()));
    sleep(30).await;
    assert_eq!((world.regions_of(4), world.regions_of(5)), (vec![], vec![]));
}

#[tokio::test(start_paused = true)]
async fn the_brake_waits_for_vanished_machines_but_not_for_those_that_refuse_connections() {
    for (has_vanished, changes_leader) in [(false, false), (false, true), (true, false)] {
        let mut world = fleet(Installation::New, vec![Spec::default(); 5]).await;
        let regions = world.writable().len();
        // A later leader learns from the store that the ports were reached.
        sleep(30).await;
        world.machines.vanished.lock().extend((1..=3).filter(|_| has_vanished));
        (1..=3).for_each(|id| world.kill(id));
        if changes_leader {
            world.change_leader().await;
        }
        sleep(20).await;
        assert!(world.writable().len() < regions, "the brake holds at first");
        sleep(40).await;
        assert_eq!(world.writable().len() == regions, !has_vanished, "{changes_leader}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_engaged_brake_delays_no_failover_move_or_follower_of_another_pool() {
    let mut world = World::followed(Installation::New, 3, 1, 4).await;
    for id in 11..=14 {
        world.start(id, Spec { storage: "other", ..Spec::default() });
        sleep(2).await;
        world.create(1, "", Some(id)).await.unwrap();
    }
    sleep(5).await;
    (11..=14).for_each(|id| world.kill(id));
    let spec = world.machine(1, |machine| machine.spec.clone());
    world.kill(1);
    world.wait_until(8, |world| world.writable().len() == 12).await;
    world.start(4, spec);
    let followers = |world: &World| {
        world.machines.running.lock().values().map(|it| it.datanode.followers.len()).sum::<usize>()
    };
    world.wait_until(30 * ROUND, |world| world.is_even() && followers(world) == 12).await;
    assert!(world.status().await.1.iter().any(|(code, _)| code == "too_many_silent"));
}
