//! Tests of a follower's store: what it shows, what it hides, and how much it reads.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use datanode::{OpenRequest, RegionId, RegionPart};

use super::super::PendingFrame;
use super::*;
use crate::record::Owner;

/// A shared directory, in which node 1 leads region 1 under epoch 1 and has written the key `a`. Node 2 follows.
struct Pair {
    place: tempfile::TempDir,
    leader: RegionStore,
    follower: RegionStore,
}

impl Pair {
    fn new() -> Pair {
        let place = tempfile::tempdir().unwrap();
        let store = |node| RegionStore::new(place.path(), RegionId(1), Owner { node, directory: node });
        let pair = Pair { leader: store(1), follower: store(2), place };
        pair.leader.lead(Epoch(1)).unwrap();
        put(&pair.leader, 1, "a");
        pair.follower.open_read_only(Epoch(1)).unwrap();
        pair
    }

    fn store(&self, region: u64, node: u64) -> RegionStore {
        RegionStore::new(self.place.path(), RegionId(region), Owner { node, directory: node })
    }

    fn led(&self, region: u64, node: u64, epoch: u64) -> RegionStore {
        let store = self.store(region, node);
        store.lead(Epoch(epoch)).unwrap();
        store
    }

    fn segment(&self, epoch: u64) -> PathBuf {
        self.place.path().join(format!("1/{epoch:020}.log"))
    }

    /// Damages the first put of a segment, so that a read from the beginning fails or ends there.
    fn damage(&self, epoch: u64) {
        File::options().write(true).open(self.segment(epoch)).unwrap().write_all_at(&[0xff; 4], 90).unwrap();
    }
}

fn put(store: &RegionStore, epoch: u64, key: &str) {
    store.put_without_lease(Epoch(epoch), key.as_bytes(), b"v").unwrap();
}

/// Appends a put as a writer does that was paused after its first epoch check.
fn append_late(store: &RegionStore, key: &str) {
    store.write(&mut store.log(), vec![PendingFrame::new(key.as_bytes(), Some(b"v"))]).unwrap();
}

fn keys_in(store: &RegionStore, range: Option<&KeyRange>) -> String {
    store.scan(b"", 0, range).pairs.into_iter().map(|(key, _)| String::from_utf8(key).unwrap()).collect()
}

/// Follows under `epoch`, and returns the keys.
fn followed(store: &RegionStore, epoch: u64) -> String {
    assert_eq!(store.tail(Epoch(epoch), None).unwrap(), FollowOutcome::Current);
    keys_in(store, None)
}

fn loads(store: &RegionStore) -> u64 {
    store.loads.load(Ordering::Relaxed)
}

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { keyspace_id: 1, start: start.into(), end: end.into(), hashed: false }
}

#[test]
fn a_follower_tails_puts_and_deletes_through_failovers_with_one_load() {
    let pair = Pair::new();
    put(&pair.leader, 1, "b");
    assert_eq!(followed(&pair.follower, 1), "ab");
    pair.leader.append_pair(Epoch(1), PendingFrame::new(b"a", None), || Ok(())).unwrap();
    put(&pair.led(1, 3, 2), 2, "c");
    // Epoch 3 is claimed and never sealed, so it is in no chain.
    pair.store(1, 4).claim(Epoch(3)).unwrap();
    put(&pair.led(1, 5, 4), 4, "d");
    for stale in [1, 2, 5] {
        assert_eq!(pair.follower.tail(Epoch(stale), None).unwrap(), FollowOutcome::OtherEpoch(Epoch(4)));
        assert_eq!(keys_in(&pair.follower, None), "ab");
    }
    assert_eq!((followed(&pair.follower, 4).as_str(), loads(&pair.follower)), ("bcd", 1));
}

/// Raises the epoch between the read and the epoch check, with and without a new segment to read.
#[test]
fn nothing_is_visible_unless_the_epoch_holds_after_the_read() {
    for epoch in [1, 2] {
        let pair = Pair::new();
        pair.leader.lead(Epoch(epoch)).unwrap();
        put(&pair.leader, epoch, "b");
        let outcome = pair.follower.tail_with(Epoch(epoch), Some(&range("b", "")), || {
            assert_eq!(keys_in(&pair.follower, None), "a");
            pair.store(1, 3).claim(Epoch(3)).unwrap();
        });
        assert_eq!(outcome.unwrap(), FollowOutcome::OtherEpoch(Epoch(3)));
        assert_eq!((keys_in(&pair.follower, None).as_str(), pair.follower.bytes()), ("a", 2));
    }
}

#[test]
fn a_put_that_a_fenced_writer_appends_after_the_seal_is_never_shown() {
    let pair = Pair::new();
    let next = pair.store(1, 3);
    next.claim(Epoch(2)).unwrap();
    next.read_before(&mut next.log(), Epoch(2)).unwrap();
    append_late(&pair.leader, "x");
    assert_eq!(pair.follower.tail(Epoch(1), None).unwrap(), FollowOutcome::OtherEpoch(Epoch(2)));
    assert!(matches!(pair.follower.tail(Epoch(2), None).unwrap(), FollowOutcome::Unavailable(_)));
    assert_eq!(keys_in(&pair.follower, None), "a");
    next.start_writer(&mut next.log(), Epoch(2)).unwrap();
    put(&next, 2, "b");
    assert_eq!(followed(&pair.follower, 2), "ab");
}

