//! What `make chaos FAULT=region-…` concludes from what it saw, and that it works: an overlap and a lost put are found, and
//! two of the faults are tried in a small world, where network namespaces can be made.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use metasrv_chaos::leader::Fault;
use metasrv_chaos::order::{Kind as _, Scale};
use metasrv_chaos::region::round::{Measured, Rounds};
use metasrv_chaos::region::summary::{COLUMNS, Safety, rows, target};
use metasrv_chaos::region::{RegionFault, page};
use metasrv_core::time::BootTime;
use metasrv_tests::workload::intervals::Intervals;
use metasrv_tests::workload::keys::Keys;
use metasrv_tests::workload::storage::{Told, missing};
use metasrv_tests::workload::track::{Acknowledged, Track};
use metasrv_tests::workload::{Routes, moved};

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Goal: FAULT= takes a name or its beginning, and no fault of regions is mistaken for another. Method: each kind.
#[test]
fn faults_of_regions_are_chosen_by_name_or_by_its_beginning() {
    assert_eq!(RegionFault::select("region-"), RegionFault::ALL);
    assert_eq!(RegionFault::select("region-lease-").len(), 3);
    for &fault in RegionFault::ALL {
        assert_eq!(RegionFault::select(fault.name()), [fault]);
        assert!(fault.name().starts_with("region-") && Fault::select(fault.name()).is_empty());
    }
    assert_eq!(RegionFault::select("region-sleep"), []);
}

fn line(node: u64, process: u64, epoch: u64, from: u64, until: u64) -> String {
    format!(
        r#"{{"node":{node},"process":{process},"region":7,"epoch":{epoch},"from":{from},"until":{until}}}"#
    )
}

fn overlapping(lines: &[String]) -> usize {
    let mut intervals = Intervals::default();
    lines.iter().for_each(|line| intervals.note(line).unwrap());
    intervals.overlapping().len()
}

/// Goal: two that wrote to one region at the same time are found, also where their writes took turns; one after another
/// is no overlap. Method: notes of each kind.
#[test]
fn two_writers_at_the_same_time_are_found() {
    let first = [line(1, 10, 3, 100, 110), line(1, 10, 3, 190, 200)];
    let with = |more: String| overlapping(&[&first[..], &[more]].concat());
    assert_eq!(overlapping(&first), 0);
    assert_eq!(with(line(2, 20, 4, 200, 210)), 0, "it began when the other one ended");
    assert_eq!(with(line(2, 20, 4, 195, 210)), 1, "in the middle of a write");
    assert_eq!(with(line(2, 20, 4, 150, 160)), 1, "between two writes of another one, which went on");
    assert_eq!(with(line(2, 20, 4, 50, 300)), 1, "all around");
    assert_eq!(with(line(1, 11, 4, 150, 160)), 1, "another process of the same node");
    assert_eq!(with(line(1, 10, 4, 150, 160)), 0, "the same process, under a raised epoch");
    assert_eq!(with(line(2, 20, 3, 300, 310)), 1, "one epoch belongs to one process");
    let elsewhere = line(2, 20, 4, 150, 160).replace("\"region\":7", "\"region\":8");
    assert_eq!(with(elsewhere), 0, "another region");
}

/// Goal: a write that the storage accepted under an older epoch, after a newer one had opened the region, is counted; an answer that
/// is only late is not. Method: one planted, and notes that come in another order than their confirmations.
#[test]
fn a_write_of_an_older_epoch_that_is_accepted_is_counted() {
    let accepted_late = |lines: &[String]| {
        let mut intervals = Intervals::default();
        lines.iter().for_each(|line| intervals.note(line).unwrap());
        (intervals.accepted_late().0, intervals.overlapping().len())
    };
    let successor = [line(2, 20, 4, 200, 210), line(2, 20, 4, 220, 230)];
    let with = |older: &[String]| accepted_late(&[&successor[..], older].concat());
    // Stopped after its confirmation had begun, it notes its write behind those of its successor.
    assert_eq!(with(&[line(1, 10, 3, 190, 199)]), (0, 0));
    assert_eq!(with(&[line(1, 10, 3, 190, 199), line(1, 10, 3, 190, 205)]), (1, 1), "planted");
    assert_eq!(
        with(&[line(1, 10, 3, 300, 310), line(1, 10, 3, 320, 330)]),
        (2, 0),
        "also where nothing overlaps"
    );
    assert_eq!(with(&[line(2, 20, 3, 190, 205)]), (1, 0), "also of the same process");
    assert_eq!(with(&[line(1, 10, 5, 300, 310)]), (0, 0), "a newer one");
}

