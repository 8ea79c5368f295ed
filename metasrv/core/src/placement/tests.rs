//! Checks that placement follows its policy, that explanations match the choices, and that rebalancing
//! terminates. Property tests compare random fleets with an exhaustive search.

use proptest::prelude::*;

use super::*;
use crate::balance::{self, Class, Fleet, Measure, Mobility, Options};
use crate::id::RegionId;

fn candidate(node: u64, regions: usize) -> Candidate {
    Candidate::new(NodeId(node), regions)
}

fn labelled(node: u64, regions: usize, zone: &str, host: &str) -> Candidate {
    Candidate { zone: zone.to_owned(), host: host.to_owned(), ..candidate(node, regions) }
}

fn chosen(candidates: &[Candidate], count: usize) -> Vec<u64> {
    choose(candidates, count).unwrap().into_iter().map(|node| node.0).collect()
}

fn group(held: &[(u64, usize)]) -> Group {
    held.iter().map(|&(node, count)| (NodeId(node), count)).collect()
}

fn spread_out(candidates: &[Candidate], held: &[(u64, usize)], count: usize) -> Vec<u64> {
    let (mut placer, mut group) = (Placer::new(candidates), group(held));
    (0..count).map(|_| placer.place_in_group(&mut group, None, "").unwrap().0).collect()
}

#[test]
fn the_node_with_the_fewest_regions_is_chosen_region_by_region() {
    assert_eq!(chosen(&[candidate(1, 3), candidate(2, 0), candidate(3, 1)], 5), [2, 2, 3, 2, 3]);
}

#[test]
fn equal_nodes_are_chosen_in_the_order_of_their_ids() {
    assert_eq!(chosen(&[candidate(3, 0), candidate(1, 0), candidate(2, 0)], 4), [1, 2, 3, 1]);
}

#[test]
fn without_nodes_nothing_is_placed() {
    assert_eq!(choose(&[], 1), Err(NotEnough));
    assert_eq!(choose(&[], 0), Ok(vec![]));
    assert_eq!(choose(&[Candidate { weight: 0, ..candidate(1, 0) }], 1), Err(NotEnough));
}

#[test]
fn moves_under_way_count_as_done() {
    let busy = Candidate { incoming: 3, ..candidate(1, 0) };
    let leaving = Candidate { outgoing: 3, ..candidate(2, 4) };
    assert_eq!(chosen(&[busy, leaving, candidate(3, 2)], 4), [2, 2, 3, 1]);
}

#[test]
fn a_node_of_twice_the_weight_gets_twice_the_regions() {
    let strong = Candidate { weight: 200, ..candidate(2, 0) };
    assert_eq!(chosen(&[candidate(1, 0), strong], 6), [2, 1, 2, 2, 1, 2]);
}

#[test]
fn a_node_whose_restart_is_announced_takes_nothing_until_it_is_over() {
    let restarting = Candidate { is_restarting: true, ..candidate(1, 0) };
    assert_eq!(restarting.exclusion(None), Some(Exclusion::Restarting));
    assert_eq!(chosen(&[restarting.clone(), candidate(2, 50)], 2), [2, 2]);
    let lost = Candidate { reach: Reach::Lost, ..restarting.clone() };
    let cordoned = Candidate { scheduling: SchedulingState::Cordoned, ..restarting.clone() };
    assert_eq!(lost.exclusion(None), Some(Exclusion::Lost));
    assert_eq!(cordoned.exclusion(None), Some(Exclusion::Cordoned), "that does not end by itself");
    let explained = explain(std::slice::from_ref(&restarting), &Group::new(), None, "");
    assert_eq!(explained[0].outcome.to_string(), "excluded: it has announced a restart");
    let moves = moves(&[restarting, candidate(2, 50), candidate(3, 50)], 10, 10);
    assert_eq!(moves, [], "loads are not evened out with one that is about to end");
}

