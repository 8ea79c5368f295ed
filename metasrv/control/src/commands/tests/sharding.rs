//! Tests of splitting, moving and merging regions by load. `metasrv_core::sharding` tests the rules
//! themselves.

use futures_util::future::join_all;
use metasrv_base::conditions::Kind;
use metasrv_core::grant::Reported;
use metasrv_core::id::Epoch;
use metasrv_leader::testing::{Detail, grant, report};
use metasrv_proto::admin::{
    Advice, AdviseRequest, AutoSharding, ConfigureKeyspaceRequest, HookCalls, InstructionReply,
    KeyspaceSettings, MergeRequest, RegionOutcome, SampledKey, SplitRequest, WriteHealth,
};
use metasrv_proto::meta::mailbox_message::Payload;
use metasrv_proto::meta::{MailboxMessage, NodeInfo, RegionStat};

use super::*;
use metasrv_leader::NewKeyspace;

/// Seconds after which a new leader has measured enough load to act.
const WARM_UP_SECS: u64 = 125;

impl World {
    /// Creates the keyspace `orders`, with `hashed` hash regions or with the given bounds.
    async fn keyspace(&self, hashed: Option<usize>, bounds: &[&str], auto: AutoSharding) {
        let new = NewKeyspace {
            name: "orders".to_owned(),
            hashed,
            bounds: bounds.iter().map(|bound| bound.as_bytes().to_vec()).collect(),
            cluster: metasrv_core::id::ClusterId(0),
            settings: Some(KeyspaceSettings { auto: auto.into(), ..KeyspaceSettings::default() }),
            reason: String::new(),
        };
        self.leader.keyspaces().create_keyspace(&self.pushers, new).await.unwrap();
    }

    fn regions_of(&self, id: u64) -> Vec<(RegionId, Epoch)> {
        let entry = self.leader.nodes().get(&node(id)).unwrap();
        entry.regions.iter().map(|(region, route)| (*region, route.epoch)).collect()
    }

    /// Reports a constant load of `units` for each of these regions of a datanode.
    fn load(&self, id: u64, regions: &[(RegionId, Epoch)], units: i64) {
        let stat = |(region, _): &(RegionId, Epoch)| RegionStat {
            region_id: region.0,
            rcus: units / 2,
            wcus: units - units / 2,
            ..RegionStat::default()
        };
        let stats: Vec<RegionStat> = regions.iter().map(stat).collect();
        let all = units * i64::try_from(stats.len()).unwrap();
        self.record_loads(id, all, &stats);
    }

    /// Advances time while these datanodes send heartbeats and renew the leases of their regions.
    async fn serve(&self, seconds: u64, ids: impl IntoIterator<Item = u64> + Clone) {
        for _ in 0..seconds {
            self.advance(1, ids.clone()).await;
            for id in ids.clone() {
                let held = self.regions_of(id).into_iter().map(|(region, epoch)| Reported { region, epoch });
                grant(&self.leader, &node(id), self.process(id), held.collect());
            }
        }
    }

    async fn advice(&self) -> Vec<Advice> {
        let request = AdviseRequest { keyspace: "orders".to_owned() };
        self.leader.control().send(request).await.unwrap().advice
    }

    /// Returns the text of the first condition of a kind.
    fn condition(&self, kind: Kind) -> Option<String> {
        let current = self.leader.metrics().found.current(self.clock.now());
        current.into_iter().find(|condition| condition.kind == kind).map(|condition| condition.description)
    }

    fn record_loads(&self, id: u64, units: i64, stats: &[RegionStat]) {
        let (process, now) = (self.process(id), self.clock.now());
        self.leader.reports().record_loads(&mut self.lock(id), process, units, stats, now);
    }

    fn set_zone(&self, id: u64, zone: &str) {
        report(&self.leader, id, Detail::Info(NodeInfo { zone: zone.to_owned(), ..NodeInfo::default() }));
    }

    fn serves_only(&self, id: u64, keyspaces: &[&str]) {
        let keyspaces = keyspaces.iter().map(|name| (*name).to_owned()).collect();
        report(&self.leader, id, Detail::Info(NodeInfo { keyspaces, ..NodeInfo::default() }));
    }

