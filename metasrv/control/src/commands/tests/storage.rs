//! Checks that a region gets a writer only on a datanode that has its data. Otherwise the region waits with a
//! reported reason, until the data returns or an operator accepts the loss.

mod completion;
mod copies;
mod kinds;
mod ports;
mod unnamed;

use metasrv_base::conditions::Kind;
use metasrv_core::grant::Reported;
use metasrv_core::id::Epoch;
use metasrv_leader::testing::grant;
use metasrv_proto::admin::{AcceptLossRequest, GivenUpRegion, RegionLoss, RegionOutcome};

use super::*;
use metasrv_leader::ProbeState;

impl World {
    /// Creates one datanode for each storage id. Each datanode leads `regions` regions.
    async fn with_storages(storages: &[&'static str], regions: u64) -> World {
        World::with_fencers(storages, regions, []).await
    }

    /// Like [`World::with_storages`], where the datanodes with these ids fence.
    async fn with_fencers(
        storages: &[&'static str],
        regions: u64,
        fencers: impl IntoIterator<Item = u64>,
    ) -> World {
        let mut world = World::new(0, 0).await;
        world.fencers.extend(fencers);
        for (id, storage) in (1..).zip(storages) {
            world.storages.insert(id, storage);
            world.connect(id);
            world.send_heartbeats([id]).await;
        }
        for id in 1..=u64::try_from(storages.len()).unwrap() {
            if regions > 0 {
                let count = usize::try_from(regions).unwrap();
                world.create(NewRegions { on: Some(NodeId(id)), ..new_regions(count) }).await.unwrap();
            }
            world.lead_all(id);
        }
        world
    }

    /// Reports all routed regions of a datanode as open. Returns the regions that were granted a lease.
    fn lead_all(&self, id: u64) -> Vec<Reported> {
        let held = self.routed(id);
        self.leader
            .leases()
            .grant(&mut self.lock(id), self.process(id), held)
            .map(|granted| granted.renewed)
            .unwrap_or_default()
    }

    fn routed(&self, id: u64) -> Vec<Reported> {
        let entry = self.leader.nodes().get(&node(id)).unwrap();
        entry.regions.iter().map(|(region, known)| Reported { region: *region, epoch: known.epoch }).collect()
    }

    /// Returns the texts of the current conditions of one kind, each after its subject.
    fn conditions(&self, kind: Kind) -> Vec<String> {
        let all = self.leader.metrics().found.current(self.clock.now()).into_iter();
        all.filter(|it| it.kind == kind).map(|it| format!("{}: {}", it.subject, it.description)).collect()
    }

    fn owner(&self, region: u64) -> u64 {
        self.leader.nodes().route_of(RegionId(region)).unwrap().0.id.0
    }

    /// Replaces the process of a datanode with a new one that reports this storage.
    async fn restart(&mut self, id: u64, storage: &'static str) {
        *self.restarts.entry(id).or_default() += 1;
        self.storages.insert(id, storage);
        self.connect(id);
    }

    async fn accept_loss(&self, region: u64, dry_run: bool) -> RegionLoss {
        let request = AcceptLossRequest { region_ids: vec![region], reason: "gone".to_owned(), dry_run };
        let accepted = self.leader.control().send(request).await;
        accepted.unwrap().regions.remove(0)
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_nodes_regions_go_to_who_has_their_storage_and_else_they_wait() {
    let world = World::with_storages(&["s", "s", "t", "t"], 1).await;
    world.advance(20, [2, 3, 4]).await;
    assert_eq!((world.owner(1), world.owner(3)), (2, 3), "node 1 has ended, node 2 has its storage");
    world.advance(40, [2, 3]).await;
    assert_eq!(world.owner(4), 3);
    // Now the last datanode with storage `t` fails.
    world.advance(40, [2]).await;
    assert_eq!(world.owner(3), 3);
    let verdict = world.verdict(3).await;
    assert!(verdict.contains("storage t, which no other live datanode has"), "{verdict}");
    let is_reported = || {
        format!("{:?}", world.leader.metrics().found.current(world.leader.clock().now()))
            .contains("storage t")
    };
    assert!(is_reported());
    world.advance(2, [2, 3]).await;
    assert!(!is_reported(), "the storage is back");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_comes_with_an_empty_disk_is_granted_nothing_that_was_on_the_old_one() {
    let mut world = World::with_storages(&["a"], 2).await;
    world.restart(1, "b").await;
    world.advance(20, [1]).await;
    assert_eq!(world.lead_all(1), [], "region 1 and 2 are in storage a");
    let granted = grant(&world.leader, &node(1), world.process(1), Vec::new()).unwrap();
    assert_eq!(granted.to_open, [], "nor is it told to open them");
    let verdict = world.verdict(1).await;
    assert!(
        verdict.contains("storage a") && verdict.contains("does not have the storage that holds its data"),
        "{verdict}"
    );
    // The next leader also knows the regions' storage, and assigns them to a datanode that has it.
    world.change_leader().await;
    world.advance(20, [1]).await;
    assert_eq!(world.lead_all(1), []);
    world.storages.insert(2, "a");
    world.connect(2);
    world.advance(20, [1, 2]).await;
    assert_eq!((world.owner(1), world.owner(2)), (2, 2));
    assert_eq!(world.lead_all(2).len(), 2);
}

/// Checks that a region with a valid lease is not reported as writable if its datanode is silent or has
/// restarted.
#[tokio::test(start_paused = true)]
async fn a_region_whose_datanode_is_not_heard_has_no_writer() {
    let mut world = World::with_storages(&["s", "s"], 1).await;
    let is_leased_and_writable = |world: &World, region: u64| {
        let entry = world.leader.nodes().get(&node(world.owner(region))).unwrap();
        let (region, now) = (RegionId(region), world.clock.now());
        (
            world.leader.nodes().is_leased(&entry, region, now),
            world.leader.nodes().is_writable(&entry, region, now),
        )
    };
    assert_eq!(is_leased_and_writable(&world, 1), (true, true));
    world.advance(3, [2]).await;
    assert_eq!(is_leased_and_writable(&world, 1), (true, false));
    assert_eq!(is_leased_and_writable(&world, 2), (true, true));
    world.restart(2, "s").await;
    world.send_heartbeats([2]).await;
    assert_eq!(is_leased_and_writable(&world, 2), (true, false));
}

#[tokio::test(start_paused = true)]
async fn the_right_disk_put_back_gives_a_node_its_regions_again() {
    let mut world = World::with_storages(&["a"], 2).await;
    for (storage, led) in [("b", 0), ("a", 2), ("", 0), ("a", 2)] {
        world.restart(1, storage).await;
        world.advance(20, [1]).await;
        assert_eq!(world.lead_all(1).len(), led, "with storage {storage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn migrations_and_drains_do_not_leave_the_storage() {
    let world = World::with_storages(&["s", "t", "s"], 1).await;
    assert_refused(world.migrate(1, Some(2)).await, "does not have the region's data");
    assert_eq!(world.migrate(1, None).await, Ok(3));
    let request = DrainNodeRequest { node_id: 2, reason: "x".to_owned(), ..Default::default() };
    let drained = world.leader.control().send(request).await;
    assert_refused(drained.map(drop), "datanodes 1 and 3 do not have the region's data");
}

#[tokio::test(start_paused = true)]
async fn what_is_lost_is_said_and_given_up_only_where_it_is_lost() {
    let mut world = World::with_storages(&["a", "b"], 1).await;
    world.connect(1);
    assert!(world.accept_loss(1, false).await.refusal.contains("nothing is lost"));
    world.advance(30, [2]).await;
    let loss = world.accept_loss(1, true).await;
    assert_eq!((loss.storage.as_str(), loss.last_node, loss.to_node, loss.refusal.as_str()), ("a", 1, 2, ""));
    assert_eq!(world.owner(1), 1, "it was a dry run");
    world.accept_loss(1, false).await;
    assert_eq!(world.owner(1), 2);
    let route: RouteRecord =
        decode(&world.store.get(&keys().region(RegionId(1))).await.unwrap().unwrap()).unwrap();
    assert_eq!((route.loss_accepted_epoch, route.epoch, route.storage.as_str()), (2, 2, ""));
    assert!(world.event_kinds().await.contains(&"region_loss_accepted".to_owned()));
    let routed = world.routed(2);
    let told = world.leader.opener().opening_targets(&world.lock(2), &routed);
    assert_eq!(told.iter().map(|told| told.loss_accepted).collect::<Vec<_>>(), [true, false]);
    assert_eq!(world.lead_all(2).len(), 2);
    // The region has data again, now in storage `b`.
    world.restart(2, "c").await;
    world.advance(20, [2]).await;
    assert_eq!(world.lead_all(2), []);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_open_regions_gets_no_others_and_loses_them() {
    let world = World::with_storages(&["s", "s"], 0).await;
    world.create(NewRegions { on: Some(NodeId(1)), ..new_regions(3) }).await.unwrap();
    let fails = |epoch: u64| {
        let outcome = |region_id| RegionOutcome {
            region_id,
            epoch,
            error: "disk full".to_owned(),
            ..Default::default()
        };
        world.leader.opener().record_open_outcomes(
            &node(1),
            world.process(1),
            &[outcome(1), outcome(2), outcome(3)],
        );
    };
    fails(0);
    assert!(world.verdict(1).await.contains("disk full"), "{}", world.verdict(1).await);
    assert_eq!(world.create(new_regions(2)).await.unwrap(), [node(2), node(2)], "node 1 has one region more");
    for _ in 0..3 {
        world.advance(4, [1, 2]).await;
        if world.owner(1) == 1 {
            fails(0);
        }
    }
    world.advance(4, [1, 2]).await;
    assert_eq!((1..=3).map(|region| world.owner(region)).collect::<Vec<_>>(), [2, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_region_that_its_node_gave_up_moves_at_once() {
    let world = World::with_storages(&["s", "s"], 2).await;
    let given_up = GivenUpRegion { region_id: 1, epoch: 1, why: "fsync failed".to_owned() };
    let stale = GivenUpRegion { epoch: 9, region_id: 2, ..given_up.clone() };
    world.leader.leases().record_given_up(&mut world.lock(1), world.process(1), &[given_up, stale]);
    assert_eq!(world.lead_all(1), [Reported { region: RegionId(2), epoch: Epoch(1) }]);
    world.advance(1, [1, 2]).await;
    assert_eq!((world.owner(1), world.owner(2)), (2, 1), "of region 2 it spoke under another epoch");
}

/// Checks that a deleted route and an unreadable route do not block the failover of the datanode's other 98
/// regions.
#[tokio::test(start_paused = true)]
async fn one_bad_route_keeps_no_other_region_from_moving() {
    let world = World::with_storages(&["s", "s"], 0).await;
    world.create(NewRegions { on: Some(NodeId(1)), ..new_regions(100) }).await.unwrap();
    let deleted =
        Txn { compares: vec![], changes: vec![Change::Delete { key: keys().region(RegionId(50)) }] };
    world.store.commit(deleted).await.unwrap();
    world.store.put(keys().region(RegionId(60)), b"\x07nonsense".to_vec()).await;
    world.advance(20, [2]).await;
    assert_eq!(world.routed(2).len(), 98);
    assert_eq!(world.leader.nodes().route_of(RegionId(50)), None, "it is gone");
}

/// Checks that a region id counter that was set back or corrupted neither blocks creation nor causes an id to
/// be reused.
#[tokio::test(start_paused = true)]
async fn a_counter_that_was_set_back_gives_no_id_twice() {
    let world = World::with_storages(&["s"], 0).await;
    world.create(new_regions(5)).await.unwrap();
    let counter = metasrv_proto::admin::CounterRecord { value: 2 };
    world.store.put(keys().region_sequence(), encode(&counter)).await;
    world.create(new_regions(3)).await.unwrap();
    let mut world = world;
    world.store.put(keys().region_sequence(), encode(&counter)).await;
    world.change_leader().await;
    world.send_heartbeats([1]).await;
    world.create(new_regions(2)).await.unwrap();
    world.store.put(keys().region_sequence(), b"7".to_vec()).await;
    world.change_leader().await;
    world.send_heartbeats([1]).await;
    world.create(new_regions(1)).await.unwrap();
    let ids: Vec<u64> = world.routed(1).iter().map(|region| region.region.0).collect();
    assert_eq!(ids[..8], (1..=8).collect::<Vec<_>>());
    assert_eq!(ids[8..], [1_000_009, 1_000_010, 2_000_011]);
}

/// Checks that failover backs off while a full store refuses its transactions.
#[tokio::test(start_paused = true)]
async fn failovers_wait_longer_after_each_refusal() {
    let world = World::with_storages(&["s", "s"], 0).await;
    world.create(NewRegions { on: Some(NodeId(1)), ..new_regions(10) }).await.unwrap();
    world.store.set_full(true);
    world.advance(36, [2]).await;
    let refused = world.store.refused(&keys().regions());
    assert!((3..20).contains(&refused), "{refused} attempts in half a minute");
    world.store.set_full(false);
    world.advance(10, [2]).await;
    assert_eq!(world.routed(2).len(), 10);
}

/// Checks that with fencing a failover does not wait for the leases of the previous term. The previous leader
/// does not resign, so its leases outlast the detection of the loss.
#[tokio::test(start_paused = true)]
async fn nobody_waits_for_leases_where_the_storage_refuses() {
    for relied_on in [false, true] {
        let mut world = World::with_fencers(&["s", "s", "s"], 1, (1..=3).filter(|_| relied_on)).await;
        world.change_leader().await;
        world.advance(7, [2, 3]).await;
        assert_eq!(world.owner(1) != 1, relied_on, "the leases of the term before last for TTL + L: 10 s");
        world.advance(7, [2, 3]).await;
        assert_ne!(world.owner(1), 1);
    }
}

/// Checks that the regions of a hung datanode move before their leases expire, but not twice within a minute,
/// and not under a new leader.
#[tokio::test(start_paused = true)]
async fn silence_moves_a_region_once_a_minute() {
    let mut world = World::with_fencers(&["s", "s", "s", "s"], 1, 1..=4).await;
    let spoke = |world: &World| {
        for id in 1..=4 {
            world.leader.nodes().lock(&node(id)).unwrap().record_port_state(ProbeState::Responsive);
        }
    };
    spoke(&world);
    world.advance(61, 1..=4).await;
    world.advance(2, 2..=4).await;
    let home = world.owner(1);
    assert_ne!(home, 1, "its silence was enough");
    let others = move || (1..=4).filter(move |id| *id != home);
    world.advance(3, others()).await;
    assert_eq!(world.owner(1), home, "a mistake is not made twice in a row");
    world.advance(3, others()).await;
    assert_ne!(world.owner(1), home, "silent for a lease");
    world.advance(61, 1..=4).await;
    world.change_leader().await;
    world.advance(1, 1..=4).await;
    spoke(&world);
    let home = world.owner(1);
    world.advance(3, (1..=4).filter(|id| *id != home)).await;
    assert_eq!(world.owner(1), home, "a new leader does not know what the one before it has moved");
}

/// Checks that a datanode whose stream ends is probed at once, although its last probe was only a second ago.
#[tokio::test(start_paused = true)]
async fn whoever_comes_into_doubt_is_asked_at_once() {
    let world = World::with_fencers(&["s", "s", "s"], 1, 1..=4).await;
    world.advance(1, 1..=3).await;
    REFUSING.set(true);
    world.leader.reports().on_disconnect(&node(1));
    world.advance(1, 2..=3).await;
    assert_ne!(world.owner(1), 1, "its leases last for five seconds");
}
