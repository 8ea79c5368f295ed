//! `make chaos FAULT=mixed`: the checker, the schedule, the verdict, and short rounds with real processes.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_chaos::check::Findings;
use metasrv_chaos::check::history::Action::{AnyCopyRead, BoundedGet, Get, Put, Scan};
use metasrv_chaos::check::history::Outcome::{Acknowledged, Refused, Unknown};
use metasrv_chaos::check::history::{Action, Counts, Destination, Operation};
use metasrv_chaos::check::linearizability::{Verdict, check};
use metasrv_chaos::check::staleness::find_stale_reads;
use metasrv_chaos::mixed::Mixed;
use metasrv_chaos::mixed::run::{FaultCount, Totals};
use metasrv_chaos::mixed::schedule::{FULL_LENGTH, Schedule, Step, kinds};
use metasrv_chaos::order::{Options, Order};
use proptest::prelude::*;

const LIMIT: Duration = Duration::from_secs(30);

/// An operation with its start and end in seconds.
type Timed = (u64, u64, Action);

fn history(operations: &[Timed]) -> Vec<Operation> {
    let operation = |&(start, end, action): &Timed| Operation {
        start: Duration::from_secs(start),
        end: Duration::from_secs(end),
        action,
        destination: Destination::default(),
    };
    operations.iter().map(operation).collect()
}

#[track_caller]
fn assert_accepted(operations: &[Timed]) {
    assert_eq!(check(&history(operations), LIMIT), Verdict::Linearizable);
}

/// Asserts that the history is rejected, with an explanation that contains all `parts`.
#[track_caller]
fn assert_rejected(operations: &[Timed], parts: &[&str]) {
    let verdict = check(&history(operations), LIMIT);
    let Verdict::NotLinearizable(why) = verdict else { panic!("{verdict:?}") };
    assert!(parts.iter().all(|part| why.contains(part)), "{why}");
}

/// Goal: an acknowledged put must not disappear. Method: a later read finds nothing, or the previous value.
#[test]
fn the_checker_rejects_a_lost_write() {
    let first = (0, 1, Put(1, Acknowledged));
    assert_rejected(&[first, (2, 3, Get(None))], &["get absent", "put 1"]);
    assert_rejected(&[first, (2, 3, Put(2, Acknowledged)), (4, 5, Get(Some(1)))], &["get 1", "put 2"]);
}

/// Goal: reads do not go back in time. Method: two reads in the wrong order, during a put that allows either result alone.
#[test]
fn the_checker_rejects_a_stale_read() {
    for outcome in [Acknowledged, Unknown] {
        let (old, new) = ((0, 1, Put(1, Acknowledged)), (2, 9, Put(2, outcome)));
        assert_accepted(&[old, new, (3, 4, Get(Some(1))), (5, 6, Get(Some(2)))]);
        assert_rejected(&[old, new, (3, 4, Get(Some(2))), (5, 6, Get(Some(1)))], &["get 1"]);
    }
}

/// Goal: a follower may show a running put before the leader does, and never misses an acknowledged one. Method: a follower's read of
/// the new value, then a read of the old one during the put and after it.
#[test]
fn the_checker_lets_a_follower_be_early_but_not_late() {
    let (old, early) = ((0, 1, Put(1, Acknowledged)), (3, 4, AnyCopyRead(Some(2))));
    for outcome in [Acknowledged, Unknown] {
        assert_accepted(&[old, (2, 9, Put(2, outcome)), early, (5, 6, Get(Some(1)))]);
        assert_rejected(
            &[old, (2, 9, Put(2, outcome)), (3, 4, Get(Some(2))), (5, 6, AnyCopyRead(Some(1)))],
            &["read 1"],
        );
        assert_rejected(&[old, (5, 9, Put(2, outcome)), early], &["later put"]);
    }
    assert_rejected(&[old, (2, 9, Put(2, Acknowledged)), early, (10, 11, AnyCopyRead(Some(1)))], &["read 1"]);
    assert_rejected(&[old, (2, 9, Put(2, Refused)), early], &["refused put"]);
}

/// Goal: a refused put is never visible. Method: the same history with and without a read of its value.
#[test]
fn the_checker_rejects_a_refused_put_that_is_seen() {
    assert_accepted(&[(0, 1, Put(1, Refused)), (2, 3, Get(None))]);
    assert_rejected(&[(0, 1, Put(1, Refused)), (2, 3, Get(Some(1)))], &["refused put", "get 1"]);
}