    async fn configure(&self, change: ConfigureKeyspaceRequest) {
        let change = ConfigureKeyspaceRequest { name: "orders".to_owned(), ..change };
        self.leader.keyspaces().configure_keyspace(&change).await.unwrap();
    }

    async fn planned_rebalance(&self) -> metasrv_proto::admin::RebalanceResponse {
        let request = RebalanceRequest { dry_run: true, ..Default::default() };
        self.leader.control().send(request).await.unwrap()
    }

    async fn assert_paused(&self, because: &str) {
        let advice = self.advice().await;
        let first = advice.first().unwrap_or_else(|| panic!("nothing is said of {because}"));
        assert_eq!(first.action, "stands_still", "{first:?}");
        assert!(first.why.contains(because), "{because:?} is not in {:?}", first.why);
    }
}

/// Checks that `advise` only recommends moves, and that `on` makes them and records the reason. One of two
/// datanodes has all the load.
#[tokio::test(start_paused = true)]
async fn regions_leave_the_busier_datanode_where_that_is_wanted() {
    let world = World::new(2, 0).await;
    world.keyspace(Some(8), &[], AutoSharding::Advise).await;
    let busy = world.regions_of(1);
    assert_eq!(busy.len(), 4);
    world.load(1, &busy, 100);
    world.serve(WARM_UP_SECS, [1, 2]).await;
    let before = world.store.list(&keys().regions()).await.unwrap().records;
    world.serve(60, [1, 2]).await;
    let advice = world.advice().await;
    let moves: Vec<&Advice> = advice.iter().filter(|advice| advice.action == "move").collect();
    assert_eq!(moves.len(), 2, "{advice:?}");
    for advised in moves {
        assert!(busy.iter().any(|(region, _)| region.0 == advised.region_id), "{advised:?}");
        assert!(
            advised.to_node == 2 && !advised.is_taken && (95..=100).contains(&advised.load),
            "{advised:?}"
        );
    }
    assert_eq!(world.store.list(&keys().regions()).await.unwrap().records, before, "nothing was done");
    let on = ConfigureKeyspaceRequest {
        name: "orders".to_owned(),
        auto: Some(AutoSharding::On.into()),
        ..ConfigureKeyspaceRequest::default()
    };
    let changed = world.leader.keyspaces().configure_keyspace(&on).await.unwrap();
    assert_eq!(changed.settings.map(|it| (it.auto(), it.weight)), Some((AutoSharding::On, 100)));
    world.serve(31, [1, 2]).await;
    let history = world.history().await;
    let begun: Vec<&StoredEvent> = history.iter().filter(|event| event.kind == "migration_begun").collect();
    assert_eq!(begun.len(), 2, "{history:?}");
    assert!(begun[0].why.starts_with("by load: datanode 1 has 189 %"), "{}", begun[0].why);
    assert!(history.iter().any(|event| event.kind == "keyspace_changed" && event.why.contains("auto on")));
    let request = RebalanceRequest { dry_run: true, ..Default::default() };
    world.create(NewRegions { on: Some(NodeId(1)), ..new_regions(20) }).await.unwrap();
    let planned = world.leader.control().send(request).await.unwrap();
    assert!(!planned.moves.is_empty());
    for moved in &planned.moves {
        assert!(busy.iter().all(|(region, _)| region.0 != moved.region_id), "{moved:?} moves by load alone");
    }
}

/// Checks that idle neighbours are merged, except across a bound that an operator has set.
#[tokio::test(start_paused = true)]
async fn a_bound_that_a_person_set_stays() {
    let merged = async |hashed: Option<usize>, bounds: &[&str]| {
        let world = World::new(1, 0).await;
        world.keyspace(hashed, bounds, AutoSharding::On).await;
        let regions = world.regions_of(1);
        assert_eq!(regions.len(), 20);
        world.load(1, &regions[..4], 40);
        world.serve(31 * 60, [1]).await;
        let history = world.history().await;
        history.into_iter().filter(|event| event.kind == "region_merged").map(|event| event.why).collect()
    };
    let by_load: Vec<String> = merged(Some(20), &[]).await;
    assert!(
        by_load.len() >= 2 && by_load[0].contains(": by load: the two regions together had"),
        "{by_load:?}"
    );
    let letters = "bcdefghijklmnopqrst".split("").filter(|letter| !letter.is_empty()).collect::<Vec<_>>();
    assert_eq!(merged(None, &letters).await, Vec::<String>::new());
}

