//! Tests of the onset and end of shedding, and of the hand-over.

use super::*;

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Feeds samples every 100 ms for `length` milliseconds.
fn feed(lag: &mut Lag, now: &mut BootTime, sample: u64, length: u64) {
    for _ in 0..length / 100 {
        *now = *now + ms(100);
        lag.observe(ms(sample), *now);
    }
}

#[test]
fn a_single_stall_is_no_overload() {
    let (mut lag, mut now) = (Lag::default(), BootTime::from_millis(3_000));
    feed(&mut lag, &mut now, 3_000, 100);
    feed(&mut lag, &mut now, 1, 100);
    assert!(!lag.is_shedding());
    assert_eq!(lag.peak(), ms(1));
}

#[test]
fn shedding_starts_with_a_lasting_lag_and_lasts_longer_after_a_relapse() {
    let (mut lag, mut now) = (Lag::default(), BootTime::ZERO);
    feed(&mut lag, &mut now, 199, 60_000);
    assert!(!lag.is_shedding());
    for (calm, hold) in [(0, 10_000), (0, 20_000), (0, 40_000), (0, 80_000), (0, 80_000), (10_000, 10_000)] {
        feed(&mut lag, &mut now, 0, calm);
        feed(&mut lag, &mut now, 200, 400);
        assert!(!lag.is_shedding());
        feed(&mut lag, &mut now, 200, 100);
        feed(&mut lag, &mut now, 0, hold - 100);
        assert!(lag.is_shedding(), "{hold}");
        feed(&mut lag, &mut now, 0, 100);
        assert!(!lag.is_shedding(), "{hold}");
    }
}

#[test]
fn shedding_lasts_while_the_replica_is_throttled() {
    let (mut lag, mut now) = (Lag::default(), BootTime::ZERO);
    feed(&mut lag, &mut now, 500, 1_000);
    feed(&mut lag, &mut now, 60, 300_000);
    assert!(lag.is_shedding());
    feed(&mut lag, &mut now, 0, 500);
    assert!(!lag.is_shedding());
}

#[test]
fn a_hand_over_is_tried_again_only_after_a_leader_has_kept_up() {
    let (mut relief, at) = (Relief::default(), |seconds: u64| BootTime::from_millis(seconds * 1_000));
    relief.observe(Term(1), FAR_BEHIND, at(0));
    assert!(!relief.should_hand_over(ms(0), at(4)));
    assert!(!relief.should_hand_over(PROMPT, at(5)));
    assert!(relief.should_hand_over(ms(0), at(5)));
    relief.observe(Term(2), ms(0), at(6));
    relief.observe(Term(2), FAR_BEHIND, at(7));
    relief.observe(Term(2), FAR_BEHIND, at(600));
    assert!(!relief.is_wanted(at(600)));
    for (second, lag) in [(601, ms(0)), (661, ms(0)), (662, FAR_BEHIND)] {
        relief.observe(Term(2), lag, at(second));
    }
    assert!(relief.is_wanted(at(667)));
}

/// Law: a successor that resumes a recovery at any point sheds, and ends its trial, when the predecessor would have.
#[test]
fn a_recovery_is_resumed_where_it_was() {
    for calm in (2_000..25_000).step_by(700) {
        let (mut first, mut now) = (Lag::default(), BootTime::from_millis(60_000));
        feed(&mut first, &mut now, 300, 1_000);
        feed(&mut first, &mut now, 0, calm);
        let mut second = Lag::default();
        second.resume_recovery(first.recovery_left(now), now);
        for _ in 0..250 {
            let state = |lag: &Lag| (lag.is_shedding(), lag.may_relapse(now), lag.recovery_left(now));
            assert_eq!(state(&second), state(&first), "after {calm} ms");
            feed(&mut first, &mut now.clone(), 0, 100);
            feed(&mut second, &mut now, 0, 100);
        }
        assert_eq!(second.recovery_left(now), Duration::ZERO);
    }
}
