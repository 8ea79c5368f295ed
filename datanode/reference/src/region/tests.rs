//! Tests that a region keeps every acknowledged put and ignores late writes of old writers, in every order of
//! events.

mod contract;
mod parts;

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::*;

const REGION: RegionId = RegionId(1);

fn store(place: &Path, node: u64) -> RegionStore {
    RegionStore::new(place, REGION, Owner { node, directory: node * 100 })
}

fn put(store: &RegionStore, epoch: u64, key: &str) -> Result<(), KeyValueError> {
    store.append(Epoch(epoch), key.as_bytes(), b"v", || Ok(())).map(drop)
}

/// Opens the region as a new leader under `epoch`, and returns its keys.
fn found(place: &Path, epoch: u64) -> BTreeSet<String> {
    let reader = store(place, 9);
    reader.lead(Epoch(epoch)).unwrap();
    let pairs = reader.scan(b"", 0, None).pairs;
    pairs.into_iter().map(|(key, _)| String::from_utf8(key).unwrap()).collect()
}

#[test]
fn an_epoch_is_raised_and_never_lowered_and_belongs_to_one_node() {
    let place = tempfile::tempdir().unwrap();
    let region = store(place.path(), 1);
    region.lead(Epoch(3)).unwrap();
    region.lead(Epoch(3)).unwrap();
    drop(region);
    let again = store(place.path(), 1);
    let refused = again.lead(Epoch(2)).unwrap_err();
    assert!(matches!(refused, KeyValueError::Fenced { stored: Epoch(3), offered: Epoch(2) }), "{refused}");
    again.lead(Epoch(3)).expect("a new process on the same directory");
    let other = store(place.path(), 2);
    assert!(matches!(other.lead(Epoch(3)), Err(KeyValueError::Fenced { .. })));
    other.lead(Epoch(4)).unwrap();
}

#[test]
fn a_scan_is_ordered_and_says_whether_there_is_more() {
    let place = tempfile::tempdir().unwrap();
    let region = store(place.path(), 1);
    assert!(put(&region, 1, "a").is_err(), "nobody leads");
    region.lead(Epoch(1)).unwrap();
    assert_eq!(region.scan(b"", 0, None), ScannedPage { pairs: vec![], more: false });
    for key in ["c", "a", "b", "a"] {
        put(&region, 1, key).unwrap();
    }
    assert_eq!(region.bytes(), 6);
    let keys = |scanned: &ScannedPage| scanned.pairs.iter().map(|(key, _)| key[0]).collect::<Vec<_>>();
    let all = region.scan(b"", 0, None);
    assert_eq!((keys(&all), all.more), (b"abc".to_vec(), false));
    let some = region.scan(b"b", 1, None);
    assert_eq!((keys(&some), some.more), (b"b".to_vec(), true));
    assert_eq!(region.get(b"c").unwrap(), b"v");
    assert_eq!(region.get(b"d"), None);
}

/// Checks that a lease that ends during a write gives an unknown outcome, that one that ended before it
/// refuses the write, and that the store stays usable.
#[test]
fn a_right_that_ends_during_the_write_is_an_unknown_outcome() {
    let place = tempfile::tempdir().unwrap();
    let region = store(place.path(), 1);
    region.lead(Epoch(1)).unwrap();
    let asked = std::cell::Cell::new(0);
    let gone = NotWritable::NotLeased(REGION);
    let right = || if asked.replace(asked.get() + 1) == 0 { Ok(()) } else { Err(gone) };
    let outcome = region.append(Epoch(1), b"first", b"v", right).unwrap_err();
    assert!(matches!(outcome, KeyValueError::Unknown), "{outcome}");
    let refused = region.append(Epoch(1), b"never", b"v", || Err(gone)).unwrap_err();
    assert!(matches!(refused, KeyValueError::NotWritable(_)), "{refused}");
    put(&region, 1, "second").unwrap();
    assert_eq!(found(place.path(), 2), ["first", "second"].map(str::to_owned).into());
}

