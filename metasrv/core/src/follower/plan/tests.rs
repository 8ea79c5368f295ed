//! Tests of the placement and repair of followers.

use proptest::prelude::*;

use super::*;
use crate::placement::SchedulingState;

const WARM: Option<FollowerState> = Some(FollowerState::Warm);

/// A fleet whose lists follow the plans.
struct Fleet {
    hosts: Vec<Host>,
    regions: Vec<Copies<'static>>,
    options: Options,
    loads: usize,
}

impl Fleet {
    /// Creates `nodes` datanodes with ids from 1 on, spread over `zones`. Each leads `each` regions.
    fn new(nodes: u64, zones: u64, each: u64, wanted: u32) -> Fleet {
        let host = |id: u64| {
            let (zone, storage) = (format!("z{}", id % zones), "s".to_owned());
            let candidate = Candidate { zone, storage, ..Candidate::new(NodeId(id), each as usize) };
            Host::new(candidate, Presence::Present)
        };
        let region = |id: u64| Copies::new(RegionId(id), NodeId(id % nodes + 1), Needs::from("s"), wanted);
        let (hosts, regions) = ((1..=nodes).map(host).collect(), (0..nodes * each).map(region).collect());
        Fleet { hosts, regions, options: Options::default(), loads: 0 }
    }

    /// Applies one plan, and checks that it takes no region's last warm follower. New copies stay unreported.
    fn step(&mut self) -> Plan {
        let plan = plan(&self.hosts, &self.regions, &self.options);
        for (id, nodes) in &plan.changes {
            let region = self.regions.iter_mut().find(|region| region.region == *id).unwrap();
            let (before, leader) = (std::mem::take(&mut region.listed), region.leader);
            let state = |node: &NodeId| before.iter().find(|it| it.0 == *node).map(|it| it.1);
            self.loads += nodes.iter().filter(|node| **node != leader && state(node).is_none()).count();
            region.listed = nodes.iter().map(|node| (*node, state(node).flatten())).collect();
            let has_warm = |list: &[(NodeId, _)]| list.iter().any(|it| it.0 != leader && it.1 == WARM);
            assert!(region.wanted == 0 || has_warm(&region.listed) || !has_warm(&before), "{before:?}");
        }
        self.regions.retain(|region| region.wanted > 0);
        plan
    }

    /// Plans and warms the copies on present datanodes, until nothing changes.
    fn settle(&mut self) -> Plan {
        let mut was_idle = false;
        for _ in 0..200 {
            let plan = self.step();
            if plan.changes.is_empty() && was_idle {
                return plan;
            }
            was_idle = plan.changes.is_empty();
            for (node, state) in self.regions.iter_mut().flat_map(|region| &mut region.listed) {
                let host = self.hosts.iter().find(|host| host.candidate.node == *node);
                if state.is_none() && host.is_some_and(|host| host.presence == Presence::Present) {
                    *state = WARM;
                }
            }
        }
        panic!("the plans do not end");
    }

    fn set_presence(&mut self, id: u64, presence: Presence) {
        self.hosts[id as usize - 1].presence = presence;
        let listed = self.regions.iter_mut().flat_map(|region| &mut region.listed);
        listed.filter(|it| it.0 == NodeId(id)).for_each(|it| it.1 = None);
    }

    fn followers_on(&self, id: u64) -> usize {
        let follows = |it: &&Copies<'_>| it.leader.0 != id && it.listed.iter().any(|it| it.0.0 == id);
        self.regions.iter().filter(follows).count()
    }

    fn list(&self, region: usize) -> Vec<u64> {
        self.regions[region].listed.iter().map(|it| it.0.0).collect()
    }

    fn has_zone_twice(&self) -> bool {
        self.regions.iter().any(|region| {
            let zone = |it: &(NodeId, _)| &self.hosts[it.0.0 as usize - 1].candidate.zone;
            region.listed.iter().map(zone).collect::<BTreeSet<_>>().len() < region.listed.len()
        })
    }
}