#[test]
fn the_gravest_rule_excludes() {
    use Reach::*;
    use SchedulingState::*;
    let table = [
        (Heard, Schedulable, 1, None),
        (Heard, Schedulable, 0, Some(Exclusion::NoCapacity)),
        (Heard, Cordoned, 0, Some(Exclusion::Cordoned)),
        (Heard, Draining, 100, Some(Exclusion::Draining)),
        (Suspect, Draining, 100, Some(Exclusion::Suspect)),
        (Lost, Cordoned, 0, Some(Exclusion::Lost)),
    ];
    for (reach, scheduling, weight, exclusion) in table {
        let candidate = Candidate { reach, scheduling, weight, ..candidate(1, 0) };
        assert_eq!(candidate.exclusion(None), exclusion, "{candidate:?}");
        assert_eq!(candidate.exclusion(Some(NodeId(2))), exclusion);
        assert_eq!(candidate.exclusion(Some(NodeId(1))), Some(Exclusion::Excepted));
        assert_eq!(
            Placer::new(std::slice::from_ref(&candidate)).place(None, "").is_some(),
            exclusion.is_none()
        );
    }
    assert_eq!(Reach::from(&Health::Alive), Heard);
    assert_eq!(Reach::from(&Health::Suspect { phi: 9.0 }), Suspect);
    assert_eq!(Reach::from(&Health::Lost { since: crate::time::BootTime::ZERO }), Lost);
}

#[test]
fn a_group_is_spread_over_zones_then_hosts_then_nodes_whatever_the_load() {
    let fleet = [
        labelled(1, 90, "a", "a1"),
        labelled(2, 0, "a", "a1"),
        labelled(3, 50, "a", "a2"),
        labelled(4, 99, "b", "b1"),
    ];
    assert_eq!(spread_out(&fleet, &[], 6), [2, 4, 3, 4, 1, 4]);
    let drained = [
        Candidate { scheduling: SchedulingState::Draining, ..fleet[0].clone() },
        fleet[2].clone(),
        fleet[3].clone(),
    ];
    assert_eq!(
        spread_out(&drained, &[(1, 1)], 1),
        [4],
        "what a draining node holds is in its zone all the same"
    );
}

#[test]
fn a_node_without_a_host_label_is_a_host_of_its_own() {
    assert_eq!(spread_out(&[candidate(1, 0), candidate(2, 7)], &[(1, 1)], 3), [2, 1, 2]);
    let fleet = [candidate(1, 0), candidate(2, 0), labelled(3, 9, "", "x"), labelled(4, 0, "", "x")];
    assert_eq!(spread_out(&fleet[..3], &[(1, 1)], 1), [2], "2 is not on the host of 1");
    assert_eq!(spread_out(&[0, 2, 3].map(|index| fleet[index].clone()), &[(1, 1), (3, 1)], 1), [4]);
}

#[test]
fn regions_of_groups_and_others_know_of_one_another() {
    let fleet = [candidate(1, 0), candidate(2, 1), candidate(3, 9)];
    let (mut placer, mut group) = (Placer::new(&fleet), Group::new());
    assert_eq!(placer.place_in_group(&mut group, Some(NodeId(2)), ""), Some(NodeId(1)));
    assert_eq!(placer.place_in_group(&mut group, Some(NodeId(2)), ""), Some(NodeId(3)));
    assert_eq!(group, self::group(&[(1, 1), (3, 1)]));
    assert_eq!(placer.place(Some(NodeId(1)), ""), Some(NodeId(2)));
    assert_eq!(placer.place(None, ""), Some(NodeId(1)), "1 against 2: the one in the group counted");
    assert_eq!(placer.place(None, ""), Some(NodeId(1)));
}