/// Checks that a torn put is dropped, earlier puts are kept, and writing continues, both on the same node and
/// on another one.
#[test]
fn a_torn_tail_is_cut() {
    let place = tempfile::tempdir().unwrap();
    let region = store(place.path(), 1);
    region.lead(Epoch(1)).unwrap();
    put(&region, 1, "whole").unwrap();
    put(&region, 1, "torn").unwrap();
    drop(region);
    let file = place.path().join("1").join(format!("{:020}.log", 1));
    let length = std::fs::metadata(&file).unwrap().len();
    File::options().write(true).open(&file).unwrap().set_len(length - 1).unwrap();
    let again = store(place.path(), 1);
    again.lead(Epoch(1)).unwrap();
    assert_eq!((again.get(b"torn"), again.stop_writing()), (None, 1));
    again.lead(Epoch(1)).unwrap();
    put(&again, 1, "behind").unwrap();
    File::options().append(true).open(&file).unwrap().write_all(&[1, 2, 3]).unwrap();
    assert_eq!(found(place.path(), 2), ["behind", "whole"].map(str::to_owned).into());
}

/// Checks that a candidate follows its leader, catches up when it takes over, and never exposes a put that
/// the next seal does not count.
#[test]
fn a_candidate_follows_and_takes_over() {
    let place = tempfile::tempdir().unwrap();
    let (leader, candidate) = (store(place.path(), 1), store(place.path(), 2));
    assert_eq!(candidate.follow().unwrap(), 0, "there is nothing yet");
    leader.lead(Epoch(1)).unwrap();
    put(&leader, 1, "a").unwrap();
    assert_eq!(candidate.follow().unwrap(), 1);
    assert!(put(&candidate, 1, "x").is_err());
    put(&leader, 1, "b").unwrap();
    assert_eq!((leader.stop_writing(), candidate.follow().unwrap()), (2, 2));
    candidate.lead(Epoch(2)).unwrap();
    put(&candidate, 2, "c").unwrap();
    assert_eq!(leader.follow().unwrap(), 3, "they change places");
    assert_eq!(leader.get(b"c").unwrap(), b"v");

    // Node 3 claims epoch 3 and reads. A put that node 2 appends afterwards is not counted, and a candidate
    // must not expose it.
    let third = store(place.path(), 3);
    third.claim(Epoch(3)).unwrap();
    third.read_before(&mut third.log(), Epoch(3)).unwrap();
    candidate.write(&mut candidate.log(), vec![PendingFrame::new(b"uncounted", Some(b"v"))]).unwrap();
    assert_eq!(leader.refresh().unwrap(), (3, false));
    assert_eq!(leader.get(b"uncounted"), None);
    third.start_writer(&mut third.log(), Epoch(3)).unwrap();
    put(&third, 3, "d").unwrap();
    assert_eq!(leader.follow().unwrap(), 4);
    assert_eq!((leader.get(b"uncounted"), leader.get(b"d")), (None, Some(b"v".to_vec())));
    leader.lead(Epoch(4)).unwrap();
    assert_eq!(leader.scan(b"", 0, None).pairs.len(), 4);
}

/// Checks that a stale open neither stops the current writer nor makes a fenced node a writer again.
#[test]
fn a_late_order_changes_no_writer() {
    let place = tempfile::tempdir().unwrap();
    let (first, second) = (store(place.path(), 1), store(place.path(), 2));
    first.lead(Epoch(1)).unwrap();
    second.lead(Epoch(2)).unwrap();
    assert!(second.lead(Epoch(1)).is_err());
    put(&second, 2, "new").unwrap();
    assert!(first.lead(Epoch(1)).is_err(), "it was overtaken");
}

/// Checks that a put on a full disk leaves no trace, and that a put whose sync fails is the last one of its
/// epoch. `/dev/full` and `/dev/null` replace the segment.
#[test]
fn a_failed_write_is_never_built_upon() {
    let place = tempfile::tempdir().unwrap();
    let region = store(place.path(), 1);
    region.lead(Epoch(1)).unwrap();
    put(&region, 1, "before").unwrap();
    let swap = |device: &str| {
        let segment = File::options().write(true).open(device).unwrap();
        region.log().writer.as_mut().unwrap().segment = segment;
    };
    swap("/dev/full");
    assert!(matches!(put(&region, 1, "full"), Err(KeyValueError::Full(_))));
    assert_eq!(region.give_up_reason(Epoch(1)), None, "there may be room again");
    region.log().full_since = Some(BootTime::ZERO);
    assert!(region.give_up_reason(Epoch(1)).unwrap().contains("full"));
    put(&region, 1, "after").expect("there is room again");
    assert_eq!(region.give_up_reason(Epoch(1)), None);
    swap("/dev/null");
    assert!(matches!(put(&region, 1, "unknown"), Err(KeyValueError::Storage(_))));
    let refused = put(&region, 1, "later").unwrap_err().to_string();
    assert!(refused.contains("an earlier write failed"), "{refused}");
    assert!(region.give_up_reason(Epoch(1)).unwrap().contains("may not have reached the disk"));
    assert!(region.lead(Epoch(1)).is_err());
    region.lead(Epoch(2)).unwrap();
    assert_eq!(region.give_up_reason(Epoch(2)), None);
    put(&region, 2, "anew").unwrap();
    assert_eq!(found(place.path(), 3), ["before", "after", "anew"].map(str::to_owned).into());
}

