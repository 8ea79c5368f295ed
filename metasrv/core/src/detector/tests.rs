//! Tests of the failure detector: suspicion, the lease deadline, and stalls of the leader, on a manual clock.

use proptest::prelude::*;

use super::*;

const INTERVAL: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(5);
const BOUND: Duration = Duration::from_millis(200);

fn at(millis: u64) -> BootTime {
    BootTime::from_millis(millis)
}

/// Ticks the clock every 100 ms, after `from` and up to `to`.
fn tick_until(listening: &mut SilenceClock, from: u64, to: u64) {
    let mut now = from;
    while now < to {
        now = to.min(now + 100);
        assert_eq!(listening.tick(false, at(now)), None);
    }
}

/// Returns a clock started at 10 s that never stalled, and a node that sent a heartbeat every second through
/// 15 s.
fn punctual() -> (SilenceClock, Heartbeats) {
    let mut listening = SilenceClock::new(LEASE, BOUND, at(10_000));
    let mut node = Heartbeats::new(INTERVAL, &listening);
    for second in 11..=15 {
        tick_until(&mut listening, (second - 1) * 1_000, second * 1_000);
        node.arrived(INTERVAL, &listening, at(second * 1_000));
    }
    (listening, node)
}

fn health(health: Health) -> &'static str {
    match health {
        Health::Alive => "alive",
        Health::Suspect { .. } => "suspect",
        Health::Lost { .. } => "lost",
    }
}

/// Returns the node's health at each of `instants`, while the clock keeps ticking.
fn transcript(listening: SilenceClock, node: &Heartbeats, from: u64, instants: &[u64]) -> Vec<&'static str> {
    let mut listening = listening;
    let mut turned = from;
    instants
        .iter()
        .map(|&instant| {
            tick_until(&mut listening, turned, instant);
            turned = instant;
            health(node.judge(&listening, at(instant)))
        })
        .collect()
}

#[test]
fn one_lost_heartbeat_is_nothing_two_are_suspect_a_lease_is_lost() {
    let (listening, node) = punctual();
    assert_eq!(
        transcript(listening, &node, 15_000, &[15_000, 17_200, 17_400, 19_999, 20_000, 90_000]),
        ["alive", "alive", "suspect", "suspect", "lost", "lost"],
    );
    let mut later = listening;
    tick_until(&mut later, 15_000, 20_000);
    assert_eq!(node.judge(&later, at(20_000)), Health::Lost { since: at(15_000) });
}

#[test]
fn a_heartbeat_is_overdue_an_eighth_of_its_interval_late() {
    let (mut listening, node) = punctual();
    tick_until(&mut listening, 15_000, 16_000);
    assert!(!node.is_overdue(&listening, at(16_124)) && node.is_overdue(&listening, at(16_125)));
}

#[test]
fn a_suspect_or_lost_node_that_is_heard_is_alive() {
    for silent_until in [18_000, 25_000] {
        let (mut listening, mut node) = punctual();
        tick_until(&mut listening, 15_000, silent_until);
        assert_ne!(node.judge(&listening, at(silent_until)), Health::Alive);
        node.arrived(INTERVAL, &listening, at(silent_until));
        assert_eq!(node.judge(&listening, at(silent_until)), Health::Alive);
    }
}

#[test]
fn a_node_that_was_never_heard_is_silent_since_the_begin_of_the_term() {
    let listening = SilenceClock::new(LEASE, BOUND, at(10_000));
    let node = Heartbeats::new(INTERVAL, &listening);
    assert_eq!(
        transcript(listening, &node, 10_000, &[10_000, 12_200, 12_400, 14_999, 15_000]),
        ["alive", "alive", "suspect", "suspect", "lost"],
        "judged from the begin, without warming up, and silent before it does not count"
    );
    let mut later = listening;
    tick_until(&mut later, 10_000, 15_000);
    assert_eq!(node.judge(&later, at(15_000)), Health::Lost { since: at(10_000) });
}

#[test]
fn one_heartbeat_is_enough_to_be_judged_by() {
    let mut listening = SilenceClock::new(LEASE, BOUND, at(0));
    let mut node = Heartbeats::new(INTERVAL, &listening);
    tick_until(&mut listening, 0, 300);
    node.arrived(INTERVAL, &listening, at(300));
    assert_eq!(transcript(listening, &node, 300, &[2_500, 2_700, 5_300]), ["alive", "suspect", "lost"]);
}

