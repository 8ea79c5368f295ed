//! Tests of migrations that are rolled back after a fault, an external write, or a cancellation.

use metasrv_core::id::{Incarnation, RegionId};
use metasrv_proto::admin::procedure_record::Kind;
use metasrv_proto::admin::{MigrationRecord, ProcedureRecord, RouteRecord};
use metasrv_store::schema::record::encode;

use super::world::World;
use super::{INITIAL_EPOCH, REGION, assert_refused, keys, millis, node, process};
use metasrv_leader::{ControlError, Handshake, ProcessStatus};

/// Asserts that the region stays on datanode 1 under `epoch`, and that the history gives `why` as the reason.
async fn assert_undone(world: &mut World, epoch: u64, why: &str) {
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (1, epoch));
    let history = world.history().await;
    let last = history.last().unwrap();
    assert_eq!(last.kind, "migration_undone");
    assert!(last.why.contains(why), "{:?} does not say {why:?}", last.why);
    let raised: Vec<u64> = history
        .iter()
        .filter(|event| event.kind == "region_epoch_raised" && event.node_id == 1)
        .map(|event| event.epoch)
        .collect();
    assert_eq!(raised, if epoch == INITIAL_EPOCH + 1 { vec![epoch] } else { vec![] });
}

fn edit_migration(record: ProcedureRecord, change: impl FnOnce(&mut MigrationRecord)) -> ProcedureRecord {
    let Some(Kind::Migration(mut migration)) = record.kind.clone() else { panic!("{record:?}") };
    change(&mut migration);
    ProcedureRecord { kind: Some(Kind::Migration(migration)), ..record }
}

#[tokio::test(start_paused = true)]
async fn a_silent_source_keeps_its_region_under_a_raised_epoch() {
    let mut world = World::new(3, 2).await;
    world.ignore("downgrade");
    world.migrate().await;
    assert_undone(&mut world, INITIAL_EPOCH + 1, "did not confirm in time").await;
    world.check(1).await;
    assert!(world.datanode(2, |node| node.regions.is_empty()), "the candidate's copy is left");
}