/// A writer whose steps the test runs one at a time.
struct Run<'a> {
    store: &'a RegionStore,
    epoch: Epoch,
    key: &'static str,
    steps: Vec<Step>,
    failed: bool,
    acknowledged: bool,
}

#[derive(Clone, Copy)]
enum Step {
    Claim,
    Read,
    Begin,
    Admit,
    Write,
    Confirm,
}

impl Run<'_> {
    /// Runs the step at index `number`, unless an earlier step has failed.
    fn step(&mut self, number: usize) {
        if self.failed {
            return;
        }
        let (store, epoch) = (self.store, self.epoch);
        let mut log = store.log();
        let done = match self.steps[number] {
            Step::Claim => store.claim(epoch),
            Step::Read => store.read_before(&mut log, epoch),
            Step::Begin => store.start_writer(&mut log, epoch),
            Step::Admit => store.admit(&mut log, epoch),
            Step::Write => {
                store.write(&mut log, vec![PendingFrame::new(self.key.as_bytes(), Some(b"v"))]).map(drop)
            }
            Step::Confirm => store.confirm(&mut log, epoch).map(|()| self.acknowledged = true),
        };
        self.failed = done.is_err();
    }
}

/// Returns every interleaving of `a` steps of one writer with `b` steps of another. `true` selects the first
/// writer.
fn interleavings(a: usize, b: usize) -> Vec<Vec<bool>> {
    let lists = 0_u32..1 << (a + b);
    let list = |bits: u32| (0..a + b).map(|at| bits >> at & 1 == 1).collect::<Vec<_>>();
    lists.filter(|bits| bits.count_ones() as usize == a).map(list).collect()
}

/// Runs two writers in every interleaving. Returns how often each writer's put was acknowledged.
fn every_order(first: (u64, &[Step]), second: (u64, &[Step])) -> (usize, usize) {
    let mut acknowledged = (0, 0);
    for order in interleavings(first.1.len(), second.1.len()) {
        let place = tempfile::tempdir().unwrap();
        let (a, b) = (store(place.path(), 1), store(place.path(), 2));
        a.lead(Epoch(1)).unwrap();
        put(&a, 1, "before").unwrap();
        let run = |store, (epoch, steps): (u64, &[Step]), key| Run {
            store,
            epoch: Epoch(epoch),
            key,
            steps: steps.to_vec(),
            failed: false,
            acknowledged: false,
        };
        let (mut a, mut b) = (run(&a, first, "a"), run(&b, second, "b"));
        let mut done = (0, 0);
        for is_first in &order {
            if *is_first {
                a.step(done.0);
                done.0 += 1;
            } else {
                b.step(done.1);
                done.1 += 1;
            }
        }
        let found = found(place.path(), 9);
        assert!(found.contains("before"), "{order:?}");
        for run in [&a, &b] {
            assert!(
                !run.acknowledged || found.contains(run.key),
                "{} is lost in the order {order:?}",
                run.key
            );
        }
        acknowledged.0 += usize::from(a.acknowledged);
        acknowledged.1 += usize::from(b.acknowledged);
    }
    acknowledged
}

/// Checks that no acknowledged put is lost in any of the 84 interleavings of a put (three steps) with a
/// takeover and its put (six steps).
#[test]
fn in_every_order_of_a_put_and_a_takeover_nothing_acknowledged_is_lost() {
    use Step::{Admit, Begin, Claim, Confirm, Read, Write};
    let takeover = [Claim, Read, Begin, Admit, Write, Confirm];
    let (old, new) = every_order((1, &[Admit, Write, Confirm]), (2, &takeover));
    assert_eq!(new, 84, "the newer one is never refused");
    // The old writer's put is acknowledged only if its confirmation precedes the claim.
    assert_eq!(old, 1);
}