#[test]
fn a_broken_stream_makes_a_late_node_suspect_and_no_node_lost() {
    let (listening, mut node) = punctual();
    node.stream_ended();
    assert_eq!(
        transcript(listening, &node, 15_000, &[15_001, 16_000, 16_200, 16_500, 19_999, 20_000]),
        ["alive", "alive", "alive", "suspect", "suspect", "lost"],
    );
    let mut later = listening;
    tick_until(&mut later, 15_000, 16_500);
    node.arrived(INTERVAL, &later, at(16_500));
    tick_until(&mut later, 16_500, 18_500);
    assert_eq!(node.judge(&later, at(18_500)), Health::Alive, "the next heartbeat clears the hint");
}

#[test]
fn a_stall_does_not_count_and_what_was_counted_before_it_stays() {
    let (mut listening, node) = punctual();
    tick_until(&mut listening, 15_000, 19_700);
    assert_eq!(
        listening.tick(false, at(60_000)),
        Some(Stall { ended_at: at(60_000), late: at(60_000).since(at(19_900)) })
    );
    assert_eq!(node.silence(&listening, at(60_000)), Duration::from_millis(4_900), "4.7 s, and the bound");
    assert_eq!(health(node.judge(&listening, at(60_000))), "suspect");
    assert_eq!(health(node.judge(&listening, at(60_099))), "suspect");
    assert_eq!(node.judge(&listening, at(60_100)), Health::Lost { since: at(15_000) });
}

#[test]
fn during_a_stall_the_clock_stands_still() {
    let (listening, node) = punctual();
    assert_eq!(node.silence(&listening, at(15_200)), BOUND);
    assert_eq!(node.silence(&listening, at(90_000)), BOUND, "the loop has not turned since");
    assert_eq!(node.judge(&listening, at(90_000)), Health::Alive);
}

#[test]
fn a_turn_at_its_bound_is_no_stall() {
    let mut listening = SilenceClock::new(LEASE, BOUND, at(0));
    assert_eq!(listening.tick(false, at(200)), None);
    let late = Duration::from_millis(1);
    assert_eq!(listening.tick(false, at(401)), Some(Stall { ended_at: at(401), late }));
    assert_eq!(listening.tick(false, at(300)), None, "a clock that seems to step back is no stall");
    assert_eq!(listening.elapsed(at(401)), Duration::from_millis(400));
}

#[test]
fn a_slow_rhythm_is_learnt_but_an_interruption_and_an_early_heartbeat_are_not() {
    let mut listening = SilenceClock::new(LEASE, BOUND, at(0));
    let mut node = Heartbeats::new(INTERVAL, &listening);
    let mut now = 0;
    for _ in 0..64 {
        tick_until(&mut listening, now, now + 2_000);
        now += 2_000;
        node.arrived(INTERVAL, &listening, at(now));
    }
    let learnt = node;
    assert_eq!(transcript(listening, &node, now, &[now + 2_400, now + 3_800]), ["alive", "suspect"]);
    node.arrived(INTERVAL, &listening, at(now + 100));
    assert_eq!((node.mean, node.variance), (learnt.mean, learnt.variance), "out of turn");
    tick_until(&mut listening, now, now + 5_100);
    node.arrived(INTERVAL, &listening, at(now + 5_100));
    assert_eq!((node.mean, node.variance), (learnt.mean, learnt.variance), "a whole lease");
}

#[test]
fn an_irregular_node_is_given_more_time_as_far_as_the_lease() {
    let mut listening = SilenceClock::new(LEASE, BOUND, at(0));
    let mut node = Heartbeats::new(INTERVAL, &listening);
    let mut now = 0;
    for gap in [1_000, 3_000].repeat(32) {
        tick_until(&mut listening, now, now + gap);
        now += gap;
        node.arrived(INTERVAL, &listening, at(now));
    }
    assert!((node.mean - 2.0).abs() < 0.1 && (node.variance - 1.0).abs() < 0.1, "{node:?}");
    assert_eq!(transcript(listening, &node, now, &[now + 4_900, now + 5_000]), ["alive", "lost"]);
}

