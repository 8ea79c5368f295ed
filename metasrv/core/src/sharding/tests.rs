//! Checks each sharding rule separately. The simulations in `proof/` cover their combined effect.

use super::*;
use crate::id::{NodeId, RegionId};

const MINUTE: Duration = Duration::from_secs(60);

/// A sharding planner with a simulated cluster and clock.
struct Leader {
    sharding: Sharding,
    datanodes: Vec<Datanode<'static>>,
    keyspaces: Vec<Keyspace>,
    constraints: Constraints,
    now: BootTime,
}

fn datanode(node: u64) -> Datanode<'static> {
    Datanode { node: NodeId(node), weight: 100, takes_regions: true, storage: "", zone: "", other_load: 0 }
}

/// Returns a region with `load` on datanode `node`.
fn region(region: u64, node: u64, load: u64) -> Region {
    let (region, node) = (RegionId(region), NodeId(node));
    Region { region, node, load, bytes: 0, bound_is_kept: false, is_at_work: false }
}

fn keyspace(regions: impl IntoIterator<Item = Region>) -> Keyspace {
    Keyspace {
        id: 7,
        auto: Auto::On,
        weight: 100,
        max_bytes: 0,
        zones: Vec::new(),
        regions: regions.into_iter().collect(),
    }
}

impl Leader {
    /// Creates a planner that has observed `keyspace` for an hour.
    fn new(datanodes: u64, keyspace: Keyspace) -> Leader {
        let mut leader = Leader {
            sharding: Sharding::new(BootTime::ZERO),
            datanodes: (0..datanodes).map(datanode).collect(),
            keyspaces: vec![keyspace],
            constraints: Constraints::default(),
            now: BootTime::ZERO,
        };
        leader.plan_round(Some(SchedulingPause::Maintenance));
        leader.now = leader.now + 60 * MINUTE;
        leader.plan_round(Some(SchedulingPause::Maintenance));
        leader
    }

    fn plan_round(&mut self, still: Option<SchedulingPause>) -> Advice {
        let view = View { datanodes: &self.datanodes, keyspaces: &self.keyspaces, still };
        let advice = self.sharding.round(&view, &self.constraints, self.now);
        self.constraints.failures.forget_unneeded(&advice, self.now);
        advice
    }

    /// Advances the clock, and runs the next planning round.
    fn round(&mut self) -> Advice {
        self.now = self.now + ROUND;
        assert!(self.sharding.is_due(self.now));
        self.plan_round(None)
    }

    /// Runs the next planning round, and returns its steps without executing them.
    fn steps(&mut self) -> Vec<Step> {
        self.round().steps.into_iter().map(|planned| planned.step).collect()
    }

    fn region(&mut self, region: u64) -> &mut Region {
        let mut regions = self.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.regions);
        regions.find(|it| it.region == RegionId(region)).unwrap()
    }

    fn reason(&self, advice: &Advice, region: u64) -> Option<Reason> {
        advice.left_alone.iter().find(|left| left.region == RegionId(region)).map(|left| left.reason)
    }

    /// Inserts `child` after the region `parent`, as a split does.
    fn split(&mut self, parent: u64, child: Region) {
        let regions = &mut self.keyspaces[0].regions;
        let at = regions.iter().position(|it| it.region == RegionId(parent)).unwrap();
        regions.insert(at + 1, child);
    }
}

fn split(region: u64) -> Step {
    Step::Split { region: RegionId(region) }
}

fn move_to(region: u64, to: u64) -> Step {
    Step::Move { region: RegionId(region), to: NodeId(to) }
}

fn merge(left: u64, right: u64) -> Step {
    Step::Merge { left: RegionId(left), right: RegionId(right) }
}

