//! Tests of failover planning: each blocking condition, placement of the moved regions, and random inputs.

use proptest::prelude::*;

use super::super::tests::{EPOCH, WAIT, allowed, any_evidence, at, process, reaped};
use super::*;
use crate::placement::SchedulingState;

fn held(region: u64) -> AssignedRegion<'static> {
    AssignedRegion {
        region: RegionId(region),
        epoch: EPOCH,
        group: None,
        last_grant: Some(at(3_000)),
        stopped: None,
        fenced: None,
        range: false,
        zones: &[],
        storage: "",
        unserved: None,
    }
}

fn lost<'a>(node: u64, regions: &'a [AssignedRegion<'a>]) -> LostNode<'a> {
    let health = Health::Lost { since: at(3_000) };
    LostNode { node: NodeId(node), health, holder: Some(process(10)), certificate: None, regions }
}

/// A three-node cluster in which node 1 is lost, node 2 holds five regions and node 3 is empty.
struct World {
    verdict: BrakeDecision,
    restarting: BTreeMap<NodeId, BootTime>,
    candidates: Vec<Candidate>,
    groups: BTreeMap<String, Group>,
}

impl World {
    fn new() -> World {
        World {
            verdict: BrakeDecision::Proceed { at_most: 9 },
            restarting: BTreeMap::new(),
            candidates: [(1, 0), (2, 5), (3, 0)]
                .map(|(node, held)| Candidate::new(NodeId(node), held))
                .to_vec(),
            groups: BTreeMap::new(),
        }
    }

    fn situation<'a>(&'a self, gone: &'a [LostNode<'a>]) -> Situation<'a> {
        Situation {
            gone,
            grant_wait: WAIT,
            old_leases_expired_at: at(2_000),
            storages_refuse: false,
            verdict: &self.verdict,
            restarting: &self.restarting,
            candidates: &self.candidates,
            groups: &self.groups,
        }
    }

    /// Plans failovers and returns one line of text per region.
    fn plan(&self, gone: &[LostNode<'_>], now: u64) -> Vec<String> {
        let situation = self.situation(gone);
        let plan = plan(&situation, &Successors::default(), at(now));
        let takeovers = plan.takeovers.iter().map(|takeover| {
            let Reassignment { region, from, to, epoch, by } = takeover;
            format!("{region}: {from} -> {to} under {epoch}: {by}")
        });
        let stays = plan.stays.iter();
        let stays =
            stays.map(|stay| format!("{} on {}: {}", stay.region, stay.node, stay.why.describe(at(now))));
        takeovers.chain(stays).collect()
    }
}

const RAN_OUT: &str = "all leases of its datanode have expired";

#[test]
fn the_regions_of_a_lost_node_move_under_the_next_epoch() {
    let regions = [held(1), AssignedRegion { epoch: Epoch(8), last_grant: None, ..held(2) }];
    assert_eq!(
        World::new().plan(&[lost(1, &regions)], 8_050),
        [format!("1: 1 -> 3 under 5: {RAN_OUT}"), format!("2: 1 -> 3 under 9: {RAN_OUT}")],
        "never back to node 1, though it is empty and was heard of again"
    );
    assert_eq!(
        World::new().plan(&[lost(1, &regions)], 7_550),
        [
            format!("2: 1 -> 3 under 9: {RAN_OUT}"),
            "1 on 1: its datanode may write for another 0.5 s, until its last lease expires".to_owned(),
        ],
    );
}

#[test]
fn only_a_lost_or_reaped_node_loses_regions() {
    let regions = [held(1)];
    let lock = Some(ExitProof { ended: process(10), proof: Proof::LockTaken { by: process(11) } });
    for health in [Health::Alive, Health::Suspect { phi: 99.0 }] {
        let node = LostNode { health, ..lost(1, &regions) };
        let stays = ["1 on 1: its datanode is not lost: its last heartbeat is less than one lease old"];
        for certificate in [None, lock, reaped(9)] {
            assert_eq!(
                World::new().plan(&[LostNode { certificate, ..node }], 90_000),
                stays,
                "{certificate:?}"
            );
        }
        let dead = LostNode { certificate: reaped(10), ..node };
        assert_eq!(
            World::new().plan(&[dead], 3_000),
            ["1: 1 -> 3 under 5: its datanode's process has exited"],
        );
        let unrecorded = LostNode { holder: None, ..dead };
        assert_eq!(World::new().plan(&[unrecorded], 3_000), stays, "of whom is that certificate?");
    }
    assert_eq!(
        World::new().plan(&[LostNode { certificate: lock, ..lost(1, &regions) }], 3_000),
        ["1: 1 -> 3 under 5: a newer process holds its datanode's directory lock"],
    );
}

