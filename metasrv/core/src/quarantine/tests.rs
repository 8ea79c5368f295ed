//! Checks the search for the cause of a crash. The control loop's tests run it against whole fleets.

use super::*;
use crate::id::{ClusterId, NodeId, RegionId};

fn node() -> NodeKey {
    NodeKey::datanode(ClusterId(0), NodeId(1))
}

/// Runs one datanode that restarts at once, and dies whenever it loads `poison`. No load finishes before the crash, so
/// nothing but the batches tells the regions apart. Returns the times of the crashes, and the regions left waiting.
fn run(regions: u64, poison: u64, seconds: u64) -> (Vec<u64>, Vec<u64>) {
    let (mut crashes, mut times) = (Crashes::default(), Vec::new());
    for second in 0..seconds {
        let now = BootTime::from_millis(1 + second * 1_000);
        let is_poisoned = !crashes.is_waiting(&poison);
        if is_poisoned {
            let is_loaded = |key| second > 0 && !crashes.records().contains_key(&key);
            // Proven regions have moved to other datanodes.
            let exposed: Vec<_> = (1..=regions)
                .filter(|key| !is_loaded(*key))
                .map(|key| Exposure::new(key, false, 0))
                .collect();
            crashes.record_death(Victim::new(node()), exposed, now);
            times.push(second);
        }
        let observe = |(key, record): (&u64, &CrashRecord)| {
            (
                *key,
                Some(Observation::new(
                    node(),
                    (!is_poisoned && !record.is_waiting()).then_some(now),
                    true,
                    true,
                )),
            )
        };
        let observations: Vec<_> = crashes.records().iter().map(observe).collect();
        crashes.advance(&observations, now);
    }
    (times, crashes.records().keys().copied().collect())
}

#[test]
fn retries_back_off() {
    assert_eq!(run(1, 1, 4_300), (vec![0, 1, 17, 138, 619, 2_420, 4_221], vec![1]));
}

#[test]
fn batches_find_the_cause_among_many_suspects() {
    for (regions, most_crashes) in [(3, 4), (5, 4), (40, 8), (1_000, 13)] {
        for poison in [1, 2, regions / 2, regions] {
            let (crashes, waiting) = run(regions, poison, 115);
            assert!(crashes.len() <= most_crashes, "{regions} regions, poison {poison}: {crashes:?}");
            assert_eq!(waiting, [poison], "{regions} regions");
        }
    }
}

#[test]
fn the_unfinished_load_is_blamed_before_the_largest_region() {
    let blamed = |unfinished: u64| {
        let (mut crashes, now) = (Crashes::default(), BootTime::from_millis(1));
        let regions =
            || [(1, 5), (2, 900), (3, 7)].map(|(key, bytes)| Exposure::new(key, key != unfinished, bytes));
        (0..3).find_map(|_| crashes.record_death(Victim::new(node()), regions(), now))
    };
    assert_eq!((blamed(3), blamed(0)), (Some(3), Some(2)));
}

#[test]
fn deaths_without_the_region_shorten_its_back_off_a_few_times() {
    let (mut crashes, at) = (Crashes::default(), |seconds: u64| BootTime::from_millis(seconds * 1_000));
    crashes.record_death(Victim::new(node()), [Exposure::new(0, false, 0)], at(1));
    let mut levels = Vec::new();
    for round in 1..=7 {
        let now = at(round * 20);
        crashes.retry(&0);
        crashes.advance(&[(0, Some(Observation::new(node(), None, true, true)))], now);
        assert_eq!(crashes.record_death(Victim::new(node()), [Exposure::new(0, false, 0)], now), Some(0));
        crashes.record_death(Victim::new(node()), [Exposure::new(round, true, 0)], at(round * 20 + 5));
        levels.push(crashes.records()[&0].level);
    }
    assert_eq!(levels, [1, 1, 1, 1, 1, 2, 3]);
}

/// Kills processes that report these sizes, each `survived` after it has loaded the region. Returns the number of the
/// death at which the region is held.
fn held_at(sizes: [u64; 6], survived: Duration) -> Option<usize> {
    let (mut crashes, mut now) = (Crashes::default(), BootTime::from_millis(1));
    let is_held = |bytes| {
        now = now + Duration::from_millis(100);
        crashes.advance(&[(0, Some(Observation::new(node(), Some(now), true, true)))], now);
        now = now + survived;
        let victim = Victim { bytes, alive_at: now, ..Victim::new(node()) };
        crashes.record_death(victim, [Exposure::new(0, true, 0)], now).is_some()
    };
    sizes.map(is_held).iter().position(|is_held| *is_held).map(|index| index + 1)
}

