//! Checks how evidence makes a datanode impaired, and the guards' decisions. The control loop's tests run the
//! guards against whole fleets.

use super::*;
use crate::id::NodeId;

fn at(seconds: u64) -> BootTime {
    BootTime::from_millis(seconds * 1_000)
}

/// Reports one check per second from `since` to `until`, all with the same result.
fn check(vitals: &mut Vitals, failed: bool, since: u64, until: u64) {
    vitals.record_checks(Some(Run::new(failed, (until - since + 1) as u32, at(since), at(until))), at(until));
}

fn checked(failed: bool, since: u64, until: u64) -> Vitals {
    let mut vitals = Vitals::default();
    check(&mut vitals, failed, since, until);
    vitals
}

#[test]
fn five_failures_impair_and_a_minute_of_passes_ends_the_probation() {
    let mut vitals = checked(true, 10, 13);
    assert_eq!((vitals.fitness(), vitals.is_failing()), (Fitness::Sound, true));
    check(&mut vitals, true, 10, 14);
    assert_eq!(vitals.fitness(), Fitness::Impaired);
    check(&mut vitals, false, 15, 18);
    assert_eq!((vitals.fitness(), vitals.is_failing()), (Fitness::Probation, true));
    check(&mut vitals, true, 60, 60);
    check(&mut vitals, false, 61, 120);
    assert_eq!(vitals.fitness(), Fitness::Probation, "one failure starts the probation again");
    let mut restarted = vitals;
    restarted.record_restart();
    check(&mut restarted, false, 121, 130);
    assert_eq!(restarted.fitness(), Fitness::Probation);
    check(&mut vitals, false, 61, 121);
    assert_eq!(vitals.fitness(), Fitness::Sound);
}

#[test]
fn only_a_port_that_has_worked_impairs_and_only_a_datanode_with_checks() {
    for (mut vitals, has_worked, fitness) in [
        (checked(false, 0, 9), false, Fitness::Sound),
        (checked(false, 0, 9), true, Fitness::Unreachable),
        (Vitals::default(), true, Fitness::Sound),
    ] {
        vitals.record_probe(!has_worked, at(10));
        (11..16).for_each(|second| vitals.record_probe(true, at(second)));
        assert_eq!((vitals.fitness(), vitals.fault().is_some()), (fitness, has_worked));
    }
}

#[test]
fn a_majority_needs_passes_that_are_newer_than_the_fault() {
    let decide = |others: [Option<Vitals>; 2], is_overridden: bool| {
        let all = [Some(checked(true, 100, 104)), others[0], others[1]];
        let members: Vec<Member<'_>> =
            all.iter().zip(1..).map(|(it, id)| Member::new(NodeId(id), "s", true, *it)).collect();
        let mut guards = Guards::default();
        guards.observe(&members, at(105));
        let decision = guards.decide(&members[0], &members, is_overridden, at(105)).unwrap();
        (decision.hold, decision.targets.len())
    };
    let (fresh, stale, failing) = (checked(false, 0, 104), checked(false, 0, 99), checked(true, 103, 103));
    assert_eq!(decide([Some(fresh), Some(fresh)], false), (None, 2));
    assert_eq!(decide([Some(fresh), Some(stale)], false), (Some(Hold::Unconfirmed), 1));
    assert_eq!(decide([Some(fresh), None], false), (Some(Hold::Unconfirmed), 1), "a new leader awaits one");
    assert_eq!(decide([Some(fresh), Some(failing)], false), (Some(Hold::StorageDown), 1));
    assert_eq!(decide([Some(fresh), Some(failing)], true), (None, 1));
    assert_eq!(
        decide([Some(fresh), Some(Vitals::default())], false),
        (Some(Hold::StorageDown), 1),
        "one of two"
    );
}

#[test]
fn a_second_passed_probe_does_not_take_back_the_first() {
    let fault = Fault { is_port: true, is_requests: false, since: at(10), latest: at(15) };
    let mut peer = Vitals::UNKNOWN;
    peer.record_checks(Some(Run::new(false, 20, at(0), at(15))), at(15));
    for second in [14, 16] {
        peer.record_probe(false, at(second));
        assert!(peer.is_free_of(fault), "{second}");
    }
}
