//! Storages that hang, ports that die, and the guards against a cascade. Each guard has a test that fails
//! without it (`make mutations-of-tests`).

use std::collections::BTreeSet;

use metasrv_base::conditions::Kind;
use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{AutoSharding, ExplainRegionRequest, MigrateRegionRequest, SetFailoverRequest};
use metasrv_proto::meta::NodeInfo;

use super::machine::{Spec, key};
use super::world::{Installation, World, sleep, sources};

/// Starts datanodes with 16 regions each. A new leader evacuates at once, so no test waits for the planner.
pub(super) async fn fleet(installation: Installation, specs: Vec<Spec>) -> World {
    let regions = specs.len() * 16;
    let world = World::new(installation, specs).await;
    world.create_keyspace(regions, AutoSharding::Off).await;
    sleep(5).await;
    world
}

pub(super) async fn fenced(nodes: usize) -> World {
    fleet(Installation::NewWithFencing, vec![Spec::default(); nodes]).await
}

async fn order(world: &World, order: Order) {
    world.send(SetFailoverRequest { order: Some(order), reason: String::new() }).await.unwrap();
}

pub(super) fn unhealthy(causes: &[(&str, u64)]) -> (String, Vec<(String, u64)>) {
    ("unhealthy".to_owned(), causes.iter().map(|(code, node)| ((*code).to_owned(), *node)).collect())
}

