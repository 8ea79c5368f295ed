//! Tests of the placement, promotion and repair of followers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_leader::ControlError;
use metasrv_proto::admin::{
    AutoSharding, ConfigureKeyspaceRequest, DrainNodeRequest, DropRegionRequest, ExplainRegionRequest,
    GetBalanceRequest, ListProceduresRequest, MergeRequest, MigrateRegionRequest, PlacementRecord,
    SetBalanceRequest, SetFollowersRequest, SetMaintenanceRequest, SplitRequest,
};
use metasrv_proto::meta::NodeInfo;
use metasrv_store::schema::record::decode;
use metasrv_store::store::Store as _;

use super::machine::{Spec, key};
use super::world::{DELAY, Installation, ROUND, WARM_UP, World, keys, sleep};

/// Seconds that a follower needs to load, and after which the copies on an absent datanode are replaced.
const LOAD: u64 = 20;
const REPLACE_AFTER: u64 = 300;

fn spec(zone: u64) -> Spec {
    let info = NodeInfo { zone: format!("z{zone}"), ..NodeInfo::default() };
    Spec { info, follower_load_time: Some(Duration::from_secs(LOAD)), ..Spec::default() }
}

impl World {
    /// Starts `nodes` datanodes in `zones` zones with `each` regions, and waits until each region has a warm follower.
    pub(super) async fn followed(installation: Installation, nodes: u64, zones: u64, each: usize) -> World {
        let world = World::new(installation, (1..=nodes).map(|id| spec(id % zones))).await;
        world.create_keyspace(nodes as usize * each, AutoSharding::Off).await;
        world.set_followers(1).await;
        world.wait_for_warm(nodes as usize * each).await;
        world
    }

    async fn set_followers(&self, followers: u32) {
        let (name, followers) = ("orders".to_owned(), Some(followers));
        let change = ConfigureKeyspaceRequest { name, followers, ..Default::default() };
        self.leader().keyspaces().configure_keyspace(&change).await.unwrap();
    }

    fn gauge(&self, state: &str) -> usize {
        self.leader().metrics().followers.with_label_values(&[state]).get() as usize
    }

    /// Waits until the datanodes have exactly `count` followers, and the leader knows that all are warm.
    async fn wait_for_warm(&self, count: usize) {
        let is_warm = |world: &World| {
            (world.gauge("wanted"), world.gauge("warm"), world.followers().len()) == (count, count, count)
        };
        self.wait_until(10 * LOAD, is_warm).await;
    }

    /// Returns the region, datanode and epoch of each running follower.
    fn followers(&self) -> BTreeSet<(RegionId, u64, Epoch)> {
        let running = self.machines.running.lock();
        let all =
            running.iter().flat_map(|(id, it)| it.datanode.followers.iter().map(move |copy| (id, copy)));
        all.map(|(id, (region, (epoch, _)))| (*region, *id, *epoch)).collect()
    }

    /// Returns the number of loads of the running processes.
    fn loads(&self) -> usize {
        self.machines.running.lock().values().map(|machine| machine.datanode.loads).sum()
    }

