//! Restores whose routes the storage cannot confirm.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::automatic_id;
use metasrv_core::grant::Reported;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::{
    AutoSharding, ConfirmRestoreRequest, ConfirmRestoreResponse, RecoveryRecord, RegionOutcome, StoredRange,
};
use metasrv_store::schema::record::encode;
use metasrv_store::snapshot::restore::{Guard, Restore};
use metasrv_store::snapshot::{Snapshot, file};
use metasrv_store::store::{Change, Store as _, Txn};

use super::machine::{Spec, key};
use super::world::{Installation, World, keys, sleep};

/// Seconds after which a new leader has compared the routes, and has granted the leases that it may grant.
const SETTLE: u64 = 40;

impl World {
    /// Starts one datanode with the regions 1 and 2 of a keyspace, and region 3 outside it.
    async fn restorable() -> World {
        let world = World::new(Installation::New, [Spec::default()]).await;
        world.create_keyspace(2, AutoSharding::Off).await;
        world.create(1, "", None).await.unwrap();
        sleep(5).await;
        world
    }

    /// Restores a snapshot of the present metadata, while the datanodes keep running.
    async fn restore(&mut self) {
        self.leader().end();
        let changes = vec![Change::Delete { key: keys().embedded_fence() }];
        self.store.commit(Txn { compares: Vec::new(), changes }).await.unwrap();
        let snapshot = Snapshot::take(&*self.store, "/test", "memory").await.unwrap();
        let restore = Restore {
            store: &*self.store,
            keys: &keys(),
            guard: Guard::Queue,
            snapshot: &snapshot,
            digest: file::encode(&snapshot).1,
            replace: true,
            given_up: None,
            least_wait: Duration::ZERO,
            reason: "",
            progress: &|_| (),
        };
        restore.run().await.unwrap();
        self.change_leader().await;
        sleep(SETTLE).await;
    }

    async fn confirm(&self, dry_run: bool) -> ConfirmRestoreResponse {
        self.send(ConfirmRestoreRequest { reason: String::new(), dry_run }).await.unwrap()
    }

    /// Returns the regions that a datanode has open in any role.
    fn open_regions(&self) -> Vec<u64> {
        let running = self.machines.running.lock();
        let open =
            running.values().flat_map(|it| it.datanode.regions.keys().chain(it.datanode.followers.keys()));
        Vec::from_iter(open.map(|region| region.0).collect::<BTreeSet<_>>())
    }

    /// Returns the listing of a storage that has recorded the present ranges of the regions 1 and 2.
    fn complete_listing(&self) -> Vec<RegionOutcome> {
        let stored = |region_id| {
            let (_, route) = self.leader().nodes().find_route(RegionId(region_id)).unwrap();
            let (epoch, range) = (route.epoch.0, route.range().map(|range| range.unpack()));
            let stored_ranges = vec![StoredRange { epoch, range }];
            RegionOutcome { region_id, storage_epoch: epoch, stored_ranges, ..RegionOutcome::default() }
        };
        vec![stored(1), stored(2)]
    }
}

