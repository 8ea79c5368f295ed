//! Tests of regions with missing files. Such a region never restarts empty, and opens its surviving data only
//! after the loss is accepted.

use std::fs;
use std::path::{Path, PathBuf};

use datanode::{DataDirectory, Epoch, OpenRequest, RegionId, RegionServer as _};

use crate::error::KeyValueError;
use crate::inspect::{InspectOptions, inspect};
use crate::record::Owner;
use crate::region::RegionStore;
use crate::regions::Regions;
use crate::storage::StorageDirectory;

const REGION: RegionId = RegionId(7);

fn store(place: &Path) -> RegionStore {
    RegionStore::new(place, REGION, Owner { node: 1, directory: 1 })
}

fn segment(place: &Path, epoch: u64) -> PathBuf {
    place.join("7").join(format!("{epoch:020}.log"))
}

/// Creates a region with one put under each of the epochs 1, 2 and 3.
fn led() -> tempfile::TempDir {
    let place = tempfile::tempdir().unwrap();
    for epoch in 1..=3 {
        let store = store(place.path());
        store.lead(Epoch(epoch)).unwrap();
        store.put_without_right(format!("k{epoch}").as_bytes(), b"v").unwrap();
    }
    place
}

fn keys(store: &RegionStore) -> Vec<String> {
    store.scan(b"", 0, None).pairs.into_iter().map(|(key, _)| String::from_utf8(key).unwrap()).collect()
}

/// Checks, for each kind of damage, that the region opens neither as leader nor as candidate, and that the
/// error names the fix. Accepting the loss opens the surviving data, which is all data if the region is
/// intact.
#[test]
fn a_region_whose_files_are_missing_does_not_begin_anew() {
    let remove = |epoch: u64| move |place: &Path| fs::remove_file(segment(place, epoch)).unwrap();
    let cut =
        |place: &Path| fs::write(segment(place, 3), &fs::read(segment(place, 3)).unwrap()[..41]).unwrap();
    type Damage<'a> = (&'a dyn Fn(&Path), &'a [&'a str]);
    let all: [Damage<'_>; 6] = [
        (&|place| fs::remove_dir_all(place.join("7")).unwrap(), &[]),
        (&remove(3), &["k1", "k2"]),
        (&remove(2), &["k1"]),
        (&remove(1), &[]),
        (&cut, &["k1", "k2"]),
        (&|place| fs::write(segment(place, 3), "").unwrap(), &["k1", "k2"]),
    ];
    for (number, (damage, left)) in all.into_iter().enumerate() {
        let place = led();
        damage(place.path());
        let files = || fs::read_dir(place.path().join("7")).map_or(0, Iterator::count);
        let before = files();
        for refused in [store(place.path()).lead(Epoch(4)), store(place.path()).follow().map(drop)] {
            let error = refused.unwrap_err();
            assert!(matches!(error, KeyValueError::Missing { .. }), "{number}: {error}");
            let text = error.to_string();
            assert!(text.contains("region 7") && text.contains("#give-up-data"), "{text}");
            assert!(text.contains(&place.path().join("7").display().to_string()), "{text}");
        }
        assert!(files() <= before + 1, "{number}: at most a claim was made");
        assert!(inspect(&InspectOptions::new(place.path()), &mut Vec::new()).is_err(), "{number}");
        let store = store(place.path());
        store.open_accepting_loss(Epoch(5)).unwrap();
        assert_eq!(keys(&store), *left, "{number}");
        store.put_without_right(b"new", b"v").unwrap();
        assert!(files() >= before, "{number}: nothing that was there is deleted");
        let later = self::store(place.path());
        later.lead(Epoch(6)).expect("what was accepted stays so");
        assert_eq!(keys(&later).len(), left.len() + 1, "{number}");
    }
    let whole = led();
    let store = store(whole.path());
    store.open_accepting_loss(Epoch(4)).unwrap();
    assert_eq!(keys(&store), ["k1", "k2", "k3"]);
}

/// Checks that a region written by a version without markers opens and gets one. The marker then detects lost
/// files and fences older epochs.
#[test]
fn a_region_without_a_marker_is_opened_and_gets_one() {
    let place = led();
    fs::remove_dir_all(place.path().join("led")).unwrap();
    let store = store(place.path());
    store.lead(Epoch(4)).unwrap();
    assert_eq!(keys(&store), ["k1", "k2", "k3"]);
    fs::remove_dir_all(place.path().join("7")).unwrap();
    let reopened = self::store(place.path());
    assert!(matches!(reopened.lead(Epoch(4)), Err(KeyValueError::Missing { .. })));
    assert!(matches!(reopened.lead(Epoch(3)), Err(KeyValueError::Fenced { stored: Epoch(4), .. })));
    assert_eq!(reopened.newest_epoch().unwrap(), Epoch(4));
}

/// Checks that a put fails, and the region is given up, if the writer's segment was deleted.
#[test]
fn a_put_into_a_removed_segment_is_not_acknowledged() {
    let place = led();
    let store = store(place.path());
    store.lead(Epoch(4)).unwrap();
    fs::remove_file(segment(place.path(), 4)).unwrap();
    assert!(matches!(store.put_without_lease(Epoch(4), b"k", b"v"), Err(KeyValueError::Unknown)));
    assert!(store.give_up_reason(Epoch(4)).unwrap().contains("is missing from"));
}

/// Checks that an accepted loss applies only to its epoch, and that a running datanode opens nothing after
/// its storage directory was emptied.
#[tokio::test(flavor = "multi_thread")]
async fn a_storage_that_was_exchanged_is_not_used() {
    let place = tempfile::tempdir().unwrap();
    let shared = place.path().join("shared");
    let data = DataDirectory::open(place.path().join("data")).unwrap();
    let regions = || {
        let storage = StorageDirectory::open(&shared, &data).unwrap();
        Regions::new(storage, Owner { node: 1, directory: 1 }, Box::new(|| 0), None, false)
    };
    let running = regions();
    running.open_for_writing(&OpenRequest::new(REGION, Epoch(1))).await.unwrap();
    running.close(REGION).await.unwrap();
    fs::remove_dir_all(shared.join("7")).unwrap();
    let missing = running.open_for_writing(&OpenRequest::new(REGION, Epoch(2))).await.unwrap_err();
    assert!(missing.message.contains("files of region 7 are missing"), "{missing}");
    let mut accepted = OpenRequest::new(REGION, Epoch(3));
    accepted.loss_accepted = true;
    running.open_for_writing(&accepted).await.unwrap();
    fs::remove_dir_all(&shared).unwrap();
    fs::create_dir(&shared).unwrap();
    let other = running.open_for_writing(&OpenRequest::new(RegionId(8), Epoch(1))).await.unwrap_err();
    assert!(other.message.contains("now holds no storage"), "{other}");
    assert_eq!(fs::read_dir(&shared).unwrap().count(), 0, "nothing was made there");
    assert_ne!(regions().storage(), running.storage());
}

/// Checks that a FIFO in place of a segment fails the open instead of blocking it.
#[test]
fn a_fifo_in_the_place_of_a_segment_is_an_error() {
    let place = tempfile::tempdir().unwrap();
    fs::create_dir(place.path().join("7")).unwrap();
    let fifo = segment(place.path(), 1);
    rustix::fs::mknodat(
        rustix::fs::CWD,
        &fifo,
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::from_raw_mode(0o600),
        0,
    )
    .unwrap();
    let error = store(place.path()).lead(Epoch(1)).unwrap_err().to_string();
    assert!(error.contains("not a regular file") && error.contains("1.log"), "{error}");
}