/// Checks that splits, moves and merges stay within their budgets: with eight hot regions, with a hot spot
/// that jumps every ten minutes for an hour, and with many idle regions.
#[test]
fn no_more_is_done_than_the_budget_allows() {
    let mut leader = Leader::new(8, keyspace((0..8).map(|id| region(id, id, 1_000))));
    assert_eq!(leader.steps(), [split(0), split(1), split(2), split(3)]);

    let mut leader = Leader::new(4, keyspace((0..200).map(|id| region(id, id % 4, 10))));
    let (mut moves, mut most_at_once) = (0, 0);
    for round in 0..120 {
        for region in &mut leader.keyspaces[0].regions {
            region.load = if region.node == NodeId(round / 20 % 4) { 1_000 } else { 10 };
        }
        let steps = leader.steps();
        most_at_once = most_at_once.max(steps.len());
        for step in steps {
            let Step::Move { region, to } = step else { panic!("{step:?}") };
            leader.region(region.0).node = to;
            moves += 1;
        }
    }
    assert_eq!((most_at_once, moves), (8, 8 + 9), "2 for each datanode at once, and 2.5 an hour");

    // Each datanode has its load on three regions, and must keep at least 16 regions.
    let load = |id| if id % 20 < 3 { 340 } else { 1 };
    let mut leader = Leader::new(2, keyspace((0..40).map(|id| region(id, id / 20, load(id)))));
    assert_eq!(leader.steps(), [merge(3, 4), merge(5, 6)]);
}

#[test]
fn a_move_that_is_not_made_costs_nothing() {
    let mut leader = Leader::new(2, keyspace((0..8).map(|id| region(id, 0, 100))));
    for _ in 0..20 {
        assert_eq!(leader.steps().len(), 4);
    }
}

#[test]
fn the_hottest_datanode_gives_to_the_coolest_until_they_are_even() {
    let mut leader = Leader::new(3, keyspace((0..12).map(|id| region(id, u64::from(id > 8), 100))));
    let advice = leader.round();
    let steps: Vec<Step> = advice.steps.iter().map(|planned| planned.step).collect();
    assert_eq!(steps, [move_to(8, 2), move_to(7, 2), move_to(6, 2), move_to(5, 1), move_to(4, 2)]);
    assert_eq!(
        advice.steps[0].to_string(),
        "move region 8 to datanode 2: datanode 0 has 225 % of the average load, and the target has 0 %. After moving a \
         load of 100/s, neither has more than 200 %"
    );
}

/// Checks that a region that would overload any target stays, and that the other regions of its datanode move
/// instead.
#[test]
fn a_region_above_the_mean_stays() {
    let neighbours = (1..6).map(|id| region(id, 0, 300));
    let mut leader = Leader::new(4, keyspace([region(0, 0, 1_500)].into_iter().chain(neighbours)));
    leader.datanodes[1..].iter_mut().for_each(|other| other.other_load = 333);
    leader.sharding.found_bound(RegionId(0), SplitKeyResult::OneKey { percent: 97 }, leader.now);
    let steps = leader.steps();
    assert_eq!(steps.len(), 5);
    assert!(steps.iter().all(|step| matches!(step, Step::Move { region, .. } if region.0 > 0)), "{steps:?}");
}

/// Checks that a move with little gain is skipped: the source has 1.18 times the mean load, and the target
/// would reach 1.16.
#[test]
fn a_move_gains_something() {
    let reason = |load, other_load| {
        let mut leader = Leader::new(2, keyspace([region(0, 0, load)]));
        (leader.datanodes[0].other_load, leader.datanodes[1].other_load) = (1_180 - load, other_load);
        let advice = leader.round();
        (advice.steps.len(), leader.reason(&advice, 0))
    };
    assert_eq!(reason(340, 820), (0, Some(Reason::NoGain)));
    assert_eq!(reason(300, 820), (1, None));
    assert_eq!(reason(340, 1_180), (0, Some(Reason::Fits)));
}