/// Goal: a strict read shows what was acknowledged before it began, or what came later. Method: what can be found under a key.
#[test]
fn a_stale_read_is_found() {
    let mut keys = Keys::default();
    keys.due();
    let put = keys.acknowledge().unwrap();
    assert!(put.is_shown_by(Some(b"1")) && put.is_shown_by(Some(b"65")));
    assert!(!put.is_shown_by(Some(b"0")) && !put.is_shown_by(None) && !put.is_shown_by(Some(b"late")));
}

/// Goal: files are read on from where they were read before, and only whole lines. Method: a file that grows.
#[test]
fn notes_are_read_as_they_grow() {
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("intervals");
    let append = |text: &str| {
        let mut file = std::fs::File::options().create(true).append(true).open(&path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    };
    let mut intervals = Intervals::default();
    let files = [path.clone()];
    append(&format!("{}\n", line(1, 10, 3, 100, 200)));
    append(&line(2, 20, 4, 150, 160)[..20]);
    intervals.read(&files).unwrap();
    assert_eq!((intervals.writes(), intervals.overlapping().len()), (1, 0));
    append(&format!("{}\n", &line(2, 20, 4, 150, 160)[20..]));
    intervals.read(&files).unwrap();
    intervals.read(&files).unwrap();
    assert_eq!((intervals.writes(), intervals.overlapping().len()), (2, 1));
    append("nonsense\n");
    assert!(intervals.read(&files).unwrap_err().contains("nonsense"));
}

fn found(pairs: &[(&str, &str)]) -> BTreeMap<Vec<u8>, Vec<u8>> {
    pairs.iter().map(|(key, value)| (key.as_bytes().to_vec(), value.as_bytes().to_vec())).collect()
}

/// Goal: a put that was acknowledged and is not there is lost; so is one whose key has an older value. Method: one key,
/// every state that it can be found in.
#[test]
fn a_lost_put_is_found() {
    let mut keys = Keys::default();
    let key = keys.due().key;
    assert!(keys.lost(&found(&[])).is_empty(), "it was not acknowledged");
    assert!(keys.lost(&found(&[(&key, "1")])).is_empty(), "it may be there");
    keys.acknowledge();
    assert!(keys.lost(&found(&[(&key, "1")])).is_empty());
    assert_eq!(keys.lost(&found(&[])).len(), 1, "lost");
    assert_eq!(keys.lost(&found(&[(&key, "0")])).len(), 1, "overwritten by something older");
    assert_eq!(keys.lost(&found(&[(&key, "1"), ("99.000000", "7")])).len(), 1, "nobody put that");
}

/// Goal: a late copy of a put whose outcome was unknown is no lost put, and hides none. Method: a doubtful put, whose key
/// is not used again when the ring comes round.
#[test]
fn the_key_of_a_doubtful_put_is_retired() {
    let mut keys = Keys::default();
    let doubtful = keys.due();
    keys.doubt();
    assert_eq!(keys.due().number, doubtful.number, "the same number again, until it is acknowledged");
    keys.acknowledge();
    let mut there = vec![(doubtful.key.clone(), doubtful.number)];
    for _ in 0..64 {
        let next = keys.due();
        assert_ne!(next.key, doubtful.key);
        keys.acknowledge();
        there.push((next.key, next.number));
    }
    assert_eq!(keys.acknowledged(), 65);
    let there: BTreeMap<Vec<u8>, Vec<u8>> = there
        .iter()
        .map(|(key, number)| (key.clone().into_bytes(), number.to_string().into_bytes()))
        .collect();
    assert!(keys.lost(&there).is_empty());
    let again = keys.due();
    assert!(there.contains_key(again.key.as_bytes()), "a key of the ring is used again");
    let old = keys.lost(&there);
    assert!(old.is_empty(), "the put that is under way may not be there yet: {old:?}");
}

/// Goal: the gap of a round is the longest time between two acknowledged puts, with what was open when it began and what
/// is open now. Method: known instants.
#[test]
fn a_gap_counts_from_the_last_acknowledged_put() {
    let mut track = Track::default();
    let at = |track: &mut Track, millis| {
        track.sent();
        track.acknowledge(Acknowledged { at: BootTime::from_millis(millis), node: 1, epoch: 1 });
    };
    for millis in [0, 900, 910] {
        at(&mut track, millis);
    }
    assert_eq!(track.gap(BootTime::from_millis(920)), ms(900));
    track.begin_round();
    assert_eq!(track.gap(BootTime::from_millis(960)), ms(50));
    track.sent();
    at(&mut track, 1_000);
    assert_eq!(track.gap(BootTime::from_millis(1_010)), ms(90));
    assert_eq!((track.acknowledged(), track.attempts()), (4, 5));
}

/// Goal: the storage has at least what was acknowledged, and at most what was sent. Method: lines of `datanode inspect`.
#[test]
fn the_storage_is_counted_against_what_the_writers_were_told() {
    let inspected = "{\"region\":1,\"epoch\":1,\"counted\":2}\n{\"region\":1,\"epoch\":2,\"counted\":null}\n\
                     {\"region\":1,\"epoch\":3,\"counted\":1}\n";
    let wrong = |acknowledged, attempts| {
        let told = BTreeMap::from([(1, Told { acknowledged, attempts })]);
        missing(inspected, &told).unwrap().len()
    };
    assert_eq!((wrong(3, 3), wrong(2, 3)), (0, 0));
    assert_eq!(wrong(4, 5), 1, "one is missing");
    assert_eq!(wrong(1, 2), 1, "one was never sent");
    let nowhere = BTreeMap::from([(2, Told { acknowledged: 1, attempts: 1 })]);
    assert_eq!(missing(inspected, &nowhere).unwrap().len(), 1, "a region without any file");
    assert!(missing("nonsense", &nowhere).is_err());
}

/// Goal: only what had no reason to move counts as moved. Method: routes before and after.
#[test]
fn regions_that_had_no_reason_to_move_are_counted() {
    let before = Routes::from([(1, (1, 1)), (2, (1, 1)), (3, (2, 1)), (4, (2, 1))]);
    let after = Routes::from([(1, (2, 2)), (2, (1, 2)), (3, (3, 2))]);
    assert_eq!(moved(&before, &after, |_| false), 3, "one of them is gone");
    assert_eq!(moved(&before, &after, |region| region == 1), 2);
    assert_eq!(moved(&before, &after, |_| true), 0);
}

/// A round in which nothing went wrong.
fn quiet(fault: RegionFault) -> Measured {
    Measured { gaps: vec![ms(20), ms(40)], said: Some("so".to_owned()), ..Measured::new(fault) }
}

/// Goal: each target is met by what it asks for and missed by less. Method: rounds on both sides.
#[test]
fn targets_of_regions_are_met_or_missed() {
    let met = |round: &Measured| target(round.fault, std::slice::from_ref(round)).1;
    for (fault, limit) in [
        (RegionFault::WorkerKill, 500),
        (RegionFault::LeaseKill, 6_500),
        (RegionFault::LeaseCut, 6_500),
        (RegionFault::LeaseKillWithLeader, 11_000),
        (RegionFault::FencedHang, 1_000),
        (RegionFault::FencedCut, 1_000),
        (RegionFault::Migrate, 50),
        (RegionFault::Drain, 50),
    ] {
        assert!(met(&Measured { gaps: vec![ms(1), ms(limit)], ..quiet(fault) }), "{fault:?}");
        assert!(!met(&Measured { gaps: vec![ms(1), ms(limit + 1)], ..quiet(fault) }), "{fault:?}");
        assert!(!met(&Measured { gaps: Vec::new(), ..quiet(fault) }), "nothing was measured");
    }
    for &fault in RegionFault::ALL {
        assert!(met(&quiet(fault)), "{fault:?}");
        let may_move = fault == RegionFault::FencedLoad;
        assert_eq!(met(&Measured { moved: 1, ..quiet(fault) }), may_move, "{fault:?}");
        assert!(!met(&Measured { unfinished: 1, ..quiet(fault) }), "{fault:?}");
        assert!(!met(&Measured { findings: vec!["wrong".to_owned()], ..quiet(fault) }), "{fault:?}");
    }
    for fault in [RegionFault::Drain, RegionFault::HalfBlackhole] {
        assert!(!met(&Measured { said: None, ..quiet(fault) }), "{fault:?}: it has to say so");
    }
    assert!(!met(&Measured { moved: 2, moved_again: 1, ..quiet(RegionFault::FencedLoad) }));
    assert!(!met(&Measured { read_gap: ms(51), ..quiet(RegionFault::Outage) }));
}

/// Goal: the control stands beside the figure, and excuses no miss. Method: rounds whose worst control is as long as their gap.
#[test]
fn a_control_is_shown_and_not_subtracted() {
    let fault = RegionFault::RollingRestart;
    let round = |control| Measured { gaps: vec![ms(60)], control: Some(ms(control)), ..Measured::new(fault) };
    let row = rows(&Rounds::from([(fault, vec![round(21), round(60), round(23)])])).remove(0);
    assert!(row.cells.iter().any(|cell| cell.ends_with("without a fault 23 / 60")), "{:?}", row.cells);
    assert!(!row.met);
}

/// Goal: the page has a row for each fault and a cell for each column, and safety is nothing at all. Method: a page of
/// every fault.
#[test]
fn the_page_of_regions_has_a_row_for_each_fault() {
    let rounds: Rounds = RegionFault::ALL.iter().copied().map(|fault| (fault, vec![quiet(fault)])).collect();
    let scale = Scale { nodes: 3, regions: 2 };
    let text = page::page(&rows(&rounds), &Safety::default(), scale, "a machine", "");
    for &fault in RegionFault::ALL {
        let row = text.lines().find(|line| line.starts_with(&format!("| {} |", fault.name()))).unwrap();
        assert_eq!(row.split('|').count(), COLUMNS.len() + 2, "{row}");
    }
    let one = Rounds::from([(RegionFault::Drain, vec![quiet(RegionFault::Drain)])]);
    let merged = page::page(&rows(&one), &Safety::default(), scale, "a machine", &text);
    assert_eq!(merged, text, "a run of one fault keeps the rows of the others");
    assert!(Safety { writes: 7, ..Safety::default() }.holds());
    for broken in [
        Safety { overlapping_writers: 1, ..Safety::default() },
        Safety { older_epoch_accepted: 1, ..Safety::default() },
        Safety { lost_puts: 1, ..Safety::default() },
        Safety { stale_reads: 1, ..Safety::default() },
        Safety { procedures_unfinished: 1, ..Safety::default() },
        Safety { findings: 1, ..Safety::default() },
        Safety { routes_missed: 1, ..Safety::default() },
    ] {
        assert!(!broken.holds(), "{broken:?}");
    }
}

/// Runs one round of a fault in a small world.
async fn quick(fault: RegionFault, figure: &str) {
    if crate::lacks_namespaces() {
        return;
    }
    let printed = crate::run_quickly(&format!("--fault {}", fault.name()), 0).await;
    assert!(printed.figure(figure) >= 0.0 && printed.0.contains("safety held"), "{}", printed.0);
    for name in
        ["procedures_unfinished", "overlapping_writers", "older_epoch_accepted", "lost_puts", "stale_reads"]
    {
        assert_eq!(printed.figure(name), 0.0, "{name}");
    }
}

/// Goal: regions of a worker that was killed are written to elsewhere, and nothing is lost. Method: the command.
#[tokio::test(flavor = "multi_thread")]
async fn a_killed_worker_loses_nothing() {
    quick(RegionFault::WorkerKill, "failover_supervised_p99_ms").await;
}

/// Goal: a region is moved under constant writes, and nothing is lost. Method: the command.
#[tokio::test(flavor = "multi_thread")]
async fn a_migration_loses_nothing() {
    quick(RegionFault::Migrate, "migration_write_gap_p99_ms").await;
}

/// Goal: all datanodes are restarted under writers that use streams, and nothing is lost. Method: the command.
#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_loses_nothing() {
    quick(RegionFault::RollingRestart, "rolling_restart_gap_p99_ms").await;
}

/// Goal: a datanode that is replaced while it stands still acknowledges nothing and shows nothing old when it goes on. Method: the command.
#[tokio::test(flavor = "multi_thread")]
async fn a_hung_datanode_loses_nothing() {
    quick(RegionFault::FencedHang, "failover_fenced_hang_p99_ms").await;
}

/// Goal: without etcd and then without metasrv everything is written and read on. Method: the command.
#[tokio::test(flavor = "multi_thread")]
async fn an_outage_loses_nothing() {
    quick(RegionFault::Outage, "outage_read_gap_max_ms").await;
}
