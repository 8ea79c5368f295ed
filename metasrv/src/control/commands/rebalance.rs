//! `metactl rebalance`: evens out the number of regions per datanode, and explains the differences that remain.
//!
//! [`rebalance_with`] chooses the two datanodes of each move. This file chooses the region: one that the target may have, of the group
//! that the target has the fewest of.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Exclusion, Group, Limits, Shortfall, rebalance_with};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{AutoSharding, PlannedMove, RebalanceRequest, RebalanceResponse};

use crate::control::explain::leave;
use crate::control::procedures::{Wanted, begin_migration};
use crate::control::{Control, failover};
use crate::leader::ControlError;
use crate::words::{counted, listed};

/// Number of datanodes whose shortfall is explained.
const MAX_EXPLAINED: usize = 8;

/// Moves regions, or returns the moves that it would make.
pub(super) fn rebalance(
    control: &mut Control,
    request: &RebalanceRequest,
    now: BootTime,
) -> Result<RebalanceResponse, ControlError> {
    if control.orders.maintenance() && !request.dry_run {
        let why = "maintenance is on: nothing is moved to even loads out".to_owned();
        return Err(ControlError::Refused(why));
    }
    let RebalanceResponse { mut moves, mut left_out } = plan(control, ClusterId(request.cluster_id), now);
    let mut refusal = None;
    if !request.dry_run {
        moves.retain(|planned| {
            let (region, to) = (RegionId(planned.region_id), Some(NodeId(planned.to_node)));
            let wanted = Wanted { region, to, reason: &request.reason, drain: None };
            let Err(why) = begin_migration(control, wanted, now) else { return true };
            left_out.push(format!("region {region} does not move now: {why}"));
            refusal.get_or_insert(why);
            false
        });
    }
    // The next call moves what the limits leave out. If they leave out everything, the call fails.
    match refusal.filter(|_| moves.is_empty()) {
        Some(why) => Err(why),
        None => Ok(RebalanceResponse { moves, left_out }),
    }
}

fn plan(control: &Control, cluster: ClusterId, now: BootTime) -> RebalanceResponse {
    let candidates = failover::candidates(control, cluster, now);
    let mut picker = Picker { control, cluster, sources: BTreeMap::new(), groups: None, moves: Vec::new() };
    let shortfalls =
        rebalance_with(&candidates, &Limits::default(), |from, to| picker.take(from, to)).shortfalls;
    let explained = shortfalls.iter().take(MAX_EXPLAINED);
    let mut left_out: Vec<String> =
        explained.filter_map(|shortfall| picker.explain(shortfall, &candidates)).collect();
    if let Some(more) = shortfalls.len().checked_sub(MAX_EXPLAINED).filter(|more| *more > 0) {
        left_out.push(format!("{} with too few regions", counted(more, "more datanode")));
    }
    RebalanceResponse { moves: picker.moves, left_out }
}

/// The regions of one datanode that have the same needs.
struct Class {
    /// One of the regions, for its needs.
    example: failover::Copied,
    /// The regions that no procedure or failover is moving, the lowest id last.
    free: Vec<RegionId>,
    /// The keyspace has `--auto on`, so sharding moves its regions.
    is_automatic: bool,
}

impl Class {
    fn exclusion(&self, target: &Candidate) -> Option<Exclusion> {
        target.exclusion_for(None, None, self.example.needs())
    }
}

/// Chooses the region of each move.
struct Picker<'a> {
    control: &'a Control,
    cluster: ClusterId,
    /// The datanodes that were asked for a region.
    sources: BTreeMap<NodeId, Vec<Class>>,
    /// The regions of each group by datanode, with the moves so far. Counted when first needed.
    groups: Option<BTreeMap<String, Group>>,
    moves: Vec<PlannedMove>,
}

impl Picker<'_> {
    /// Plans the move of a region. Returns false if `from` has none that `to` may get.
    fn take(&mut self, from: NodeId, to: &Candidate) -> bool {
        let Picker { control, cluster, sources, groups, moves } = self;
        let classes =
            sources.entry(from).or_insert_with(|| classes(control, NodeKey::datanode(*cluster, from)));
        let groups = groups.get_or_insert_with(|| failover::count_groups(control, *cluster, |_| true));
        let movable = classes
            .iter_mut()
            .filter(|it| !it.is_automatic && !it.free.is_empty() && it.exclusion(to).is_none());
        let cost = |class: &&mut Class| {
            let held = groups.get(class.example.needs().group).and_then(|group| group.get(&to.node));
            (held.copied().unwrap_or_default(), class.free.last().copied())
        };
        let Some(class) = movable.min_by_key(cost) else { return false };
        let Some(region) = class.free.pop() else { return false };
        if let Some(group) = groups.get_mut(class.example.needs().group) {
            leave(group, from);
            let held = group.entry(to.node).or_default();
            *held = held.saturating_add(1);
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
            obstacles(self.sources.entry(fullest).or_insert_with(|| classes(self.control, key)), target)
        };
        Some(format!(
            "datanode {node} stays at {} while datanode {fullest} has {fullest_holds}: {why}",
            counted(holds, "region")
        ))
    }
}

/// Explains why none of these regions goes to a datanode that takes regions and has their storage.
fn obstacles(classes: &[Class], target: &Candidate) -> String {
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
            listed(&automatic)
        ));
    }
    if reasons.is_empty() {
        "the remaining regions are being moved, split or merged".to_owned()
    } else {
        reasons.join("; ")
    }
}

fn classes(control: &Control, node: NodeKey) -> Vec<Class> {
    let keyspaces = control.leader.whole_keyspaces();
    let Some(entry) = control.leader.nodes().get(&node) else { return Vec::new() };
    let is_free = |region: RegionId| {
        control.procedures.busy(region).is_none() && !control.failover.is_in_flight(region)
    };
    let mut classes: BTreeMap<(Option<&Arc<str>>, Option<u64>), Class> = BTreeMap::new();
    for (id, region) in entry.regions.iter().filter(|(id, _)| is_free(**id)) {
        let keyspace = region.range().map(|range| range.keyspace_id());
        let class = classes.entry((region.group(), keyspace)).or_insert_with(|| Class {
            example: failover::Copied::of(&control.leader, &entry, *id, region),
            free: Vec::new(),
            is_automatic: keyspace
                .and_then(|id| keyspaces.get(&id))
                .is_some_and(|it| it.settings.auto() == AutoSharding::On),
        });
        class.free.push(*id);
    }
    let mut classes: Vec<Class> = classes.into_values().collect();
    classes.iter_mut().for_each(|class| class.free.reverse());
    classes
}