    /// Returns each stored list, with its revision.
    async fn lists(&self) -> BTreeMap<RegionId, (Vec<u64>, i64)> {
        let page = self.store.list(&keys().placements()).await.unwrap();
        let list = |stored| (decode::<PlacementRecord>(stored).unwrap().node_ids, stored.mod_revision);
        page.records
            .iter()
            .map(|stored| (keys().parse_placement(&stored.key).unwrap(), list(stored)))
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_datanode_fails_over_to_followers_and_its_copies_are_replaced_late() {
    let mut world = World::followed(Installation::Existing, 12, 3, 16).await;
    let (lists, lost) = (world.lists().await, world.regions_of(12));
    let copies = lists.values().filter(|(nodes, _)| nodes.contains(&12)).count();
    world.kill(12);
    let loads = world.loads();
    world.wait_until(30, |world| world.regions_of(12).is_empty()).await;
    sleep(REPLACE_AFTER - 40).await;
    assert_eq!((world.loads(), world.lists().await), (loads, lists), "only routes have changed");
    assert_eq!(
        world.leader().metrics().follower_failovers.with_label_values(&["warm"]).get(),
        lost.len() as u64
    );
    assert!(world.counts().iter().all(|count| *count * 10 <= 16 * 12), "{:?}", world.counts());
    assert!(
        world.condition(Kind::FollowersMissing).unwrap().contains(&format!("{copies} on absent datanodes"))
    );
    assert_eq!(world.status().await.0, "healthy");

    world.wait_for_warm(192).await;
    assert_eq!(world.loads(), loads + copies);
    for (nodes, _) in world.lists().await.values() {
        assert!(nodes.len() == 2 && nodes[0] % 3 != nodes[1] % 3 && !nodes.contains(&12), "{nodes:?}");
    }
    assert_eq!(world.condition(Kind::FollowersMissing), None);
}

#[tokio::test(start_paused = true)]
async fn a_datanode_that_returns_in_time_or_in_maintenance_gets_its_copies_back() {
    for (maintenance, away) in [(false, REPLACE_AFTER - 20), (true, 3 * REPLACE_AFTER)] {
        let mut world = World::followed(Installation::Existing, 4, 1, 4).await;
        let lists = world.lists().await;
        world.stop(2).await;
        world.send(SetMaintenanceRequest { on: maintenance, reason: String::new() }).await.unwrap();
        let loads = world.loads();
        sleep(away).await;
        world.start(2, spec(0));
        world.wait_for_warm(16).await;
        assert_eq!(world.lists().await, lists);
        assert_eq!(world.loads(), loads + world.machine(2, |it| it.datanode.followers.len()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolling_restart_that_waits_for_readiness_loads_each_copy_once() {
    for installation in [Installation::New, Installation::NewWithFencing] {
        let mut world = World::followed(installation, 6, 3, 16).await;
        sleep(WARM_UP).await;
        for id in 1..=6 {
            let others = world.loads() - world.machine(id, |it| it.datanode.loads);
            world.stop(id).await;
            assert_eq!(world.loads(), others, "the regions of datanode {id} went to warm followers");
            world.start(id, spec(id % 3));
            sleep(LOAD - 1).await;
            assert!(!world.machine(id, |it| it.is_ready));
            world.wait_until(10, |world| world.machine(id, |it| it.is_ready)).await;
        }
        sleep(DELAY + 10 * ROUND).await;
        world.wait_for_warm(96).await;
        assert!(world.is_even() && world.failovers().await.is_empty(), "{:?}", world.counts());
        assert!(world.loads() * 10 <= 96 * 21, "{} loads, including those of balancing", world.loads());
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_ends_when_the_copies_are_warm_elsewhere_or_cannot_be_placed() {
    for (nodes, left) in [(4, 0), (2, 8)] {
        let world = World::followed(Installation::Existing, nodes, 1, 4).await;
        world.send(DrainNodeRequest { node_id: 1, ..Default::default() }).await.unwrap();
        for second in 0.. {
            let procedures = world.send(ListProceduresRequest {}).await.unwrap().procedures;
            if procedures.is_empty() {
                break;
            }
            assert!(second < 2 * LOAD, "{procedures:?}");
            assert!(second != LOAD / 2 || procedures[0].state == "replacing_followers", "{procedures:?}");
            assert!(
                second < 3 || world.gauge("warm") == nodes as usize * 4,
                "a region lost its warm follower"
            );
            sleep(1).await;
        }
        sleep(1).await;
        assert_eq!(
            (world.regions_of(1).len(), world.machine(1, |it| it.datanode.followers.len())),
            (0, left)
        );
        assert_eq!(world.gauge("warm"), nodes as usize * 4);
    }
}

#[tokio::test(start_paused = true)]
async fn the_planner_loads_a_slow_target_as_a_follower_first() {
    let mut world = World::followed(Installation::New, 3, 1, 4).await;
    world.start(4, Spec { follower_load_time: Some(Duration::from_secs(400)), ..spec(0) });
    sleep(400).await;
    assert!(world.events("migration_begun").await.is_empty());
    world.wait_until(2_000, World::is_even).await;
    world.wait_until(2_000, |world| world.followers().len() == 12).await;
    world.assert_at_rest().await;
    assert_eq!(world.events("migration_begun").await.len(), world.moves().await.len());
    assert_eq!(world.gauge("warm"), 12);
}

#[tokio::test(start_paused = true)]
async fn switching_balancing_off_ends_the_moves_that_are_loading() {
    let mut world = World::followed(Installation::New, 3, 1, 4).await;
    world.start(4, Spec { follower_load_time: Some(Duration::from_secs(400)), ..spec(0) });
    sleep(WARM_UP + 2 * ROUND).await;
    assert!(world.send(GetBalanceRequest::default()).await.unwrap().running > 0);
    world.send(SetBalanceRequest { mode: "off".to_owned(), reason: String::new() }).await.unwrap();
    sleep(400).await;
    assert_eq!((world.regions_of(4).len(), world.followers().len(), world.gauge("warm")), (0, 12, 12));
}

#[tokio::test(start_paused = true)]
async fn a_thousand_quiet_followers_on_each_datanode_cause_no_work_even_for_a_new_leader() {
    let mut world = World::followed(Installation::Existing, 2, 1, 1_000).await;
    let received = |world: &World| [1, 2].map(|id| world.machine(id, |it| it.datanode.received.len()));
    let before = (world.lists().await, received(&world), world.loads());
    sleep(10).await;
    world.change_leader().await;
    world.wait_for_warm(2_000).await;
    sleep(10).await;
    assert!((world.lists().await, received(&world), world.loads()) == before);
}

#[tokio::test(start_paused = true)]
async fn a_split_copies_the_list_and_a_merge_deletes_one() {
    let world = World::followed(Installation::Existing, 3, 1, 1).await;
    let (keyspace, at) = ("orders".to_owned(), vec![1, 0, 0, 0, 0, 0, 0, 0]);
    let split = SplitRequest { keyspace: keyspace.clone(), at: at.clone(), ..Default::default() };
    let split = world.send(split).await.unwrap();
    let (left, right, lists) =
        (RegionId(split.left_region_id), RegionId(split.right_region_id), world.lists().await);
    assert_eq!(lists[&left].0, lists[&right].0);
    let route = world.store.get(&keys().region(right)).await.unwrap().unwrap();
    assert_eq!(route.create_revision, lists[&right].1, "one transaction");
    world.wait_for_warm(4).await;
    let merged = world.send(MergeRequest { keyspace, at, reason: String::new() }).await.unwrap();
    world.wait_for_warm(3).await;
    sleep(2).await;
    assert!(!world.lists().await.contains_key(&right));
    assert!(world.followers().iter().any(|(region, _, epoch)| (*region, epoch.0) == (left, merged.epoch)));

    world.set_followers(0).await;
    world.wait_for_warm(0).await;
    assert!(world.lists().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn followers_are_told_an_epoch_only_after_the_writer_has_reported_it() {
    let world = World::followed(Installation::Existing, 2, 1, 1).await;
    let (region, followers) = (RegionId(1), world.followers());
    let node = world.leader().nodes().route_of(region).unwrap().0.id.0;
    // A datanode whose storage hangs opens nothing.
    world.machine(node, |it| (it.spec.checks_storage, it.is_cut_off) = (false, true));
    sleep(1).await;
    let split = SplitRequest { keyspace: "orders".to_owned(), at: vec![1; 8], ..Default::default() };
    let epoch = Epoch(world.send(split).await.unwrap().epoch);
    sleep(3).await;
    assert_eq!(world.followers(), followers);
    world.cut_off(node, false);
    world.wait_for_warm(3).await;
    assert!(world.followers().contains(&(region, 3 - node, epoch)));
}

#[tokio::test(start_paused = true)]
async fn a_migration_turns_its_source_into_a_follower_and_an_undone_one_keeps_its_target() {
    let world = World::followed(Installation::Existing, 3, 1, 1).await;
    let (region, follower, _) = *world.followers().first().unwrap();
    let source = world.leader().nodes().route_of(region).unwrap().0.id.0;
    let migrate = MigrateRegionRequest { region_id: region.0, ..Default::default() };
    let loads = world.loads();
    let best = world.send(ExplainRegionRequest { region_id: region.0 }).await.unwrap().placement.remove(0);
    assert_eq!((best.node_id, &*best.outcome, &*best.why), (follower, "best", "it has a warm follower"));
    world.machine(follower, |it| it.datanode.refuses.insert("catch_up"));
    assert_eq!(world.send(migrate.clone()).await.unwrap().to_node, follower);
    sleep(10).await;
    assert!(world.followers().contains(&(region, follower, Epoch(2))) && world.moves().await.is_empty());
    world.machine(follower, |it| it.datanode.refuses.clear());
    world.send(migrate.clone()).await.unwrap();
    sleep(5).await;
    assert!(world.followers().contains(&(region, source, Epoch(3))));
    assert_eq!(world.loads(), loads);

    world.send(MigrateRegionRequest { to_node: Some(6 - source - follower), ..migrate }).await.unwrap();
    sleep(5).await;
    assert_eq!((world.loads(), world.followers().len(), world.gauge("warm")), (loads + 1, 3, 3));
}

#[tokio::test(start_paused = true)]
async fn a_failed_copy_goes_elsewhere_and_does_not_come_back() {
    let world = World::followed(Installation::Existing, 3, 1, 4).await;
    world.machine(3, |it| it.datanode.followers_fail = true);
    sleep(2).await;
    world.wait_for_warm(12).await;
    let loads = world.loads();
    sleep(REPLACE_AFTER).await;
    assert_eq!((world.loads(), world.machine(3, |it| it.datanode.followers.len())), (loads, 0));
}

#[tokio::test(start_paused = true)]
async fn a_datanode_without_support_neither_follows_nor_leads_while_another_can() {
    let mut world = World::followed(Installation::New, 3, 1, 4).await;
    world.start(4, Spec::default());
    sleep(WARM_UP + 10 * ROUND).await;
    world.kill(1);
    world.wait_until(30, |world| world.regions_of(1).is_empty()).await;
    world.stop(2).await;
    assert_eq!((world.regions_of(4).len(), world.machine(4, |it| it.datanode.loads)), (0, 0));
    world.stop(3).await;
    assert_eq!(world.regions_of(4).len(), 12);
    assert_eq!(world.leader().nodes().get(&key(4)).unwrap().process.takes_followers(), Some(false));
}

#[tokio::test(start_paused = true)]
async fn plain_regions_get_followers_by_id_or_group_and_keep_them_under_a_new_leader() {
    let mut world = World::new(Installation::Existing, vec![spec(0); 3]).await;
    world.create(4, "logs", None).await.unwrap();
    world.create_keyspace(1, AutoSharding::Off).await;
    let by_id = |ids: &[u64], followers| SetFollowersRequest {
        region_ids: ids.to_vec(),
        followers,
        ..Default::default()
    };
    assert!(matches!(world.send(by_id(&[1, 9], 1)).await, Err(ControlError::NotFound(_))));
    assert!(matches!(world.send(by_id(&[1, 5], 1)).await, Err(ControlError::Refused(_))));
    assert!(world.lists().await.is_empty());

    let group = SetFollowersRequest { group: "logs".to_owned(), followers: 2, ..Default::default() };
    assert_eq!(world.send(group.clone()).await.unwrap().changed, 4);
    assert_eq!(world.send(group).await.unwrap().changed, 0);
    world.wait_for_warm(8).await;
    assert_eq!(world.send(by_id(&[1], 3)).await.unwrap().warnings.len(), 1);
    sleep(1).await;
    assert!(world.condition(Kind::FollowersMissing).unwrap().contains("1 without an eligible datanode"));
    world.send(by_id(&[1], 1)).await.unwrap();
    world.send(by_id(&[2], 0)).await.unwrap();
    world.send(DropRegionRequest { region_id: 3, reason: String::new() }).await.unwrap();
    world.change_leader().await;
    world.wait_for_warm(3).await;
    assert_eq!(world.lists().await.into_keys().collect::<Vec<_>>(), [RegionId(1), RegionId(4)]);
    assert_eq!(world.events("followers_set").await.len(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_placement_is_replaced() {
    let mut world = World::followed(Installation::Existing, 2, 1, 1).await;
    world.store.put(keys().placement(RegionId(1)), b"garbage".to_vec()).await;
    world.store.put(keys().placement(RegionId(9)), b"garbage".to_vec()).await;
    world.change_leader().await;
    sleep(3).await;
    world.wait_for_warm(2).await;
    assert_eq!((world.lists().await.len(), world.condition(Kind::RecordUnreadable)), (2, None));
}
