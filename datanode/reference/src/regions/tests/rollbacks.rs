//! Opens with the routes of a metadata store that was rolled back, at epochs above those of the directory.

use std::path::Path;

use datanode::RegionPart;

use super::*;

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { keyspace_id: 1, start: start.into(), end: end.into(), hashed: false }
}

fn request(region: u64, epoch: u64, keys: KeyRange) -> OpenRequest {
    OpenRequest::new(RegionId(region), Epoch(epoch)).with_range(keys)
}

/// Returns the take-over of the keys from `m` on, under epoch 2.
fn right_half(from: u64) -> RegionPart {
    RegionPart { from: RegionId(from), epoch: Epoch(2), range: range("m", "") }
}

/// Checks that the open fails with `finding`, also as an upgrade, and leaves the records as they were.
async fn assert_refused(place: &Path, mut request: OpenRequest, finding: &str) {
    request.range_epoch = Some(Epoch(1));
    let regions = regions(place, 9);
    let before = regions.stored_regions(RegionId(0), 10).await.unwrap();
    for is_upgrade in [false, true] {
        request.is_upgrade = is_upgrade;
        let error = regions.open_for_writing(&request).await.unwrap_err();
        assert!(error.message.contains(finding) && error.storage_epoch.is_none(), "{error:?}");
    }
    assert_eq!(regions.stored_regions(RegionId(0), 10).await.unwrap(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_route_that_lacks_a_split_is_refused() {
    let place = tempfile::tempdir().unwrap();
    let writer = regions(place.path(), 1);
    writer.open_for_writing(&request(1, 1, range("", ""))).await.unwrap();
    writer.open_for_writing(&request(2, 2, range("m", "")).with_take_over(right_half(1))).await.unwrap();
    assert_refused(place.path(), request(1, 5, range("", "")), "region 2 had under epoch 2").await;
    writer.open_for_writing(&request(1, 2, range("", "m"))).await.unwrap();
    assert_refused(place.path(), request(1, 5, range("", "")), "region 1 had under epoch 2").await;

    // A leader that names no range epoch compares the ranges once the storage is ahead.
    let error = writer.open_for_writing(&request(1, 2, range("", ""))).await.unwrap_err();
    assert_eq!(error.storage_epoch, Some(Epoch(3)));
}

#[tokio::test(flavor = "multi_thread")]
async fn both_routes_that_lack_a_merge_are_refused() {
    let place = tempfile::tempdir().unwrap();
    let writer = regions(place.path(), 1);
    let merge = request(1, 2, range("", "")).with_take_over(right_half(2));
    for request in [request(1, 1, range("", "m")), request(2, 1, range("m", "")), merge] {
        writer.open_for_writing(&request).await.unwrap();
    }
    assert_refused(place.path(), request(1, 5, range("", "m")), "region 1 had under epoch 2").await;
    assert_refused(place.path(), request(2, 5, range("m", "")), "region 1 had under epoch 2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_region_id_that_was_issued_again_is_refused() {
    let place = tempfile::tempdir().unwrap();
    let plain = |region, epoch, created_at_ms| {
        let mut request = OpenRequest::new(RegionId(region), Epoch(epoch));
        request.created_at_ms = Some(created_at_ms);
        request
    };
    let writer = regions(place.path(), 1);
    writer.open_for_writing(&request(1, 1, range("", ""))).await.unwrap();
    writer.open_for_writing(&plain(2, 1, 70)).await.unwrap();
    for (region, epoch) in [(1, 1), (1, 5), (2, 1), (2, 5)] {
        let other = request(region, epoch, KeyRange { keyspace_id: 2, ..range("", "") });
        assert_refused(place.path(), other, "issued twice").await;
        assert_refused(place.path(), plain(region, epoch, 80), "issued twice").await;
    }
    writer.open_for_writing(&plain(2, 2, 70)).await.unwrap();
}

/// A copy of a data directory has the node's id and identity, and gets the same epochs from a copy of the metadata.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_the_data_directory_cannot_write_under_the_same_epoch() {
    let place = tempfile::tempdir().unwrap();
    let original = DataDirectory::open(place.path().join("original")).unwrap();
    std::fs::create_dir(place.path().join("copy")).unwrap();
    std::fs::copy(original.path().join("identity"), place.path().join("copy/identity")).unwrap();
    let copy = DataDirectory::open(place.path().join("copy")).unwrap();
    let [first, second] = [&original, &copy].map(|data| {
        let storage = StorageDirectory::open(&place.path().join("shared"), data).unwrap();
        Regions::new(storage, Owner::new(1, data), Box::new(|| 0), None, false)
    });
    first.open_for_writing(&request(1, 2, range("", ""))).await.unwrap();
    let error = second.open_for_writing(&request(1, 2, range("", ""))).await.unwrap_err();
    assert_eq!(error.storage_epoch, Some(Epoch(2)));
}
