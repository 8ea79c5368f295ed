//! One pass over the regions with followers: plans their lists, and compares the stored lists with the datanodes'
//! reports. Changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::follower::plan::{Census, Copies, Host, Options, plan};
use metasrv_core::follower::{FollowerState, MAX_FOLLOWERS};
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId};
use metasrv_core::placement::Needs;
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::RegionTarget;

use super::Inputs;
use super::instructions::Difference;
use crate::context::view::for_each_region;
use metasrv_leader::{Leader, Placement, PlacementChange};

/// Maximum number of lists that one pass changes in each cluster, and of unrouted lists that it deletes.
const MAX_CHANGES_PER_PASS: usize = 5_000;

/// The work that a pass has found.
#[derive(Default)]
pub struct PassResult {
    pub changes: Vec<PlacementChange>,
    /// The failed copies that the changes remove.
    pub abandoned: Vec<(RegionId, NodeId)>,
    /// For each drained datanode, the number of its copies that no other datanode can take.
    pub stranded: BTreeMap<NodeKey, usize>,
    pub census: Census,
    /// The instructions that each datanode needs.
    pub differences: BTreeMap<NodeKey, Difference>,
    /// The placements for which the pass found no route.
    pub unrouted: BTreeSet<RegionId>,
    /// The regions whose followers cannot load, because their leader is down.
    pub leaderless: BTreeSet<RegionId>,
    /// Whether a follower waits for a live leader to report its epoch.
    pub is_waiting: bool,
}

/// The route of a region that has a placement, or needs one.
struct Route {
    node: NodeKey,
    epoch: Epoch,
    storage: Arc<str>,
    group: Option<Arc<str>>,
    keyspace: Option<u64>,
    /// The instruction for the region's followers. `None` until the leader has reported the epoch.
    target: Option<RegionTarget>,
    is_leader_down: bool,
}

/// The epoch and state of each follower that a connected datanode has reported.
type Reports = BTreeMap<RegionId, (Epoch, FollowerState)>;

/// Runs a pass. `unrouted` has the placements for which the previous pass found no route.
pub fn run(leader: &Leader, inputs: &Inputs, unrouted: &BTreeSet<RegionId>, now: BootTime) -> PassResult {
    let placements = leader.followers().placements().to_map();
    let (mut routes, mut reports) = (BTreeMap::new(), BTreeMap::new());
    for (cluster, hosts) in &inputs.hosts {
        for host in hosts {
            let key = NodeKey::datanode(*cluster, host.candidate.node);
            collect_routes(leader, &key, inputs, &placements, &mut routes, now);
            reports.extend(collect_reports(leader, &key, now).map(|reported| (key, reported)));
        }
    }
    let mut result = PassResult::default();
    for (cluster, hosts) in &inputs.hosts {
        let of_cluster = routes.iter().filter(|(_, route)| route.node.cluster == *cluster);
        let regions = of_cluster.map(|(id, route)| copies(*id, route, placements.get(id), inputs, &reports));
        plan_cluster((*cluster, hosts), &regions.collect::<Vec<_>>(), inputs, &placements, &mut result);
    }
    let mut deletions = 0;
    for (region, placement) in &placements {
        if let Some(route) = routes.get(region) {
            compare(*region, route, placement, &reports, &mut result);
        } else if leader.unreadable_route(*region).is_none() {
            result.unrouted.insert(*region);
            if deletions < MAX_CHANGES_PER_PASS
                && unrouted.contains(region)
                && leader.nodes().route_of(*region).is_none()
            {
                let placement = Placement { nodes: Vec::new(), ..placement.clone() };
                result.changes.push(PlacementChange { region: *region, placement });
                deletions += 1;
            }
        }
    }
    for (key, reported) in &reports {
        let is_listed = |region| placements.get(region).is_some_and(|it| it.keys().any(|node| node == *key));
        let is_unwanted = |region| !is_listed(region) || inputs.unconfirmed.contains(region);
        for (region, (epoch, _)) in reported.iter().filter(|(region, _)| is_unwanted(region)) {
            // A copy on the region's own datanode is about to be promoted.
            if routes.get(region).is_none_or(|route| route.node != *key)
                || inputs.unconfirmed.contains(region)
            {
                let target = RegionTarget {
                    region_id: region.0,
                    epoch: epoch.0,
                    follower: true,
                    ..Default::default()
                };
                result.differences.entry(*key).or_default().close.push(target);
            }
        }
    }
    result
}