#[test]
fn the_explanation_names_the_rule_for_each_that_lost() {
    let fleet = [
        labelled(1, 0, "a", ""),
        labelled(2, 5, "b", "b1"),
        labelled(3, 4, "b", "b2"),
        labelled(4, 4, "b", "b2"),
        labelled(5, 0, "b", "b1"),
        Candidate { reach: Reach::Suspect, ..candidate(7, 0) },
        Candidate { scheduling: SchedulingState::Cordoned, ..candidate(6, 0) },
    ];
    let explanations = explain(&fleet, &group(&[(1, 3), (5, 1)]), Some(NodeId(9)), "");
    let told: Vec<_> = explanations.iter().map(|e| format!("{}: {}", e.node, e.outcome)).collect();
    assert_eq!(
        told,
        [
            "3: chosen",
            "4: lost by the rule: the lowest id among equals",
            "2: lost by the rule: fewest regions of the group on a host",
            "5: lost by the rule: fewest regions of the group on a host",
            "1: lost by the rule: fewest regions of the group in a zone",
            "6: excluded: it is cordoned",
            "7: excluded: it is suspect",
        ],
    );
    let Outcome::Behind { score, .. } = explanations[3].outcome else { panic!("{explanations:?}") };
    let load = Load(1_000_000);
    assert_eq!(
        (score.in_zone, score.on_host, score.on_node, score.load, score.node),
        (1, 1, 1, load, NodeId(5))
    );
    assert_eq!(explain(&[], &Group::new(), None, ""), []);
}

/// Balances by count, and returns the source and the target of each move.
fn moves(candidates: &[Candidate], max_moves: usize, tolerance_percent: u32) -> Vec<(u64, u64)> {
    let nodes: Vec<_> = candidates.iter().map(balance::Node::from_candidate).collect();
    let mut regions = Vec::new();
    for (index, candidate) in candidates.iter().enumerate() {
        let staying = candidate.regions.saturating_sub(candidate.outgoing);
        for number in 0..candidate.expected_regions() {
            let mobility = if number < staying { Mobility::Free } else { Mobility::Fixed };
            let region = balance::Region::new(RegionId(regions.len() as u64), index, 0);
            regions.push(balance::Region { mobility, ..region });
        }
    }
    let options = Options { max_moves, tolerance_percent, is_requested: true, ..Options::default() };
    let classes = [Class::new(None, Measure::Count, &[])];
    let plan = balance::plan(&Fleet::new(&nodes, &classes, &regions, &|_, _| true), &options);
    plan.moves.into_iter().map(|step| (step.from.0, step.to.0)).collect()
}

#[test]
fn rebalancing_moves_from_the_fullest_to_the_emptiest_and_rests_within_tolerance() {
    let fleet = [candidate(1, 10), candidate(2, 0), candidate(3, 5)];
    assert_eq!(moves(&fleet, 100, 0), [(1, 2); 5]);
    assert_eq!(
        moves(&fleet, 100, 20),
        [(1, 2); 5],
        "moves that have begun continue until the counts are even"
    );
    assert_eq!(moves(&fleet, 100, 100), [], "10 and 0 are within 100 % of the share");
    assert_eq!(moves(&fleet, 2, 0), [(1, 2); 2]);
    assert_eq!(moves(&fleet, 0, 0), []);
    assert_eq!(moves(&[candidate(1, 6), candidate(2, 5)], 100, 0), [], "one region more is even");
    assert_eq!(moves(&[candidate(1, 7), candidate(2, 5)], 100, 0), [(1, 2)]);
    assert_eq!(moves(&[candidate(1, 7)], 100, 0), []);
    assert_eq!(moves(&[candidate(1, 4), candidate(2, 4), candidate(3, 0)], 2, 0), [(1, 3), (2, 3)]);
}

#[test]
fn rebalancing_takes_from_whom_it_may_and_gives_to_whom_it_may() {
    let full = candidate(1, 9);
    let empty = candidate(2, 0);
    for reach in [Reach::Suspect, Reach::Lost] {
        assert_eq!(moves(&[Candidate { reach, ..full.clone() }, empty.clone()], 9, 0), []);
        assert_eq!(moves(&[full.clone(), Candidate { reach, ..empty.clone() }], 9, 0), []);
    }
    let cordoned = |node: &Candidate| Candidate { scheduling: SchedulingState::Cordoned, ..node.clone() };
    assert_eq!(moves(&[full.clone(), cordoned(&empty)], 9, 0), []);
    assert_eq!(moves(&[cordoned(&full), empty.clone()], 9, 0), [(1, 2); 4]);
    assert_eq!(
        moves(&[Candidate { scheduling: SchedulingState::Draining, ..full.clone() }, empty.clone()], 9, 0),
        []
    );
    let left = Candidate { outgoing: 9, incoming: 9, ..full.clone() };
    assert_eq!(moves(&[left, empty.clone()], 9, 0), [], "what is not there yet cannot leave");
    let strong = Candidate { weight: 200, ..empty.clone() };
    assert_eq!(moves(&[full.clone(), strong], 9, 0), [(1, 2); 6]);
    let retired = Candidate { weight: 0, ..full.clone() };
    assert_eq!(moves(&[retired, empty], 99, 10), [(1, 2); 9], "a weight of 0 wants no regions");
}