/// Goal: whatever the listing lacks, exactly the regions that can be wrong are closed, under each leader, until the
/// confirmation. Method: each case changes a complete listing.
#[tokio::test(start_paused = true)]
async fn keys_that_cannot_be_checked_are_held_until_the_restore_is_confirmed() {
    type Case = (fn(Vec<RegionOutcome>) -> Option<Vec<RegionOutcome>>, &'static [u64], &'static str);
    fn reopened(mut listing: Vec<RegionOutcome>, change: fn(&mut RegionOutcome)) -> Vec<RegionOutcome> {
        listing[0].storage_epoch += 1;
        change(&mut listing[0]);
        listing
    }
    fn with_stray(mut listing: Vec<RegionOutcome>) -> Vec<RegionOutcome> {
        listing.push(RegionOutcome { region_id: 4, storage_epoch: 2, ..RegionOutcome::default() });
        listing
    }
    let cases: [Case; 9] = [
        (|_| None, &[1, 2], "no running datanode can list the regions of storage shared"),
        (|_| Some(Vec::new()), &[1, 2], "does not list region 1"),
        (|all| Some(all[..1].to_vec()), &[2], "does not list region 2"),
        (|all| Some(reopened(all, |it| it.stored_ranges.clear())), &[1, 2], "latest range of region 1"),
        (|all| Some(reopened(all, |it| it.unrecorded_writes = true)), &[1, 2], "latest range of region 1"),
        (|all| Some(with_stray(reopened(all, |_| ()))), &[1], "what has fenced region 1"),
        (|all| Some(with_stray(all)), &[], ""),
        (|all| Some(reopened(all, |_| ())), &[], ""),
        (Some, &[], ""),
    ];
    for (index, (change, held, cause)) in cases.into_iter().enumerate() {
        let mut world = World::restorable().await;
        let listing = change(world.complete_listing());
        world.machine(1, |machine| machine.spec.listing = listing);
        world.restore().await;
        for _ in 0..2 {
            let served: Vec<u64> = (1..=3).filter(|region| !held.contains(region)).collect();
            assert_eq!(world.open_regions(), served, "case {index}");
            assert_eq!(world.writable(), served.into_iter().map(RegionId).collect(), "case {index}");
            let condition = world.condition(Kind::RestoreHeld).unwrap_or_default();
            assert!(condition.contains(cause), "case {index}: {condition}");
            let (_, causes) = world.status().await;
            let codes: Vec<&str> = causes.iter().map(|(code, _)| code.as_str()).collect();
            assert_eq!(codes, Vec::from_iter(held.first().map(|_| "restore_held")), "case {index}");
            let listed = world.confirm(true).await.released;
            assert_eq!(Vec::from_iter(listed.iter().map(|it| it.region_id)), held, "case {index}");
            world.change_leader().await;
            sleep(SETTLE).await;
        }
        world.confirm(false).await;
        world.change_leader().await;
        sleep(SETTLE).await;
        assert_eq!((world.writable().len(), world.condition(Kind::RestoreHeld)), (3, None), "case {index}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_listing_keeps_the_keys_closed_and_a_complete_one_ends_a_hold() {
    let mut world = World::restorable().await;
    let complete = world.complete_listing();
    let error = RegionOutcome { region_id: 2, error: "timeout".to_owned(), ..RegionOutcome::default() };
    world.machine(1, |machine| machine.spec.listing = Some(vec![complete[0].clone(), error]));
    world.restore().await;
    assert_eq!(world.confirm(false).await.pending_regions, 2);
    sleep(SETTLE).await;
    assert_eq!(world.writable(), [RegionId(3)].into());

    world.machine(1, |machine| machine.spec.listing = None);
    sleep(SETTLE).await;
    assert_eq!(world.confirm(true).await.released.len(), 2);
    world.start(2, Spec { listing: Some(complete), ..Spec::default() });
    sleep(SETTLE).await;
    assert_eq!((world.writable().len(), world.condition(Kind::RestoreHeld)), (3, None));
}

#[tokio::test(start_paused = true)]
async fn held_keys_have_no_followers() {
    let mut world = World::followed(Installation::NewWithFencing, 2, 2, 1).await;
    world.restore().await;
    assert_eq!(world.open_regions(), [0_u64; 0]);
    world.confirm(false).await;
    let has_both_roles =
        |id| world.machine(id, |it| it.datanode.regions.len() + it.datanode.followers.len() == 2);
    world.wait_until(SETTLE, |_| has_both_roles(1) && has_both_roles(2)).await;
}

#[tokio::test(start_paused = true)]
async fn a_datanode_without_epochs_gets_no_lease_for_held_keys() {
    let mut world = World::restorable().await;
    world.restore().await;
    let (leader, process) = (world.leader(), world.machine(1, |machine| machine.datanode.process));
    let reported = vec![Reported { region: RegionId(1), epoch: Epoch(0) }];
    let grant = leader.leases().grant(&mut leader.nodes().lock(&key(1)).unwrap(), process, reported).unwrap();
    assert_eq!((grant.renewed, grant.closeable), (Vec::new(), vec![RegionId(1)]));
}

#[tokio::test(start_paused = true)]
async fn the_keyspace_of_sidecars_is_not_held() {
    let mut world = World::new(Installation::New, []).await;
    world.start(
        automatic_id::new("orders", 1).0,
        Spec { storage: "orders", fences: false, ..Spec::default() },
    );
    sleep(5).await;
    world.create_keyspace(2, AutoSharding::Off).await;
    world.restore().await;
    assert_eq!((world.writable().len(), world.condition(Kind::RestoreHeld)), (2, None));
}

/// Release 0.1.4 served the routes that it could not check, and stored only a warning.
#[tokio::test(start_paused = true)]
async fn the_warning_of_an_earlier_release_stops_no_region() {
    let mut world = World::restorable().await;
    let record = RecoveryRecord {
        floor_region_id: 1_000_000,
        compared_storages: vec!["shared".to_owned()],
        warnings: vec!["storage shared cannot list its regions".to_owned()],
        ..RecoveryRecord::default()
    };
    world.store.put(keys().recovery(), encode(&record)).await;
    world.change_leader().await;
    sleep(SETTLE).await;
    assert_eq!(world.writable().len(), 3);
    assert!(world.condition(Kind::RestoreUnconfirmed).unwrap().contains("cannot list its regions"));
    world.confirm(false).await;
    assert_eq!(world.condition(Kind::RestoreUnconfirmed), None);
}