#[test]
fn a_planned_restart_is_waited_for() {
    let regions = [held(1)];
    let mut world = World::new();
    world.restarting.insert(NodeId(1), at(60_000));
    let gone = [LostNode { certificate: reaped(10), ..lost(1, &regions) }];
    assert_eq!(
        world.plan(&gone, 59_999),
        ["1 on 1: its datanode has announced a restart, and has another 0.0 s to return"],
    );
    assert_eq!(world.plan(&gone, 60_000).len(), 1);
    assert!(world.plan(&gone, 60_000)[0].starts_with("1: 1 -> 3"));
    world.restarting = BTreeMap::from([(NodeId(2), at(60_000))]);
    assert!(world.plan(&gone, 9_000)[0].starts_with("1: 1 -> 3"), "another node's restart");
}

#[test]
fn the_brake_holds_all_or_all_that_nobody_reaped() {
    let regions = [held(1)];
    let gone = [lost(1, &regions), LostNode { certificate: reaped(10), ..lost(2, &regions) }];
    let mut world = World::new();
    world.verdict =
        BrakeDecision::Paused { why: PauseReason::Operator { until: at(69_000), reason: "no".to_owned() } };
    let said = "failovers are paused by an operator for another 60.0 s: no";
    assert_eq!(world.plan(&gone, 9_000), [format!("1 on 1: {said}"), format!("1 on 2: {said}")]);
    let why = PauseReason::Stalled { late: Duration::from_secs(1), until: at(12_000) };
    world.verdict = BrakeDecision::ReapedOnly { at_most: 1, why };
    let plan = world.plan(&gone, 9_000);
    assert_eq!(plan[0], "1: 2 -> 1 under 5: its datanode's process has exited");
    assert!(plan[1].starts_with("1 on 1: failovers are on hold: the leader stalled for"), "{plan:?}");
}

#[test]
fn no_more_are_begun_than_may_be() {
    let regions = [held(1), held(2), held(3)];
    for at_most in 0..4 {
        let mut world = World::new();
        world.verdict = BrakeDecision::Proceed { at_most };
        let gone = [lost(1, &regions)];
        let situation = world.situation(&gone);
        let plan = plan(&situation, &Successors::default(), at(9_000));
        assert_eq!((plan.takeovers.len(), plan.stays.len()), (at_most, 3 - at_most));
        assert!(plan.stays.iter().all(|stay| stay.why == BlockReason::AtMost));
    }
}

#[test]
fn without_a_node_or_an_epoch_it_stays() {
    let regions = [AssignedRegion { epoch: Epoch(u64::MAX), ..held(1) }, held(2)];
    let mut world = World::new();
    let gone = [lost(1, &regions)];
    assert_eq!(
        world.plan(&gone, 9_000),
        [
            format!("2: 1 -> 3 under 5: {RAN_OUT}"),
            "1 on 1: its epoch cannot be raised any further".to_owned()
        ],
    );
    for candidate in &mut world.candidates {
        candidate.scheduling = SchedulingState::Cordoned;
    }
    assert_eq!(world.plan(&gone, 9_000)[1], "2 on 1: no other datanode can take it");
}

#[test]
fn groups_are_spread_and_what_leaves_a_zone_does_not_count_in_it() {
    let mut world = World::new();
    for (candidate, zone) in world.candidates.iter_mut().zip(["a", "a", "b"]) {
        candidate.zone = zone.to_owned();
    }
    world.groups.insert("t".to_owned(), BTreeMap::from([(NodeId(1), 2), (NodeId(3), 2)]));
    let regions = [1, 2, 3].map(|region| AssignedRegion { group: Some("t"), ..held(region) });
    let to = |world: &World, regions: &[AssignedRegion<'_>]| -> Vec<u64> {
        let gone = [lost(1, regions)];
        let situation = world.situation(&gone);
        plan(&situation, &Successors::default(), at(9_000))
            .takeovers
            .iter()
            .map(|takeover| takeover.to.0)
            .collect()
    };
    assert_eq!(to(&world, &regions), [2, 2, 3], "a zone with 1 before one with 2, then both have 2");
    let unknown = regions.map(|held| AssignedRegion { group: Some("u"), ..held });
    assert_eq!(to(&world, &unknown), [3, 2, 3], "by load first, then spread");
}

