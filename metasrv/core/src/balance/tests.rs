//! Checks the planner on small fleets, and by exhaustive search that its moves are few and come to rest.

use proptest::prelude::*;

use super::*;
use crate::id::RegionId;
use crate::placement::{Candidate, Group, Placer};

/// A fleet whose planned moves can be applied.
#[derive(Clone)]
struct Cluster {
    nodes: Vec<Node<'static>>,
    classes: Vec<Class<'static>>,
    regions: Vec<Region>,
}

impl Cluster {
    /// Creates datanodes with ids from 0 on, with these numbers of regions of class 0.
    fn new(counts: &[usize], measure: Measure) -> Cluster {
        let nodes = (0..counts.len()).map(|id| Node::new(NodeId(id as u64), "s")).collect();
        let mut cluster =
            Cluster { nodes, classes: vec![Class::new(None, measure, &[])], regions: Vec::new() };
        for (node, count) in counts.iter().enumerate() {
            (0..*count).for_each(|_| cluster.add(node, 0));
        }
        cluster
    }

    fn add(&mut self, node: usize, class: usize) {
        self.regions.push(Region::new(RegionId(self.regions.len() as u64), node, class));
    }

    /// Adds a group with one region on each of these datanodes.
    fn add_group(&mut self, nodes: &[usize]) {
        let class = self.classes.len();
        self.classes.push(Class::new(Some(class), Measure::Count, &[]));
        nodes.iter().for_each(|node| self.add(*node, class));
    }

    fn plan(&self, options: &Options) -> Plan {
        plan(&Fleet::new(&self.nodes, &self.classes, &self.regions, &|_, _| true), options)
    }

    fn apply(&mut self, plan: &Plan) {
        plan.moves.iter().for_each(|it| self.regions[it.region.0 as usize].node = it.to.0 as usize);
    }

    /// Plans and applies until no move is left. Returns all moves.
    fn settle(&mut self, mut options: Options) -> Vec<Move> {
        let mut moves = Vec::new();
        loop {
            let plan = self.plan(&options);
            self.apply(&plan);
            if plan.moves.is_empty() {
                return moves;
            }
            moves.extend(plan.moves);
            options.progress = plan.progress;
            assert!(moves.len() <= 2 * self.regions.len(), "the plans do not come to rest: {moves:?}");
        }
    }

    fn counts(&self) -> Vec<usize> {
        (0..self.nodes.len()).map(|node| self.regions.iter().filter(|it| it.node == node).count()).collect()
    }

    fn zones_of(&self, class: usize) -> BTreeSet<&str> {
        self.regions.iter().filter(|it| it.class == class).map(|it| self.nodes[it.node].zone).collect()
    }
}

fn routes(moves: &[Move]) -> Vec<(u64, u64)> {
    moves.iter().map(|it| (it.from.0, it.to.0)).collect()
}

#[test]
fn moves_by_count_begin_beyond_the_tolerance_and_continue_until_even() {
    let moves = |counts: &[usize]| Cluster::new(counts, Measure::Count).plan(&Options::default()).moves.len();
    assert_eq!([moves(&[22, 18]), moves(&[23, 17]), moves(&[2, 1]), moves(&[2, 0])], [0, 3, 0, 1]);
    let mut cluster = Cluster::new(&[23, 17], Measure::Count);
    assert_eq!(cluster.settle(Options { max_moves: 1, ..Options::default() }).len(), 3, "progress is kept");
}

#[test]
fn a_joining_datanode_is_filled_with_the_least_moves_by_either_measure() {
    for measure in [Measure::Count, Measure::Load] {
        for (nodes, each) in [(2, 8), (6, 16), (12, 16), (12, 64), (100, 16)] {
            let mut cluster = Cluster::new(&[vec![each; nodes], vec![0]].concat(), measure);
            cluster.nodes.iter_mut().for_each(|node| node.slots = 2);
            cluster.nodes[nodes].is_new = true;
            let moves = cluster.settle(Options { load_budget: 0, ..Options::default() });
            let share = (nodes * each) as f64 / (nodes + 1) as f64;
            assert!(moves.len() <= share as usize, "{measure:?}, {nodes} × {each}: {} moves", moves.len());
            let is_even = |count: &usize| (*count as f64 - share).abs() <= (share / 10.0).max(1.0);
            assert!(cluster.counts().iter().all(is_even), "{measure:?}: {:?}", cluster.counts());
        }
    }
}