/// Goal: a scan is a read of each key that it covers. Method: a scan omits a key during its first put, and after it.
#[test]
fn the_checker_rejects_a_scan_that_misses_a_key() {
    let (put, get) = ((0, 2, Put(1, Acknowledged)), (5, 6, Get(Some(1))));
    assert_accepted(&[put, (1, 4, Scan(None)), get]);
    assert_rejected(&[put, (3, 4, Scan(None)), get], &["scan absent", "put 1"]);
}

/// Goal: a read returns only a value that was put before the read ended. Method: a foreign value, and one from the future.
#[test]
fn the_checker_rejects_a_value_that_nobody_had_put() {
    assert_rejected(&[(0, 1, Put(1, Acknowledged)), (2, 3, Get(Some(7)))], &["never put"]);
    assert_rejected(&[(0, 1, Get(Some(1))), (2, 3, Put(1, Unknown))], &["later put"]);
}

/// Goal: an unknown put takes effect late or never, but not twice. Method: reads long after its client gave up.
#[test]
fn an_unknown_put_takes_effect_at_most_once_at_any_later_time() {
    let (unknown, next) = ((0, 1, Put(1, Unknown)), (4, 5, Put(2, Acknowledged)));
    assert_accepted(&[]);
    assert_accepted(&[unknown, (2, 3, Get(None)), next, (6, 7, Get(Some(2)))]);
    assert_accepted(&[unknown, (2, 3, Get(None)), next, (6, 7, Get(Some(2))), (8, 9, Scan(Some(1)))]);
    assert_rejected(&[unknown, (2, 3, Get(Some(1))), next, (8, 9, Get(Some(1)))], &["get 1"]);
}

/// Goal: a history of a real round's size is decided, however many puts are unknown. Method: 1,000 unknown puts, half of them read.
#[test]
fn many_unknown_puts_do_not_exhaust_the_search() {
    let mut operations = Vec::new();
    for value in 0..1_000 {
        operations.push((10 * value, 10 * value + 1, Put(value, Unknown)));
        operations.push((10 * value + 2, 10 * value + 3, Get(Some(value - value % 2))));
    }
    assert_accepted(&operations);
    operations.push((20_000, 20_001, Get(Some(500))));
    assert_rejected(&operations, &["get 500"]);
}

/// Goal: the search ends at its limit, and does not report a pass. Method: a violation behind 60 concurrent puts.
#[test]
fn a_search_that_reaches_its_limit_is_undecided() {
    let mut operations: Vec<Timed> = (0..60).map(|value| (0, 1, Put(value, Acknowledged))).collect();
    operations.extend([(2, 3, Put(60, Acknowledged)), (4, 5, Put(61, Acknowledged)), (6, 7, Get(Some(60)))]);
    assert_eq!(check(&history(&operations), Duration::from_millis(100)), Verdict::Undecided);
}

/// Goal: a bounded get may be as old as its bound, and no older. Method: gets at both sides of the bound, after each kind of put.
#[test]
fn a_bounded_get_is_checked_against_its_bound() {
    let get = |at, value| (at, at + 1, BoundedGet(value, Duration::from_secs(5)));
    let stale = |operations: &[Timed]| find_stale_reads(&history(operations));
    let (first, second) = ((1, 2, Put(1, Acknowledged)), (10, 11, Put(2, Acknowledged)));
    let unknown = (1, 2, Put(1, Unknown));
    for accepted in [
        &[first, get(7, None)][..],
        &[first, second, get(12, Some(2)), get(16, Some(1))],
        &[first, (10, 11, Put(2, Unknown)), get(30, Some(1))],
        &[(1, 10, Put(1, Acknowledged)), second, get(30, Some(1))],
        &[unknown, second, get(30, Some(1))],
    ] {
        assert_eq!(stale(accepted), Vec::<String>::new());
        assert_accepted(accepted);
    }
    for (rejected, why) in [
        (&[first, get(8, None)][..], "older value"),
        (&[first, second, get(17, Some(1))], "older value"),
        (&[unknown, (3, 4, Get(Some(1))), second, get(30, Some(1))], "older value"),
        (&[(1, 2, Put(1, Refused)), get(3, Some(1))], "refused put"),
        (&[second, get(3, Some(2))], "later put"),
        (&[get(3, Some(9))], "never put"),
    ] {
        let found = stale(rejected);
        assert!(matches!(&found[..], [only] if only.contains(why)), "{rejected:?}: {found:?}");
    }
}

