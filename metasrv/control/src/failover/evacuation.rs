//! Fails over the regions of impaired datanodes, as [`metasrv_core::failover::plan_evacuation`] decides.
//!
//! On a storage that uses leases, a region's lease must expire first. This module withholds such leases, and
//! renews them again if the datanode recovers or a guard holds the evacuation.

use std::collections::BTreeMap;

use metasrv_core::failover::{AssignedRegion, EvacuationPlan, Situation, Unserved, plan_evacuation};
use metasrv_core::id::{NodeKey, RegionId};
use metasrv_core::impairment::Decision;
use metasrv_core::time::BootTime;
use metasrv_store::schema::event::RouteChange;

use super::{CountedGroups, Failover, LostNodeSnapshot, find_snapshot, withhold};
use crate::context::Context;
use crate::context::impairment::WithheldLease;
use crate::context::view::{self, REGIONS_PER_LOCK, RegionSnapshot};

impl Failover {
    /// Acts on the decisions about impaired datanodes, if they were made in this tick.
    pub(super) fn evacuate(&mut self, cx: &mut Context, now: BootTime) {
        if !std::mem::take(&mut cx.impairment.is_fresh) {
            return;
        }
        let previous = std::mem::take(&mut cx.impairment.withheld);
        cx.impairment.stranded.clear();
        if !cx.settings.maintenance() && now >= self.retry_timer.until() {
            for (node, decision) in cx.impairment.decisions.clone() {
                self.evacuate_node(cx, &node, &decision, &previous, now);
            }
        }
        for (region, lease) in previous {
            // A failover that has claimed the region must keep its lease withheld. It releases the lease if it fails.
            let is_needed = cx.impairment.withheld.contains_key(&region)
                || !cx.claims.admits_failover(lease.node.cluster, region);
            let epoch =
                cx.leader.nodes().get(&lease.node).and_then(|node| Some(node.regions.get(&region)?.epoch));
            if !is_needed && epoch == Some(lease.epoch) {
                cx.leader.leases().resume(&lease.node, region);
            }
        }
    }

    fn evacuate_node(
        &mut self,
        cx: &mut Context,
        node: &NodeKey,
        decision: &Decision,
        previous: &BTreeMap<RegionId, WithheldLease>,
        now: BootTime,
    ) {
        let Some(source) = self.snapshot_impaired(cx, node, decision, now) else { return };
        let has_groups = source.regions.iter().any(|region| region.group.is_some());
        let mut counted = has_groups.then(|| CountedGroups::take(&mut self.groups, cx, node.cluster, now));
        let Some(plan) = plan(cx, &source, decision, counted.as_ref(), previous, now) else { return };
        cx.impairment.stranded.extend((!plan.stranded.is_empty()).then_some(*node));
        let sources = std::slice::from_ref(&source);
        let mut changes: Vec<(RouteChange, String)> = Vec::new();
        for takeover in &plan.takeovers {
            let Some((change, _)) = withhold(&cx.leader, node.cluster, sources, takeover) else { continue };
            let label =
                find_snapshot(sources, node.id, change.region).and_then(|(_, it)| it.group.as_deref());
            if let (Some(counted), Some(label)) = (&mut counted, label) {
                counted.record_move(label, &change);
            }
            changes.push((change, format!("{}; {}", Unserved::Impaired, takeover.by)));
        }
        self.groups.extend(counted.map(|counted| (node.cluster, counted)));
        for region in plan.withheld {
            let Some((_, snapshot)) = find_snapshot(sources, node.id, region) else { continue };
            cx.leader.leases().withhold(node, region);
            let lease = WithheldLease { node: *node, epoch: snapshot.epoch, since: cx.leader.clock().now() };
            let earlier = previous.get(&region).filter(|it| (it.node, it.epoch) == (lease.node, lease.epoch));
            cx.impairment.withheld.insert(region, earlier.copied().unwrap_or(lease));
        }
        self.start_batches(cx, changes, true);
    }

    /// Copies the regions that may leave an impaired datanode. Returns `None` if there are none. Regions that it
    /// gave up or cannot open are left to the ordinary failover.
    fn snapshot_impaired(
        &self,
        cx: &Context,
        key: &NodeKey,
        decision: &Decision,
        now: BootTime,
    ) -> Option<LostNodeSnapshot> {
        let guards = cx.impairment.guards.get(&key.cluster)?;
        let entry = cx.leader.nodes().get(key)?;
        let may_leave = |region: RegionId| {
            (decision.hold.is_none() || guards.way_back(region, key.id, now).is_some())
                && cx.claims.admits_failover(key.cluster, region)
                && self.is_due(region, now)
                && entry.regions.unserved_reason(region).is_none()
        };
        let leaving = entry.regions.iter().filter(|(id, _)| may_leave(**id)).take(REGIONS_PER_LOCK);
        let regions: Vec<RegionSnapshot> =
            leaving.map(|(id, region)| RegionSnapshot::from_route(&cx.leader, &entry, *id, region)).collect();
        (!regions.is_empty()).then(|| LostNodeSnapshot::new(&cx.leader, key, &entry, regions, now))
    }
}

/// Runs the core's plan for one datanode. `previous` has the leases that are withheld already.
fn plan(
    cx: &Context,
    source: &LostNodeSnapshot,
    decision: &Decision,
    counted: Option<&CountedGroups>,
    previous: &BTreeMap<RegionId, WithheldLease>,
    now: BootTime,
) -> Option<EvacuationPlan> {
    let (node, cluster) = (source.key, source.key.cluster);
    let regions: Vec<AssignedRegion<'_>> = {
        let entry = cx.leader.nodes().get(&node)?;
        let inputs = source.regions.iter().map(RegionSnapshot::as_plan_input).map(|mut input| {
            // A region without a grant under its epoch counts the datanode's last grant of any region, which keeps
            // advancing. No grant for this region can be later than the time at which it was withheld.
            let lease = previous.get(&input.region).filter(|it| (it.node, it.epoch) == (node, input.epoch));
            if let Some(lease) = lease.filter(|_| entry.regions.granted_at(&input.region).is_none()) {
                input.last_grant = input.last_grant.min(Some(lease.since));
            }
            AssignedRegion { unserved: Some(Unserved::Impaired), ..input }
        });
        inputs.collect()
    };
    let no_groups = BTreeMap::new();
    let situation = Situation {
        gone: &[],
        grant_wait: cx.leader.leadership().lease_lengths().grant_wait(),
        old_leases_expired_at: cx.leader.leadership().old_leases_expired_at(),
        storages_refuse: source.is_fenced,
        verdict: &cx.brake_decision(Some(&source.pool), now),
        restarting: &cx.settings.restarting_nodes(cluster, now),
        candidates: &view::candidates(cx, cluster, now),
        groups: counted.map_or(&no_groups, |counted| &counted.groups),
    };
    let (source, guards) = (source.as_plan_input(&regions), cx.impairment.guards.get(&cluster)?);
    let successors = cx.leader.followers().successors(cluster, regions.iter().map(|held| held.region));
    Some(plan_evacuation(&situation, &source, &successors, guards, decision, now))
}
