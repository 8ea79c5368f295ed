//! Read-only queries that combine the node table with the claims and the operator settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::failover::{AssignedRegion, Tenure, Unserved};
use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Group, Needs, SchedulingState};
use metasrv_core::pool::PoolKey;
use metasrv_core::procedure::Kind as ProcedureKind;
use metasrv_core::sharding::SchedulingPause;
use metasrv_core::time::BootTime;
use metasrv_store::schema::region::Region;

use super::Context;
use metasrv_leader::{ControlError, Leader, Node, NodeScheduling, last_grant};

/// A walk over more regions than this gets its own thread, because it would delay the heartbeat streams.
pub const LONG_WALK_REGIONS: usize = 20_000;

/// Number of regions that a walk reads while it holds a datanode's lock, so that its heartbeats hardly wait.
pub const REGIONS_PER_LOCK: usize = 4_096;

/// Calls `visit` for each region of a datanode, in the order of their ids. Releases the datanode's lock after every
/// [`REGIONS_PER_LOCK`] regions.
pub fn for_each_region(leader: &Leader, node: &NodeKey, mut visit: impl FnMut(&Node, RegionId, &Region)) {
    let mut after = None;
    while let Some(entry) = leader.nodes().get(node) {
        let mut walked = 0_usize;
        for (id, region) in entry.regions.iter_after(after).take(REGIONS_PER_LOCK) {
            (after, walked) = (Some(*id), walked.saturating_add(1));
            visit(&entry, *id, region);
        }
        if walked < REGIONS_PER_LOCK {
            break;
        }
    }
}

/// The properties of a region that placement and failover plans need, copied out of the node table.
#[derive(PartialEq, Default)]
pub struct RegionSnapshot {
    pub region: RegionId,
    pub epoch: Epoch,
    pub group: Option<Arc<str>>,
    storage: Arc<str>,
    range: bool,
    zones: Vec<String>,
    last_grant: Option<BootTime>,
    stopped: Option<Tenure>,
    pub unserved: Option<Unserved>,
}

impl RegionSnapshot {
    /// Copies the properties of a region from its route and its datanode.
    pub fn from_route(leader: &Leader, node: &Node, id: RegionId, region: &Region) -> RegionSnapshot {
        RegionSnapshot {
            region: id,
            epoch: region.epoch,
            group: region.group().cloned(),
            storage: node.storage_of(id).into(),
            range: region.range().is_some(),
            zones: leader.keyspaces().zones_of(region),
            last_grant: last_grant(node, id),
            stopped: node.regions.given_up(id),
            unserved: node.regions.unserved_reason(id),
        }
    }

    /// Returns the snapshot of a region on the given datanode, or an empty one if the region is not there.
    pub fn lookup(leader: &Leader, node: &NodeKey, id: RegionId) -> RegionSnapshot {
        let entry = leader.nodes().get(node);
        entry
            .and_then(|entry| Some(RegionSnapshot::from_route(leader, &entry, id, entry.regions.get(&id)?)))
            .unwrap_or_default()
    }

    /// Returns the region's requirements for its next datanode.
    pub fn needs(&self) -> Needs<'_> {
        Needs::new(&self.storage, self.group.as_deref().unwrap_or_default(), self.range, &self.zones)
    }

    /// Returns the region in the form that [`metasrv_core::failover::plan()`] takes.
    pub fn as_plan_input(&self) -> AssignedRegion<'_> {
        AssignedRegion {
            region: self.region,
            epoch: self.epoch,
            group: self.group.as_deref(),
            last_grant: self.last_grant,
            stopped: self.stopped,
            fenced: None,
            storage: &self.storage,
            range: self.range,
            zones: &self.zones,
            unserved: self.unserved,
        }
    }
}

/// Returns the datanodes of a cluster as placement candidates, with their operator settings and pending
/// transfers.
pub fn candidates(cx: &Context, cluster: ClusterId, now: BootTime) -> Vec<Candidate> {
    #[cfg(test)]
    FLEET_SCANS.set(FLEET_SCANS.get() + 1);
    let mut candidates = cx.leader.nodes().candidates(cluster, now);
    for candidate in &mut candidates {
        let known = scheduling(cx, &NodeKey::datanode(cluster, candidate.node), now);
        (candidate.incoming, candidate.outgoing) = (known.incoming, known.outgoing);
        candidate.scheduling = known.state;
        candidate.is_restarting = known.restarting_until.is_some();
    }
    candidates
}

/// Counts the regions of the given groups by datanode.
pub fn groups(cx: &Context, cluster: ClusterId, labels: &BTreeSet<&str>) -> BTreeMap<String, Group> {
    if labels.is_empty() {
        return BTreeMap::new();
    }
    count_groups(&cx.leader, cluster, |label| labels.contains(label))
}

/// Walks all regions of a cluster, and counts those of the wanted groups by node.
pub fn count_groups(
    leader: &Leader,
    cluster: ClusterId,
    is_wanted: impl Fn(&str) -> bool,
) -> BTreeMap<String, Group> {
    let mut groups: BTreeMap<String, Group> = BTreeMap::new();
    for entry in leader.nodes().iter().filter(|entry| entry.key().cluster == cluster) {
        #[cfg(test)]
        WALKED.set(WALKED.get() + entry.regions.len());
        let mut on_node: BTreeMap<&str, usize> = BTreeMap::new();
        let labels = entry.regions.values().filter_map(|region| region.group().map(|group| &**group));
        for label in labels.filter(|label| is_wanted(label)) {
            let held = on_node.entry(label).or_default();
            *held = held.saturating_add(1);
        }
        for (label, held) in on_node {
            groups.entry(label.to_owned()).or_default().insert(entry.key().id, held);
        }
    }
    groups
}

