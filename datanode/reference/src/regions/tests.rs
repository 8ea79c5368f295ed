//! Tests of the directory storage through the SDK's traits.

mod following;
mod rollbacks;

use datanode::{DataDirectory, Recovery as _};

use super::*;

fn regions(place: &std::path::Path, node: u64) -> Regions {
    regions_of(0, place, node)
}

fn regions_of(installation: u64, place: &std::path::Path, node: u64) -> Regions {
    let data = DataDirectory::open(place.join(format!("data-{node}"))).unwrap();
    let storage = StorageDirectory::open(&place.join("shared"), &data).unwrap();
    Regions::new(storage, Owner { node, directory: node }, Box::new(move || installation), None, false)
}

/// A storage epoch in the error would start a recovery, which gives the earlier regions to the new keyspace.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_region_is_refused_before_it_is_compared_with_an_unbound_directory() {
    let ending_at = |end: &str| Some(KeyRange { keyspace_id: 1, end: end.into(), ..KeyRange::default() });
    let request = |range| {
        let mut request = OpenRequest::new(RegionId(1), Epoch(1));
        request.range = range;
        request
    };
    for (earlier, new) in [(ending_at("m"), ending_at("g")), (None, None)] {
        let place = tempfile::tempdir().unwrap();
        regions_of(7, place.path(), 1).open_for_writing(&request(earlier)).await.unwrap();
        std::fs::remove_file(place.path().join("shared/installation")).unwrap();

        let error = regions_of(8, place.path(), 2).open_for_writing(&request(new)).await.unwrap_err();
        assert!(error.message.contains("may belong to another installation"), "{error:?}");
        assert_eq!(error.storage_epoch, None);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_is_opened_closed_and_opened_again_also_while_its_file_is_in_use() {
    let place = tempfile::tempdir().unwrap();
    let regions = regions(place.path(), 1);
    let region = RegionId(1);
    regions.open_for_writing(&OpenRequest::new(region, Epoch(1))).await.unwrap();
    regions
        .open_for_writing(&OpenRequest::new(region, Epoch(2)))
        .await
        .expect("a higher epoch of an open region");
    assert!(regions.open_for_writing(&OpenRequest::new(region, Epoch(1))).await.is_err(), "a lower one");
    let in_use = regions.region(region).unwrap();
    regions.close(region).await.unwrap();
    regions.close(region).await.expect("closing twice is a success");
    assert!(regions.read(region, |_| ()).is_err());
    regions
        .open_for_writing(&OpenRequest::new(region, Epoch(3)))
        .await
        .expect("a request still holds the file");
    drop(in_use);
    assert_eq!(regions.read(region, |store| store.get(b"k")).unwrap(), None);
    assert_eq!(regions.stats().len(), 1);
    assert_eq!(regions.stats()[0].engine, ENGINE);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_storage_check_keeps_one_small_file_and_fails_on_a_replaced_disk() {
    let place = tempfile::tempdir().unwrap();
    let (regions, shared) = (regions(place.path(), 7), place.path().join("shared"));
    let (check, file) = (regions.abilities().storage_check.unwrap(), shared.join("checks/7"));
    for _ in 0..20 {
        check.check_storage().await.unwrap();
        assert!(file.metadata().unwrap().len() < 32 << 10);
    }
    assert_eq!(regions.stored_regions(RegionId(0), 10).await.unwrap(), []);
    let mut printed = Vec::new();
    crate::inspect::inspect(&crate::inspect::InspectOptions::new(&shared), &mut printed).unwrap();
    assert!(printed.is_empty());

    std::fs::write(&file, "notes").unwrap();
    let failed = check.check_storage().await.unwrap_err().message;
    assert!(failed.contains("checks/7") && failed.contains("left unchanged"), "{failed}");

    std::fs::remove_dir_all(&shared).unwrap();
    std::fs::create_dir(&shared).unwrap();
    assert!(check.check_storage().await.unwrap_err().message.contains("Remount it"));
    assert_eq!(std::fs::read_dir(&shared).unwrap().count(), 0);
}

/// The first check blocks until it is released, as on a hung disk. The pool has two threads, so a second blocked
/// check would starve the open.
#[test]
fn abandoned_storage_checks_hold_one_thread() {
    let place = tempfile::tempdir().unwrap();
    let regions = regions(place.path(), 1);
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().max_blocking_threads(2).build().unwrap();
    let (opened, checked) = runtime.block_on(async {
        let (short, long) = (Duration::from_millis(20), Duration::from_secs(20));
        let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
        let hung = run_blocking(&regions.check_permit, move || Ok(released.recv().is_ok()));
        assert!(tokio::time::timeout(short, hung).await.is_err());
        for _ in 0..5 {
            assert!(tokio::time::timeout(short, regions.check_storage()).await.is_err());
        }
        let request = OpenRequest::new(RegionId(1), Epoch(1));
        let open = regions.open_for_writing(&request);
        let opened = tokio::time::timeout(long, open).await;
        drop(release);
        (opened, tokio::time::timeout(long, regions.check_storage()).await)
    });
    assert_eq!((opened, checked), (Ok(Ok(())), Ok(Ok(()))));
}

/// Checks a split through the SDK's traits, with the child on another node, and then the loss of the
/// child's folder.
#[tokio::test(flavor = "multi_thread")]
async fn a_split_is_checked_carried_out_and_listed() {
    let place = tempfile::tempdir().unwrap();
    let (first, second) = (regions(place.path(), 1), regions(place.path(), 2));
    let (parent, child) = (RegionId(1), RegionId(2));
    let keys = |start: &str| KeyRange { keyspace_id: 1, start: start.into(), ..KeyRange::default() };
    first.open_for_writing(&OpenRequest::new(parent, Epoch(1)).with_range(keys(""))).await.unwrap();
    first.read(parent, |store| store.put_without_lease(Epoch(1), b"z", b"1")).unwrap().unwrap();
    let part = datanode::RegionPart { from: parent, epoch: Epoch(2), range: keys("m") };
    let check = first.abilities().take_over_check.unwrap();
    check.check_take_over(&TakeOverProposal::split(part.clone())).await.unwrap();

    let mut request = OpenRequest::new(child, Epoch(2)).with_range(keys("m")).with_take_over(part);
    second.open_for_writing(&request).await.unwrap();
    assert_eq!(second.read(child, |store| store.get(b"z")).unwrap().unwrap(), b"1");
    let listed = first.abilities().recovery.unwrap().stored_regions(parent, 10).await.unwrap();
    assert_eq!(listed[0].ranges, [(Epoch(2), keys("m"))]);

    std::fs::remove_dir_all(place.path().join("shared/2")).unwrap();
    request.epoch = Epoch(3);
    assert!(first.open_for_writing(&request).await.unwrap_err().message.contains("#give-up-data"));
    request.loss_accepted = true;
    first.open_for_writing(&request).await.unwrap();
    assert_eq!(first.read(child, |store| store.get(b"z")).unwrap(), None);
}

/// Runs the SDK's calls of a migration between two nodes that share a directory, and checks that the old
/// epoch is fenced.
#[tokio::test(flavor = "multi_thread")]
async fn a_region_moves_from_one_node_to_another() {
    let place = tempfile::tempdir().unwrap();
    let (from, to) = (regions(place.path(), 1), regions(place.path(), 2));
    let region = RegionId(1);
    from.open_for_writing(&OpenRequest::new(region, Epoch(5))).await.unwrap();
    to.open(region, OpenOptions::new(Epoch(5))).await.unwrap();
    let position = from.end_writes(region, Epoch(5)).await.unwrap();
    assert_eq!(to.read_up_to(region, position).await.unwrap(), position);
    to.open_for_writing(&OpenRequest::new(region, Epoch(6))).await.unwrap();
    let refused = from.open_for_writing(&OpenRequest::new(region, Epoch(5))).await.unwrap_err();
    assert_eq!(refused.storage_epoch, Some(Epoch(6)), "{refused}");
    assert_eq!(from.newest_epoch(region).await.unwrap(), Epoch(6));
    assert_eq!(from.newest_epoch(RegionId(2)).await.unwrap(), Epoch(0));
    assert_eq!(from.storage(), to.storage());
    from.close(region).await.unwrap();
    assert_eq!((from.stats().len(), to.stats().len()), (0, 1));
}