/// Checks that the mark on an operator's bound survives a leader change, and later splits and merges.
#[tokio::test(start_paused = true)]
async fn whose_wish_a_bound_was_is_stored() {
    let mut world = World::new(1, 0).await;
    world.keyspace(Some(1), &[], AutoSharding::Off).await;
    let split = async |world: &World, first: u8| {
        world.serve(2, [1]).await;
        let at = [vec![first], vec![0; 7]].concat();
        let request = SplitRequest { keyspace: "orders".to_owned(), at, ..SplitRequest::default() };
        world.leader.control().send(request).await.unwrap()
    };
    let kept = |world: &World| -> Vec<bool> {
        let entry = world.leader.nodes().get(&node(1)).unwrap();
        entry.regions.values().map(|region| region.attributes.bound_is_kept).collect()
    };
    split(&world, 0x80).await;
    assert_eq!(kept(&world), [false, true]);
    world.change_leader().await;
    world.advance(12, [1]).await;
    assert_eq!(kept(&world), [false, true]);
    split(&world, 0xc0).await;
    assert_eq!(kept(&world), [false, true, true]);
    world.serve(2, [1]).await;
    let at = [vec![0xc0], vec![0; 7]].concat();
    let request = MergeRequest { keyspace: "orders".to_owned(), at, ..MergeRequest::default() };
    world.leader.control().send(request).await.unwrap();
    assert_eq!(kept(&world), [false, true]);
}

/// Checks that sharding pauses and gives the reason under a new leader, in maintenance mode, while failovers
/// are paused, and during a drain.
#[tokio::test(start_paused = true)]
async fn sharding_stands_still_beside_everything_else() {
    let world = World::new(3, 0).await;
    world.keyspace(Some(6), &[], AutoSharding::On).await;
    world.serve(31, 1..=3).await;
    world.load(1, &world.regions_of(1), 300);
    world.assert_paused("The new leader is still measuring load. Sharding resumes in").await;
    world.serve(30, 1..=3).await;
    world.assert_paused("The new leader is still measuring load").await;
    let maintain = async |on| {
        let request = SetMaintenanceRequest { on, reason: "a test".to_owned() };
        world.leader.control().send(request).await.unwrap();
    };
    maintain(true).await;
    world.serve(WARM_UP_SECS, 1..=3).await;
    world.assert_paused("maintenance mode is on").await;
    maintain(false).await;
    world.set_failover(Some(Order::PauseMs(31_000))).await.unwrap();
    world.serve(31, 1..=3).await;
    world.assert_paused("failovers are paused or on hold").await;
    let drain = DrainNodeRequest { node_id: 3, ..Default::default() };
    world.leader.control().send(drain).await.unwrap();
    world.serve(31, 1..=3).await;
    world.assert_paused("a datanode is being drained").await;
    let begun = world.history().await.into_iter().filter(|event| event.why.starts_with("by load")).count();
    assert_eq!(begun, 0);
}

/// Checks that sharding pauses while the load is negligible, and not because the regions of a lost datanode have no
/// target.
#[tokio::test(start_paused = true)]
async fn sharding_waits_for_load_but_not_for_an_impossible_failover() {
    let world = World::new(2, 0).await;
    world.keyspace(Some(4), &[], AutoSharding::On).await;
    world.serve(WARM_UP_SECS + 30, [1, 2]).await;
    world.assert_paused("splits by load and merges need at least").await;
    world.cordon(1, true).await.unwrap();
    world.set_failover(Some(Order::ResumeMs(600_000))).await.unwrap();
    world.serve(45, [1]).await;
    world.assert_paused("splits by load and merges need at least").await;
    let off = ConfigureKeyspaceRequest {
        name: "orders".to_owned(),
        auto: Some(AutoSharding::Off.into()),
        ..ConfigureKeyspaceRequest::default()
    };
    world.leader.keyspaces().configure_keyspace(&off).await.unwrap();
    world.assert_paused("Sharding by load is off").await;
    let missing = AdviseRequest { keyspace: "others".to_owned() };
    let missing = world.leader.control().send(missing).await;
    assert!(matches!(missing, Err(ControlError::NotFound(_))), "{missing:?}");
}

