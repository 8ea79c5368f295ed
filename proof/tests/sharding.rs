//! Tests sharding by load in the simulation of `make sharding`, which runs hours of a cluster in virtual time.

// A test fails by panicking.
#![allow(clippy::unwrap_used, clippy::panic)]

use metasrv_core_proof::sharding::{Auto, Reason, SchedulingPause, SplitKeyResult, Trigger};
use metasrv_proof::sharding::load::Load;
use metasrv_proof::sharding::report::Report;
use metasrv_proof::sharding::{Instant, Setup, minutes, run};

/// Six datanodes with 16 regions each. The first region has 60 % of the load, which puts its datanode at 3.9 times the mean.
fn hot_region(rules: Option<Auto>) -> Setup {
    Setup { datanodes: 6, regions: 96, rules, seconds: 3600, ..Setup::new(Load::HotPart(96), 1) }
}

fn steps(run: &[Instant]) -> usize {
    run.iter().filter_map(|instant| instant.advice.as_ref()).map(|advice| advice.steps.len()).sum()
}

/// Goal: a region that has most of the load does not keep its datanode busy for long. Method: check the busiest datanode from
/// the tenth minute on, and compare with a run without sharding by load.
#[test]
fn a_hot_region_is_spread_within_ten_minutes() {
    let spread = run(&hot_region(Some(Auto::On)));
    let after = spread.iter().filter(|instant| minutes(instant.at) >= 10);
    let hottest = after.map(|instant| instant.hottest).fold(0.0, f64::max);
    assert!(hottest < 1.5, "after ten minutes a datanode still has {hottest:.2} times the mean");
    for instant in run(&hot_region(None)) {
        assert!(instant.hottest > 3.0, "without the rules it would be {:.2} too", instant.hottest);
    }
}

/// Goal: hot ranges are followed wherever they appear. Method: run six hours with a new hot range each hour, with and without
/// sharding by load.
#[test]
fn hot_ranges_are_followed() {
    let setup = Setup::new(Load::HotRange, 1);
    let followed = Report::of(&run(&setup));
    let fixed = Report::of(&run(&Setup { rules: None, ..setup }));
    assert!(followed.p95 < 0.4 * fixed.p95, "{followed:?} instead of {fixed:?}");
    assert!(followed.merges > 1.0, "what was hot is not merged: {followed:?}");
}

/// Goal: the mode `advise` reports the steps and their reasons, but takes none. Method: an hour with one hot region.
#[test]
fn advice_names_the_first_steps_and_changes_nothing() {
    let advised = run(&hot_region(Some(Auto::Advise)));
    assert_eq!(steps(&advised), 0);
    assert!(advised.iter().all(|instant| instant.regions == 96 && instant.hottest == advised[0].hottest));
    let first = advised.iter().find_map(|instant| instant.advice.as_ref()?.advised.first()).unwrap();
    let Trigger::Hot { load, mean } = first.why else { panic!("{first:?}") };
    assert!(load > 3 * mean, "{first}");
    assert!(first.to_string().starts_with("split region 0: the region's load of "), "{first}");
}

/// Goal: a region that no split can help is reported, and its split is rarely retried. Method: three hours in which one key has all the load.
#[test]
fn one_hot_key_is_explained_and_rarely_asked_for() {
    let run = run(&Setup { seconds: 3 * 3600, ..Setup::new(Load::OneKey, 1) });
    for hour in 0..3 {
        let within = run.iter().filter(|instant| minutes(instant.at) / 60 == hour);
        let found: Vec<&SplitKeyResult> = within.flat_map(|instant| &instant.found).collect();
        assert!((1..=6).contains(&found.len()), "{} splits were tried in an hour", found.len());
        assert!(found.iter().all(|found| **found == SplitKeyResult::OneKey { percent: 100 }));
    }
    let last = run.iter().rev().find_map(|instant| Some((instant.advice.as_ref()?, instant.at))).unwrap();
    let hottest = last.0.left_alone.first().unwrap();
    assert!(matches!(hottest.reason, Reason::NoBound { found: SplitKeyResult::OneKey { percent: 100 }, .. }));
    assert!(
        hottest.describe(last.1).contains("one key had 100 % of its load"),
        "{}",
        hottest.describe(last.1)
    );
}

/// Goal: no step is taken without need, or during maintenance. Method: an hour of even load that is measured with 10 % error,
/// and an hour of every uneven load during maintenance.
#[test]
fn even_load_and_maintenance_bring_no_step() {
    for seed in 1..=5 {
        let even = run(&Setup { seconds: 3600, ..Setup::new(Load::Even, seed) });
        assert_eq!(steps(&even), 0);
        assert!(even.iter().filter(|instant| instant.advice.is_some()).count() >= 119);
    }
    for load in
        [Load::Zipf, Load::HotRange, Load::TimeZones, Load::Ascending, Load::HotPart(192), Load::OneKey]
    {
        let still = Some(SchedulingPause::Maintenance);
        let run = run(&Setup { seconds: 3600, still, ..Setup::new(load, 1) });
        assert_eq!(steps(&run), 0, "{load:?}");
        let mut advice = run.iter().filter_map(|instant| instant.advice.as_ref());
        assert!(advice.all(|advice| advice.still == still && advice.advised.is_empty()), "{load:?}");
    }
}
