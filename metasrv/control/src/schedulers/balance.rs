//! `metactl rebalance`: evens out the number of regions per datanode, and explains the differences that
//! remain.
//!
//! [`rebalance_with`] chooses the two datanodes of each move. This file chooses the region: one that the
//! target may have, of the group that the target has the fewest of.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_base::format::{format_count, format_list};
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Exclusion, Group, Limits, Shortfall, rebalance_with};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{AutoSharding, PlannedMove};

use super::scheduler::{ClusterView, Plan, Proposal, Scheduler};
use crate::context::view::{RegionSnapshot, count_groups, move_in_group};
use crate::procedures::migration::MigrationSpec;

/// Number of datanodes whose shortfall is explained.
const MAX_EXPLAINED: usize = 8;

/// Evens out the number of regions per datanode in one cluster. Runs only on request.
pub struct BalanceScheduler {
    cluster: ClusterId,
    reason: String,
    /// The moves of the last plan. A proposal's token is its index here.
    moves: Vec<PlannedMove>,
}

impl BalanceScheduler {
    /// Creates a scheduler whose migrations give `reason` in the history.
    pub fn new(cluster: ClusterId, reason: String) -> BalanceScheduler {
        BalanceScheduler { cluster, reason, moves: Vec::new() }
    }

    /// Returns the move that the proposal with this token makes.
    pub fn planned_move(&self, token: u64) -> Option<PlannedMove> {
        self.moves.get(usize::try_from(token).ok()?).copied()
    }
}

impl Scheduler for BalanceScheduler {
    fn name(&self) -> &'static str {
        "balance"
    }

    fn next_run(&self) -> BootTime {
        BootTime::MAX
    }

    fn plan(&mut self, view: &ClusterView, _: BootTime) -> Plan {
        let cluster = self.cluster;
        let candidates = view.clusters.get(&cluster).map_or(&[][..], |state| &state.candidates);
        let mut picker =
            RegionPicker { view, cluster, sources: BTreeMap::new(), groups: None, moves: Vec::new() };
        let shortfalls =
            rebalance_with(candidates, &Limits::default(), |from, to| picker.plan_move(from, to)).shortfalls;
        let explained = shortfalls.iter().take(MAX_EXPLAINED);
        let mut left_out: Vec<String> =
            explained.filter_map(|shortfall| picker.explain(shortfall, candidates)).collect();
        if let Some(more) = shortfalls.len().checked_sub(MAX_EXPLAINED).filter(|more| *more > 0) {
            left_out.push(format!("{} with too few regions", format_count(more, "more datanode")));
        }
        self.moves = picker.moves;
        let propose = |(token, planned): (u64, &PlannedMove)| {
            let (region, to) = (RegionId(planned.region_id), Some(NodeId(planned.to_node)));
            let epoch = view.leader.nodes().route_of(region).map(|(_, epoch)| (region, epoch));
            let action = Box::new(MigrationSpec { region, to, reason: self.reason.clone(), drain: None });
            Proposal { token, label: "move", cluster, planned: epoch.into_iter().collect(), action }
        };
        Plan { proposals: (0..).zip(&self.moves).map(propose).collect(), left_out, ..Plan::default() }
    }
}

/// The regions of one datanode that have the same needs.
struct RegionClass {
    /// One region of the class, which supplies the placement requirements.
    example: RegionSnapshot,
    /// The regions that no procedure or failover is moving, the lowest id last.
    free: Vec<RegionId>,
    /// The keyspace has `--auto on`, so sharding moves its regions.
    is_automatic: bool,
}

impl RegionClass {
    fn exclusion(&self, target: &Candidate) -> Option<Exclusion> {
        target.exclusion_for(None, None, self.example.needs())
    }
}

/// Chooses the region of each move.
struct RegionPicker<'a> {
    view: &'a ClusterView,
    cluster: ClusterId,
    /// The region classes of each source datanode that the plan has considered.
    sources: BTreeMap<NodeId, Vec<RegionClass>>,
    /// The regions of each group by datanode, with the moves so far. Counted when first needed.
    groups: Option<BTreeMap<String, Group>>,
    moves: Vec<PlannedMove>,
}