/// Checks that no migration, rebalance or failover moves a keyspace's region to a forbidden zone, or to a
/// datanode that does not check keys.
#[tokio::test(start_paused = true)]
async fn regions_of_a_keyspace_go_only_where_they_may_be() {
    let world = World::new(4, 0).await;
    for id in 1..=4 {
        world.set_zone(id, if id <= 2 { "a" } else { "b" });
    }
    let new = NewKeyspace {
        name: "orders".to_owned(),
        hashed: Some(20),
        bounds: Vec::new(),
        cluster: metasrv_core::id::ClusterId(0),
        settings: Some(KeyspaceSettings { zones: vec!["a".to_owned()], ..KeyspaceSettings::default() }),
        reason: String::new(),
    };
    world.leader.keyspaces().create_keyspace(&world.pushers, new).await.unwrap();
    let spread = || [1, 2, 3, 4].map(|id| world.regions_of(id).len());
    assert_eq!(spread(), [10, 10, 0, 0]);
    let region = world.regions_of(1)[0].0.0;
    assert_refused(world.migrate(region, Some(3)).await, "outside the keyspace's zones");
    report(&world.leader, 4, Detail::NoRanges);
    assert_refused(world.migrate(region, Some(4)).await, "does not check the keys");
    let request = RebalanceRequest { dry_run: true, ..Default::default() };
    assert_eq!(world.leader.control().send(request).await.unwrap().moves, []);
    world.advance(20, [2, 3, 4]).await;
    assert_eq!(spread(), [0, 20, 0, 0]);
    let anywhere = ConfigureKeyspaceRequest {
        name: "orders".to_owned(),
        zones: Some(Default::default()),
        ..Default::default()
    };
    world.leader.keyspaces().configure_keyspace(&anywhere).await.unwrap();
    assert_eq!(world.migrate(region, Some(3)).await, Ok(3));
}

/// Checks that the limit on regions counts only regions of keyspaces.
#[tokio::test(start_paused = true)]
async fn keyspaces_have_a_million_regions_at_most() {
    let world = World::new(1, 5).await;
    world.keyspace(Some(3), &[], AutoSharding::Off).await;
    assert!(world.leader.keyspaces().check_region_limit(999_997).is_ok());
    let refusal = world.leader.keyspaces().check_region_limit(999_998).unwrap_err();
    assert!(refusal.to_string().contains("already have 3"));
}

#[track_caller]
fn assert_contains(text: Option<impl AsRef<str>>, part: &str) {
    let text = text.as_ref().map(AsRef::as_ref);
    assert!(text.is_some_and(|text| text.contains(part)), "{text:?} does not say {part:?}");
}

#[tokio::test(start_paused = true)]
async fn a_datanode_that_names_keyspaces_gets_no_other_region_by_any_path() {
    let world = World::new(4, 0).await;
    world.serves_only(1, &["orders"]);
    world.serves_only(2, &["orders", "logs"]);
    world.serves_only(3, &["queue"]);
    world.serves_only(4, &["queue"]);
    world.keyspace(Some(0), &[], AutoSharding::Advise).await;
    let spread = || [1, 2, 3, 4].map(|id| world.regions_of(id).len());
    assert_eq!(spread(), [16, 16, 0, 0]);
    for plain in [
        new_regions(1),
        NewRegions { on: Some(NodeId(3)), ..new_regions(1) },
        NewRegions { group: "other", ..new_regions(1) },
    ] {
        assert_contains(
            world.create(plain).await.err().map(|error| error.to_string()),
            "only other keyspaces",
        );
    }
    assert_eq!(world.create(NewRegions { group: "logs", ..new_regions(1) }).await.unwrap(), [node(2)]);
    assert_refused(world.migrate(world.regions_of(1)[0].0.0, Some(3)).await, "only other keyspaces");
    let planned = world.planned_rebalance().await;
    assert_eq!(planned.moves, []);
    assert_contains(
        planned.left_out.first(),
        "datanode 3 stays at 0 regions while datanode 2 has 17: it serves only other",
    );
    let drain = DrainNodeRequest { node_id: 1, dry_run: true, ..Default::default() };
    let drain = world.leader.control().send(drain).await.unwrap();
    assert!(drain.moves.len() == 16 && drain.moves.iter().all(|planned| planned.to_node == 2), "{drain:?}");

    world.load(1, &world.regions_of(1), 100);
    world.serve(WARM_UP_SECS + 30, 1..=4).await;
    let advice = world.advice().await;
    let targets: Vec<u64> = advice.iter().filter(|it| it.action == "move").map(|it| it.to_node).collect();
    assert!(!targets.is_empty() && targets.iter().all(|to| *to == 2), "{advice:?}");

    world.advance(20, 2..=4).await;
    assert_eq!(spread(), [0, 33, 0, 0]);
    assert_contains(world.condition(Kind::NoSuccessor), "datanodes 3 and 4 serve only other keyspaces");
    let drain = DrainNodeRequest { node_id: 2, ..Default::default() };
    assert_refused(world.leader.control().send(drain).await, "only other keyspaces");
}

