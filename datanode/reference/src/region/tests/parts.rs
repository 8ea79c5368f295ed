//! Tests of copying pairs between regions in a split or merge.

use datanode::RegionPart;

use super::super::*;

fn keys(start: &str, end: &str) -> KeyRange {
    KeyRange { keyspace_id: 1, start: start.into(), end: end.into(), hashed: false }
}

fn part(from: u64, epoch: u64, start: &str, end: &str) -> RegionPart {
    RegionPart { from: RegionId(from), epoch: Epoch(epoch), range: keys(start, end) }
}

fn led(place: &Path, region: u64, epoch: u64, node: u64) -> RegionStore {
    let store = RegionStore::new(place, RegionId(region), Owner { node, directory: node });
    store.lead(Epoch(epoch)).unwrap();
    store
}

fn put(store: &RegionStore, epoch: u64, pairs: &[(&str, &str)]) {
    for (key, value) in pairs {
        store.put_without_lease(Epoch(epoch), key.as_bytes(), value.as_bytes()).unwrap();
    }
}

fn pairs_in(store: &RegionStore, range: &KeyRange) -> Vec<String> {
    let pairs = store.scan(b"", 0, Some(range)).pairs.into_iter();
    pairs.map(|(key, value)| String::from_utf8([key, value].join(&b'=')).unwrap()).collect()
}

/// Checks that a split and a merge keep every pair, even if two nodes open the child in turn, and that the
/// parent's old writer is fenced.
#[test]
fn a_region_takes_over_what_another_one_had() {
    let place = tempfile::tempdir().unwrap();
    let parent = led(place.path(), 1, 5, 1);
    put(&parent, 5, &[("a", "1"), ("m", "1"), ("z", "1")]);
    let child = led(place.path(), 2, 6, 2);
    child.take_over(Epoch(6), &led_elsewhere(place.path(), 1, 2), &part(1, 6, "m", "")).unwrap();
    assert_eq!(pairs_in(&child, &keys("m", "")), ["m=1", "z=1"]);
    let late = parent.put_without_lease(Epoch(5), b"m", b"late").unwrap_err();
    assert!(matches!(late, KeyValueError::Fenced { .. }), "{late}");
    put(&child, 6, &[("m", "2")]);
    // The child's next node repeats the take-over, which must change nothing.
    let again = led(place.path(), 2, 7, 3);
    again.take_over(Epoch(7), &led_elsewhere(place.path(), 1, 3), &part(1, 6, "m", "")).unwrap();
    assert_eq!(pairs_in(&again, &keys("m", "")), ["m=2", "z=1"], "what was written since stays");
    let heir = led(place.path(), 1, 7, 3);
    heir.set_range(&keys("", "m"));
    assert_eq!((pairs_in(&heir, &keys("", "m")), heir.bytes()), (vec!["a=1".to_owned()], 2));

    // Merge again. The left region's values from before the split must be replaced.
    heir.take_over(Epoch(7), &led_elsewhere(place.path(), 2, 3), &part(2, 8, "m", "")).unwrap();
    heir.set_range(&keys("", ""));
    assert_eq!(pairs_in(&heir, &keys("", "")), ["a=1", "m=2", "z=1"]);
    assert!(again.put_without_lease(Epoch(7), b"z", b"late").is_err());
}

fn led_elsewhere(place: &Path, region: u64, node: u64) -> RegionStore {
    RegionStore::new(place, RegionId(region), Owner { node, directory: node })
}

/// Checks that the next leader repeats a take-over whose frames were cut off, at various lengths.
#[test]
fn what_was_taken_over_in_part_is_taken_over_again() {
    let whole = tempfile::tempdir().unwrap();
    let log = |place: &Path| place.join("2").join(format!("{:020}.log", 6));
    let prepared = |place: &Path| {
        put(&led(place, 1, 5, 1), 5, &[("m", "1"), ("n", "1")]);
        led(place, 2, 6, 2)
    };
    let child = prepared(whole.path());
    let before = std::fs::metadata(log(whole.path())).unwrap().len();
    child.take_over(Epoch(6), &led_elsewhere(whole.path(), 1, 2), &part(1, 6, "m", "")).unwrap();
    let after = std::fs::metadata(log(whole.path())).unwrap().len();
    for cut in (before..after).step_by(7) {
        let place = tempfile::tempdir().unwrap();
        drop(prepared(place.path()));
        let bytes = std::fs::read(log(whole.path())).unwrap();
        let header = std::fs::read(log(place.path())).unwrap();
        let kept =
            [&header[..], &bytes[usize::try_from(before).unwrap()..usize::try_from(cut).unwrap()]].concat();
        std::fs::write(log(place.path()), kept).unwrap();
        let next = led(place.path(), 2, 7, 3);
        next.take_over(Epoch(7), &led_elsewhere(place.path(), 1, 3), &part(1, 6, "m", "")).unwrap();
        assert_eq!(pairs_in(&next, &keys("m", "")), ["m=1", "n=1"], "cut at {cut}");
    }
}