/// Checks that no acknowledged put is lost in any interleaving of two takeovers.
#[test]
fn in_every_order_of_two_takeovers_nothing_acknowledged_is_lost() {
    use Step::{Admit, Begin, Claim, Confirm, Read, Write};
    let takeover = [Claim, Read, Begin, Admit, Write, Confirm];
    let (lower, higher) = every_order((2, &takeover), (3, &[Claim, Read, Begin]));
    assert_eq!(higher, 0, "it puts nothing");
    assert_eq!(lower, 1);
}

/// Child process of the kill test below. Becomes the leader, writes in a loop, and prints each acknowledged
/// key.
#[test]
#[ignore = "a part of the test below, which starts it"]
fn writer_process() {
    let place = std::env::var_os("REGION_TEST_PLACE").expect("started by the test");
    let epoch: u64 = std::env::var("REGION_TEST_EPOCH").unwrap().parse().unwrap();
    let region = store(Path::new(&place), epoch);
    region.lead(Epoch(epoch)).unwrap();
    for number in 0.. {
        let key = format!("{epoch}-{number:06}");
        match put(&region, epoch, &key) {
            Ok(()) => println!("acknowledged {key}"),
            Err(error) => return println!("refused {error}"),
        }
    }
}

/// A child process that writes to the region, and the keys that it has acknowledged.
struct WriterChild {
    child: Child,
    output: BufReader<std::process::ChildStdout>,
    acknowledged: BTreeSet<String>,
}

impl WriterChild {
    fn start(place: &Path, epoch: u64) -> WriterChild {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "region::tests::writer_process", "--ignored", "--nocapture"])
            .env("REGION_TEST_PLACE", place)
            .env("REGION_TEST_EPOCH", epoch.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        WriterChild { child, output, acknowledged: BTreeSet::new() }
    }

    /// Reads output until `most` puts are acknowledged or the process exits. Returns the error if a put was
    /// refused.
    fn read(&mut self, most: usize) -> Option<String> {
        let mut refused = None;
        let mut line = String::new();
        while self.acknowledged.len() < most {
            line.clear();
            if self.output.read_line(&mut line).unwrap() == 0 {
                break;
            }
            // Ignore a line that the process did not finish before it was killed.
            let Some(line) = line.strip_suffix('\n') else { break };
            match line.split_once(' ') {
                Some(("acknowledged", key)) => drop(self.acknowledged.insert(key.to_owned())),
                Some(("refused", why)) => refused = Some(why.to_owned()),
                _ => {}
            }
        }
        refused
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }
}

impl Drop for WriterChild {
    fn drop(&mut self) {
        // The child has exited already, unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Checks that acknowledged puts survive when writer processes are stopped or killed in mid-write, one epoch
/// after another. A stopped writer resumes after its successor has written, and must be refused.
#[test]
fn processes_that_are_killed_or_stopped_lose_nothing_and_overtake_nobody() {
    const ROUNDS: u64 = 12;
    let place = tempfile::tempdir().unwrap();
    let mut acknowledged = BTreeSet::new();
    let mut stopped: Option<WriterChild> = None;
    for epoch in 1..=ROUNDS {
        let mut writing = WriterChild::start(place.path(), epoch);
        assert_eq!(writing.read(3 + epoch as usize), None, "epoch {epoch} is refused");
        if let Some(mut old) = stopped.take() {
            old.signal(Signal::CONT);
            let refused = old.read(usize::MAX);
            assert!(refused.is_some(), "a writer that was overtaken goes on");
            acknowledged.append(&mut old.acknowledged);
        }
        // The child keeps writing, so the signal arrives at an arbitrary point of a put.
        if epoch % 2 == 0 {
            writing.signal(Signal::KILL);
            assert_eq!(writing.read(usize::MAX), None);
            acknowledged.append(&mut writing.acknowledged);
        } else {
            writing.signal(Signal::STOP);
            stopped = Some(writing);
        }
    }
    drop(stopped);
    assert!(acknowledged.len() > ROUNDS as usize);
    let reader = store(place.path(), 99);
    reader.lead(Epoch(99)).unwrap();
    let lost: Vec<_> = acknowledged.iter().filter(|key| reader.get(key.as_bytes()).is_none()).collect();
    assert!(lost.is_empty(), "{lost:?}");
}