#[tokio::test(start_paused = true)]
async fn a_mistyped_zone_is_reported_before_a_datanode_fails() {
    let world = World::new(3, 0).await;
    for (id, zone) in [(1, "eu-west-1a"), (2, "eu-west-1a"), (3, "eu-west-1b")] {
        world.set_zone(id, zone);
    }
    world.keyspace(Some(6), &[], AutoSharding::Off).await;
    let allow = async |zones: &[&str]| {
        let names = zones.iter().map(|zone| (*zone).to_owned()).collect();
        let zones = Some(metasrv_proto::admin::Zones { names });
        world.configure(ConfigureKeyspaceRequest { zones, ..Default::default() }).await;
        world.advance(1, 1..=3).await;
        let warning = world.leader.keyspaces().keyspace_warnings("orders").pop();
        (warning, world.condition(Kind::NoSuccessor), world.condition(Kind::OutsideZones))
    };
    let (warning, stranded, outside) = allow(&["eu-west1a"]).await;
    assert_contains(warning.as_ref(), "no datanode is in zone eu-west1a");
    assert_contains(warning, "existing zones: eu-west-1a, eu-west-1b");
    assert_contains(stranded, "6 regions (1, 2, 3, 4, 5, ...) cannot fail over");
    assert_contains(outside, "has 6 regions");
    let (warning, stranded, outside) = allow(&["eu-west-1b"]).await;
    assert_eq!(warning, None);
    assert_contains(stranded, "for datanode 3, no other datanode");
    assert_contains(outside, "on datanodes 1 and 2");
    assert_eq!(allow(&[]).await, (None, None, None));
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_on_several_storages_causes_a_warning() {
    let world = World::new(3, 0).await;
    for (id, storage) in [(1, "red"), (2, "red"), (3, "blue")] {
        report(&world.leader, id, Detail::Storage(storage));
    }
    world.keyspace(Some(6), &[], AutoSharding::Off).await;
    world.advance(1, 1..=3).await;
    let storages = "blue (datanode 3) and red (datanodes 1 and 2)";
    assert_contains(world.leader.keyspaces().keyspace_warnings("orders").first(), storages);
    assert_contains(world.condition(Kind::KeyspaceSpansStorages), storages);
    world.leader.keyspaces().drop_keyspace("orders", "").await.unwrap();
    world.serves_only(3, &["queue"]);
    world.keyspace(Some(6), &[], AutoSharding::Off).await;
    world.advance(1, 1..=3).await;
    assert!(world.leader.keyspaces().keyspace_warnings("orders").is_empty());
    assert_eq!(world.condition(Kind::KeyspaceSpansStorages), None);
}

#[tokio::test(start_paused = true)]
async fn rebalance_names_what_it_leaves_out() {
    let world = World::new(3, 0).await;
    world.cordon(3, true).await.unwrap();
    world.keyspace(Some(16), &[], AutoSharding::On).await;
    let left_out = async |why: &str| {
        let planned = world.planned_rebalance().await;
        assert_eq!((planned.moves.len(), planned.left_out.len()), (0, 1), "{planned:?}");
        assert_contains(
            planned.left_out.first(),
            &format!("datanode 3 stays at 0 regions while datanode 1 has 8: {why}"),
        );
    };
    left_out("it is cordoned").await;
    world.cordon(3, false).await.unwrap();
    let planned = world.planned_rebalance().await;
    assert_eq!((planned.moves.len(), planned.left_out.len()), (5, 0), "an idle keyspace is even by count");
    // Datanode 3 now has load outside the keyspace.
    world.record_loads(3, 100_000, &[]);
    left_out("regions of keyspaces with --auto on (orders)").await;
    let auto = Some(AutoSharding::Advise.into());
    world.configure(ConfigureKeyspaceRequest { auto, ..Default::default() }).await;
    let planned = world.planned_rebalance().await;
    assert_eq!((planned.moves.len(), planned.left_out.len()), (5, 0));
    report(&world.leader, 3, Detail::Storage("blue"));
    left_out("the datanode has another storage").await;
}

/// The datanodes of these tests reply to no instruction, so every split and every migration fails.
#[tokio::test(start_paused = true)]
async fn a_failed_step_is_reported_and_retried_less_and_less_often() {
    let world = World::new(1, 0).await;
    world.keyspace(Some(1), &[], AutoSharding::On).await;
    world.configure(ConfigureKeyspaceRequest { max_bytes: Some(1_000), ..Default::default() }).await;
    let stat = RegionStat { region_id: 1, approximate_bytes: 2_000, ..RegionStat::default() };
    world.record_loads(1, 0, &[stat]);
    world.serve(WARM_UP_SECS + 5, [1]).await;
    for _ in 0..60 {
        let advice = world.advice().await;
        assert!(advice[0].action == "failed" && advice.iter().all(|it| !it.is_taken), "{advice:?}");
        assert_contains(world.condition(Kind::ShardingFails), "the split of region 1 failed");
        world.serve(10, [1]).await;
    }
    assert_contains(world.condition(Kind::ShardingFails), "failed 4 times");
    world.configure(ConfigureKeyspaceRequest { max_bytes: Some(0), ..Default::default() }).await;
    world.serve(31, [1]).await;
    assert_eq!(world.condition(Kind::ShardingFails), None);
    assert!(world.advice().await.iter().all(|advice| advice.action != "failed"));
}

#[tokio::test(start_paused = true)]
async fn a_move_that_is_undone_is_reported_as_failed() {
    let world = World::new(2, 0).await;
    world.keyspace(Some(8), &[], AutoSharding::On).await;
    world.load(1, &world.regions_of(1), 100);
    world.serve(WARM_UP_SECS, [1, 2]).await;
    let list = metasrv_proto::admin::ListProceduresRequest {};
    let moving = world.leader.control().send(list).await.unwrap().procedures.remove(0);
    let cancel = metasrv_proto::admin::CancelProcedureRequest { id: moving.id, ..Default::default() };
    world.leader.control().send(cancel).await.unwrap();
    world.serve(20, [1, 2]).await;
    let failed =
        world.advice().await.into_iter().find(|it| it.action == "failed" && it.region_id == moving.region_id);
    assert_contains(failed.map(|failed| failed.why), "was undone");
}

#[tokio::test(start_paused = true)]
async fn a_failover_walks_the_regions_of_groups_once() {
    let world = World::new(4, 0).await;
    world.create(NewRegions { on: Some(NodeId(1)), group: "logs", ..new_regions(6_000) }).await.unwrap();
    world.advance(20, 2..=4).await;
    assert_eq!([1, 2, 3, 4].map(|id| world.regions_of(id).len()), [0, 2_000, 2_000, 2_000]);
    let walked = crate::context::view::WALKED.get();
    assert!(walked <= 3 * 6_000, "{walked}");
}

/// The targets report their regions by digest and open nothing, so their backlog only grows.
#[tokio::test(start_paused = true)]
async fn a_failover_slows_down_while_its_targets_lag_and_still_ends() {
    let world = World::new(4, 0).await;
    world.create(NewRegions { on: Some(NodeId(1)), ..new_regions(9_000) }).await.unwrap();
    for id in 2..=4 {
        let nothing = metasrv_proto::admin::RegionSet { complete: true, ..Default::default() };
        let now = world.clock.now();
        world.leader.leases().grant_set(&mut world.lock(id), world.process(id), &nothing, &[], now);
    }
    let left = || world.leader.nodes().get(&node(1)).unwrap().regions.len();
    let began = world.clock.now();
    while left() == 9_000 {
        assert!(world.clock.now().since(began) < Duration::from_secs(60));
        tokio::time::sleep(Duration::from_millis(50)).await;
        world.send_heartbeats(2..=4).await;
    }
    assert!(left() > 4_000, "{}", left());
    world.advance(5, 2..=4).await;
    assert_eq!(left(), 0);
}

/// Checks that concurrent callers share one query per region, that a datanode has one query in flight, and that
/// an older or unresponsive datanode leaves the keys unknown.
#[tokio::test(start_paused = true)]
async fn queries_for_hot_keys_are_shared_and_limited() {
    let world = World::new(1, 0).await;
    world.keyspace(Some(3), &[], AutoSharding::Advise).await;
    world.load(1, &world.regions_of(1), 10);
    let mailbox = HeartbeatMailbox::new(Arc::clone(&world.pushers));
    let stream = &world.streams[0].0;
    stream.drain().for_each(drop);
    let count_keys = async || {
        let mut regions = world.leader.nodes().hot_regions(None, |_| true, 10);
        assert_eq!(regions.len(), 3);
        world.leader.nodes().add_hot_keys(&mailbox, &mut regions).await;
        regions.iter().filter(|hot| hot.hot_key.is_some()).count()
    };
    let enable = || report(&world.leader, 1, Detail::HotKeysWithEmptyCache);
    assert_eq!((count_keys().await, stream.len()), (0, 0), "a datanode without the capability gets no query");

    enable();
    let reply_three_times = async {
        for _ in 0..3 {
            let id = stream.recv_async().await.unwrap().mailbox_message.unwrap().id;
            assert!(stream.is_empty(), "a second query is in flight");
            let outcome = RegionOutcome { hot_key: Some(SampledKey::default()), ..RegionOutcome::default() };
            let payload = Some(Payload::InstructionReply(InstructionReply { outcomes: vec![outcome] }));
            assert!(
                mailbox.deliver_reply(&node(1), MailboxMessage { id, payload, ..MailboxMessage::default() })
            );
        }
    };
    let (counts, ()) = tokio::join!(join_all((0..10).map(|_| count_keys())), reply_three_times);
    assert_eq!((counts, stream.len()), (vec![3; 10], 0));

    enable();
    assert_eq!((count_keys().await, stream.len()), (0, 1), "no query follows an unanswered one");
}

/// A sidecar of release 0.1.4 reports a key from a header like any other, as a hot key and as a split key.
#[tokio::test(start_paused = true)]
async fn no_key_is_taken_from_a_sidecar_that_does_not_hide_secrets() {
    for (is_sidecar, hides_secret_keys) in [(true, false), (true, true), (false, false)] {
        let world = World::new(1, 0).await;
        world.keyspace(None, &[], AutoSharding::Off).await;
        world.serve(2, [1]).await;
        world.load(1, &world.regions_of(1), 10);
        report(&world.leader, 1, Detail::HotKeysWithEmptyCache);
        let health = WriteHealth { calls: is_sidecar.then(HookCalls::default), ..WriteHealth::default() };
        let (nodes, process) = (world.leader.nodes(), world.process(1));
        nodes.record_write_health(&mut world.lock(1), process, Some(&health), world.clock.now());
        let (mailbox, stream) = (&*MAILBOX.take().unwrap(), &world.streams[0].0);
        stream.drain().for_each(drop);
        let reply = async || {
            let id = stream.recv_async().await.unwrap().mailbox_message.unwrap().id;
            let (bound, hot_key) = (b"secret".to_vec(), Some(SampledKey::default()));
            let outcome = RegionOutcome { bound, hot_key, hides_secret_keys, ..RegionOutcome::default() };
            let payload = Some(Payload::InstructionReply(InstructionReply { outcomes: vec![outcome] }));
            assert!(
                mailbox.deliver_reply(&node(1), MailboxMessage { id, payload, ..MailboxMessage::default() })
            );
        };
        let mut regions = nodes.hot_regions(None, |_| true, 1);
        tokio::join!(nodes.add_hot_keys(mailbox, &mut regions), reply());
        let request = SplitRequest { keyspace: "orders".to_owned(), region_id: 1, ..SplitRequest::default() };
        let (split, ()) = tokio::join!(world.leader.control().send(request), reply());
        let is_trusted = !is_sidecar || hides_secret_keys;
        assert_eq!((regions[0].hot_key.is_some(), split.is_ok()), (is_trusted, is_trusted), "{split:?}");
        assert!(split.err().is_none_or(|error| error.to_string().contains("Upgrade the sidecar")));
    }
}