/// Searches all fleets of up to four datanodes with weights 1 to 3 and up to five regions each.
#[test]
fn no_datanode_both_gives_and_takes_and_a_second_plan_is_empty() {
    let options = Options { tolerance_percent: 0, ..Options::default() };
    for state in 0..18_usize.pow(4) {
        let digits = [0, 1, 2, 3].map(|place| state / 18_usize.pow(place) % 18);
        if !digits.is_sorted() {
            continue;
        }
        let mut cluster = Cluster::new(&digits.map(|digit| digit / 3), Measure::Count);
        cluster
            .nodes
            .iter_mut()
            .zip(digits)
            .for_each(|(node, digit)| node.weight = 100 * (digit as u32 % 3 + 1));
        let plan = cluster.plan(&options);
        assert!(plan.moves.iter().all(|a| plan.moves.iter().all(|b| a.to != b.from)), "{digits:?}: {plan:?}");
        cluster.apply(&plan);
        assert_eq!(
            cluster.plan(&Options { progress: plan.progress, ..options.clone() }).moves,
            [],
            "{digits:?}"
        );
    }
}

#[test]
fn the_region_that_moves_was_there_before_or_is_of_the_most_uneven_group_or_is_the_smallest() {
    let mut cluster = Cluster::new(&[0, 0], Measure::Count);
    cluster.add_group(&[0, 0, 1]);
    cluster.add_group(&[0, 0]);
    let first = |cluster: &Cluster| cluster.plan(&Options::default()).moves[0].region.0;
    assert_eq!(first(&cluster), 3);
    cluster.regions[3].bytes = 1;
    assert_eq!(first(&cluster), 4);
    cluster.nodes[1].former_regions = &[RegionId(1)];
    assert_eq!(first(&cluster), 1);
}

#[test]
fn pinned_regions_and_unnamed_storages_move_only_on_request() {
    let requested = Options { is_requested: true, ..Options::default() };
    let mut pinned = Cluster::new(&[6, 0], Measure::Count);
    pinned.regions.iter_mut().skip(1).for_each(|region| region.mobility = Mobility::Pinned);
    let plan = pinned.plan(&Options::default());
    assert_eq!((plan.moves.len(), plan.moves[0].region), (1, RegionId(0)));
    assert!(
        plan.shortfalls[0].obstacles == [Obstacle::Pinned] && plan.shortfalls[0].regions == 1,
        "{plan:?}"
    );
    assert_eq!(pinned.plan(&requested).moves.len(), 3);
    for measure in [Measure::Count, Measure::Load] {
        let mut unnamed = Cluster::new(&[6, 0], measure);
        unnamed.nodes.iter_mut().for_each(|node| node.storage = "");
        assert_eq!(
            (unnamed.plan(&Options::default()).moves.len(), unnamed.plan(&requested).moves.len()),
            (0, 3)
        );
    }
}

#[test]
fn datanodes_between_which_nothing_can_move_hold_up_no_others() {
    let mut cluster = Cluster::new(&[50, 0, 0, 0], Measure::Count);
    cluster.add_group(&[[2; 12].as_slice(), &[3; 2]].concat());
    cluster.nodes.iter_mut().zip([0, 1, 2, 2]).for_each(|(node, kind)| node.kind = kind);
    let accepts = |node: usize, class: usize| matches!((node, class), (0, 0) | (2 | 3, 1));
    let plan =
        plan(&Fleet::new(&cluster.nodes, &cluster.classes, &cluster.regions, &accepts), &Options::default());
    assert_eq!(routes(&plan.moves), [(2, 3); 5]);
    let short: Vec<_> = plan.shortfalls.iter().map(|it| (it.node.0, it.regions, it.fullest.0)).collect();
    assert_eq!(short, [(1, 0, 0), (2, 7, 0), (3, 7, 0)]);
}

#[test]
fn constraints_come_first_and_a_limit_is_never_exceeded() {
    let mut cluster = Cluster::new(&[10, 0, 0], Measure::Count);
    (cluster.nodes[0].max_regions, cluster.nodes[1].max_regions) = (8, 2);
    let moves = cluster.settle(Options::default());
    assert_eq!(
        moves.iter().map(|it| it.reason.rule()).take(3).collect::<Vec<_>>(),
        ["capacity", "capacity", "count"]
    );
    assert_eq!(cluster.counts(), [4, 2, 4]);

    let zones: &[String] = vec!["b".to_owned()].leak();
    let mut cluster = Cluster::new(&[2, 2], Measure::Count);
    (cluster.nodes[0].zone, cluster.nodes[1].zone, cluster.classes[0].zones) = ("a", "b", zones);
    let fleet = Fleet::new(&cluster.nodes, &cluster.classes, &cluster.regions, &|node, _| node == 1);
    let moves = plan(&fleet, &Options::default()).moves;
    assert!(routes(&moves) == [(0, 1); 2] && moves[0].reason == MoveReason::Zones, "{moves:?}");
}