#[test]
fn only_a_region_that_is_known_to_be_small_has_the_short_proof_time() {
    let large = SMALL_BYTES + 1;
    // A process that has just started reports no size yet.
    assert_eq!(held_at([9, 0, 9, 0, 0, SMALL_BYTES], SMALL_PROOF_TIME), None);
    assert_eq!(held_at([9; 6], SMALL_PROOF_TIME / 2), Some(3));
    for sizes in [[0; 6], [0, 9, 9, 9, 9, 9], [large, 9, 9, 9, 9, 9], [9, large, 9, 9, 9, 9]] {
        assert_eq!(held_at(sizes, SMALL_PROOF_TIME), Some(3), "{sizes:?}");
    }
}

/// Kills a process for each of `is_sole_suspect`, `survived` seconds after it has loaded the region. Returns the region's
/// level after each death.
fn levels_after_late_crashes<const N: usize>(is_sole_suspect: [bool; N], survived: u64) -> [u32; N] {
    let (mut crashes, mut now) = (Crashes::default(), BootTime::from_millis(1));
    is_sole_suspect.map(|is_sole_suspect| {
        crashes.retry(&0);
        crashes.advance(&[(0, Some(Observation::new(node(), None, true, true)))], now);
        for _ in 0..survived {
            now = now + Duration::from_secs(1);
            crashes.advance(&[(0, Some(Observation::new(node(), Some(now), true, true)))], now);
        }
        assert!(crashes.records().is_empty(), "a region that was survived is still watched");
        let exposure = Exposure { is_sole_suspect, ..Exposure::new(0, false, 0) };
        crashes.record_death(Victim::new(node()), [exposure], now);
        crashes.records()[&0].level
    })
}

#[test]
fn a_sole_suspect_is_held_even_if_it_kills_late() {
    assert_eq!(levels_after_late_crashes([true; 4], 35), [0, 1, 2, 3]);
    assert_eq!(levels_after_late_crashes([true; 4], 70), [0; 4]);
    assert_eq!(levels_after_late_crashes([true, false, true, false], 35), [0; 4]);
}

/// Runs one datanode that restarts at once. For `outage` seconds, each of the first `failing` regions kills it. Returns
/// the seconds from then until no region waits.
fn healing_time(regions: u64, failing: u64, outage: u64) -> u64 {
    let mut crashes = Crashes::default();
    let is_healed = |second: &u64| {
        let now = BootTime::from_millis(1 + second * 1_000);
        let is_fatal = *second < outage && (0..failing).any(|key| !crashes.is_waiting(&key));
        if is_fatal {
            // The other regions work on another datanode.
            let victim = Victim { working_regions: (regions - failing) as usize, ..Victim::new(node()) };
            crashes.record_death(victim, (0..failing).map(|key| Exposure::new(key, false, 0)), now);
        }
        let observe = |it: &CrashRecord| {
            Observation::new(node(), (!is_fatal && !it.is_waiting()).then_some(now), true, true)
        };
        let observations: Vec<_> =
            crashes.records().iter().map(|(key, it)| (*key, Some(observe(it)))).collect();
        crashes.advance(&observations, now);
        *second >= outage && !crashes.records().values().any(CrashRecord::is_waiting)
    };
    (0..).find(is_healed).unwrap() - outage
}

#[test]
fn all_regions_return_soon_after_a_common_cause() {
    for (regions, failing) in [(1, 1), (2, 2), (8, 8), (8, 4), (64, 64), (500, 500)] {
        for outage in [2, 3, 5, 10, 45, 60, 200] {
            let seconds = healing_time(regions, failing, outage);
            assert!(seconds <= 21, "{failing} of {regions} regions for {outage} s: {seconds} s");
        }
    }
}

#[test]
fn deaths_in_another_pool_excuse_nothing() {
    let (mut crashes, at) = (Crashes::default(), |seconds: u64| BootTime::from_millis(seconds * 1_000));
    crashes.inherit(0, Victim::new(node()), (4, 3), at(1));
    crashes.record_death(Victim { pool: 1, ..Victim::new(node()) }, [Exposure::new(1, true, 0)], at(10));
    assert_eq!(crashes.records()[&0].level, 3);
}

#[test]
fn a_failure_on_the_second_datanode_quarantines() {
    let (mut failures, region, at) =
        (Failures::default(), RegionId(7), |seconds: u64| BootTime::from_millis(seconds * 1_000));
    assert!(!failures.record(region, NodeId(1), at(1)) && !failures.record(region, NodeId(1), at(2)));
    assert!(failures.record(region, NodeId(2), at(3)) && !failures.record(region, NodeId(2), at(8)));
    assert_eq!(failures.quarantined(region).map(|record| record.retry_at), Some(at(18)));
    failures.expire(at(98));
    assert!(!failures.retry(region));
}
