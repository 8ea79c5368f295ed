//! Rollbacks of the store that only the storage or the datanodes' open regions show.

use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::recovery::is_recovered;
use metasrv_proto::admin::{AutoSharding, ConfirmRestoreRequest, KeyRange, RegionOutcome, StoredRange};

use super::machine::Spec;
use super::world::{Installation, World, sleep};

/// Seconds after which a leader has compared the routes, and has granted the leases that it may grant.
const SETTLE: u64 = 45;

/// The id of a keyspace that the store does not know.
const LOST_KEYSPACE: u64 = 77;

fn listing(stored: Vec<RegionOutcome>) -> Spec {
    Spec { listing: Some(stored), ..Spec::default() }
}

/// Describes a stored region that has had these ranges under these epochs.
pub(super) fn stored(region_id: u64, ranges: &[(u64, KeyRange)]) -> RegionOutcome {
    let record = |(epoch, range): &(u64, KeyRange)| StoredRange { epoch: *epoch, range: Some(range.clone()) };
    let storage_epoch = ranges.iter().map(|(epoch, _)| *epoch).max().unwrap();
    RegionOutcome {
        region_id,
        storage_epoch,
        stored_ranges: ranges.iter().map(record).collect(),
        ..Default::default()
    }
}

pub(super) fn lost_region(region_id: u64) -> RegionOutcome {
    stored(region_id, &[(1, KeyRange { keyspace_id: LOST_KEYSPACE, ..KeyRange::default() })])
}

impl World {
    /// Starts one datanode with region 1 as a whole keyspace, and region 2 outside it.
    async fn with_both_kinds(spec: Spec) -> World {
        let world = World::new(Installation::NewWithFencing, [spec]).await;
        world.create_keyspace(1, AutoSharding::Off).await;
        world.create(1, "", None).await.unwrap();
        sleep(5).await;
        world
    }

    fn epoch_of(&self, region: u64) -> Epoch {
        self.leader().nodes().find_route(RegionId(region)).unwrap().1.epoch
    }

    async fn rollbacks(&self) -> usize {
        self.events("recovery_started").await.len()
    }