/// Adds a datanode's regions that have a placement or need one. Locks the datanode for a few thousand at a time.
fn collect_routes(
    leader: &Leader,
    key: &NodeKey,
    inputs: &Inputs,
    placements: &BTreeMap<RegionId, Placement>,
    routes: &mut BTreeMap<RegionId, Route>,
    now: BootTime,
) {
    for_each_region(leader, key, |node, id, region| {
        let keyspace = region.range().map(|range| range.keyspace_id());
        let settings = keyspace.and_then(|id| inputs.keyspaces.get(&id)).map(|it| &it.settings);
        let is_relevant = placements.contains_key(&id) || settings.is_some_and(|it| it.followers > 0);
        // A region that moves during the walk can appear twice.
        if is_relevant && routes.get(&id).is_none_or(|seen| seen.epoch < region.epoch) {
            let is_node_down = matches!(leader.nodes().contact(node, now), Contact::Silent | Contact::Ended);
            let route = Route {
                node: *key,
                epoch: region.epoch,
                storage: region.attributes.storage.clone().unwrap_or_else(|| Arc::clone(node.storage.id())),
                group: region.group().cloned(),
                keyspace,
                target: node.regions.follow_target(id),
                is_leader_down: is_node_down
                    || node.regions.failure(id).is_some()
                    || inputs.unconfirmed.contains(&id),
            };
            routes.insert(id, route);
        }
    });
}

/// Returns the reports of a datanode, or `None` if it is not connected or does not support followers.
fn collect_reports(leader: &Leader, key: &NodeKey, now: BootTime) -> Option<Reports> {
    let node = leader.nodes().get(key)?;
    let is_connected =
        node.process.abilities().takes_followers && leader.nodes().contact(&node, now) == Contact::Heard;
    let copies = node.follower_reports().copies().iter();
    is_connected.then(|| copies.map(|(region, report)| (*region, (report.epoch, report.state))).collect())
}

/// Returns a region as input to the plan.
fn copies<'a>(
    region: RegionId,
    route: &'a Route,
    placement: Option<&Placement>,
    inputs: &'a Inputs,
    reports: &BTreeMap<NodeKey, Reports>,
) -> Copies<'a> {
    let settings = route.keyspace.and_then(|id| inputs.keyspaces.get(&id)).map(|it| &it.settings);
    let wanted = match route.keyspace {
        Some(_) => settings.map_or(0, |settings| settings.followers),
        None => placement.map_or(0, |placement| placement.followers),
    };
    let (group, zones) =
        (route.group.as_deref().unwrap_or_default(), settings.map_or(&[][..], |it| &it.zones));
    let needs = Needs::new(&route.storage, group, route.keyspace.is_some(), zones);
    let mut copies = Copies::new(region, route.node.id, needs, wanted.min(MAX_FOLLOWERS));
    let state =
        |key: NodeKey| (key.id, reports.get(&key).and_then(|it| it.get(&region)).map(|(_, state)| *state));
    copies.listed = placement.into_iter().flat_map(Placement::keys).map(state).collect();
    let pool = PoolKey::new(route.node.cluster, &route.storage);
    copies.is_claimed = inputs.claimed.contains(&region) || inputs.reconnecting.contains(&pool);
    copies.is_held = inputs.held_pools.contains(&pool);
    copies.target = inputs.preloads.get(&region).map(|preload| preload.to);
    let avoided = inputs.avoided.range((region, NodeId(0))..=(region, NodeId(u64::MAX)));
    copies.avoided = avoided.map(|(_, node)| *node).collect();
    copies
}

fn plan_cluster(
    (cluster, hosts): (ClusterId, &[Host]),
    regions: &[Copies<'_>],
    inputs: &Inputs,
    placements: &BTreeMap<RegionId, Placement>,
    result: &mut PassResult,
) {
    let mut options = Options::default();
    options.is_held = inputs.is_held;
    options.max_changes = MAX_CHANGES_PER_PASS;
    let plan = plan(hosts, regions, &options);
    for (region, nodes) in plan.changes {
        let placement = Placement { cluster, nodes, ..placements.get(&region).cloned().unwrap_or_default() };
        result.changes.push(PlacementChange { region, placement });
    }
    result.abandoned.extend(plan.abandoned);
    result
        .stranded
        .extend(plan.stranded.into_iter().map(|(node, count)| (NodeKey::datanode(cluster, node), count)));
    result.census += plan.census;
}

/// Adds an instruction for each connected follower that has not reported the region's epoch.
fn compare(
    region: RegionId,
    route: &Route,
    placement: &Placement,
    reports: &BTreeMap<NodeKey, Reports>,
    result: &mut PassResult,
) {
    if route.target.is_none() && route.is_leader_down {
        result.leaderless.insert(region);
        return;
    }
    for key in placement.keys().filter(|key| *key != route.node) {
        let Some(reported) = reports.get(&key) else { continue };
        let epoch = reported.get(&region).map(|(epoch, _)| *epoch);
        match &route.target {
            _ if epoch == Some(route.epoch) => {}
            None => result.is_waiting = true,
            // The route has changed during the pass, or the store was rolled back and the route will be raised.
            _ if epoch > Some(route.epoch) => result.is_waiting = true,
            Some(target) => result.differences.entry(key).or_default().follow.push(target.clone()),
        }
    }
}
