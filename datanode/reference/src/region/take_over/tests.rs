//! Tests of splits and merges combined with a pause, a crash, a restore, an undo, a full disk or lost files.

use std::fs;
use std::path::PathBuf;

use datanode::StoredRegion;

use super::*;
use crate::listing::stored_regions;
use crate::record::{Header, Owner, Seal};

struct Shared(tempfile::TempDir);

fn keys(start: &str, end: &str) -> KeyRange {
    KeyRange { keyspace_id: 1, start: start.into(), end: end.into(), hashed: false }
}

fn request(region: u64, epoch: u64, start: &str, end: &str) -> OpenRequest {
    OpenRequest::new(RegionId(region), Epoch(epoch)).with_range(keys(start, end))
}

/// Returns a take-over of the keys from `m` on, the range that every test moves.
fn upper(from: u64, epoch: u64) -> RegionPart {
    RegionPart { from: RegionId(from), epoch: Epoch(epoch), range: keys("m", "") }
}

/// Returns a request to open region 2 under `epoch`, after it was split off region 1 under epoch 2.
fn split(epoch: u64) -> OpenRequest {
    request(2, epoch, "m", "").with_take_over(upper(1, 2))
}

/// Returns a request to open region 1 under `epoch`, after it was merged with region 2 under epoch `at`.
fn merge(at: u64, epoch: u64) -> OpenRequest {
    request(1, epoch, "", "").with_take_over(upper(2, at))
}

fn accepted(mut request: OpenRequest) -> OpenRequest {
    request.loss_accepted = true;
    request
}

fn put(store: &RegionStore, epoch: u64, key: &str, value: &str) {
    store.put_without_lease(Epoch(epoch), key.as_bytes(), value.as_bytes()).unwrap();
}

fn pairs(store: &RegionStore) -> Vec<String> {
    let pairs = store.scan(b"", 0, None).pairs.into_iter();
    pairs.map(|(key, value)| String::from_utf8([key, value].join(&b'=')).unwrap()).collect()
}

impl Shared {
    /// Creates region 1 on node 1, with the whole key range and three keys under epoch 1.
    fn whole() -> (Shared, RegionStore) {
        let shared = Shared(tempfile::tempdir().unwrap());
        let parent = shared.open(1, &request(1, 1, "", "")).unwrap();
        for key in ["a", "m", "z"] {
            put(&parent, 1, key, "1");
        }
        (shared, parent)
    }

    /// Creates region 1, splits it at `m` under epoch 2, and writes one key to the new region 2.
    fn divided() -> Shared {
        let (shared, _) = Shared::whole();
        shared.open(1, &request(1, 2, "", "m")).unwrap();
        put(&shared.open(1, &split(2)).unwrap(), 2, "m", "2");
        shared
    }

    fn store(&self, node: u64, region: u64) -> RegionStore {
        RegionStore::new(self.0.path(), RegionId(region), Owner { node, directory: node })
    }

    /// Opens a region in a new process of `node`, with the calls of `Regions::open_for_writing`.
    fn open(&self, node: u64, request: &OpenRequest) -> Result<RegionStore, KeyValueError> {
        let store = self.store(node, request.region.0);
        let source = request.take_over.as_ref().map(|part| self.store(node, part.from.0));
        if request.loss_accepted {
            source.iter().try_for_each(|source| store.record_older_take_over(request, source))?;
            store.open_accepting_loss(request.epoch)?;
        } else {
            store.lead(request.epoch)?;
        }
        store.finish_open(request, source.as_ref()).map(|()| store)
    }

    fn segment(&self, region: u64, epoch: u64) -> PathBuf {
        self.0.path().join(format!("{region}/{epoch:020}.log"))
    }

    fn remove(&self, folder: &str) {
        fs::remove_dir_all(self.0.path().join(folder)).unwrap();
    }

    /// Simulates a node that dies before writing the last byte of a take-over. Returns the length of the
    /// segment.
    fn tear(&self, request: &OpenRequest) -> u64 {
        let (store, part) = (self.store(1, request.region.0), request.take_over.as_ref().unwrap());
        store.lead(request.epoch).unwrap();
        store.take_over(request.epoch, &self.store(1, part.from.0), part).unwrap();
        let file =
            fs::File::options().write(true).open(self.segment(request.region.0, request.epoch.0)).unwrap();
        let length = file.metadata().unwrap().len() - 1;
        file.set_len(length).unwrap();
        length
    }

