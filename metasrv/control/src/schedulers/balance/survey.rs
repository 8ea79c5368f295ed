//! Collects the regions of one cluster as input for the planner.
//!
//! A datanode is locked for a few thousand regions at a time, so that its heartbeats hardly wait. A region that
//! is being moved counts on its target. A quarantined region does not count at all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::balance::{
    self, Class, Fleet, LOAD_SCALE, Measure, Mobility, Options, Participation, Plan,
};
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Exclusion, Needs};
use metasrv_proto::admin::AutoSharding;
use metasrv_store::schema::region::Region;

use super::members::Members;
use crate::context::view::REGIONS_PER_LOCK;
use crate::schedulers::scheduler::ClusterView;
use metasrv_leader::Node;

/// The group and the keyspace that the regions of one class share, and whether their targets must support followers.
type ClassKey = (Option<Arc<str>>, Option<u64>, bool);

/// The regions of one cluster.
pub struct Survey<'a> {
    view: &'a ClusterView,
    /// The datanodes, sorted by id. Regions refer to them by index.
    pub candidates: &'a [Candidate],
    classes: Vec<Class<'a>>,
    /// The key of each class, in the order of `classes`.
    keys: Vec<ClassKey>,
    class_indexes: BTreeMap<ClassKey, usize>,
    group_numbers: BTreeMap<Arc<str>, usize>,
    regions: Vec<balance::Region>,
    /// The load of each datanode's regions without a keyspace, in units per second.
    other_load: Vec<u64>,
    /// For each datanode that supports followers, the regions that it follows.
    followed: Vec<Option<Vec<RegionId>>>,
    has_quarantined_regions: bool,
}