impl RegionPicker<'_> {
    /// Plans the move of a region. Returns false if `from` has none that `to` may get.
    fn plan_move(&mut self, from: NodeId, to: &Candidate) -> bool {
        let RegionPicker { view, cluster, sources, groups, moves } = self;
        let classes =
            sources.entry(from).or_insert_with(|| classify_regions(view, NodeKey::datanode(*cluster, from)));
        let groups = groups.get_or_insert_with(|| count_groups(&view.leader, *cluster, |_| true));
        let movable = classes
            .iter_mut()
            .filter(|it| !it.is_automatic && !it.free.is_empty() && it.exclusion(to).is_none());
        let cost = |class: &&mut RegionClass| {
            let held = groups.get(class.example.needs().group).and_then(|group| group.get(&to.node));
            (held.copied().unwrap_or_default(), class.free.last().copied())
        };
        let Some(class) = movable.min_by_key(cost) else { return false };
        let Some(region) = class.free.pop() else { return false };
        if let Some(group) = groups.get_mut(class.example.needs().group) {
            move_in_group(group, from, to.node);
        }
        moves.push(PlannedMove { region_id: region.0, from_node: from.0, to_node: to.node.0 });
        true
    }

    /// Explains why a datanode gets no more regions of the fullest one.
    fn explain(&mut self, shortfall: &Shortfall, candidates: &[Candidate]) -> Option<String> {
        let Shortfall { node, holds, fullest, fullest_holds } = *shortfall;
        let find = |node: NodeId| candidates.iter().find(|candidate| candidate.node == node);
        let (target, source) = (find(node)?, find(fullest)?);
        let named =
            |storage: &str| if storage.is_empty() { "none named".to_owned() } else { storage.to_owned() };
        let why = if let Some(exclusion) = target.exclusion(None) {
            exclusion.to_string()
        } else if target.storage != source.storage {
            format!(
                "it has another storage ({}, not {}), and a region never leaves its storage",
                named(&target.storage),
                named(&source.storage)
            )
        } else {
            let key = NodeKey::datanode(self.cluster, fullest);
            explain_obstacles(
                self.sources.entry(fullest).or_insert_with(|| classify_regions(self.view, key)),
                target,
            )
        };
        Some(format!(
            "datanode {node} stays at {} while datanode {fullest} has {fullest_holds}: {why}",
            format_count(holds, "region")
        ))
    }
}

/// Explains why none of these regions goes to a datanode that takes regions and has their storage.
fn explain_obstacles(classes: &[RegionClass], target: &Candidate) -> String {
    let (mut automatic, mut excluded) = (Vec::new(), BTreeSet::new());
    for class in classes.iter().filter(|class| !class.free.is_empty()) {
        match class.exclusion(target) {
            Some(exclusion) => drop(excluded.insert(exclusion)),
            None if class.is_automatic => automatic.push(class.example.needs().group),
            None => {
                return format!(
                    "one call makes at most {} moves, so run it again",
                    Limits::default().at_most
                );
            }
        }
    }
    let mut reasons: Vec<String> = excluded.iter().map(ToString::to_string).collect();
    if let Some(first) = automatic.first() {
        reasons.push(format!(
            "keyspace {} has --auto on, which moves regions by load and leaves idle ones alone; to move them by count, run \
             `metactl keyspace set {first} --auto advise` first",
            format_list(&automatic)
        ));
    }
    if reasons.is_empty() {
        "the remaining regions are being moved, split or merged".to_owned()
    } else {
        reasons.join("; ")
    }
}

fn classify_regions(view: &ClusterView, node: NodeKey) -> Vec<RegionClass> {
    let Some(entry) = view.leader.nodes().get(&node) else { return Vec::new() };
    let mut classes: BTreeMap<(Option<&Arc<str>>, Option<u64>), RegionClass> = BTreeMap::new();
    for (id, region) in entry.regions.iter().filter(|(id, _)| !view.claimed.contains(id)) {
        let keyspace = region.range().map(|range| range.keyspace_id());
        let class = classes.entry((region.group(), keyspace)).or_insert_with(|| RegionClass {
            example: RegionSnapshot::from_route(&view.leader, &entry, *id, region),
            free: Vec::new(),
            is_automatic: keyspace
                .and_then(|id| view.keyspaces.get(&id))
                .is_some_and(|it| it.settings.auto() == AutoSharding::On),
        });
        class.free.push(*id);
    }
    let mut classes: Vec<RegionClass> = classes.into_values().collect();
    classes.iter_mut().for_each(|class| class.free.reverse());
    classes
}