#[test]
fn a_datanode_that_cannot_receive_does_not_make_the_others_look_full() {
    let mut cluster = Cluster::new(&[21, 19, 0], Measure::Count);
    for participation in [Participation::SourceOnly, Participation::None] {
        cluster.nodes[2].participation = participation;
        assert_eq!(cluster.plan(&Options::default()), Plan::default());
    }
}

#[test]
fn filling_by_load_costs_budget_unless_the_datanode_is_new() {
    let mut cluster = Cluster::new(&[8, 8, 8, 8, 8, 8, 8, 8, 0], Measure::Load);
    cluster.regions.iter_mut().for_each(|region| region.load = 5_000 + region.id.0 % 7 * 2_000);
    assert_eq!(cluster.plan(&Options { load_budget: 2, ..Options::default() }).moves.len(), 2);
    cluster.regions.iter_mut().for_each(|region| region.mobility = Mobility::Cooling);
    assert_eq!(cluster.plan(&Options::default()).moves, []);
    cluster.nodes[8].is_new = true;
    cluster.settle(Options { load_budget: 0, ..Options::default() });
    let load = |nodes: std::ops::Range<usize>| {
        cluster.regions.iter().filter(|it| nodes.contains(&it.node)).map(|it| it.load).sum::<u64>()
    };
    assert!(load(8..9) * 9 * 100 >= load(0..9) * 90, "{} of {}", load(8..9), load(0..9));
}

const ZONES: [&str; 3] = ["a", "b", "c"];

proptest! {
    /// Places regions with balancing on, and checks that the planner then wants no move.
    #[test]
    fn placement_agrees_with_the_planner(
        layout in proptest::collection::vec((0..3_usize, 1..=3_u32), 2..9),
        per_weight in 1..12_usize,
        extra in 0..9_usize,
        is_grouped in any::<bool>(),
    ) {
        let candidate = |(id, (zone, weight)): (usize, &(usize, u32))| Candidate {
            zone: ZONES[*zone].to_owned(),
            weight: weight * 100,
            is_balanced: true,
            ..Candidate::new(NodeId(id as u64), 0)
        };
        let candidates: Vec<Candidate> = layout.iter().enumerate().map(candidate).collect();
        let mut cluster = Cluster::new(&vec![0; layout.len()], Measure::Count);
        for (node, (zone, weight)) in cluster.nodes.iter_mut().zip(&layout) {
            (node.zone, node.weight) = (ZONES[*zone], weight * 100);
        }
        cluster.classes[0].group = is_grouped.then_some(0);
        let (mut placer, mut group) = (Placer::new(&candidates), Group::new());
        for _ in 0..per_weight * layout.iter().map(|it| it.1 as usize).sum::<usize>() + extra {
            let node = if is_grouped { placer.place_in_group(&mut group, None, "") } else { placer.place(None, "") };
            cluster.add(node.unwrap().0 as usize, 0);
        }
        prop_assert_eq!(cluster.plan(&Options::default()).moves, [], "{:?}", cluster.counts());
    }

    /// Checks with both measures at once that plans come to rest, and that no group loses a zone.
    #[test]
    fn plans_come_to_rest_and_keep_groups_spread(
        zones in proptest::collection::vec(0..3_usize, 6),
        groups in proptest::collection::vec(proptest::collection::vec(0..5_usize, 1..5), 0..12),
        loads in proptest::collection::vec((0..5_usize, 0..40_000_u64), 0..40),
        max_moves in 1..20_usize,
    ) {
        let mut cluster = Cluster::new(&[0; 6], Measure::Load);
        cluster.nodes.iter_mut().zip(zones).for_each(|(node, zone)| node.zone = ZONES[zone]);
        for (node, load) in loads {
            cluster.add(node, 0);
            cluster.regions.last_mut().unwrap().load = load;
        }
        groups.iter().for_each(|nodes| cluster.add_group(nodes));
        let before = cluster.clone();
        cluster.settle(Options { max_moves, ..Options::default() });
        for class in 1..cluster.classes.len() {
            prop_assert!(cluster.zones_of(class).len() >= before.zones_of(class).len());
        }
    }
}