#[tokio::test(start_paused = true)]
async fn regions_leave_a_datanode_whose_storage_hangs() {
    let paused = fenced(12).await;
    order(&paused, Order::PauseMs(600_000)).await;
    paused.cut_off(3, true);
    let without_failover = paused.downtime(120).await;
    assert_eq!(paused.status().await, unhealthy(&[("node_impaired", 3), ("failover_paused", 0)]));
    let why = paused.send(ExplainRegionRequest { region_id: paused.regions_of(3)[0].0 }).await.unwrap();
    assert!(why.writer == "in_doubt" && why.verdict.contains("storage checks fail: late"), "{why:?}");

    let world = fenced(12).await;
    world.cut_off(3, true);
    let downtime = world.downtime(120).await;
    assert!(downtime * 10 <= without_failover, "{downtime} against {without_failover} region-seconds");
    let failovers = world.failovers().await;
    assert_eq!((failovers.len(), sources(&failovers)), (16, BTreeSet::from([3])));
    assert!(
        world
            .condition(Kind::NodeImpaired)
            .is_some_and(|it| it.starts_with("datanode-3: storage checks fail"))
    );
    assert_eq!((world.status().await.0.as_str(), world.moves().await.len()), ("healthy", 0));

    world.cut_off(3, false);
    world.wait_until(100, World::is_even).await;
    assert_eq!(
        (world.events("node_impaired").await.len(), world.events("node_recovered").await.len()),
        (1, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn on_a_storage_that_does_not_fence_leases_are_withheld_and_expire_first() {
    let world = fleet(Installation::New, vec![Spec::default(); 3]).await;
    let withheld = |world: &World| world.leader().nodes().get(&key(1)).unwrap().regions.withheld().len();
    world.cut_off(1, true);
    world.wait_until(10, |world| withheld(world) == 16).await;
    let migration = MigrateRegionRequest { region_id: world.regions_of(1)[0].0, ..Default::default() };
    assert!(world.send(migration).await.unwrap_err().to_string().contains("is failing over"));
    world.cut_off(1, false);
    world.wait_until(3, |world| withheld(world) == 0).await;
    sleep(10).await;
    assert_eq!(
        (world.failovers().await.len(), world.downtime(1).await),
        (0, 0),
        "the datanode has recovered in time"
    );

    world.cut_off(1, true);
    // The datanodes assert that no two of them hold a lease for one region.
    world.downtime(20).await;
    assert_eq!((world.counts(), world.downtime(1).await), (vec![0, 24, 24], 0));
}

#[tokio::test(start_paused = true)]
async fn an_impaired_datanode_is_only_reported_if_its_storage_does_not_fence() {
    let world = fleet(Installation::New, vec![Spec { fences: false, ..Spec::default() }; 3]).await;
    world.cut_off(1, true);
    sleep(60).await;
    assert_eq!(world.failovers().await, []);
    assert_eq!(world.status().await, unhealthy(&[("node_impaired", 1), ("evacuation_held", 1)]));
}

#[tokio::test(start_paused = true)]
async fn stuck_writes_are_reported_and_move_nothing() {
    let world =
        fleet(Installation::NewWithFencing, vec![Spec { checks_storage: false, ..Spec::default() }; 3]).await;
    let region = world.regions_of(2)[5].0;
    world.machine(2, |machine| machine.stuck = vec![region]);
    sleep(60).await;
    assert_eq!(world.status().await, unhealthy(&[("writes_stuck", 2)]));
    assert_eq!(world.send(crate::commands::Assess).await.unwrap().regions_in_doubt, 1);
    assert_eq!(
        (world.events("writes_stuck").await.len(), world.leader().metrics().regions_stuck.get()),
        (1, 1)
    );
    world.machine(2, |machine| machine.stuck.clear());
    sleep(2).await;
    assert_eq!((world.status().await.0.as_str(), world.condition(Kind::WritesStuck)), ("healthy", None));
    assert_eq!(world.failovers().await, []);
}

#[tokio::test(start_paused = true)]
async fn an_outage_for_all_moves_nothing() {
    let mut downtimes = Vec::new();
    for is_paused in [true, false] {
        let world = fenced(12).await;
        if is_paused {
            order(&world, Order::PauseMs(600_000)).await;
        }
        (1..=12).for_each(|id| world.cut_off(id, true));
        let mut downtime = world.downtime(60).await;
        assert_eq!(world.status().await, unhealthy(&[("storage_down", 0)]));
        for id in 1..=12 {
            world.cut_off(id, false);
            downtime += world.downtime(2).await;
        }
        downtimes.push(downtime + world.downtime(45).await);
        assert_eq!(world.leader().metrics().nodes_unfit.with_label_values(&["probation"]).get(), 0);
        if !is_paused {
            world.assert_at_rest().await;
        }
        assert_eq!(world.failovers().await, []);
        for (kind, count) in [("storage_down", 1), ("storage_recovered", 1), ("node_impaired", 0)] {
            assert_eq!(world.events(kind).await.len(), count, "{kind}");
        }
    }
    assert!(downtimes[1] * 10 <= downtimes[0] * 11, "{downtimes:?}");
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_most_datanodes_does_not_crowd_the_others() {
    let world = fenced(7).await;
    (1..=4).for_each(|id| world.cut_off(id, true));
    sleep(60).await;
    assert_eq!((world.counts(), world.status().await), (vec![16; 7], unhealthy(&[("storage_down", 0)])));
    world.cut_off(1, false);
    sleep(30).await;
    assert_eq!(world.failovers().await, [], "the hold outlasts the outage");
    world.wait_until(10, |world| world.counts()[1..4] == [0; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_regions_leave_only_on_an_operators_word() {
    let world = fenced(2).await;
    world.cut_off(1, true);
    sleep(60).await;
    assert_eq!((world.counts(), world.status().await), (vec![16, 16], unhealthy(&[("storage_down", 0)])));
    let checks_wanted = [1, 2].map(|id| world.leader().nodes().get(&key(id)).unwrap().health.checks_wanted());
    assert_eq!(checks_wanted, [false, true], "only the peer is told that another datanode fails");
    order(&world, Order::ResumeMs(600_000)).await;
    world.wait_until(2, |world| world.counts() == [0, 32]).await;
}

#[tokio::test(start_paused = true)]
async fn regions_go_to_another_zone_first() {
    let in_zone = |id: usize| Spec {
        info: NodeInfo { zone: format!("z{}", id / 4), ..Default::default() },
        ..Spec::default()
    };
    let world = fleet(Installation::NewWithFencing, (0..12).map(in_zone).collect()).await;
    for id in 1..=4 {
        world.cut_off(id, true);
        sleep(9).await;
    }
    assert_eq!((world.failovers().await.len(), world.downtime(1).await), (64, 0));
}

#[tokio::test(start_paused = true)]
async fn a_region_that_hangs_its_datanode_affects_two_datanodes_and_goes_back() {
    let world = fenced(12).await;
    let poison = world.regions_of(1)[0];
    *world.machines.poison.lock() = Some(poison);
    sleep(600).await;
    let (failovers, impaired) = (world.failovers().await, world.events("node_impaired").await);
    assert_eq!(impaired.iter().map(|event| event.node_id).collect::<BTreeSet<_>>().len(), 2);
    assert!(sources(&failovers).len() == 2 && failovers.len() <= 18, "{failovers:?}");
    assert!(world.regions_of(1).contains(&poison));
    assert_eq!(world.status().await, unhealthy(&[("node_impaired", 1), ("evacuation_held", 1)]));
    assert!(world.downtime(1).await <= 2, "the second datanode has recovered");
}

#[tokio::test(start_paused = true)]
async fn a_flapping_datanode_is_not_filled_again() {
    let world = fenced(4).await;
    for _ in 0..10 {
        world.cut_off(1, true);
        sleep(20).await;
        world.cut_off(1, false);
        sleep(40).await;
    }
    assert_eq!((world.failovers().await.len(), world.moves().await.len()), (16, 0));
}

#[tokio::test(start_paused = true)]
async fn regions_that_do_not_fit_stay_and_keep_their_leases() {
    let limited = Spec { info: NodeInfo { max_regions: 20, ..NodeInfo::default() }, ..Spec::default() };
    let world = fleet(Installation::New, vec![limited; 3]).await;
    world.cut_off(1, true);
    sleep(30).await;
    assert_eq!(world.counts(), [8, 20, 20]);
    assert_eq!(world.status().await, unhealthy(&[("node_impaired", 1), ("no_target", 0)]));
    assert!(world.leader().nodes().get(&key(1)).unwrap().regions.withheld().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_port_that_never_worked_and_one_that_dies_lose_their_regions() {
    let mut world = fleet(Installation::New, vec![Spec::default(); 5]).await;
    world.kill(1);
    world.start(1, Spec { listens: false, ..Spec::default() });
    world.wait_until(40, |world| world.regions_of(1).is_empty()).await;
    assert!(
        world
            .condition(Kind::PortUnreachable)
            .is_some_and(|it| it.contains("datanode-1") && it.contains("h:1"))
    );
    world.change_leader().await;
    sleep(15).await;
    world.machine(2, |machine| machine.spec.listens = false);
    world.wait_until(40, |world| world.regions_of(2).is_empty()).await;
    assert_eq!(world.regions_of(1), [], "the new leader has never reached the port either");
}

/// Each port in turn is closed for a while, so that its datanode has received regions from the previous ones.
#[tokio::test(start_paused = true)]
async fn a_closed_port_strands_no_region_on_the_target_of_an_evacuation() {
    let world = fleet(Installation::New, vec![Spec::default(); 5]).await;
    for id in 1..=3 {
        world.machine(id, |machine| machine.spec.listens = false);
        world.wait_until(20, |world| world.regions_of(id).is_empty()).await;
        world.machine(id, |machine| machine.spec.listens = true);
        sleep(10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_has_never_reached_a_port_says_that_it_cannot_tell() {
    let world = fleet(Installation::New, vec![Spec { listens: false, ..Spec::default() }; 3]).await;
    sleep(60).await;
    assert_eq!((world.status().await.0.as_str(), world.failovers().await), ("healthy", Vec::new()));
    assert!(world.condition(Kind::PortUnreachable).is_some_and(|it| it.contains("cannot tell")));
    let process = world.machine(1, |machine| machine.datanode.process);
    assert_eq!(world.readiness_obstacle(1, process), "");
}

#[tokio::test(start_paused = true)]
async fn ports_that_an_earlier_leader_reached_must_stay_reachable() {
    let mut world = fleet(Installation::New, vec![Spec::default(); 3]).await;
    sleep(30).await;
    (1..=3).for_each(|id| world.machine(id, |machine| machine.spec.listens = false));
    world.change_leader().await;
    sleep(30).await;
    assert_eq!(world.status().await.0, "unhealthy");
}

#[tokio::test(start_paused = true)]
async fn successful_requests_show_that_a_firewall_blocks_only_the_leader() {
    let world = fleet(Installation::New, vec![Spec::default(); 3]).await;
    (1..=3).for_each(|id| world.machine(id, |it| (it.spec.listens, it.has_clients) = (false, true)));
    sleep(60).await;
    assert_eq!((world.status().await.0.as_str(), world.failovers().await), ("healthy", Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn a_new_process_is_ready_only_when_the_leader_reaches_its_port() {
    let mut world = fleet(Installation::New, vec![Spec::default(); 2]).await;
    world.start(3, Spec { listens: false, ..Spec::default() });
    let process = world.machine(3, |machine| machine.datanode.process);
    for _ in 0..100 {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        assert_ne!(world.readiness_obstacle(3, process), "");
    }
    assert!(world.readiness_obstacle(3, process).contains("cannot connect to h:3"));
    world.machine(3, |machine| machine.spec.listens = true);
    world.wait_until(10, |world| world.readiness_obstacle(3, process).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn failing_requests_are_reported_in_one_region_and_impair_a_datanode_in_most() {
    let world = fenced(3).await;
    let regions: Vec<u64> = world.regions_of(2).iter().map(|region| region.0).collect();
    world.machine(2, |machine| machine.failing = regions[..1].to_vec());
    sleep(30).await;
    assert_eq!(
        (world.status().await, world.failovers().await),
        (unhealthy(&[("requests_fail", 2)]), Vec::new())
    );
    assert!(world.condition(Kind::RequestsFail).is_some_and(|it| it.contains("too many open files")));
    world.machine(2, |machine| machine.failing = regions);
    world.wait_until(30, |world| world.counts() == [24, 0, 24]).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_reaches_no_port_moves_nothing_but_still_fails_over_a_dead_datanode() {
    let mut world = fleet(Installation::New, vec![Spec::default(); 4]).await;
    (1..=4).for_each(|id| world.machine(id, |machine| machine.spec.listens = false));
    sleep(60).await;
    assert_eq!(
        (world.failovers().await.len(), world.status().await.1[0].0.as_str()),
        (0, "port_unreachable")
    );
    world.kill(4);
    world.wait_until(10, |world| world.regions_of(4).is_empty()).await;
}