#[test]
fn however_short_the_interval_a_short_hesitation_is_no_reason() {
    let interval = Duration::from_millis(50);
    let mut listening = SilenceClock::new(LEASE, BOUND, at(0));
    let mut node = Heartbeats::new(interval, &listening);
    node.arrived(interval, &listening, at(0));
    assert_eq!(transcript(listening, &node, 0, &[500, 700]), ["alive", "suspect"]);
    tick_until(&mut listening, 0, 50);
    node.arrived(interval, &listening, at(50));
    assert_eq!(node.judge(&listening, at(50)), Health::Alive);
}

#[test]
fn another_interval_is_judged_by_itself() {
    let (mut listening, mut node) = punctual();
    let slower = Duration::from_secs(2);
    node.arrived(slower, &listening, at(15_000));
    assert_eq!(transcript(listening, &node, 15_000, &[18_000, 19_000]), ["alive", "alive"]);
    tick_until(&mut listening, 15_000, 17_000);
    node.arrived(slower, &listening, at(17_000));
    assert_eq!((node.mean, node.variance), (2.0, 0.0));
}

#[test]
fn phi_is_what_the_normal_distribution_says() {
    // The expected values come from tables of the normal distribution. The approximation of phi is accurate
    // to a few percent.
    for (deviations, expected) in [(0.0, 0.301), (1.0, 0.799), (2.0, 1.643), (3.0, 2.870), (4.0, 4.499)] {
        let phi = minus_log10_tail(deviations);
        assert!((phi - expected).abs() < 0.06 * expected + 0.01, "{deviations}: {phi}, not {expected}");
    }
    assert!((0.0..1e-6).contains(&minus_log10_tail(-40.0)));
    assert!(minus_log10_tail(1e9).is_finite());
}

proptest! {
    /// Checks that phi is finite and grows with silence, for any heartbeat history.
    #[test]
    fn phi_grows_with_silence(
        gaps in proptest::collection::vec(0_u64..8_000, 0..60),
        silences in (0_u64..1_000_000, 1_u64..1_000_000),
    ) {
        let mut listening = SilenceClock::new(LEASE, BOUND, at(0));
        let mut node = Heartbeats::new(INTERVAL, &listening);
        let mut now = 0;
        for gap in gaps {
            tick_until(&mut listening, now, now + gap);
            now += gap;
            node.arrived(INTERVAL, &listening, at(now));
        }
        let mut phi = Vec::new();
        for until in [now + silences.0, now + silences.0 + silences.1] {
            // An unlimited stall bound makes the whole silence count, as if the control loop had kept
            // ticking.
            let listening = SilenceClock { bound: Duration::MAX, ..listening };
            phi.push(node.phi(&listening, at(until)));
        }
        prop_assert!(phi[0].is_finite() && phi[1].is_finite());
        prop_assert!(phi[0] >= 0.0 && phi[1] >= phi[0], "{phi:?}");
    }

    /// Checks that stalls of the leader, of any length and frequency, never make a healthy node lost.
    #[test]
    fn a_stall_never_makes_a_node_lost(stalls in proptest::collection::vec((0_u64..3_000, 0_u64..600_000), 1..20)) {
        let mut listening = SilenceClock::new(LEASE, BOUND, at(0));
        let mut node = Heartbeats::new(INTERVAL, &listening);
        let (mut now, mut beat_at) = (0, 1_000);
        for (awake, stalled) in stalls {
            let until = now + awake;
            while now < until {
                now = until.min(now + 100);
                listening.tick(false, at(now));
                prop_assert_ne!(health(node.judge(&listening, at(now))), "lost");
                if now >= beat_at {
                    node.arrived(INTERVAL, &listening, at(now));
                    beat_at = now + 1_000;
                }
            }
            now += stalled;
            prop_assert_ne!(health(node.judge(&listening, at(now))), "lost", "while it stalls");
        }
    }

    /// Checks that no node is lost before a full lease of real silence in the current term.
    #[test]
    fn nobody_is_lost_early(
        turns in proptest::collection::vec((0_u64..2_000, any::<bool>()), 1..80),
    ) {
        let mut listening = SilenceClock::new(LEASE, BOUND, at(7_000));
        let mut node = Heartbeats::new(INTERVAL, &listening);
        let (mut now, mut heard) = (7_000, 7_000);
        for (gap, beats) in turns {
            now += gap;
            if beats {
                node.arrived(INTERVAL, &listening, at(now));
                heard = now;
            }
            listening.tick(false, at(now));
            if let Health::Lost { since } = node.judge(&listening, at(now)) {
                prop_assert!(now - heard >= 5_000);
                prop_assert_eq!(since, at(heard));
            }
        }
    }
}