    /// Makes datanode 1 open a region as a leader of the lost history has.
    fn open_lost(&self, region: u64, epoch: u64) {
        self.machine(1, |machine| machine.datanode.open(RegionId(region), Epoch(epoch)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stored_id_is_not_issued_again_and_is_reported_once() {
    let mut world = World::new(Installation::NewWithFencing, [listing(Vec::new())]).await;
    world.create(1, "", None).await.unwrap();
    world.machine(1, |machine| machine.spec.listing = Some(vec![lost_region(2), lost_region(3)]));
    world.change_leader().await;
    world.create(1, "", None).await.unwrap();
    assert!(world.regions_of(1)[1].0 > 3, "{:?}", world.regions_of(1));
    for is_confirmed in [false, false, true, true] {
        if is_confirmed {
            world.send(ConfirmRestoreRequest::default()).await.unwrap();
        }
        world.change_leader().await;
        sleep(SETTLE).await;
        let condition = world.condition(Kind::RestoreUnconfirmed).unwrap_or_default();
        assert_eq!(
            condition.contains("2 regions") && condition.contains("metactl recover"),
            !is_confirmed,
            "{condition}"
        );
        assert_eq!((world.rollbacks().await, world.writable().len()), (1, 2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_installation_passes_foreign_ids_only_when_it_creates_a_region() {
    let world = World::new(Installation::NewWithFencing, [listing(vec![lost_region(2)])]).await;
    assert_eq!(world.leader().routes().last_region_id().await, 0);
    world.create(1, "", None).await.unwrap();
    assert_eq!((world.regions_of(1), world.rollbacks().await), (vec![RegionId(3)], 0));
}

#[tokio::test(start_paused = true)]
async fn a_storage_that_connects_after_its_ids_were_issued_is_reported() {
    let mut world = World::with_both_kinds(Spec::default()).await;
    world.start(2, Spec { storage: "late", ..listing(vec![lost_region(1)]) });
    sleep(SETTLE).await;
    assert!(world.condition(Kind::RestoreUnconfirmed).unwrap().contains("storage late has 1 region"));
    assert_eq!((world.rollbacks().await, world.writable().len()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn a_storage_that_cannot_be_checked_blocks_only_its_own_regions() {
    let failure = RegionOutcome { region_id: 9, error: "timeout".to_owned(), ..RegionOutcome::default() };
    let specs = [listing(Vec::new()), Spec { storage: "broken", ..listing(vec![failure]) }];
    let world = World::new(Installation::NewWithFencing, specs).await;
    let before = world.now();
    world.create(4, "", None).await.unwrap();
    assert!(world.now().since(before) < Duration::from_millis(100));
    assert_eq!(world.counts(), [4, 0]);
    let error = world.create(1, "", Some(2)).await.unwrap_err().to_string();
    assert!(error.contains("storage broken") && error.contains("timeout"), "{error}");
    world.machine(2, |machine| machine.spec.listing = Some(Vec::new()));
    world.create(1, "", Some(2)).await.unwrap();
    assert_eq!(world.rollbacks().await, 0);
}

#[tokio::test(start_paused = true)]
async fn leftovers_of_drops_prove_no_rollback() {
    let mut world = World::with_both_kinds(listing(Vec::new())).await;
    world.leader().keyspaces().drop_keyspace("orders", "").await.unwrap();
    world.machine(1, |machine| machine.spec.listing = Some(vec![lost_region(1)]));
    sleep(SETTLE).await;
    world.change_leader().await;
    sleep(SETTLE).await;
    assert_eq!((world.rollbacks().await, world.epoch_of(2)), (0, Epoch(1)));
}

#[tokio::test(start_paused = true)]
async fn one_higher_epoch_raises_every_route_and_holds_nothing() {
    let world = World::with_both_kinds(Spec::default()).await;
    world.open_lost(1, 5);
    sleep(SETTLE).await;
    assert!(is_recovered(world.epoch_of(1)) && is_recovered(world.epoch_of(2)));
    assert_eq!((world.writable().len(), world.condition(Kind::RestoreHeld)), (2, None));
    world.leader().recovery().report_rollback("a late stamp");
    sleep(SETTLE).await;
    assert_eq!(world.rollbacks().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_datanode_that_keeps_reporting_higher_epochs_soon_disturbs_only_its_region() {
    let world = World::with_both_kinds(Spec::default()).await;
    for _ in 0..6 {
        world.open_lost(2, world.epoch_of(2).0 + 5);
        sleep(SETTLE).await;
        assert_eq!(world.writable().len(), 2);
    }
    assert_eq!(world.rollbacks().await, 3);
}

#[tokio::test(start_paused = true)]
async fn a_lost_split_on_a_storage_without_a_listing_is_held() {
    let mut world = World::with_both_kinds(Spec::default()).await;
    world.open_lost(1, 2);
    world.open_lost(3, 2);
    for _ in 0..2 {
        sleep(SETTLE).await;
        assert_eq!(world.writable(), [RegionId(2)].into());
        assert!(world.condition(Kind::RestoreHeld).is_some());
        world.change_leader().await;
    }
    sleep(SETTLE).await;
    world.send(ConfirmRestoreRequest::default()).await.unwrap();
    world.wait_until(SETTLE, |world| world.writable().len() == 2).await;
}

#[tokio::test(start_paused = true)]
async fn an_open_region_keeps_its_id_from_being_issued() {
    let world = World::new(Installation::NewWithFencing, [Spec::default()]).await;
    world.open_lost(1, 1);
    sleep(2).await;
    world.create(1, "", None).await.unwrap();
    assert_ne!(world.regions_of(1), [RegionId(1)]);
}

/// Goal: a lost split is adopted although restarts have raised the route's epoch above it. The leader changes while the
/// listing fails.
#[tokio::test(start_paused = true)]
async fn a_lost_split_is_adopted_whatever_the_epoch_of_the_route() {
    let mut world = World::with_both_kinds(listing(Vec::new())).await;
    let failure = RegionOutcome { region_id: 9, error: "timeout".to_owned(), ..RegionOutcome::default() };
    for _ in 0..3 {
        world.kill(1);
        world.start(1, listing(vec![failure.clone()]));
        sleep(10).await;
    }
    assert_eq!(world.epoch_of(1), Epoch(4));
    world.leader().recovery().report_rollback("a stamp");
    sleep(5).await;
    world.change_leader().await;

    let whole = world.leader().nodes().find_route(RegionId(1)).unwrap().1.range().unwrap().unpack();
    let bound = vec![0x80, 0, 0, 0, 0, 0, 0, 0];
    let (left, right) =
        (KeyRange { end: bound.clone(), ..whole.clone() }, KeyRange { start: bound, ..whole.clone() });
    let split = vec![stored(1, &[(1, whole), (2, left)]), stored(3, &[(2, right)])];
    world.machine(1, |machine| machine.spec.listing = Some(split));
    sleep(SETTLE).await;
    assert_eq!(world.writable(), [1, 2, 3].map(RegionId).into());
    assert_eq!(world.status().await, ("healthy".to_owned(), Vec::new()));
}