prop_compose! {
    fn any_candidate()(
        regions in 0_usize..60, incoming in 0_usize..4, outgoing in 0_usize..4, weight in 0_u32..300,
        zone in 0_u8..3, host in 0_u8..4, reach in 0_u8..8, scheduling in 0_u8..8,
    ) -> Candidate {
        Candidate {
            regions, incoming, outgoing: outgoing.min(regions), weight,
            zone: ["", "a", "b"][usize::from(zone)].to_owned(),
            host: ["", "x", "y", "z"][usize::from(host)].to_owned(),
            reach: match reach { 0 => Reach::Lost, 1 => Reach::Suspect, _ => Reach::Heard },
            scheduling: match scheduling { 0 => SchedulingState::Draining, 1 => SchedulingState::Cordoned, _ => SchedulingState::Schedulable },
            ..candidate(0, 0)
        }
    }
}

fn any_fleet() -> impl Strategy<Value = Vec<Candidate>> {
    proptest::collection::vec(any_candidate(), 0..12).prop_map(|mut fleet| {
        for (node, candidate) in (1..).zip(&mut fleet) {
            candidate.node = NodeId(node);
        }
        fleet
    })
}

fn with_storage(node: u64, regions: usize, storage: &str) -> Candidate {
    Candidate { storage: storage.to_owned(), ..Candidate::new(NodeId(node), regions) }
}

/// Checks that a region, with or without a group, goes to a node on its storage even if that node is the
/// fullest. If that node is ruled out, no other is eligible.
#[test]
fn a_region_goes_where_its_storage_is() {
    let fleet = [with_storage(1, 9, "s"), with_storage(2, 0, "t"), with_storage(3, 5, "")];
    for grouped in [false, true] {
        let place = |except, storage| match grouped {
            false => Placer::new(&fleet).place(except, storage),
            true => Placer::new(&fleet).place_in_group(&mut Group::new(), except, storage),
        };
        assert_eq!(place(None, "s"), Some(NodeId(1)));
        assert_eq!(place(Some(NodeId(1)), "s"), None);
        assert_eq!(Placer::new(&fleet[1..2]).place(None, "s"), None);
        assert_eq!(place(None, ""), Some(NodeId(2)), "nobody knows where its data is, or it has none");
    }
    let explained = explain(&fleet, &Group::new(), None, "s");
    let outcomes: Vec<_> =
        explained.iter().map(|it| (it.node.0, matches!(it.outcome, Outcome::Chosen { .. }))).collect();
    assert_eq!(outcomes, [(1, true), (2, false), (3, false)]);
    assert_eq!(explained[1].outcome, Outcome::Excluded { by: Exclusion::OtherStorage });
}

/// Checks that placements with and without a storage id count in each other's scores.
#[test]
fn storages_share_the_count_of_what_was_placed() {
    let fleet = [with_storage(1, 0, "s"), with_storage(2, 0, "s"), with_storage(3, 0, "t")];
    let mut placer = Placer::new(&fleet);
    let placed: Vec<_> =
        ["s", "", "s", "", "t", "s"].map(|storage| placer.place(None, storage).unwrap().0).into();
    assert_eq!(placed, [1, 2, 1, 3, 3, 2]);
}

