//! Law: a backup is complete only if it has every database, and all keys of every keyspace.

use datanode::Catalog as _;
use metasrv_proto::admin::Region;

use super::backups::{back_up, filled, quick_world, recovered_content};
use super::*;
use crate::{BackupOptions, BackupReport, Routes, backup, restore, verify_backup};

const BOUNDS: [&str; 4] = ["", "g", "p", ""];

/// Opens these of the three regions of the keyspace `users`, and writes to them.
async fn with_regions(world: &World, regions: &[u64]) -> Process {
    let a = world.process().await;
    a.regions.add_entry(INSTALLATION, "1-name-1-users").await.unwrap();
    for id in regions.iter().copied() {
        a.open(id, 1, BOUNDS[id as usize - 1], BOUNDS[id as usize]).await;
        a.put_letters(id, 1, "1").await;
    }
    a
}

/// Returns the routes of the three regions, which are on these storages.
fn routes(storages: [&str; 3]) -> Routes {
    let route = |(index, storage): (usize, &str)| Region {
        region_id: index as u64 + 1,
        storage: storage.to_owned(),
        range: Some(range(BOUNDS[index], BOUNDS[index + 1])),
        ..Region::default()
    };
    Routes::new(INSTALLATION, RegionId(3), storages.into_iter().enumerate().map(route).collect())
}

async fn back_up_with(world: &World, routes: Option<Routes>, without: &[u64]) -> Result<BackupReport, Error> {
    let without_regions = without.iter().copied().map(RegionId).collect();
    let (options, backups) =
        (BackupOptions { routes, without_regions, ..BackupOptions::default() }, World::new());
    let report = backup(&world.location(), &backups.location(), &options).await;
    let is_complete = report.as_ref().is_ok_and(|report| report.lacking().is_none());
    assert_eq!(verify_backup(&backups.location(), &options).await.is_ok(), is_complete, "{report:?}");
    report
}

async fn lose(world: &World, region: u64, with_database: bool) {
    world.delete("regions", &format!("{region:020}")).await;
    if with_database {
        world.delete(&format!("db/{region}"), "").await;
    }
}

#[track_caller]
fn assert_fails(result: Result<BackupReport, Error>, part: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(part), "{error}");
}

#[tokio::test(start_paused = true)]
async fn any_lost_regions_fail_the_backup_until_they_are_left_out() {
    let original = quick_world();
    let a = with_regions(&original, &[1, 2, 3]).await;
    let here = routes([a.regions.node.storage_id.as_str(); 3]);
    a.crash();
    for (set, with_database) in (1..8).flat_map(|set| [(set, false), (set, true)]) {
        let (world, lost) =
            (original.copy(), (1..=3).filter(|id| set >> (id - 1) & 1 == 1).collect::<Vec<u64>>());
        for region in &lost {
            lose(&world, *region, with_database).await;
        }
        let flags: String = lost.iter().map(|region| format!(" --without-region {region}")).collect();
        for routes in [None, Some(here.clone())] {
            let expected = if with_database && routes.is_none() { "of keyspace users" } else { &flags };
            assert_fails(back_up_with(&world, routes.clone(), &[]).await, expected);
            assert_eq!(back_up_with(&world, routes, &lost).await.unwrap().regions, 3 - lost.len() as u64);
        }
    }
    lose(&original, 3, true).await;
    assert_fails(back_up_with(&original, None, &[1]).await, "the keys from p on");
}