/// Checks that an operator's splits and moves start the same cooldowns as planned ones.
#[test]
fn what_others_did_counts_too() {
    let mut leader = Leader::new(2, keyspace([region(0, 0, 1_000), region(1, 1, 1_000)]));
    leader.region(1).is_at_work = true;
    leader.split(0, region(2, 0, 10));
    let advice = leader.round();
    assert_eq!(advice.steps, []);
    assert_eq!(leader.reason(&advice, 0), Some(Reason::Changed));
    assert_eq!(leader.reason(&advice, 1), Some(Reason::AtWork));
    assert_eq!(leader.steps(), [split(0)]);

    let mut leader = Leader::new(2, keyspace((0..8).map(|id| region(id, u64::from(id > 1), 100))));
    leader.keyspaces[0].regions.iter_mut().for_each(|region| region.node = NodeId(0));
    let moved = leader.now + ROUND;
    let advice = leader.round();
    assert_eq!(
        advice.steps.iter().map(|planned| planned.step).collect::<Vec<_>>(),
        [move_to(1, 1), move_to(0, 1)]
    );
    assert_eq!(leader.reason(&advice, 2), Some(Reason::Rests { until: moved + 5 * MINUTE }));
}

/// Checks that loads are balanced even if each region has only a hundredth of its datanode's load.
#[test]
fn small_regions_move_too() {
    let load = |id| if id % 2 == 0 { 150 } else { 50 };
    let mut leader = Leader::new(2, keyspace((0..200).map(|id| region(id, id % 2, load(id)))));
    assert_eq!(leader.steps(), [move_to(198, 1), move_to(196, 1), move_to(194, 1), move_to(192, 1)]);
}

#[test]
fn a_datanode_of_twice_the_weight_has_twice_the_load() {
    let mut leader = Leader::new(2, keyspace((0..30).map(|id| region(id, 0, 100))));
    leader.datanodes[1].weight = 200;
    let mut moved = 0;
    for _ in 0..720 {
        for step in leader.steps() {
            let Step::Move { region, to } = step else { panic!("{step:?}") };
            leader.region(region.0).node = to;
            moved += 1;
        }
    }
    assert!((18..=20).contains(&moved), "{moved} of 30 regions moved");
}

/// Checks that regions never move to a datanode that has another storage or accepts no regions.
#[test]
fn regions_stay_with_their_storage() {
    let mut leader = Leader::new(4, keyspace((0..8).map(|id| region(id, 0, 100))));
    leader.datanodes[1].storage = "other";
    leader.datanodes[2].takes_regions = false;
    leader.datanodes[3].other_load = 100;
    let steps = leader.steps();
    assert!(!steps.is_empty());
    assert!(steps.iter().all(|step| matches!(step, Step::Move { to: NodeId(3), .. })), "{steps:?}");
    leader.datanodes.pop();
    assert_eq!(leader.steps(), []);
}

/// Checks that a datanode overloaded by a single key does not block moves from other datanodes.
#[test]
fn what_nothing_helps_does_not_keep_others_waiting() {
    let others = (1..9).map(|id| region(id, 1, 100));
    let mut leader = Leader::new(3, keyspace([region(0, 0, 900)].into_iter().chain(others)));
    leader.sharding.found_bound(RegionId(0), SplitKeyResult::OneKey { percent: 97 }, leader.now);
    let advice = leader.round();
    let steps: Vec<Step> = advice.steps.iter().map(|planned| planned.step).collect();
    assert_eq!(steps, [move_to(8, 2), move_to(7, 2)]);
    let hottest = advice.left_alone[0];
    assert_eq!(hottest.region, RegionId(0));
    assert!(hottest.describe(leader.now).contains("one key had 97 % of its load. Sharding retries in"));
    assert!(hottest.describe(leader.now).ends_with("Sharding moves other regions off its datanode instead."));
}

#[test]
fn a_region_that_moved_rests() {
    let mut leader = Leader::new(4, keyspace((0..8).map(|id| region(id, 0, 100))));
    // Datanodes 2 and 3 have their fair share of load, and only add to the move budget.
    for other in &mut leader.datanodes[2..] {
        (other.other_load, other.takes_regions) = (400, false);
    }
    assert_eq!(leader.steps(), [move_to(7, 1), move_to(6, 1), move_to(5, 1), move_to(4, 1)]);
    // Datanode 1 is now overloaded, but its regions are in their cooldown.
    for id in 4..8 {
        (leader.region(id).node, leader.region(id).load) = (NodeId(1), 150);
    }
    let begun = leader.now;
    while leader.steps().is_empty() {}
    assert_eq!(leader.now.since(begun), 5 * MINUTE);
}