impl<'a> Survey<'a> {
    /// Walks all regions of a cluster. Regions for which `must_stay` returns true count, but do not move.
    pub fn collect(view: &'a ClusterView, id: ClusterId, must_stay: impl Fn(RegionId) -> bool) -> Survey<'a> {
        let cluster = view.clusters.get(&id);
        let candidates = cluster.map_or(&[][..], |cluster| &cluster.candidates);
        let mut survey = Survey {
            view,
            candidates,
            classes: Vec::new(),
            keys: Vec::new(),
            class_indexes: BTreeMap::new(),
            group_numbers: BTreeMap::new(),
            regions: Vec::with_capacity(candidates.iter().map(|candidate| candidate.regions).sum()),
            other_load: vec![0; candidates.len()],
            followed: vec![None; candidates.len()],
            has_quarantined_regions: false,
        };
        let Some(cluster) = cluster else { return survey };
        let mut seen_moving = BTreeSet::new();
        for (index, candidate) in candidates.iter().enumerate() {
            let mut after = None;
            while let Some(node) = view.leader.nodes().get(&NodeKey::datanode(id, candidate.node)) {
                survey.other_load[index] = node.load.by_region().others();
                if after.is_none() && node.process.abilities().takes_followers {
                    let mut listed = view.leader.followers().placements().regions_on(node.key());
                    listed.retain(|region| !node.regions.contains_key(region));
                    survey.followed[index] = Some(listed);
                }
                let mut walked = 0;
                for (region, route) in node.regions.iter_after(after).take(REGIONS_PER_LOCK) {
                    (after, walked) = (Some(*region), walked + 1);
                    let target = cluster.transfers.get(region).and_then(|to| survey.index_of(*to));
                    if target.is_none() || seen_moving.insert(*region) {
                        survey.add(&node, target.unwrap_or(index), *region, route, must_stay(*region));
                    }
                }
                if walked < REGIONS_PER_LOCK {
                    break;
                }
            }
        }
        // A region may have reached its target after the target was walked.
        for (region, to) in cluster.transfers.iter().filter(|(region, _)| !seen_moving.contains(region)) {
            let Some(node) = view.leader.nodes().get(&NodeKey::datanode(id, *to)) else { continue };
            if let (Some(index), Some(route)) = (survey.index_of(*to), node.regions.get(region)) {
                survey.add(&node, index, *region, route, true);
            }
        }
        survey
    }

    /// Runs the planner. The limits on each datanode's migrations apply only if `is_limited` is set.
    pub fn plan(&self, members: &Members, is_limited: bool, options: &Options) -> Plan {
        let mut kinds = BTreeMap::new();
        let nodes = self.candidates.iter().zip(&self.other_load).zip(&self.followed);
        let nodes = nodes.map(|((candidate, other_load), followed)| {
            let (mut node, next_kind) = (balance::Node::from_candidate(candidate), kinds.len());
            let kind = (&candidate.keyspaces, candidate.takes_ranges, followed.is_some());
            node.kind = *kinds.entry(kind).or_insert(next_kind);
            node.followed_regions = followed.as_deref().unwrap_or_default();
            node.other_load = other_load.saturating_mul(LOAD_SCALE);
            match members.by_node.get(&candidate.node).filter(|member| member.takes_part) {
                None => node.participation = Participation::None,
                Some(member) => {
                    (node.is_new, node.former_regions) = (member.is_new, &member.former_regions);
                    node.remembered_regions = &member.remembered_regions;
                    node.slots = if is_limited { member.slots } else { usize::MAX };
                    if !members.receives(candidate.node) {
                        node.participation = Participation::SourceOnly;
                    }
                }
            }
            node
        });
        let nodes: Vec<balance::Node<'_>> = nodes.collect();
        let accepts = |node: usize, class: usize| {
            self.exclusion(node, class).is_none() && (!self.keys[class].2 || self.followed[node].is_some())
        };
        balance::plan(&Fleet::new(&nodes, &self.classes, &self.regions, &accepts), options)
    }

    /// Returns the placement rule that keeps a class of regions off a datanode, if there is one.
    pub fn exclusion(&self, node: usize, class: usize) -> Option<Exclusion> {
        let (group, keyspace, _) = &self.keys[class];
        let needs = Needs::new(
            "",
            group.as_deref().unwrap_or_default(),
            keyspace.is_some(),
            self.classes[class].zones,
        );
        self.candidates[node].exclusion_for(None, needs)
    }

    /// Returns whether a region cannot move for a reason that may end without a change of its route.
    pub fn has_fixed_regions(&self) -> bool {
        self.has_quarantined_regions || self.regions.iter().any(|region| region.mobility == Mobility::Fixed)
    }

    /// Returns the index of a datanode in [`Survey::candidates`].
    pub fn index_of(&self, node: NodeId) -> Option<usize> {
        self.candidates.binary_search_by_key(&node, |candidate| candidate.node).ok()
    }

    /// Returns the names of the keyspaces that have regions in the cluster, and are balanced by load.
    pub fn weighed_keyspaces(&self) -> Vec<&str> {
        let weighed = self.classes.iter().zip(&self.keys).filter(|(class, _)| class.measure == Measure::Load);
        weighed.filter_map(|(_, (group, ..))| group.as_deref()).collect()
    }

    fn add(&mut self, node: &Node, index: usize, id: RegionId, route: &Region, must_stay: bool) {
        if node.regions.is_quarantined(id)
            || (node.regions.taken_over().contains_key(&id)
                && self.view.leader.quarantine().quarantined_failures(id).is_some())
        {
            self.has_quarantined_regions = true;
            return;
        }
        let keyspace_id = route.range().map(|range| range.keyspace_id());
        let keyspace = keyspace_id.and_then(|id| self.view.keyspaces.get(&id));
        let has_followers = node.process.abilities().takes_followers
            && self.view.leader.followers().placements().contains(id);
        let mut region =
            balance::Region::new(id, index, self.class_of(route.group(), keyspace_id, has_followers));
        if let Some(keyspace) = keyspace {
            let sample = node.load.by_region().get(id);
            (region.load, region.bytes) =
                (sample.units.saturating_mul(keyspace.settings.weight.into()), sample.bytes);
        }
        // A migration of such a region would be refused, or its keyspace is being created or dropped.
        let is_fixed = self.view.claimed.contains(&id)
            || keyspace.is_some() != keyspace_id.is_some()
            || route.awaits_recovery()
            || node.regions.lacks_data_of(id)
            || node.regions.failure(id).is_some()
            || (route.attributes.takes_over.is_some() && node.regions.has_pending_take_over(id));
        if is_fixed || must_stay {
            region.mobility = Mobility::Fixed;
        } else if route.attributes.pinned {
            region.mobility = Mobility::Pinned;
        }
        self.regions.push(region);
    }

    /// Returns the regions of a datanode that stay only because they are pinned.
    pub fn pinned_regions(&self, node: NodeId) -> impl Iterator<Item = RegionId> {
        let index = self.index_of(node);
        let pinned = self
            .regions
            .iter()
            .filter(move |it| Some(it.node) == index && matches!(it.mobility, Mobility::Pinned));
        pinned.map(|region| region.id)
    }

    fn class_of(&mut self, group: Option<&Arc<str>>, keyspace_id: Option<u64>, has_followers: bool) -> usize {
        // Consecutive regions are usually of one class.
        let last = self.regions.last().map(|region| region.class);
        let is_same = |key: &ClassKey| (key.0.as_ref(), key.1, key.2) == (group, keyspace_id, has_followers);
        if let Some(last) = last.filter(|last| is_same(&self.keys[*last])) {
            return last;
        }
        let key = (group.cloned(), keyspace_id, has_followers);
        if let Some(known) = self.class_indexes.get(&key) {
            return *known;
        }
        let settings =
            keyspace_id.and_then(|id| self.view.keyspaces.get(&id)).map(|keyspace| &keyspace.settings);
        let is_automatic = settings.is_some_and(|settings| settings.auto() == AutoSharding::On);
        let next_number = self.group_numbers.len();
        self.classes.push(Class::new(
            group.map(|group| *self.group_numbers.entry(Arc::clone(group)).or_insert(next_number)),
            if is_automatic { Measure::Load } else { Measure::Count },
            settings.map_or(&[], |settings| &settings.zones),
        ));
        self.keys.push(key.clone());
        self.class_indexes.insert(key, self.keys.len() - 1);
        self.keys.len() - 1
    }
}