/// The definition of linearizability, by trying every order.
fn has_valid_order(value: Option<u64>, rest: &[Timed]) -> bool {
    let is_required = |(_, _, action): &Timed| !matches!(action, Put(_, Refused | Unknown));
    !rest.iter().any(is_required)
        || rest.iter().enumerate().any(|(index, &(start, _, action))| {
            let others = [&rest[..index], &rest[index + 1..]].concat();
            let can_be_next = !others.iter().any(|other| is_required(other) && other.1 < start);
            can_be_next
                && match action {
                    Put(_, Refused) => false,
                    Put(next, _) => has_valid_order(Some(next), &others),
                    Get(read) | Scan(read) => read == value && has_valid_order(value, &others),
                    BoundedGet(..) => has_valid_order(value, &others),
                    AnyCopyRead(_) => unreachable!("the random histories have only reads at the leader"),
                }
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// Goal: the checker's reductions do not change a verdict. Method: small random histories, compared with the definition.
    #[test]
    fn the_checker_agrees_with_an_exhaustive_search(
        puts in prop::collection::vec((0..8_u64, 0..4_u64, 0..5_usize), 3),
        reads in prop::collection::vec((0..12_u64, 0..4_u64, prop::option::weighted(0.8, 0..3_u64)), 0..5),
    ) {
        let outcomes = [Acknowledged, Acknowledged, Unknown, Unknown, Refused];
        let puts = (0..).zip(puts).map(|(value, (at, took, outcome))| (at, at + took, Put(value, outcomes[outcome])));
        let reads = reads.into_iter().map(|(at, took, value)| (at, at + took, Get(value)));
        let operations: Vec<Timed> = puts.chain(reads).collect();
        let verdict = check(&history(&operations), LIMIT);
        prop_assert_eq!(verdict == Verdict::Linearizable, has_valid_order(None, &operations), "{:?}", verdict);
    }
}

/// Goal: a seed reproduces its schedule. Method: draw each of several seeds twice.
#[test]
fn the_schedule_is_a_function_of_the_seed() {
    let mut distinct = BTreeSet::new();
    for seed in 0..20 {
        let draw = || Schedule::draw(seed, FULL_LENGTH, &Options::default()).to_string();
        assert_eq!(draw(), draw());
        assert!(distinct.insert(draw()), "seed {seed} repeats another seed's schedule");
    }
}

/// Goal: every schedule has every kind of fault, and most faults start during another one. Method: many seeds, at two lengths.
#[test]
fn every_schedule_overlaps_all_kinds_of_faults() {
    for (seed, length) in (0..100).flat_map(|seed| [(seed, FULL_LENGTH), (seed, FULL_LENGTH / 5)]) {
        let steps: Vec<Step> = Schedule::draw(seed, length, &Options::default()).lanes.concat();
        let drawn: BTreeSet<&str> = steps.iter().map(|step| step.fault.kind).collect();
        assert_eq!(
            (drawn.len(), drawn),
            (15, BTreeSet::from_iter(kinds(&Options::default()))),
            "seed {seed}"
        );
        let active = |at| steps.iter().filter(|other| other.at < at && at < other.at + other.hold).count();
        let overlapping = steps.iter().filter(|step| active(step.at) > 0).count();
        assert!(overlapping * 4 > steps.len() * 3, "seed {seed}: {overlapping} of {}", steps.len());
        assert!(steps.iter().any(|step| active(step.at) >= 3), "seed {seed} never has four faults at once");
    }
}

/// Goal: each target alone fails a run. Method: totals that just pass, changed in one field at a time.
#[test]
fn a_run_fails_on_any_miss() {
    let order = Order::<Mixed>::new(&Options::default()).unwrap();
    let each_kind = |overlapped| {
        kinds(&order.options)
            .into_iter()
            .map(|kind| (kind, FaultCount { took_effect: 1, overlapped }))
            .collect()
    };
    let counts = Counts { gets: 50_000, follower_gets: 1, ..Counts::default() };
    let findings = || Findings { counts, ..Findings::default() };
    let passing = Totals { findings: findings(), faults: each_kind(1), ..Totals::default() };
    assert_eq!(passing.misses(&order), Vec::<String>::new());
    let mut without_drain = passing.clone();
    without_drain.faults.remove("drain");
    let (line, with) = (|| vec!["a line".to_owned()], |findings| Totals { findings, ..passing.clone() });
    for (totals, miss) in [
        (with(Findings { counts: Counts { gets: 49_999, ..counts }, ..findings() }), "50000 are needed"),
        (
            with(Findings { counts: Counts { follower_gets: 0, ..counts }, ..findings() }),
            "no follower served a get",
        ),
        (with(Findings { not_linearizable: line(), ..findings() }), "a line"),
        (with(Findings { too_stale: line(), ..findings() }), "a line"),
        (with(Findings { wrong_balances: line(), ..findings() }), "a line"),
        (with(Findings { in_metadata: line(), ..findings() }), "a line"),
        (with(Findings { problems: line(), ..findings() }), "a line"),
        (Totals { without_writer: line(), ..passing.clone() }, "a line"),
        (Totals { faults: each_kind(0), ..passing.clone() }, "no two faults overlapped"),
        (without_drain, "no drain took effect"),
    ] {
        let misses = totals.misses(&order);
        assert!(matches!(&misses[..], [only] if only.contains(miss)), "{misses:?}");
    }
}

/// Goal: real processes keep every key linearizable and writable under all kinds of faults. Method: one quick round of the command.
#[tokio::test(flavor = "multi_thread")]
async fn a_short_round_passes() {
    run_short_round("directory").await;
}

/// Goal and method as above, on a storage that uses leases.
#[tokio::test(flavor = "multi_thread")]
async fn a_short_round_passes_on_leases() {
    run_short_round("directory --leases").await;
}

/// Goal and method as above, on an S3 server.
#[tokio::test(flavor = "multi_thread")]
async fn a_short_round_passes_on_a_bucket() {
    if !metasrv_tests::object::s3::is_missing() {
        run_short_round("s3").await;
    }
}

/// Goal and method as above, with the shard layer on PostgreSQL.
#[tokio::test(flavor = "multi_thread")]
async fn a_short_round_passes_on_postgres() {
    run_short_round("postgres --standby sync").await;
}

/// Goal: balances and deposits agree after failovers that lose writes. Method: the faults of the database beside splits and merges.
#[tokio::test(flavor = "multi_thread")]
async fn a_short_round_passes_with_an_asynchronous_standby() {
    run_short_round("postgres --standby async --only database-,split,merge").await;
}

async fn run_short_round(storage: &str) {
    if crate::lacks_namespaces() {
        return;
    }
    let printed = crate::run_quickly(&format!("--fault mixed --seed 1 --storage {storage}"), 0).await;
    assert!(printed.0.contains("--seed 1 ") && printed.0.contains("mixed passed"), "{}", printed.0);
    assert!(printed.figure("mixed_operations") > 0.0);
    for name in ["mixed_keys_not_linearizable", "mixed_reads_too_stale", "mixed_keys_without_writer"] {
        assert_eq!(printed.figure(name), 0.0, "{name}");
    }
}

/// Goal: a write that the storage loses fails the run, on each storage. Method: a round of splits with `--plant-lost-write`.
#[tokio::test(flavor = "multi_thread")]
async fn a_planted_lost_write_is_found() {
    if crate::lacks_namespaces() || metasrv_tests::object::s3::is_missing() {
        return;
    }
    for storage in ["directory", "s3", "postgres"] {
        let printed = crate::run_quickly(
            &format!("--fault mixed --seed 1 --only split --plant-lost-write --storage {storage}"),
            1,
        )
        .await;
        let after = |start: &str| {
            printed
                .0
                .lines()
                .find_map(|line| line.trim().strip_prefix(start))
                .unwrap_or_else(|| panic!("{}", printed.0))
        };
        let why = after(&format!("key {} is not linearizable: ", after("planted a lost write in key ")));
        assert!(why.contains("returned an older value"), "{}", printed.0);
        assert_eq!(printed.figure("mixed_keys_not_linearizable"), 1.0, "{}", printed.0);
        std::fs::remove_dir_all(after("histories and logs are in ")).unwrap();
    }
}