/// Checks that a region moves only to a node with its storage, and that the reason is reported if no such
/// node is eligible.
#[test]
fn a_region_waits_for_a_node_that_has_its_data() {
    let mut world = World::new();
    for (candidate, storage) in world.candidates.iter_mut().zip(["s", "s", "t"]) {
        candidate.storage = storage.to_owned();
    }
    let regions =
        [AssignedRegion { storage: "s", ..held(1) }, AssignedRegion { storage: "u", ..held(2) }, held(3)];
    let gone = [lost(1, &regions)];
    let planned = plan(&world.situation(&gone), &Successors::default(), at(99_000));
    let to: Vec<_> = planned.takeovers.iter().map(|takeover| (takeover.region.0, takeover.to.0)).collect();
    assert_eq!(
        to,
        [(1, 2), (3, 3)],
        "the emptier node does not have it; where it is not known, it may be anywhere"
    );
    assert_eq!(planned.stays.len(), 1);
    assert_eq!(planned.stays[0].why, BlockReason::NoData { storage: "u" });
    assert!(planned.stays[0].why.describe(at(0)).to_string().contains("storage u"));
    world.candidates[1].scheduling = SchedulingState::Cordoned;
    let regions = [AssignedRegion { storage: "s", ..held(1) }];
    let gone = [lost(1, &regions)];
    let planned = plan(&world.situation(&gone), &Successors::default(), at(99_000));
    assert_eq!(
        planned.stays[0].why,
        BlockReason::NoNode,
        "there is one that has it, and an operator keeps it from it"
    );
}

/// Checks that regions a live node cannot serve move once the node cannot write to them, while its other
/// regions stay.
#[test]
fn what_a_living_node_cannot_lead_moves_and_the_others_stay() {
    let world = World::new();
    let unserved = |region, why| AssignedRegion { unserved: Some(why), ..held(region) };
    let regions = [
        held(1),
        unserved(2, Unserved::NoData),
        unserved(3, Unserved::NotOpened),
        AssignedRegion {
            stopped: Some(Tenure { incarnation: process(10), region: RegionId(4), epoch: EPOCH }),
            ..unserved(4, Unserved::GivenUp)
        },
    ];
    let gone = [LostNode { health: Health::Alive, ..lost(1, &regions) }];
    let moved = |now| {
        let planned = plan(&world.situation(&gone), &Successors::default(), now);
        planned.takeovers.iter().map(|takeover| takeover.region.0).collect::<Vec<_>>()
    };
    assert_eq!(moved(at(3_001)), [4], "its word that it stopped is enough; the others may still be leased");
    assert_eq!(moved(at(99_000)), [2, 3, 4]);
}

proptest! {
    /// Checks that each region is in exactly one list, and that every reassignment is safe, targets an
    /// eligible node, raises the epoch and respects the limit.
    #[test]
    fn a_plan_forgets_and_invents_nothing(
        regions in proptest::collection::vec((any_evidence(), 1_u64..6, any::<bool>()), 0..20),
        health in 0..3, at_most in 0_usize..20, now in 0_u64..30_000, cordoned in 0_usize..4,
    ) {
        let mut world = World::new();
        world.verdict = BrakeDecision::Proceed { at_most };
        if let Some(candidate) = world.candidates.get_mut(cordoned) {
            candidate.scheduling = SchedulingState::Cordoned;
        }
        let held: Vec<_> = regions.iter().zip(1..).map(|((evidence, epoch, grouped), region)| AssignedRegion {
            region: RegionId(region),
            epoch: Epoch(*epoch),
            group: grouped.then_some("t"),
            last_grant: evidence.last_grant,
            stopped: evidence.stopped,
            fenced: evidence.fenced,
            storage: "",
            range: false, zones: &[],
            unserved: None,
        }).collect();
        let health = [Health::Alive, Health::Suspect { phi: 9.0 }, Health::Lost { since: at(0) }][health as usize];
        let certificate = regions.first().and_then(|(evidence, ..)| evidence.certificate);
        let gone = [LostNode { health, certificate, ..lost(1, &held) }];
        let situation = world.situation(&gone);
        let plan = plan(&situation, &Successors::default(), at(now));
        let mut seen: Vec<_> = plan.takeovers.iter().map(|takeover| takeover.region).collect();
        seen.extend(plan.stays.iter().map(|stay| stay.region));
        seen.sort_unstable();
        prop_assert_eq!(seen, held.iter().map(|held| held.region).collect::<Vec<_>>());
        prop_assert!(plan.takeovers.len() <= at_most);
        for takeover in &plan.takeovers {
            let held = held.iter().find(|held| held.region == takeover.region).unwrap();
            let lost = matches!(health, Health::Lost { .. });
            prop_assert!(lost || takeover.by == ReleaseReason::Ended(Proof::Reaped));
            prop_assert_eq!(takeover.epoch, held.epoch.next());
            let to = world.candidates.iter().find(|candidate| candidate.node == takeover.to).unwrap();
            prop_assert_eq!(to.exclusion(Some(takeover.from)), None);
            let evidence = Evidence {
                last_grant: held.last_grant, grant_wait: WAIT, old_leases_expired_at: at(2_000), certificate,
                stopped: held.stopped, fenced: held.fenced, storage_refuses: false,
            };
            let release = release(Some(process(10)), held.region, held.epoch, &evidence, at(now));
            prop_assert_eq!(release, allowed(takeover.by));
        }
    }
}