#[tokio::test(start_paused = true)]
async fn only_the_routes_of_this_storage_account_for_a_gap() {
    let world = quick_world();
    let here = with_regions(&world, &[2]).await.regions.node.storage_id.clone();
    assert_fails(back_up_with(&world, None, &[]).await, "--metasrv");
    let spread = routes(["another", &here, ""]);
    let dropped = Routes::new(INSTALLATION, RegionId(3), Vec::new());
    for routes in [&spread, &dropped] {
        assert_eq!(back_up_with(&world, Some(routes.clone()), &[]).await.unwrap().lacking(), None);
    }
    let forgotten = Routes { complete_up_to: RegionId(0), ..dropped };
    for routes in [routes(["a copy"; 3]), Routes { installation: 8, ..spread }, forgotten] {
        assert_fails(back_up_with(&world, Some(routes), &[]).await, "the keys below g");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_waits_for_the_regions_of_a_new_keyspace() {
    let world = quick_world();
    let a = with_regions(&world, &[]).await;
    let create = async {
        for id in 1..=3 {
            sleep(Duration::from_secs(2)).await;
            a.open(id as u64, 1, BOUNDS[id - 1], BOUNDS[id]).await;
        }
    };
    assert_eq!(tokio::join!(back_up_with(&world, None, &[]), create).0.unwrap().regions, 3);
}

#[tokio::test(start_paused = true)]
async fn a_dropped_keyspace_is_no_gap_at_any_request_of_its_sweep() {
    for is_recorded in [true, false] {
        let original = quick_world();
        let a = with_regions(&original, if is_recorded { &[1, 3] } else { &[1, 2, 3] }).await;
        if is_recorded {
            a.regions.add_entry(INSTALLATION, "1-dropped-1-1001").await.unwrap();
        }
        a.crash();
        for passing in (0..).step_by(3) {
            let world = original.copy();
            let sweeper = world.process().await;
            sweeper.stop_after(passing);
            let swept =
                tokio::time::timeout(Duration::from_secs(1), sweep(&sweeper, &[], Duration::ZERO, true))
                    .await;
            back_up_with(&world, None, &[]).await.unwrap_or_else(|error| panic!("{passing}: {error}"));
            if swept.is_ok() {
                break;
            }
        }
    }
}

/// Region 2 is merged away, and region 3 gets the same keys in a later split.
#[tokio::test(start_paused = true)]
async fn a_merged_region_does_not_stand_in_for_a_lost_one() {
    let world = quick_world();
    let a = filled(&world).await;
    a.take_over(1, 3, ("", ""), 2, "m").await;
    a.grant(1, 3).await;
    sleep(Duration::from_secs(9)).await;
    a.open(1, 4, "", "m").await;
    a.take_over(3, 4, ("m", ""), 1, "m").await;
    a.put(3, 4, "z", "2").await;
    let mut writable = routes([a.regions.node.storage_id.as_str(); 3]);
    writable.regions.retain_mut(|route| {
        route.writable = true;
        route.region_id != 2
    });
    // The source still has the keys, so only metasrv knows that the split has finished.
    let early = world.copy();
    lose(&early, 3, true).await;
    assert_fails(back_up_with(&early, Some(writable), &[]).await, "--without-region 3");
    sleep(Duration::from_secs(9)).await;
    back_up_with(&world, None, &[]).await.unwrap();
    // A live writer would store parts of the database again, and the backup would name those.
    a.crash();
    lose(&world, 3, true).await;
    assert_fails(back_up_with(&world, None, &[]).await, "the keys from m on");
}

#[tokio::test(start_paused = true)]
async fn a_database_that_its_record_does_not_know_fails_the_backup() {
    let world = quick_world();
    let (a, path) = (world.process().await, crate::records::path(RegionId(1)));
    let mut open = OpenRequest::new(RegionId(1), Epoch(1));
    open.installation = INSTALLATION;
    a.try_open(&open).await.unwrap();
    let older = world.store.get(&path).await.unwrap().bytes().await.unwrap();
    a.put(1, 1, "ada", "1815").await;
    world.store.put(&path, older.into()).await.unwrap();
    assert_fails(back_up_with(&world, None, &[]).await, "is older than its database db/1/");
    lose(&world, 1, false).await;
    assert_fails(back_up_with(&world, None, &[]).await, "regions/00000000000000000001 is missing");
}

/// Region 2 reads the tables of the skipped region 1.
#[tokio::test(start_paused = true)]
async fn a_storage_from_an_incomplete_backup_can_be_backed_up_again() {
    let (world, backups, target) = (quick_world(), World::new(), quick_world());
    filled(&world).await.crash();
    let mut options = BackupOptions { without_regions: [RegionId(1)].into(), ..BackupOptions::default() };
    options.name = Some(backup(&world.location(), &backups.location(), &options).await.unwrap().name);
    restore(&backups.location(), &target.location(), &options).await.unwrap();
    target.process().await.open(9, 99, "", "m").await;
    back_up_with(&target, None, &[]).await.unwrap();
    assert_eq!(recovered_content(&target).await, letters('m'..='z', "1"));
}

/// The second backup gets the index that release 0.1.4 wrote for a storage without region 2.
#[tokio::test(start_paused = true)]
async fn a_restore_does_not_pick_a_backup_with_a_gap() {
    let (world, backups, target) = (quick_world(), World::new(), World::new());
    let here = with_regions(&world, &[1, 2, 3]).await.regions.node.storage_id.clone();
    let complete = back_up(&world, &backups).await.unwrap().name;
    lose(&world, 2, true).await;
    super::backups::await_new_name().await;
    let mut options =
        BackupOptions { routes: Some(routes([&here, "another", &here])), ..BackupOptions::default() };
    let gapped = backup(&world.location(), &backups.location(), &options).await.unwrap().name;
    let path = format!("backups/{gapped}.json").into();
    let text =
        String::from_utf8(backups.store.get(&path).await.unwrap().bytes().await.unwrap().into()).unwrap();
    backups.store.put(&path, text.replace(r#","audited":true"#, "").into()).await.unwrap();

    let error = restore(&backups.location(), &target.location(), &options).await.unwrap_err().to_string();
    for part in [
        "the keys from g to p of keyspace users",
        &format!("--backup {gapped}"),
        &format!("--backup {complete}"),
    ] {
        assert!(error.contains(part), "{error}");
    }
    assert_eq!(target.sizes("").await, []);
    options.name = Some(gapped);
    assert_eq!(restore(&backups.location(), &target.location(), &options).await.unwrap().gaps.len(), 1);
}