    fn list(&self) -> Vec<StoredRegion> {
        stored_regions(self.0.path(), RegionId(0), 100).unwrap()
    }
}

/// Checks that a take-over copies from the storage, not from stale memory. The parent fails over, is written
/// and split elsewhere, and its first node then opens the child.
#[test]
fn a_replaced_writer_is_not_the_source_of_a_take_over() {
    let (shared, stale) = Shared::whole();
    put(&shared.open(2, &request(1, 2, "", "")).unwrap(), 2, "m", "new");
    shared.open(2, &request(1, 3, "", "m")).unwrap();
    let child = shared.store(1, 2);
    child.lead(Epoch(4)).unwrap();
    child.finish_open(&request(2, 4, "m", "").with_take_over(upper(1, 3)), Some(&stale)).unwrap();
    assert_eq!(pairs(&child), ["m=new", "z=1"]);
}

/// Checks that a merge that was undone by a restore and made again copies again, while repeating either
/// merge's open does not.
#[test]
fn a_mark_belongs_to_one_take_over() {
    let shared = Shared::divided();
    put(&shared.open(1, &merge(3, 3)).unwrap(), 3, "x", "hidden");
    shared.open(1, &request(1, 4, "", "m")).unwrap();
    put(&shared.open(1, &request(2, 4, "m", "")).unwrap(), 4, "m", "4");
    let merged = shared.open(1, &merge(5, 5)).unwrap();
    assert_eq!(pairs(&merged), ["a=1", "m=4", "z=1"]);
    put(&merged, 5, "m", "5");
    shared.remove("ranges");
    for again in [merge(5, 6), merge(3, 7)] {
        assert_eq!(pairs(&shared.open(2, &again).unwrap()), ["a=1", "m=5", "z=1"]);
    }
}

/// Checks that an unsealed claim by a dead node on the source region blocks neither a merge nor a split.
#[test]
fn a_dead_claimant_of_the_source_stops_no_take_over() {
    let shared = Shared::divided();
    shared.store(1, 2).claim(Epoch(3)).unwrap();
    assert_eq!(pairs(&shared.open(2, &merge(3, 4)).unwrap()), ["a=1", "m=2", "z=1"]);
    assert_eq!(
        shared.store(3, 2).newest_epoch().unwrap(),
        Epoch(4),
        "the ended region is fenced by its taker"
    );

    let (shared, parent) = Shared::whole();
    shared.store(3, 1).claim(Epoch(2)).unwrap();
    assert_eq!(pairs(&shared.open(2, &split(3)).unwrap()), ["m=1", "z=1"]);
    assert_eq!(parent.newest_epoch().unwrap(), Epoch(2), "higher epochs belong to the parent's own leaders");
    assert!(parent.put_without_lease(Epoch(1), b"m", b"late").is_err());
}

/// Checks that undoing a split or merge after a crash in mid-copy restores every key, and that the next
/// leader truncates the unfinished copy.
#[test]
fn an_unfinished_take_over_can_be_undone() {
    let (shared, _) = Shared::whole();
    shared.open(1, &request(1, 2, "", "m")).unwrap();
    shared.tear(&split(2));
    shared.open(2, &OpenRequest::new(RegionId(2), Epoch(3))).unwrap();
    assert_eq!(fs::metadata(shared.segment(2, 2)).unwrap().len(), 74, "only header and seal are left");
    assert_eq!(shared.list()[1], StoredRegion::new(RegionId(2), Epoch(3)));
    let parent = shared.open(2, &request(1, 3, "", "")).unwrap();
    assert_eq!((pairs(&parent), parent.bytes()), (vec!["a=1".into(), "m=1".into(), "z=1".into()], 6));

    let shared = Shared::divided();
    shared.tear(&merge(3, 3));
    put(&shared.open(2, &request(1, 4, "", "m")).unwrap(), 4, "a", "4");
    put(&shared.open(2, &request(2, 4, "m", "")).unwrap(), 4, "z", "4");
    assert_eq!(pairs(&shared.open(2, &merge(5, 5)).unwrap()), ["a=4", "m=2", "z=4"]);
}