#[test]
fn the_followers_of_one_datanode_spread_over_the_other_zones() {
    let mut fleet = Fleet::new(12, 3, 16, 1);
    let census = fleet.settle().census;
    assert_eq!((census.wanted, census.warm, fleet.loads), (192, 192, 192));
    assert!(!fleet.has_zone_twice());
    let mut pairs: BTreeMap<(NodeId, NodeId), usize> = BTreeMap::new();
    for region in &fleet.regions {
        let follower = region.listed.iter().find(|it| it.0 != region.leader).unwrap().0;
        *pairs.entry((region.leader, follower)).or_default() += 1;
    }
    assert_eq!(pairs.values().max(), Some(&2), "16 regions over 8 datanodes");
}

#[test]
fn copies_wait_for_an_absent_datanode_and_for_the_brake() {
    let mut fleet = Fleet::new(4, 1, 6, 1);
    fleet.settle();
    let (loads, lost) = (fleet.loads, fleet.followers_on(2));
    fleet.set_presence(2, Presence::Absent);
    assert_eq!((fleet.settle().census.absent, fleet.loads), (lost, loads));
    fleet.set_presence(2, Presence::Expired);
    fleet.options.is_held = true;
    assert!(fleet.step().changes.is_empty());
    fleet.options.is_held = false;
    assert_eq!((fleet.settle().census.warm, fleet.loads, fleet.followers_on(2)), (24, loads + lost, 0));
}

#[test]
fn a_drained_copy_stays_until_its_replacement_is_warm_or_impossible() {
    for (nodes, stranded) in [(3, 0), (2, 1)] {
        let mut fleet = Fleet::new(nodes, 1, 1, 1);
        fleet.settle();
        fleet.hosts[1].is_drained = true;
        fleet.hosts[1].candidate.scheduling = SchedulingState::Draining;
        for _ in 0..3 {
            assert_eq!(fleet.step().stranded.values().sum::<usize>(), stranded);
            assert_eq!(fleet.followers_on(2), 1);
        }
        fleet.settle();
        assert_eq!(fleet.followers_on(2), stranded);
    }
}

#[test]
fn a_failed_copy_goes_elsewhere_if_a_datanode_is_left() {
    let mut fleet = Fleet::new(3, 1, 1, 1);
    fleet.regions.truncate(1);
    fleet.regions[0].listed = vec![(NodeId(1), None), (NodeId(2), Some(FollowerState::Failed))];
    fleet.regions[0].avoided = vec![NodeId(3)];
    let plan = fleet.step();
    assert_eq!((plan.changes.len(), plan.census.failed), (0, 1));
    fleet.regions[0].avoided.clear();
    assert_eq!((fleet.step().abandoned, fleet.list(0)), (vec![(RegionId(0), NodeId(2))], vec![1, 3]));
}

#[test]
fn only_supporting_datanodes_of_the_same_named_storage_follow() {
    let mut fleet = Fleet::new(5, 1, 1, 4);
    fleet.regions.truncate(2);
    fleet.hosts[1].candidate.storage.clear();
    fleet.regions[1].needs.storage = "";
    fleet.hosts[2].presence = Presence::Unsupported;
    fleet.hosts[3].candidate.storage = "other".to_owned();
    assert_eq!((fleet.settle().census.unplaced, fleet.list(0), fleet.list(1)), (7, vec![1, 5], vec![2]));
    fleet.hosts.pop();
    fleet.regions[0].listed[1].1 = None;
    fleet.step();
    assert_eq!(fleet.list(0), [1], "a removed datanode leaves the list at once");
}

#[test]
fn a_target_joins_the_list_and_a_claim_freezes_it() {
    let mut fleet = Fleet::new(3, 1, 1, 1);
    fleet.regions.truncate(1);
    fleet.settle();
    fleet.regions[0].target = Some(NodeId(3));
    fleet.settle();
    assert_eq!(fleet.list(0), [1, 2, 3]);
    (fleet.regions[0].target, fleet.regions[0].is_claimed, fleet.regions[0].leader) = (None, true, NodeId(3));
    assert!(fleet.step().changes.is_empty());
    fleet.regions[0].is_claimed = false;
    fleet.settle();
    assert_eq!(fleet.list(0).len(), 2);
    fleet.regions[0].wanted = 0;
    assert_eq!(fleet.step().changes, [(RegionId(0), Vec::new())]);
}