/// Checks that rebalancing never moves a region to another storage.
#[test]
fn loads_are_evened_out_within_a_storage() {
    let fleet = [with_storage(1, 20, "s"), with_storage(2, 0, "t"), with_storage(3, 10, "s")];
    let moves = moves(&fleet, 10, 10);
    assert!(!moves.is_empty() && moves.iter().all(|it| *it == (1, 3)), "{moves:?}");
}

proptest! {
    #[test]
    fn nodes_that_began_level_end_level(nodes in 1_u64..20, count in 0_usize..200) {
        let candidates: Vec<_> = (1..=nodes).map(|node| candidate(node, 7)).collect();
        let chosen = choose(&candidates, count).unwrap();
        let placed = |node: &Candidate| chosen.iter().filter(|chosen| **chosen == node.node).count();
        let most = candidates.iter().map(placed).max().unwrap();
        let least = candidates.iter().map(placed).min().unwrap();
        prop_assert!(most - least <= 1);
    }

    /// Checks that each choice is eligible, and matches the best node of the exhaustive search in `explain`.
    #[test]
    fn the_choice_is_the_explained_one(
        fleet in any_fleet(),
        steps in proptest::collection::vec((0_u64..14, any::<bool>()), 1..40),
    ) {
        let (mut placer, mut group, mut state) = (Placer::new(&fleet), Group::new(), fleet.clone());
        for (except, grouped) in steps {
            let except = Some(NodeId(except));
            let expected = explain(&state, if grouped { &group } else { const { &Group::new() } }, except, "");
            let choice = match grouped {
                true => placer.place_in_group(&mut group, except, ""),
                false => placer.place(except, ""),
            };
            let first = expected.first().filter(|first| matches!(first.outcome, Outcome::Chosen { .. }));
            prop_assert_eq!(choice, first.map(|first| first.node));
            prop_assert_eq!(expected.len(), fleet.len());
            if let Some(node) = choice {
                let taken = state.iter_mut().find(|candidate| candidate.node == node).unwrap();
                prop_assert_eq!(taken.exclusion(except), None);
                taken.incoming += 1;
            }
        }
    }

    /// Checks that the reported rule is the first score field that differs, so that explanations match the
    /// ordering.
    #[test]
    fn the_rule_is_the_order(a in any::<[u8; 8]>(), b in any::<[u8; 8]>()) {
        let score = |of: [u8; 8]| {
            let of = of.map(|field| usize::from(field % 2));
            let (shares_zone, shares_host, exceeds_share) = (of[0] > 0, of[1] > 0, of[2] > 0);
            let (load, node) = (Load(of[6] as u64), NodeId(of[7] as u64));
            (of, Score { shares_zone, shares_host, exceeds_share, in_zone: of[3], on_host: of[4], on_node: of[5], load, node })
        };
        let ((fields_a, a), (fields_b, b)) = (score(a), score(b));
        let rules = [Rule::Zone, Rule::Host, Rule::Load, Rule::Zone, Rule::Host, Rule::Node, Rule::Load, Rule::Tie];
        let first = (0..8).find(|&field| fields_a[field] != fields_b[field]).unwrap_or(7);
        prop_assert_eq!(a.rule_against(&b), rules[first]);
        prop_assert_eq!(a < b, fields_a[first] < fields_b[first]);
    }

    /// Checks that rebalancing respects its limit, makes no indirect moves, never raises the maximum of (count − ½) / weight,
    /// and converges.
    #[test]
    fn rebalancing_comes_to_rest(fleet in any_fleet(), at_most in 0_usize..40, percent in 0_u32..50) {
        let steps = moves(&fleet, at_most, percent);
        prop_assert!(steps.len() <= at_most);
        let (mut under_way, mut done) = (fleet.clone(), fleet.clone());
        for &(from, to) in &steps {
            prop_assert!(!steps.iter().any(|other| other.1 == from), "through {from}");
            let index = |node| fleet.iter().position(|candidate| candidate.node == NodeId(node)).unwrap();
            under_way[index(from)].outgoing += 1;
            under_way[index(to)].incoming += 1;
            done[index(from)].regions -= 1;
            done[index(to)].regions += 1;
        }
        let highest = |fleet: &[Candidate]| {
            fleet.iter().map(|c| c.expected_regions().checked_sub(1).map(|fewer| Load::halfway_to_next(fewer, c.weight))).max()
        };
        prop_assert!(highest(&done) <= highest(&fleet));
        if steps.len() < at_most {
            prop_assert_eq!(moves(&under_way, at_most, percent), vec![]);
            if fleet.iter().all(|candidate| candidate.incoming == 0) {
                prop_assert_eq!(moves(&done, at_most, percent), vec![]);
            }
        }
    }
}