/// Returns the datanode and epoch of a region. Fails if the region does not exist, or a procedure or failover
/// has claimed it.
pub fn unclaimed_route(cx: &Context, region: RegionId) -> Result<(NodeKey, Epoch), ControlError> {
    let route = cx.leader.nodes().require_route(region)?;
    busy_reason(cx, region).map_or(Ok(route), |why| Err(ControlError::Refused(why)))
}

/// Describes the work that has claimed a region, and how to get past it. Returns `None` for a free region.
pub fn busy_reason(cx: &Context, region: RegionId) -> Option<String> {
    if let Some(id) = cx.claims.procedure_on(region) {
        Some(format!(
            "procedure {id} is changing region {region}. Wait for it to finish, or run \
             `metactl procedure cancel {id}`"
        ))
    } else if cx.claims.has(ProcedureKind::Range, region) {
        Some(format!("region {region} is being split, merged or unpinned. Retry in a few seconds"))
    } else if cx.claims.has(ProcedureKind::Failover, region) || cx.impairment.withheld.contains_key(&region) {
        Some(format!(
            "region {region} is failing over, because its datanode is lost or impaired. Retry in a few seconds"
        ))
    } else {
        None
    }
}

/// Returns the scheduling state of a datanode and the number of regions on their way to and from it.
pub fn scheduling(cx: &Context, node: &NodeKey, now: BootTime) -> NodeScheduling {
    NodeScheduling {
        state: match (cx.claims.is_draining(node), cx.settings.is_cordoned(node)) {
            (true, _) => SchedulingState::Draining,
            (false, true) => SchedulingState::Cordoned,
            (false, false) => SchedulingState::Schedulable,
        },
        restarting_until: cx.settings.restarts_until(node, now),
        incoming: cx.claims.incoming(node),
        outgoing: cx.claims.outgoing(node),
    }
}

/// Returns whether an operator is draining the datanode. Unlike an orderly stop, such a drain cordons it.
pub fn is_drained_by_operator(cx: &Context, node: &NodeKey) -> bool {
    cx.claims.is_draining(node) && cx.settings.is_cordoned(node)
}

/// Returns [`scheduling`] for every datanode.
pub fn scheduling_of_all(cx: &Context, now: BootTime) -> BTreeMap<NodeKey, NodeScheduling> {
    let datanodes = cx.leader.nodes().datanodes();
    datanodes.map(|entry| (*entry.key(), scheduling(cx, entry.key(), now))).collect()
}

/// Returns the reason why schedulers may not start anything in any pool now, if there is one.
pub fn common_pause(cx: &Context, now: BootTime) -> Option<SchedulingPause> {
    let brake = || cx.is_braked(None, now).then_some(SchedulingPause::Brake);
    cx.settings.maintenance().then_some(SchedulingPause::Maintenance).or_else(brake)
}

/// Returns the pools of a cluster whose own brake or failovers pause the schedulers.
pub fn paused_pools(cx: &Context, cluster: ClusterId, now: BootTime) -> BTreeMap<PoolKey, SchedulingPause> {
    // Regions without a target may wait forever, and must not stop the scheduling of the others.
    let lost = cx.pools.failing_over().filter(|pool| pool.cluster() == cluster).cloned();
    let failovers =
        cx.claims.transfers(cluster).filter(|it| cx.claims.has(ProcedureKind::Failover, it.region));
    let busy = lost.chain(failovers.filter_map(|it| cx.pool_of(&NodeKey::datanode(cluster, it.to))));
    let mut paused: BTreeMap<_, _> = busy.map(|pool| (pool, SchedulingPause::Failover)).collect();
    let braked = cx.braked_pools(now).filter(|pool| pool.cluster() == cluster);
    paused.extend(braked.map(|pool| (pool.clone(), SchedulingPause::Brake)));
    paused
}

/// Returns whether schedulers may not start anything on a datanode now.
pub fn is_paused(cx: &Context, node: &NodeKey, now: BootTime) -> bool {
    common_pause(cx, now).is_some()
        || cx.pool_of(node).is_some_and(|pool| paused_pools(cx, node.cluster, now).contains_key(&pool))
}

/// Counts one region of the group fewer on the datanode.
pub fn remove_from_group(group: &mut Group, node: NodeId) {
    if let Some(count) = group.get_mut(&node) {
        *count = count.saturating_sub(1);
    }
}

/// Counts one region of the group as moved from one datanode to another.
pub fn move_in_group(group: &mut Group, from: NodeId, to: NodeId) {
    remove_from_group(group, from);
    let count = group.entry(to).or_default();
    *count = count.saturating_add(1);
}

#[cfg(test)]
thread_local! {
    /// Number of regions that [`count_groups`] has walked on this thread.
    pub static WALKED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
    /// Number of calls of [`candidates`] on this thread.
    pub static FLEET_SCANS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}