/// Checks each condition that prevents the merge of two idle neighbours.
#[test]
fn only_idle_neighbours_on_one_datanode_are_merged() {
    // Regions 1 and 2 are idle, and the only neighbours on one datanode.
    let load = |id: u64| if id == 1 || id == 2 { 1 } else { 100 };
    let regions = || keyspace((0..33).map(|id| region(id, if id < 2 { id } else { (id + 1) % 2 }, load(id))));
    let merges = |change: fn(&mut Leader)| {
        let mut leader = Leader::new(2, regions());
        change(&mut leader);
        leader.steps().contains(&merge(1, 2))
    };
    assert!(merges(|_| {}));
    assert!(merges(|leader| leader.region(1).bound_is_kept = true));
    assert!(!merges(|leader| leader.region(2).bound_is_kept = true));
    assert!(!merges(|leader| leader.region(1).is_at_work = true));
    assert!(!merges(|leader| leader.region(2).node = NodeId(0)));
    assert!(!merges(|leader| leader.keyspaces[0].regions.truncate(32)));
    assert!(!merges(|leader| leader.datanodes[0].other_load = 3_000));
    // One round counts half of a new load, which gives 11.6 % and 12.8 % of the mean.
    assert!(merges(|leader| leader.region(2).load = 380));
    assert!(!merges(|leader| leader.region(2).load = 420));
    let sized = |max_bytes| {
        let mut leader = Leader::new(2, regions());
        (leader.region(1).bytes, leader.region(2).bytes) = (30, 30);
        leader.keyspaces[0].max_bytes = max_bytes;
        leader.steps()
    };
    assert_eq!(sized(120), [merge(1, 2)]);
    assert_eq!(sized(119), []);
}

/// Checks how long a merge is delayed after a split, and after a burst of load.
#[test]
fn merges_wait() {
    let regions =
        || keyspace((0..33).map(|id| region(id, id / 17, if id == 1 || id == 2 { 1 } else { 100 })));
    let waits = |change: fn(&mut Leader)| {
        let mut leader = Leader::new(2, regions());
        change(&mut leader);
        let begun = leader.now;
        while !leader.steps().contains(&merge(1, 2)) {}
        leader.now.since(begun)
    };
    assert_eq!(waits(|_| {}), ROUND);
    let after_split = waits(|leader| {
        let child = leader.keyspaces[0].regions.remove(2);
        leader.round();
        leader.split(1, child);
    });
    assert_eq!(after_split, 30 * MINUTE);
    let after_load = waits(|leader| {
        leader.region(3).bound_is_kept = true;
        leader.region(1).load = 500;
        (0..4).for_each(|_| drop(leader.steps()));
        leader.region(1).load = 1;
    });
    assert!((15 * MINUTE..25 * MINUTE).contains(&after_load), "{after_load:?}");
}

#[test]
fn each_storage_is_quiet_by_its_own_load() {
    let mut leader = Leader::new(6, keyspace([region(0, 0, 300)]));
    leader.keyspaces.push(Keyspace { id: 8, ..keyspace([region(1, 1, 5)]) });
    leader.datanodes[1..].iter_mut().for_each(|datanode| datanode.storage = "other");
    let advice = leader.round();
    assert_eq!((advice.still, advice.steps[0].step), (None, split(0)));
    let quiet = SchedulingPause::Quiet { mean: 1, least: 100 };
    assert_eq!([7, 8].map(|keyspace| leader.sharding.quiet(keyspace)), [None, Some(quiet)]);
}