#[tokio::test(start_paused = true)]
async fn a_target_that_cannot_catch_up_gets_nothing_and_the_source_writes_at_once() {
    let mut world = World::new(3, 2).await;
    world.datanode(2, |node| node.refuses.insert("catch_up"));
    world.migrate().await;
    assert_undone(&mut world, INITIAL_EPOCH + 1, "cannot catch up").await;
    let stopped = world.received_at(1, "downgrade").unwrap();
    assert_eq!(world.received_at(1, "open"), Some(stopped), "it was told late that it leads again");
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_target_that_never_answers_the_catch_up_is_given_up() {
    let mut world = World::new(3, 2).await;
    world.ignore("catch_up");
    world.migrate().await;
    assert_undone(&mut world, INITIAL_EPOCH + 1, "did not catch up in time").await;
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_target_that_is_lost_before_it_opened_the_region_costs_the_source_nothing() {
    let mut world = World::new(4, 2).await;
    world.ignore("open_candidate");
    world.migrate().await;
    world.wait_for_state("preparing").await;
    world.datanode(2, |node| node.is_silent = true);
    assert_undone(&mut world, INITIAL_EPOCH, "the target was lost").await;
    assert_eq!(world.received_at(1, "downgrade"), None);
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_target_that_is_lost_in_the_gap_gives_the_region_back_under_a_raised_epoch() {
    let mut world = World::new(4, 2).await;
    world.ignore("catch_up");
    world.migrate().await;
    world.wait_for_state("catching_up").await;
    world.datanode(2, |node| node.is_silent = true);
    world.confirm_exit(2).await;
    assert_undone(&mut world, INITIAL_EPOCH + 1, "the target was lost").await;
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_target_that_never_opens_the_region_is_given_up() {
    let mut world = World::new(3, 2).await;
    world.ignore("open_candidate");
    world.migrate().await;
    assert_undone(&mut world, INITIAL_EPOCH, "did not open the region in time").await;
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_target_that_restarts_has_nothing_to_catch_up_with() {
    for (state, instruction, epoch) in
        [("flushing", "flush", INITIAL_EPOCH), ("catching_up", "catch_up", INITIAL_EPOCH + 1)]
    {
        let mut world = World::new(3, 2).await;
        world.ignore(instruction);
        world.migrate().await;
        world.wait_for_state(state).await;
        world.restart(2);
        assert_undone(&mut world, epoch, "the target restarted").await;
        world.check(1).await;
    }
}

/// Checks that a process that is being replaced is not instructed to own a region that was just committed.
/// The successor gets the region under the same epoch, so both would claim it. The test records the successor
/// while a slow store commits the route.
#[tokio::test(start_paused = true)]
async fn a_target_that_is_being_succeeded_is_not_told_to_lead() {
    let world = World::new(3, 2).await;
    world.store().slow_down(20);
    world.migrate().await;
    while world.received_at(2, "catch_up").is_none() {
        tokio::time::sleep(millis(1)).await;
    }
    tokio::time::sleep(millis(10)).await;
    let successor = Incarnation { epoch: process(2).epoch + 1, nonce: 99 };
    let standing = world
        .leader()
        .registrar()
        .identify(&node(2), successor, "h:1", Handshake::default(), millis(1_000))
        .await;
    assert_eq!(standing, ProcessStatus::Current);
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    assert_eq!(world.received_at(2, "upgrade"), None);
}

#[tokio::test(start_paused = true)]
async fn a_source_that_restarts_leads_under_a_raised_epoch_and_the_migration_is_undone() {
    let mut world = World::new(3, 2).await;
    world.ignore("flush");
    world.migrate().await;
    world.wait_for_state("flushing").await;
    world.restart(1);
    world.datanode(1, |node| node.ignores.insert("flush"));
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (1, INITIAL_EPOCH + 1));
    let history = world.history().await;
    let last = history.last().unwrap();
    assert_eq!(last.kind, "migration_undone");
    assert!(last.why.contains("restarted") || last.why.contains("changed the route"), "{:?}", last.why);
    assert_eq!(world.received_at(1, "downgrade"), None);
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_migration_is_undone_in_every_state_before_the_commit() {
    let states = [
        ("preparing", "open_candidate", INITIAL_EPOCH),
        ("flushing", "flush", INITIAL_EPOCH),
        ("downgrading", "downgrade", INITIAL_EPOCH + 1),
        ("catching_up", "catch_up", INITIAL_EPOCH + 1),
    ];
    for (state, instruction, epoch) in states {
        let mut world = World::new(3, 2).await;
        world.ignore(instruction);
        let id = world.migrate().await;
        world.wait_for_state(state).await;
        assert_eq!(world.cancel(id).await, Ok(()), "{state}");
        assert_undone(&mut world, epoch, "cancelled: no more").await;
        world.check(1).await;
        assert!(world.datanode(2, |node| node.regions.is_empty()), "{state}: the candidate's copy is left");
    }
}

#[tokio::test(start_paused = true)]
async fn a_migration_cannot_be_cancelled_after_the_commit_nor_twice() {
    for (state, instruction) in [("upgrading", "upgrade"), ("closing", "close")] {
        let mut world = World::new(3, 2).await;
        world.ignore(instruction);
        let id = world.migrate().await;
        world.wait_for_state(state).await;
        assert_refused(
            world.cancel(id).await,
            "has already moved to the target. To move it back, run `metactl region migrate",
        );
        world.wait_until_idle().await;
        assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
        world.check(2).await;
    }
    let mut world = World::new(3, 2).await;
    world.ignore("flush");
    world.ignore("close");
    let id = world.migrate().await;
    world.wait_for_state("flushing").await;
    assert_eq!(world.cancel(id).await, Ok(()));
    assert_refused(world.cancel(id).await, "already being rolled back");
    assert_undone(&mut world, INITIAL_EPOCH, "cancelled").await;
    assert!(matches!(world.cancel(id).await, Err(ControlError::NotFound(_))));
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_record_that_somebody_else_changed_is_read_again_and_counts() {
    let mut world = World::new(3, 2).await;
    world.ignore("flush");
    world.migrate().await;
    world.wait_for_state("flushing").await;
    let (key, record) = world.record().await;
    world.write_externally(key, encode(&edit_migration(record, |of| of.reason = "another".to_owned()))).await;
    world.ignore_nothing();
    world.wait_until_idle().await;
    assert_eq!(world.route(REGION).await, (2, INITIAL_EPOCH + 1));
    let history = world.history().await;
    let migrated = history.iter().find(|event| event.kind == "region_migrated").unwrap();
    assert_eq!(migrated.why, "another", "it went on from what it knew");
    world.check(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_migration_that_somebody_else_began_to_undo_is_undone() {
    let mut world = World::new(3, 2).await;
    world.ignore("catch_up");
    world.migrate().await;
    world.wait_for_state("catching_up").await;
    let (key, record) = world.record().await;
    let undoing = edit_migration(record, |of| {
        (of.state, of.why) = ("undoing".to_owned(), "target_behind".to_owned());
        (of.owes_epoch, of.position) = (true, None);
    });
    world.write_externally(key, encode(&undoing)).await;
    world.ignore_nothing();
    assert_undone(&mut world, INITIAL_EPOCH + 1, "did not catch up in time").await;
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_route_that_somebody_else_changed_is_learnt_and_the_migration_undone() {
    let mut world = World::new(3, 2).await;
    world.ignore("catch_up");
    world.migrate().await;
    world.wait_for_state("catching_up").await;
    let route = RouteRecord { node_id: 1, epoch: 9, term: 1, ..RouteRecord::default() };
    world.write_externally(keys().region(REGION), encode(&route)).await;
    world.ignore_nothing();
    assert_undone(&mut world, 9, "another operation changed the route").await;
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_region_that_is_being_moved_is_moved_by_nobody_else() {
    let mut world = World::new(3, 2).await;
    world.ignore("flush");
    world.migrate().await;
    world.wait_for_state("flushing").await;
    assert_refused(world.try_migrate(REGION, Some(3)).await, "is changing region");
    assert_refused(world.try_migrate(RegionId(102), Some(1)).await, "already");
    world.ignore_nothing();
    world.wait_until_idle().await;
    world.check(2).await;
}

#[tokio::test(start_paused = true)]
async fn a_target_that_fails_to_open_the_region_is_given_up_after_a_few_attempts() {
    let mut world = World::new(3, 2).await;
    world.datanode(2, |node| node.refuses.insert("open_candidate"));
    let began = world.now();
    world.migrate().await;
    tokio::time::sleep(millis(100)).await;
    assert_eq!(world.list_procedures().await[0].last_error, "datanode 2, open_candidate: refused");
    assert_undone(&mut world, INITIAL_EPOCH, "failed to open the region; datanode 2 reported: \"refused\"")
        .await;
    assert!(world.now().since(began) < millis(10_000));
    world.check(1).await;
}

#[tokio::test(start_paused = true)]
async fn a_target_that_never_replies_is_named_and_given_up_after_a_minute() {
    let mut world = World::new(3, 2).await;
    world.ignore("open_candidate");
    let began = world.now();
    world.migrate().await;
    tokio::time::sleep(millis(55_000)).await;
    let listed = world.list_procedures().await.remove(0);
    assert!(listed.state == "preparing" && listed.last_error.contains("no reply"), "{listed:?}");
    assert_undone(&mut world, INITIAL_EPOCH, "no reply").await;
    assert!(world.now().since(began) < millis(65_000));
}