fn serving(node: u64, regions: usize, keyspaces: &[&str]) -> Candidate {
    let keyspaces = keyspaces.iter().map(|name| (*name).to_owned()).collect();
    Candidate { keyspaces, ..Candidate::new(NodeId(node), regions) }
}

#[test]
fn a_node_that_names_keyspaces_gets_no_other_region() {
    let candidates = [serving(1, 0, &["orders"]), serving(2, 0, &["queue", "logs"]), serving(3, 100, &[])];
    let mut placer = Placer::new(&candidates);
    for (group, range, node) in
        [("orders", true, 1), ("queue", true, 2), ("logs", false, 2), ("names", true, 3), ("", false, 3)]
    {
        let placed = placer.place_in_group(&mut Group::new(), None, Needs::new("", group, range, &[]));
        assert_eq!(placed, Some(NodeId(node)), "{group:?}");
    }
    assert_eq!(placer.place(None, ""), Some(NodeId(3)));
    assert_eq!(placer.place(Some(NodeId(3)), ""), None);
    assert_eq!(placer.place(Some(NodeId(3)), "disk"), None);
}

#[test]
fn a_full_node_gets_no_region_and_none_goes_to_a_node_without_its_data_instead() {
    let limited = Candidate { max_regions: 3, incoming: 1, outgoing: 1, ..with_storage(1, 1, "s") };
    let fleet = [limited, with_storage(2, 0, "")];
    let mut placer = Placer::new(&fleet);
    assert_eq!([placer.place(None, "s"), placer.place(None, "s")], [Some(NodeId(1)), None]);
    let mut placer = Placer::new(&fleet);
    let placed = [(); 2].map(|()| placer.place_in_group(&mut Group::new(), None, "s"));
    assert_eq!(placed, [Some(NodeId(1)), None]);
    assert_eq!(Candidate { regions: 2, ..fleet[0].clone() }.exclusion(None), Some(Exclusion::Full));
}

#[test]
fn an_unfit_node_is_a_last_resort_unless_its_storage_fails() {
    use crate::impairment::Fitness::*;
    let eligible = |states: &[Fitness]| {
        let node = |(fitness, id): (&Fitness, u64)| Candidate { fitness: *fitness, ..candidate(id, 0) };
        let mut fleet: Vec<Candidate> = states.iter().zip(1..).map(node).collect();
        admit_last_resorts(&mut fleet);
        fleet.iter().filter(|it| it.exclusion(None).is_none()).map(|it| it.node.0).collect::<Vec<_>>()
    };
    assert_eq!(eligible(&[Impaired, Unreachable, Probation, Sound]), [4]);
    assert_eq!(eligible(&[Impaired, Unreachable, Probation]), [3]);
    assert_eq!(eligible(&[Impaired, Unreachable]), [2]);
    assert_eq!(eligible(&[Impaired]), [0; 0]);
}

#[test]
fn equal_reasons_for_exclusion_are_described_once() {
    let candidate = |id: u64| Candidate {
        reach: if id == 9 { Reach::Lost } else { Reach::Heard },
        scheduling: SchedulingState::Cordoned,
        ..Candidate::new(NodeId(id), 0)
    };
    let candidates: Vec<Candidate> = (1..=9).map(candidate).collect();
    assert_eq!(
        describe_exclusions(&candidates, Some(NodeId(1)), ""),
        "datanode 9 is lost; datanodes 2, 3, 4, 5, 6 and 2 more are cordoned"
    );
    assert_eq!(
        describe_exclusions(&candidates[..1], Some(NodeId(1)), ""),
        "the cluster has no other datanode"
    );
}