/// Checks that a region above `max-bytes` is split, even in a quiet cluster or if one key has all its load.
#[test]
fn large_regions_are_split_by_their_bytes() {
    let mut leader = Leader::new(2, keyspace([region(0, 0, 10), region(1, 1, 10)]));
    leader.keyspaces[0].max_bytes = 1_000;
    leader.region(1).bytes = 1_001;
    leader.region(0).bytes = 1_000;
    let advice = leader.round();
    assert_eq!(advice.still, Some(SchedulingPause::Quiet { mean: 10, least: 100 }));
    assert_eq!(advice.steps[0].why, Trigger::Large { bytes: 1_001, max_bytes: 1_000 });
    assert_eq!((advice.steps.len(), advice.steps[0].step), (1, split(1)));
    leader.region(1).load = 1_000;
    leader.sharding.found_bound(RegionId(1), SplitKeyResult::OneKey { percent: 100 }, leader.now);
    assert_eq!(leader.steps(), [split(1)]);
    leader.sharding.found_bound(RegionId(1), SplitKeyResult::Nothing, leader.now);
    let advice = leader.round();
    let nothing =
        Reason::NoBound { found: SplitKeyResult::Nothing, until: leader.now.before(ROUND) + 10 * MINUTE };
    assert_eq!((advice.steps.len(), leader.reason(&advice, 1)), (0, Some(nothing)));
}

/// Checks that the loads of a split's halves distinguish sequential keys from a hot range.
#[test]
fn keys_that_ascend_are_recognised_by_the_last_split() {
    let after = |left_percent: u64, left: u64, right: u64| {
        let others = (1..5).map(|id| region(id, id % 2, 100));
        let mut leader = Leader::new(2, keyspace([region(0, 0, 1_000)].into_iter().chain(others)));
        assert_eq!(leader.steps()[0], split(0));
        leader.sharding.found_bound(RegionId(0), SplitKeyResult::Bound { left_percent }, leader.now);
        leader.region(0).load = left;
        leader.split(0, region(9, 0, right));
        let advice = leader.round();
        let half = if left > right { 0 } else { 9 };
        let reason = leader.reason(&advice, half);
        (advice.steps.iter().any(|planned| planned.step == split(half)), reason, leader)
    };
    let (is_split, reason, mut leader) = after(50, 50, 950);
    let until = leader.now + 60 * MINUTE;
    assert_eq!((is_split, reason), (false, Some(Reason::KeysAscend { percent: 95, until })));
    while leader.now + ROUND < until {
        assert!(!leader.steps().contains(&split(9)));
    }
    assert!(leader.steps().contains(&split(9)));
    // Descending keys are detected too.
    assert!(matches!(after(50, 950, 50).1, Some(Reason::KeysAscend { percent: 95, .. })));
    // Load that arrives after the comparison window does not count as evidence.
    let (_, _, mut leader) = after(50, 400, 600);
    (0..10).for_each(|_| drop(leader.steps()));
    leader.region(0).load = 1;
    (0..10).for_each(|_| drop(leader.steps()));
    assert!(leader.steps().contains(&split(9)));
    // The split is repeated if both halves are hot, or if the imbalance was predicted.
    assert!(after(50, 400, 600).0);
    assert!(after(5, 50, 950).0);
}

#[test]
fn a_keyspace_on_advice_spends_nothing_and_comes_second() {
    let mut leader = Leader::new(2, keyspace((0..5).map(|id| region(id, 0, 100))));
    leader.keyspaces.push(Keyspace {
        id: 8,
        auto: Auto::Advise,
        ..keyspace((10..13).map(|id| region(id, 0, 100)))
    });
    for _ in 0..10 {
        let advice = leader.round();
        assert_eq!(
            advice.steps.iter().map(|it| it.step).collect::<Vec<_>>(),
            [move_to(4, 1), move_to(3, 1), move_to(2, 1), move_to(0, 1)]
        );
        assert_eq!(advice.advised, []);
    }
    leader.keyspaces[0].auto = Auto::Advise;
    let advice = leader.round();
    assert_eq!((advice.steps.len(), advice.advised.len()), (0, 4));
}