#[test]
fn copies_move_to_a_new_zone_and_to_a_balanced_datanode() {
    let mut fleet = Fleet::new(4, 1, 12, 1);
    fleet.regions.retain(|region| region.leader.0 != 4);
    (fleet.hosts[3].presence, fleet.hosts[3].candidate.regions) = (Presence::Absent, 0);
    fleet.settle();
    fleet.hosts[3].presence = Presence::Present;
    fleet.settle();
    assert_eq!(fleet.followers_on(4), 0, "counts are evened out only while balancing is on");
    fleet.hosts[3].is_balanced = true;
    fleet.settle();
    assert!((14..=18).contains(&fleet.followers_on(4)), "{}", fleet.followers_on(4));
    assert_eq!(fleet.loads, 36 + fleet.followers_on(4), "no copy was loaded in vain");
    fleet.hosts[3].candidate.zone = "other".to_owned();
    fleet.settle();
    assert!(!fleet.has_zone_twice());
}

proptest! {
    /// Checks that plans end, reach the wanted number, and never take the last warm follower.
    #[test]
    fn plans_converge(
        nodes in 2_u64..9,
        zones in 1_u64..4,
        wanted in (1_u32..4, 1_u32..4),
        labels in proptest::collection::vec((1_u32..4, 0_u8..4, 0_u8..3), 8),
    ) {
        let mut fleet = Fleet::new(nodes, zones, 5, wanted.0);
        fleet.settle();
        for (host, (weight, machine, zone)) in fleet.hosts.iter_mut().zip(labels) {
            (host.candidate.weight, host.is_balanced) = (weight * 100, true);
            (host.candidate.host, host.candidate.zone) = (format!("h{machine}"), format!("z{zone}"));
        }
        fleet.regions.iter_mut().for_each(|region| region.wanted = wanted.1);
        let possible = (wanted.1 as usize).min(nodes as usize - 1);
        prop_assert_eq!(fleet.settle().census.warm, possible * fleet.regions.len());
        prop_assert!(fleet.regions.iter().all(|region| region.listed.len() == possible + 1));
    }
}

#[test]
fn followers_count_against_the_limit_before_zones_are_preferred() {
    let mut fleet = Fleet::new(5, 1, 8, 1);
    (fleet.hosts[4].candidate.zone, fleet.hosts[4].candidate.max_regions) = ("b".to_owned(), 10);
    assert_eq!((fleet.settle().census.warm, fleet.followers_on(5)), (40, 2));
    fleet.hosts.iter_mut().for_each(|host| host.candidate.max_regions = 10);
    let census = fleet.settle_after_evictions();
    assert_eq!((census.warm, census.unplaced), (10, 30));
}

impl Fleet {
    /// Like [`Fleet::settle`], but the first plan may take a region's last follower.
    fn settle_after_evictions(&mut self) -> Census {
        for (id, nodes) in plan(&self.hosts, &self.regions, &self.options).changes {
            self.regions[id.0 as usize].listed = nodes.into_iter().map(|node| (node, WARM)).collect();
        }
        self.settle().census
    }
}

#[test]
fn an_absent_follower_does_not_replace_a_drained_one() {
    for (nodes, stranded, list) in [(4, 0, vec![1, 4]), (3, 1, vec![1, 2, 3])] {
        let mut fleet = Fleet::new(nodes, 1, 1, 1);
        fleet.regions.truncate(1);
        fleet.regions[0].listed = vec![(NodeId(1), None), (NodeId(2), WARM), (NodeId(3), None)];
        fleet.set_presence(3, Presence::Absent);
        (fleet.hosts[1].is_drained, fleet.hosts[1].candidate.scheduling) = (true, SchedulingState::Draining);
        assert_eq!((fleet.settle().stranded.values().sum::<usize>(), fleet.list(0)), (stranded, list));
    }
}