/// The former leader's last put fails its confirmation. It shows that put only if its successor counted it.
#[test]
fn a_demoted_leader_keeps_its_data_and_drops_its_unconfirmed_put() {
    for (is_counted, expected) in [(false, "ab"), (true, "abx")] {
        let pair = Pair::new();
        if is_counted {
            append_late(&pair.leader, "x");
        }
        put(&pair.led(1, 3, 2), 2, "b");
        if !is_counted {
            append_late(&pair.leader, "x");
        }
        assert!(pair.leader.confirm(&mut pair.leader.log(), Epoch(1)).is_err());
        assert_eq!(keys_in(&pair.leader, None), "a");
        pair.leader.open_read_only(Epoch(2)).unwrap();
        assert_eq!((followed(&pair.leader, 2).as_str(), loads(&pair.leader)), (expected, 0));
        assert!(pair.leader.put_without_lease(Epoch(2), b"y", b"v").is_err());
    }
}

#[test]
fn a_torn_tail_is_shown_once_it_is_complete_and_skipped_if_it_is_cut() {
    let pair = Pair::new();
    put(&pair.leader, 1, "b");
    let bytes = std::fs::read(pair.segment(1)).unwrap();
    let mut file = File::options().append(true).open(pair.segment(1)).unwrap();
    file.set_len(bytes.len() as u64 - 5).unwrap();
    assert_eq!(followed(&pair.follower, 1), "a");
    file.write_all(&bytes[bytes.len() - 5..]).unwrap();
    assert_eq!(followed(&pair.follower, 1), "ab");

    file.write_all(&[9, 0, 0]).unwrap();
    assert_eq!(followed(&pair.follower, 1), "ab");
    // A new process of the same node truncates the segment, and continues it.
    put(&pair.led(1, 1, 1), 1, "c");
    assert_eq!((followed(&pair.follower, 1).as_str(), loads(&pair.follower)), ("abc", 1));
}

/// Damages bytes that the follower has read, and removes an older segment. Any call that read them would fail.
#[test]
fn a_follow_and_a_promotion_read_only_new_bytes() {
    let pair = Pair::new();
    pair.leader.lead(Epoch(2)).unwrap();
    put(&pair.leader, 2, "b");
    assert_eq!(followed(&pair.follower, 2), "ab");
    [1, 2].into_iter().for_each(|epoch| pair.damage(epoch));
    put(&pair.leader, 2, "c");
    let aside = pair.place.path().join("aside");
    std::fs::rename(pair.segment(1), &aside).unwrap();
    assert_eq!(followed(&pair.follower, 2), "abc");
    std::fs::rename(&aside, pair.segment(1)).unwrap();
    put(&pair.leader, 2, "d");
    pair.follower.lead(Epoch(3)).unwrap();
    assert_eq!((keys_in(&pair.follower, None).as_str(), loads(&pair.follower)), ("abcd", 1));
}

/// Holds a read lock on the content. A pass over the pairs needs the write lock, and would wait for ever.
#[test]
fn an_idle_follow_and_a_promotion_do_not_touch_the_pairs() {
    let (pair, keys) = (Pair::new(), range("", "m"));
    assert_eq!(pair.follower.tail(Epoch(1), Some(&keys)).unwrap(), FollowOutcome::Current);
    let (done, is_done) = std::sync::mpsc::sync_channel(1);
    std::thread::scope(|scope| {
        let _reading = pair.follower.content();
        scope.spawn(|| {
            assert_eq!(pair.follower.tail(Epoch(1), Some(&keys)).unwrap(), FollowOutcome::Current);
            pair.follower.lead(Epoch(2)).unwrap();
            let request = OpenRequest::new(RegionId(1), Epoch(2)).with_range(keys.clone());
            done.send(pair.follower.finish_open(&request, None)).unwrap();
        });
        is_done.recv_timeout(std::time::Duration::from_secs(30)).unwrap().unwrap();
    });
}

#[test]
fn calls_that_run_after_a_promotion_leave_the_writer_alone() {
    let pair = Pair::new();
    pair.follower.lead(Epoch(2)).unwrap();
    append_late(&pair.leader, "x");
    let outcome = pair.follower.tail(Epoch(1), Some(&range("m", ""))).unwrap();
    assert_eq!(outcome, FollowOutcome::OtherEpoch(Epoch(2)));
    pair.follower.open_read_only(Epoch(1)).unwrap();
    put(&pair.follower, 2, "b");
    assert_eq!((keys_in(&pair.follower, None).as_str(), pair.follower.bytes()), ("ab", 4));
}

