//! Tests that the failover brake engages when too many nodes are silent, reports the reason, and releases by
//! itself or on command.

use proptest::prelude::*;

use super::*;
use crate::detector::{Heartbeats, SilenceClock};

fn at(millis: u64) -> BootTime {
    BootTime::from_millis(millis)
}

fn health(silent: usize, nodes: usize) -> FleetHealth {
    FleetHealth { nodes, silent }
}

/// Returns a brake that observed `silent` of `nodes` nodes as silent at 0 s.
fn brake_with_silent(silent: usize, nodes: usize) -> FailoverBrake {
    let mut brake = FailoverBrake::new(Limits::default());
    brake.observe(health(silent, nodes), at(0));
    brake
}

fn proceeds(brake: &FailoverBrake, now: u64) -> bool {
    matches!(brake.verdict(0, at(now)), BrakeDecision::Proceed { .. })
}

/// Returns a brake with the default limits, except for `stop_percent`.
fn stops_at(percent: u32) -> FailoverBrake {
    FailoverBrake::new(Limits { stop_percent: percent, ..Limits::default() })
}

fn stall(late: u64, ended_at: u64) -> Stall {
    Stall { ended_at: at(ended_at), late: Duration::from_millis(late) }
}

#[test]
fn some_silent_nodes_are_failed_over_many_are_not() {
    let table = [
        // Columns: cluster size, largest number of silent nodes that is still failed over.
        (0, 0),
        (1, 1),
        (2, 1),
        (3, 1),
        (5, 1),
        (6, 2),
        (9, 3),
        (10, 3),
        (100, 35),
    ];
    for (nodes, most) in table {
        assert!(proceeds(&brake_with_silent(most, nodes), 0), "{most} of {nodes}");
        if most < nodes {
            let BrakeDecision::Paused { why } = brake_with_silent(most + 1, nodes).verdict(0, at(0)) else {
                panic!("{} of {nodes}", most + 1)
            };
            assert!(matches!(why, PauseReason::TooManySilent { .. }));
        }
    }
}