#[test]
fn a_keyspace_has_no_more_than_64_regions_for_each_datanode() {
    let with = |regions: u64| {
        let load = |id| if id == 0 { 10_000 } else { 10 };
        let mut leader = Leader::new(2, keyspace((0..regions).map(|id| region(id, id % 2, load(id)))));
        let advice = leader.round();
        (advice.steps.iter().any(|planned| planned.step == split(0)), leader.reason(&advice, 0))
    };
    assert_eq!(with(127), (true, None));
    assert_eq!(with(128), (false, Some(Reason::Full { regions: 128 })));
    // Three regions are hot, but the keyspace has room for only one more region.
    let load = |id| if id < 3 { 10_000 } else { 10 };
    let mut leader = Leader::new(4, keyspace((0..255).map(|id| region(id, id % 4, load(id)))));
    assert_eq!(leader.steps().iter().filter(|step| matches!(step, Step::Split { .. })).count(), 1);
}

#[test]
fn a_new_leader_looks_on_for_two_minutes() {
    let mut leader = Leader::new(2, keyspace((0..4).map(|id| region(id, 0, 100))));
    leader.sharding = Sharding::new(leader.now);
    let until = leader.now + 2 * MINUTE;
    while leader.now + ROUND < until {
        assert_eq!(leader.round().still, Some(SchedulingPause::NewLeader { until }));
    }
    assert_eq!(leader.steps().len(), 2);
}

#[test]
fn a_bound_halves_what_was_sampled() {
    let found = |keys: &str| {
        let keys: Vec<char> = keys.chars().collect();
        let (at, found) = halve(&'a', &keys);
        (at.map(|at| keys[at]), found)
    };
    assert_eq!(found("abcd"), (Some('c'), SplitKeyResult::Bound { left_percent: 50 }));
    assert_eq!(found("bccccccccd"), (Some('c'), SplitKeyResult::Bound { left_percent: 10 }));
    assert_eq!(found("aaaaaaab"), (Some('b'), SplitKeyResult::Bound { left_percent: 87 }));
    assert_eq!(found("aaaaaaaaab"), (Some('b'), SplitKeyResult::Bound { left_percent: 90 }));
    assert_eq!(found("aaaaaaaaaab"), (Some('b'), SplitKeyResult::Bound { left_percent: 90 }));
    assert_eq!(found("bbbbbbbbbbbc"), (None, SplitKeyResult::OneKey { percent: 91 }));
    assert_eq!(found(""), (None, SplitKeyResult::Nothing));
}

#[test]
fn a_region_moves_within_the_zones_of_its_keyspace() {
    let mut leader = Leader::new(3, keyspace((0..6).map(|id| region(id, 0, 100))));
    for (datanode, zone) in leader.datanodes.iter_mut().zip(["a", "b", "a"]) {
        datanode.zone = zone;
    }
    leader.keyspaces[0].zones = vec!["a".to_owned()];
    let steps = leader.steps();
    assert_eq!(steps.len(), 3, "{steps:?}");
    assert!(steps.iter().all(|step| matches!(step, Step::Move { to: NodeId(2), .. })), "{steps:?}");
}

/// Returns a planner that has split a 2,000-byte region (limit: 1,000) into parts of `left` and `right`
/// bytes.
fn after_a_split_by_size(left: u64, right: u64) -> Leader {
    let mut leader = Leader::new(1, keyspace([Region { bytes: 2_000, ..region(0, 0, 0) }]));
    leader.keyspaces[0].max_bytes = 1_000;
    assert_eq!(leader.steps(), [split(0)]);
    leader.sharding.found_bound(RegionId(0), SplitKeyResult::Bound { left_percent: 50 }, leader.now);
    leader.region(0).bytes = left;
    leader.split(0, Region { bytes: right, ..region(1, 0, 0) });
    leader
}