#[test]
fn a_follower_loses_keys_in_a_split_and_gains_them_in_a_merge() {
    let (pair, left, right, all) = (Pair::new(), range("", "m"), range("m", ""), range("", ""));
    put(&pair.leader, 1, "x");
    let child = pair.led(2, 1, 2);
    let part = |from, epoch| RegionPart { from: RegionId(from), epoch: Epoch(epoch), range: right.clone() };
    child.take_over(Epoch(2), &pair.leader, &part(1, 2)).unwrap();
    assert_eq!(pair.follower.tail(Epoch(1), Some(&all)).unwrap(), FollowOutcome::OtherEpoch(Epoch(2)));
    assert_eq!(pair.follower.tail(Epoch(2), Some(&left)).unwrap(), FollowOutcome::Current);
    assert_eq!((keys_in(&pair.follower, Some(&left)).as_str(), pair.follower.bytes()), ("a", 2));
    assert_eq!(followed(&pair.store(2, 2), 2), "x");

    child.append_pair(Epoch(2), PendingFrame::new(b"x", None), || Ok(())).unwrap();
    put(&child, 2, "y");
    pair.leader.lead(Epoch(3)).unwrap();
    pair.leader.take_over(Epoch(3), &child, &part(2, 3)).unwrap();
    assert_eq!(pair.follower.tail(Epoch(3), Some(&all)).unwrap(), FollowOutcome::Current);
    assert_eq!((keys_in(&pair.follower, Some(&all)).as_str(), pair.follower.bytes()), ("ay", 4));
    assert!(pair.follower.content().has_taken(&part(2, 3)), "a promotion must not repeat the merge");
    assert_eq!(loads(&pair.follower), 1);
}

#[test]
fn a_follower_can_be_the_source_of_a_take_over_and_goes_on() {
    let pair = Pair::new();
    put(&pair.leader, 1, "x");
    let (taker, keys) = (pair.led(2, 2, 2), range("m", ""));
    taker
        .take_over(Epoch(2), &pair.follower, &RegionPart { from: RegionId(1), epoch: Epoch(2), range: keys })
        .unwrap();
    assert_eq!(keys_in(&taker, None), "x");
    assert_eq!(pair.follower.tail(Epoch(1), None).unwrap(), FollowOutcome::OtherEpoch(Epoch(2)));
    pair.leader.lead(Epoch(3)).unwrap();
    put(&pair.leader, 3, "b");
    assert_eq!((followed(&pair.follower, 3).as_str(), loads(&pair.follower)), ("abx", 1));
    assert!(pair.follower.log().writer.is_none());
}

/// The follower's store claims an epoch, as the source of a take-over does, and is overtaken before its seal.
#[test]
fn a_claim_that_is_overtaken_shows_nothing_that_it_has_read() {
    let pair = Pair::new();
    pair.follower.claim(Epoch(2)).unwrap();
    put(&pair.led(1, 3, 3), 3, "b");
    append_late(&pair.leader, "x");
    pair.follower.read_before(&mut pair.follower.log(), Epoch(2)).unwrap();
    assert!(pair.follower.start_writer(&mut pair.follower.log(), Epoch(2)).is_err());
    assert_eq!(keys_in(&pair.follower, None), "a");
    assert_eq!(followed(&pair.follower, 3), "ab");
}

#[test]
fn after_an_accepted_loss_a_follower_drops_the_lost_pairs() {
    let pair = Pair::new();
    std::fs::remove_dir_all(pair.place.path().join("1")).unwrap();
    assert!(matches!(pair.follower.tail(Epoch(1), None), Err(KeyValueError::Missing { .. })));
    let next = pair.store(1, 3);
    next.open_accepting_loss(Epoch(2)).unwrap();
    put(&next, 2, "b");
    assert_eq!((followed(&pair.follower, 2).as_str(), loads(&pair.follower)), ("b", 2));
}

/// A follower that kept its memory would seal the damaged segment, and no other node could open the region.
#[test]
fn a_follower_that_is_promoted_with_an_accepted_loss_builds_on_the_files() {
    let pair = Pair::new();
    pair.damage(1);
    pair.follower.open_accepting_loss(Epoch(2)).unwrap();
    put(&pair.follower, 2, "b");
    assert_eq!([keys_in(&pair.follower, None), keys_in(&pair.led(1, 3, 3), None)], ["b", "b"]);
}

#[test]
fn a_segment_that_was_restored_from_an_older_backup_fails_the_copy() {
    let pair = Pair::new();
    let backup = std::fs::read(pair.segment(1)).unwrap();
    put(&pair.leader, 1, "b");
    assert_eq!(followed(&pair.follower, 1), "ab");
    std::fs::write(pair.segment(1), backup).unwrap();
    assert!(matches!(pair.follower.tail(Epoch(1), None), Err(KeyValueError::Missing { .. })));
    assert!(matches!(pair.follower.lead(Epoch(2)), Err(KeyValueError::Missing { .. })));
    assert_eq!(keys_in(&pair.led(1, 2, 2), None), "a");
}