/// Checks that an unfinished copy that an earlier version sealed into the chain has no effect, and that later
/// puts do not complete it.
#[test]
fn an_unfinished_copy_that_was_counted_is_ignored() {
    let shared = Shared::divided();
    let counted = shared.tear(&merge(3, 3)) + 1 - frame_bytes(b"z", b"1");
    let older = shared.store(2, 1);
    older.segments.claim(Header { region: RegionId(1), epoch: Epoch(4), owner: older.owner }).unwrap();
    older.segments.seal(Epoch(4), Seal { previous: Epoch(3), counted, position: 5 }).unwrap();
    older.lead(Epoch(4)).unwrap();
    put(&older, 4, "a", "4");
    assert_eq!(pairs(&older), ["a=4", "m=1", "z=1"]);
    assert_eq!(pairs(&shared.open(3, &merge(3, 5)).unwrap()), ["a=4", "m=2", "z=1"]);
}

/// Checks that an open fails if the region is fenced between its copy and the recording of its range.
#[test]
fn a_fenced_taker_does_not_open() {
    let (shared, parent) = Shared::whole();
    let child = shared.store(1, 2);
    child.lead(Epoch(2)).unwrap();
    child.take_over(Epoch(2), &parent, &upper(1, 2)).unwrap();
    shared.store(2, 2).lead(Epoch(3)).unwrap();
    assert!(matches!(child.finish_open(&split(2), Some(&parent)), Err(KeyValueError::Fenced { .. })));
}

/// Checks that a copy that exceeds the free space is refused before any write, and that the error gives both
/// sizes.
#[test]
fn a_copy_that_does_not_fit_is_not_begun() {
    let (shared, parent) = Shared::whole();
    parent.check_copy(&keys("m", "")).unwrap();
    let parent = RegionStore { free_space: |_| Ok(Some(1_000)), ..parent };
    let declined = parent.check_copy(&keys("m", "")).unwrap_err().to_string();
    assert!(declined.contains("needs 78 bytes") && declined.contains("1000 bytes free"), "{declined}");
    put(&parent, 1, "z", "still writable");

    let child = RegionStore { free_space: parent.free_space, ..shared.store(1, 2) };
    child.lead(Epoch(2)).unwrap();
    assert!(matches!(child.finish_open(&split(2), Some(&parent)), Err(KeyValueError::NoRoomForCopy { .. })));
    assert_eq!(fs::metadata(shared.segment(2, 2)).unwrap().len(), 74);
    assert!(shared.list()[1].ranges.is_empty());
}

/// Checks a merge whose source has lost a segment, its folder, or all files. The error must name the merged
/// region, and accepting that region's loss must cover the source.
#[test]
fn an_accepted_loss_covers_the_source() {
    type Case = (fn(&Shared), &'static [&'static str]);
    let cases: [Case; 3] = [
        (|shared| fs::remove_file(shared.segment(2, 3)).unwrap(), &["a=1", "m=2", "z=1"]),
        (|shared| shared.remove("2"), &["a=1"]),
        (|shared| ["2", "led"].into_iter().for_each(|folder| shared.remove(folder)), &["a=1"]),
    ];
    for (damage, left) in cases {
        let shared = Shared::divided();
        put(&shared.open(1, &request(2, 3, "m", "")).unwrap(), 3, "m", "3");
        damage(&shared);
        let error = shared.open(1, &merge(4, 4)).unwrap_err().to_string();
        assert!(error.starts_with("region 1 takes over") && error.contains("#give-up-data"), "{error}");
        assert_eq!(pairs(&shared.open(1, &accepted(merge(4, 5))).unwrap()), left);
        assert_eq!(pairs(&shared.open(2, &merge(4, 6)).unwrap()), left);
    }
}

#[test]
fn the_loss_of_a_child_is_not_the_loss_of_its_parent() {
    let (shared, _) = Shared::whole();
    shared.remove("1");
    assert!(pairs(&shared.open(2, &accepted(split(3))).unwrap()).is_empty());
    assert!(matches!(shared.open(2, &request(1, 3, "", "m")), Err(KeyValueError::Missing { .. })));
}