#[test]
fn it_says_why_in_a_sentence() {
    let mut brake = brake_with_silent(3, 6);
    let BrakeDecision::Paused { why } = brake.verdict(0, at(2_000)) else { panic!("it holds") };
    assert_eq!(why, PauseReason::TooManySilent { health: health(3, 6), allowed: 1, since: at(0) });
    let said = why.describe(at(2_000)).to_string();
    assert!(
        said.starts_with("3 of 6 datanodes went silent together, which suggests a network fault"),
        "{said}"
    );
    assert!(said.ends_with("The brake releases when at most 1 is silent"), "{said}");
    brake.observe(health(0, 6), at(3_000));
    let BrakeDecision::Paused { why } = brake.verdict(0, at(4_000)) else { panic!("it holds") };
    assert_eq!(why, PauseReason::CalmingDown { health: health(0, 6), until: at(13_000) });
    let said = why.describe(at(4_000)).to_string();
    assert!(said.contains("None is silent now, so the brake releases in 9.0 s"), "{said}");
    for (silent, expected) in [(1, ". Only 1 is silent now, so"), (2, ". Only 2 of 8 are silent now, so")] {
        let why = PauseReason::CalmingDown { health: health(silent, 8), until: at(13_000) };
        let said = why.describe(at(4_000)).to_string();
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
fn it_goes_on_once_few_were_silent_for_long_enough() {
    let mut brake = brake_with_silent(4, 10);
    brake.observe(health(3, 10), at(1_000));
    assert!(!proceeds(&brake, 1_000), "3 of 10 would not have stopped it, and do not release it");
    brake.observe(health(2, 10), at(2_000));
    brake.observe(health(2, 10), at(11_999));
    assert!(!proceeds(&brake, 11_999));
    brake.observe(health(2, 10), at(12_000));
    assert!(proceeds(&brake, 12_000));
    brake.observe(health(3, 10), at(12_001));
    assert!(proceeds(&brake, 12_001));
}

#[test]
fn calm_that_was_interrupted_begins_anew() {
    for interruption in [3, 4] {
        let mut brake = brake_with_silent(4, 10);
        brake.observe(health(2, 10), at(1_000));
        brake.observe(health(interruption, 10), at(5_000));
        let BrakeDecision::Paused { why: PauseReason::TooManySilent { health: seen, since, .. } } =
            brake.verdict(0, at(5_000))
        else {
            panic!("{interruption} of 10 are too many again")
        };
        assert_eq!((seen, since), (health(interruption, 10), at(0)), "since the first time");
        brake.observe(health(0, 10), at(6_000));
        brake.observe(health(0, 10), at(15_999));
        assert!(!proceeds(&brake, 15_999));
        brake.observe(health(0, 10), at(16_000));
        assert!(proceeds(&brake, 16_000));
    }
}

#[test]
fn a_higher_share_to_resume_at_than_to_stop_at_is_not_taken_at_its_word() {
    let mut brake = FailoverBrake::new(Limits { stop_percent: 20, resume_percent: 90, ..Limits::default() });
    brake.observe(health(3, 10), at(0));
    let why = PauseReason::TooManySilent { health: health(3, 10), allowed: 2, since: at(0) };
    assert_eq!(brake.verdict(0, at(0)), BrakeDecision::Paused { why });
    brake.observe(health(2, 10), at(1_000));
    brake.observe(health(2, 10), at(11_000));
    assert!(proceeds(&brake, 11_000));
}

#[test]
fn returning_nodes_prolong_the_pause_after_a_stall_up_to_a_limit() {
    // Columns: interval between two returns, number of returns, end of the pause.
    for (interval, returns, end) in
        [(1_000, 1, 5_000), (2_000, 4, 11_000), (4_000, 4, 7_000), (1_000, 90, 30_000)]
    {
        let mut brake = brake_with_silent(0, 1_000);
        brake.stalled(stall(9_000, 0));
        let resumed_at = (0..).step_by(100).find(|now| {
            brake.observe_absent(100 - usize::try_from((now / interval).min(returns)).unwrap(), at(*now));
            proceeds(&brake, *now)
        });
        assert_eq!(resumed_at, Some(end), "{returns} returns, {interval} ms apart");
        brake.observe_absent(0, at(end + 1));
        assert!(proceeds(&brake, end + 1), "a later return starts no pause");
    }
}

#[test]
fn a_stall_of_our_own_stops_failovers_for_a_while() {
    let mut brake = brake_with_silent(0, 6);
    brake.stalled(stall(499, 1_000));
    assert!(proceeds(&brake, 1_000), "a hiccup");
    brake.stalled(stall(500, 2_000));
    let late = Duration::from_millis(500);
    let why = PauseReason::Stalled { late, until: at(7_000) };
    let verdict = BrakeDecision::ReapedOnly { at_most: 511, why: why.clone() };
    assert_eq!(brake.verdict(1, at(6_999)), verdict, "who was reaped is dead, whatever we missed");
    assert!(why.describe(at(6_000)).to_string().contains("stalled for 0.5 s"), "{}", why.describe(at(6_000)));
    assert!(proceeds(&brake, 7_000));
    brake.stalled(stall(900, 8_000));
    brake.stalled(stall(100, 9_000));
    assert!(!proceeds(&brake, 12_999));
    assert!(proceeds(&brake, 13_000), "the hiccup after it did not prolong it");
    brake.stalled(stall(900, 20_000));
    brake.observe(health(3, 6), at(20_000));
    let BrakeDecision::Paused { why: PauseReason::TooManySilent { .. } } = brake.verdict(0, at(20_000))
    else {
        panic!("the stricter reason counts")
    };
}

#[test]
fn a_pause_ends_by_itself_or_by_command() {
    let mut brake = brake_with_silent(0, 6);
    brake.pause(at(30_000), "new switches".to_owned());
    let why = PauseReason::Operator { until: at(30_000), reason: "new switches".to_owned() };
    assert_eq!(brake.verdict(0, at(29_999)), BrakeDecision::Paused { why: why.clone() });
    assert_eq!(
        why.describe(at(20_000)).to_string(),
        "paused by an operator for another 10.0 s: new switches"
    );
    assert!(proceeds(&brake, 30_000));
    brake.resume(at(0));
    assert!(proceeds(&brake, 10_000));
}

#[test]
fn a_command_overrides_what_the_brake_sees_until_its_time_is_over() {
    let mut brake = brake_with_silent(6, 6);
    brake.stalled(stall(9_000, 0));
    brake.resume(at(60_000));
    assert!(proceeds(&brake, 59_999));
    let BrakeDecision::Paused { why: PauseReason::TooManySilent { .. } } = brake.verdict(0, at(60_000))
    else {
        panic!("six of six are silent still")
    };
    brake.resume(at(90_000));
    brake.pause(at(80_000), "no".to_owned());
    assert!(!proceeds(&brake, 70_000), "the last order counts");
    brake.resume(at(90_000));
    assert!(proceeds(&brake, 70_000));
}

#[test]
fn no_more_than_the_limit_are_under_way() {
    let brake = FailoverBrake::new(Limits { at_once: 10, ..Limits::default() });
    for (in_flight, at_most) in [(0, 10), (9, 1), (10, 0), (11, 0)] {
        assert_eq!(brake.verdict(in_flight, at(0)), BrakeDecision::Proceed { at_most });
    }
}

#[test]
fn a_silent_node_without_regions_is_not_counted() {
    let mut counted = FleetHealth::default();
    counted.count(&Health::Alive, Holds::Nothing);
    counted.count(&Health::Alive, Holds::Regions);
    counted.count(&Health::Suspect { phi: 9.0 }, Holds::Nothing);
    counted.count(&Health::Suspect { phi: 9.0 }, Holds::Regions);
    counted.count(&Health::Lost { since: at(0) }, Holds::Nothing);
    counted.count(&Health::Lost { since: at(0) }, Holds::Regions);
    assert_eq!(counted, health(2, 4));
}

/// Checks that a drained, stopped node does not engage the brake when a second node of three is killed just
/// afterwards.
#[test]
fn an_emptied_node_that_stops_holds_up_no_failover() {
    let (suspect, lost) = (Health::Suspect { phi: 9.0 }, Health::Lost { since: at(0) });
    let mut brake = FailoverBrake::new(Limits::default());
    for (now, (emptied, killed)) in (0..).zip([
        (Health::Alive, Health::Alive),
        (suspect, Health::Alive),
        (suspect, suspect),
        (lost, suspect),
        (lost, lost),
    ]) {
        let mut counted = FleetHealth::default();
        counted.count(&emptied, Holds::Nothing);
        counted.count(&killed, Holds::Regions);
        counted.count(&Health::Alive, Holds::Regions);
        brake.observe(counted, at(now));
        assert!(proceeds(&brake, now), "{counted:?}");
    }
}

/// Checks that a partitioned leader pauses failovers before any node is lost, and resumes them after the
/// partition heals.
#[test]
fn an_isolated_leader_fails_nobody_over() {
    let (interval, lease) = (Duration::from_secs(1), Duration::from_secs(5));
    for nodes in 2..=12_u64 {
        let mut brake = FailoverBrake::new(Limits::default());
        let mut listening = SilenceClock::new(lease, Duration::from_millis(200), at(0));
        let mut fleet: Vec<_> = (0..nodes).map(|_| Heartbeats::new(interval, &listening)).collect();
        let (mut were_lost, mut resumed_at) = (0, None);
        for now in (0..60_000_u64).step_by(100) {
            assert_eq!(listening.tick(false, at(now)), None);
            let isolated = (10_000..30_000).contains(&now);
            let mut health = FleetHealth::default();
            for (node, phase) in fleet.iter_mut().zip(0..) {
                if !isolated && now % 1_000 == phase * 100 % 1_000 {
                    node.arrived(interval, &listening, at(now));
                }
                health.count(&node.judge(&listening, at(now)), Holds::Regions);
            }
            brake.observe(health, at(now));
            let lost =
                fleet.iter().any(|node| matches!(node.judge(&listening, at(now)), Health::Lost { .. }));
            were_lost += usize::from(lost);
            assert!(!lost || !proceeds(&brake, now), "{health:?} at {now} ms");
            if now >= 30_000 && resumed_at.is_none() && proceeds(&brake, now) {
                resumed_at = Some(now);
            }
        }
        assert!(were_lost > 0, "of {nodes} nodes some were taken for lost, or this proves nothing");
        let resumed_at = resumed_at.unwrap();
        assert!((40_000..42_000).contains(&resumed_at), "it goes on by itself: at {resumed_at} ms");
    }
}

proptest! {
    /// Checks that with constant input the decision changes at most once, and only from paused to proceeding.
    #[test]
    fn a_constant_input_never_flaps(
        before in proptest::collection::vec((0_usize..40, 1_usize..40), 0..10),
        (silent, nodes) in (0_usize..40, 0_usize..40),
        percents in (0_u32..120, 0_u32..120),
        steps in proptest::collection::vec(0_u64..8_000, 2..50),
    ) {
        let limits = Limits { stop_percent: percents.0, resume_percent: percents.1, ..Limits::default() };
        let mut brake = FailoverBrake::new(limits);
        let mut now = 0;
        for (silent, nodes) in before {
            now += 500;
            brake.observe(health(silent.min(nodes), nodes), at(now));
        }
        let mut said = Vec::new();
        for step in steps {
            now += step;
            brake.observe(health(silent.min(nodes), nodes), at(now));
            said.push(proceeds(&brake, now));
        }
        prop_assert!(said.is_sorted(), "{said:?}");
    }

    /// Checks that a single silent node is failed over at any threshold and cluster size.
    #[test]
    fn one_silent_node_never_stops_anything(nodes in 1_usize..200, percent in 0_u32..200) {
        let mut brake = stops_at(percent);
        brake.observe(health(1, nodes), at(0));
        prop_assert!(proceeds(&brake, 0));
    }

    /// Checks that an additional silent node never releases the brake.
    #[test]
    fn more_silence_never_releases(nodes in 0_usize..200, silent in 0_usize..200, percent in 0_u32..120) {
        let (mut fewer, mut more) = (stops_at(percent), stops_at(percent));
        fewer.observe(health(silent, nodes), at(0));
        more.observe(health(silent + 1, nodes), at(0));
        prop_assert!(proceeds(&fewer, 0) || !proceeds(&more, 0));
    }
}