#[test]
fn a_split_by_size_that_did_not_help_is_not_repeated_until_the_size_changes() {
    for (left, right, large) in [(2_000, 0, 0), (0, 2_000, 1), (100, 1_900, 1)] {
        let mut leader = after_a_split_by_size(left, right);
        for _ in 0..500 {
            let advice = leader.round();
            let unreduced = Reason::Unreduced { bytes: left.max(right) };
            assert_eq!((advice.steps.len(), leader.reason(&advice, large)), (0, Some(unreduced)));
        }
        leader.region(large).bytes = 2_600;
        assert_eq!(leader.steps(), [split(large)]);
    }
    assert_eq!(after_a_split_by_size(2_000, 2_000).steps(), [], "both parts report the old size");
    assert_eq!(after_a_split_by_size(1_500, 500).steps(), [split(0)]);
    assert_eq!(after_a_split_by_size(1_000, 30_000).steps(), [split(1)], "one part has grown since");
    let mut late = after_a_split_by_size(2_000, 0);
    assert_eq!(late.steps(), []);
    (late.region(0).bytes, late.region(1).bytes) = (1_200, 800);
    assert_eq!(late.steps(), [split(0)], "the new sizes were reported a round late");
}

#[test]
fn a_split_by_size_is_no_evidence_that_keys_ascend() {
    let mut leader = after_a_split_by_size(1_000, 1_000);
    leader.region(1).load = 1_000;
    assert_eq!(leader.steps(), [split(1)]);
}

#[test]
fn a_failed_step_is_retried_after_a_pause_that_doubles() {
    let mut leader = Leader::new(1, keyspace([Region { bytes: 2_000, ..region(0, 0, 0) }]));
    leader.keyspaces[0].max_bytes = 1_000;
    let mut attempts = Vec::new();
    for round in 0..190 {
        for planned in leader.round().steps {
            attempts.push(round / 2);
            leader.constraints.failures.failed(planned, "the disk is full".to_owned(), leader.now);
        }
        assert!(leader.constraints.failures.contains(split(0)));
    }
    assert_eq!(attempts, [0, 1, 3, 7, 15, 31, 61, 91], "in minutes");
    let words = leader.constraints.failures.iter().next().unwrap().describe(leader.now);
    assert_eq!(words, "the split of region 0 failed 8 times: the disk is full. Sharding retries in 27 min");
    leader.region(0).bytes = 900;
    leader.round();
    assert_eq!(leader.constraints.failures.iter().count(), 0, "the split is not needed any more");
}

#[test]
fn failed_moves_and_merges_give_way_to_others() {
    let load = |id| if id % 20 < 3 { 340 } else { 1 };
    let uneven = Leader::new(2, keyspace((0..16).map(|id| region(id, 0, 100))));
    let idle = Leader::new(2, keyspace((0..40).map(|id| region(id, id / 20, load(id)))));
    for mut leader in [uneven, idle] {
        let first = leader.round().steps;
        for planned in &first {
            leader.constraints.failures.failed(*planned, "declined".to_owned(), leader.now);
        }
        let second = leader.steps();
        assert!(
            !second.is_empty() && first.iter().all(|planned| !second.contains(&planned.step)),
            "{second:?}"
        );
    }
}

#[test]
fn a_region_moves_only_to_a_datanode_that_serves_its_keyspace() {
    let mut leader = Leader::new(3, keyspace((0..12).map(|id| region(id, if id < 11 { 0 } else { 2 }, 100))));
    leader.constraints.served = [(NodeId(1), [8].into()), (NodeId(2), [7, 8].into())].into();
    let steps = leader.steps();
    assert!(
        !steps.is_empty() && steps.iter().all(|step| matches!(step, Step::Move { to: NodeId(2), .. })),
        "{steps:?}"
    );
}

#[test]
fn the_history_forgets_a_region_that_has_left_the_view() {
    let at = |minutes: u32| BootTime::ZERO + MINUTE * minutes;
    let with_ids = |ids: &[u64]| keyspace(ids.iter().map(|id| region(*id, 0, 10)));
    let mut history = ShardingHistory::default();
    history.observe(&[with_ids(&[5, 3, 9])], at(1));
    history.observe(&[with_ids(&[1, 3, 9])], at(2));
    // A region without a history counts as changed at the time of the call.
    let changed = |ids| history.recall(&with_ids(ids), at(3)).map(|it| it.changed).collect::<Vec<_>>();
    assert_eq!(changed(&[1, 3, 9]), [at(2), at(1), at(1)]);
    assert_eq!(changed(&[5, 3, 9]), [at(3), at(1), at(1)]);
}