/// Checks that accepting a loss after a completed take-over does not resurrect values from before the split,
/// with or without range records.
#[test]
fn an_accepted_loss_brings_back_no_values_from_before_a_split() {
    for lost in [&["2"][..], &["2", "ranges"]] {
        let shared = Shared::divided();
        lost.iter().for_each(|folder| shared.remove(folder));
        let child = shared.open(1, &accepted(split(3))).unwrap();
        assert!(pairs(&child).is_empty(), "{lost:?}");
        put(&child, 3, "n", "3");
        assert_eq!(pairs(&shared.open(1, &split(4)).unwrap()), ["n=3"]);
    }
    for reopened in [merge(3, 4), request(1, 4, "", "")] {
        let shared = Shared::divided();
        shared.open(1, &merge(3, 3)).unwrap();
        fs::remove_file(shared.segment(1, 3)).unwrap();
        assert_eq!(pairs(&shared.open(1, &accepted(reopened)).unwrap()), ["a=1"]);
    }
}

#[test]
fn an_accepted_loss_keeps_all_that_is_not_lost() {
    let (shared, _) = Shared::whole();
    shared.tear(&split(2));
    shared.remove("2");
    assert_eq!(pairs(&shared.open(1, &accepted(split(3))).unwrap()), ["m=1", "z=1"]);

    let shared = Shared::divided();
    shared.open(1, &merge(3, 3)).unwrap();
    assert_eq!(pairs(&shared.open(1, &accepted(merge(3, 4))).unwrap()), ["a=1", "m=2", "z=1"]);
}

/// Checks that the paged listing has each region's epoch and ranges, even after the region was fenced and its
/// folder removed.
#[test]
fn stored_regions_are_listed_with_their_ranges() {
    let shared = Shared::divided();
    shared.open(1, &merge(3, 3)).unwrap();
    shared.open(1, &OpenRequest::new(RegionId(2), Epoch(9))).unwrap();
    shared.remove("2");
    put(&shared.open(1, &OpenRequest::new(RegionId(10), Epoch(1))).unwrap(), 1, "plain", "1");
    let listed = shared.list();
    let summary: Vec<_> = listed.iter().map(|it| (it.region.0, it.epoch.0, it.unrecorded_writes)).collect();
    assert_eq!(summary, [(1, 3, false), (2, 9, false), (10, 1, true)]);
    let had = |epoch, start, end| (Epoch(epoch), keys(start, end));
    assert_eq!(listed[0].ranges, [had(1, "", ""), had(2, "", "m"), had(3, "", "")]);
    assert_eq!((&listed[1].ranges, listed[2].ranges.len()), (&vec![had(2, "m", "")], 0));
    assert_eq!(stored_regions(shared.0.path(), RegionId(1), 1).unwrap(), listed[1..2]);
    assert!(stored_regions(shared.0.path(), RegionId(10), 1).unwrap().is_empty());
}

/// Checks that the listing flags client writes by a version that recorded no ranges, but not copied pairs.
#[test]
fn writes_without_a_range_record_are_reported() {
    let shared = Shared(tempfile::tempdir().unwrap());
    let unrecorded = || shared.list().iter().map(|it| it.unrecorded_writes).collect::<Vec<_>>();
    let (parent, child) = (shared.store(1, 1), shared.store(1, 2));
    parent.lead(Epoch(1)).unwrap();
    put(&parent, 1, "z", "1");
    child.lead(Epoch(2)).unwrap();
    child.take_over(Epoch(2), &parent, &upper(1, 2)).unwrap();
    assert!(!shared.0.path().join("ranges").exists());
    assert_eq!(unrecorded(), [true, false]);
    put(&child, 2, "z", "2");
    assert_eq!(unrecorded(), [true, true]);
    assert_eq!(pairs(&shared.open(2, &split(3)).unwrap()), ["z=2"]);
    assert_eq!(unrecorded(), [true, false]);
    child.lead(Epoch(4)).unwrap();
    put(&child, 4, "z", "4");
    assert_eq!(unrecorded(), [true, true]);
}
