//! Where a region is, what holds it there or what it waits for, and where it would go if its node were lost.
//!
//! | what is known, the first that applies | the verdict tells |
//! | --- | --- |
//! | a procedure is at work on it | which one, from where to where, and in which state |
//! | it is being failed over | from which node |
//! | its node is lost, or was reaped | what failover waits for: [`Why`] |
//! | its node holds a lease for it | since when |
//! | its node holds none | whether it was told to open it, and what is announced of the node |
//!
//! Nothing is decided here: the same functions are asked that decide.

use std::collections::BTreeMap;

use metasrv_core::detector::Health;
use metasrv_core::failover::{Gone, Situation, Why, plan};
use metasrv_core::failover_brake::PauseReason;
use metasrv_core::id::{NodeId, NodeKey, RegionId};
use metasrv_core::placement::{self, Candidate, Explanation, Group, Needs, Outcome};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{ExplainRegionRequest, ExplainRegionResponse, PlacementOpinion, ProcedureView};

use super::{Control, causes, failover};
use crate::leader::ControlError;
use crate::leader::Node;
use crate::schema::region::Region;

/// Explains a region. The events that name it are in the store: whoever asks adds them.
pub(super) fn region(
    control: &Control,
    request: &ExplainRegionRequest,
    now: BootTime,
) -> Result<ExplainRegionResponse, ControlError> {
    let region = RegionId(request.region_id);
    let not_found = || {
        let left_out = control.leader.route_left_out(region);
        let why = left_out.map_or(String::new(), |left_out| {
            format!(
                " that the leader knows: the record under {} cannot be read: {}",
                left_out.key, left_out.why
            )
        });
        ControlError::NotFound(format!("there is no region {region}{why}"))
    };
    let (node, epoch) = control.leader.nodes().route_of(region).ok_or_else(not_found)?;
    let (group, writer, health) = {
        let entry = control.leader.nodes().get(&node).ok_or_else(not_found)?;
        let group = entry.regions.get(&region).and_then(|known| known.group().cloned());
        (
            group,
            control.leader.writer_of(&entry, region, now),
            control.leader.nodes().health(&entry, &control.leader.nodes().listening(), now),
        )
    };
    let procedure = control.procedures.busy(region);
    let label = group.as_deref().unwrap_or_default();
    let candidates = failover::candidates(control, node.cluster, now);
    let groups = failover::groups(control, node.cluster, &group.as_deref().into_iter().collect());
    Ok(ExplainRegionResponse {
        region_id: region.0,
        cluster_id: node.cluster.0,
        node_id: node.id.0,
        epoch: epoch.0,
        group: label.to_owned(),
        node_health: health_name(&health).to_owned(),
        verdict: verdict(control, region, &node, &candidates, &groups, now),
        procedure_id: procedure.map_or(0, |id| id.0),
        placement: opinions(
            &candidates,
            groups.get(label),
            &node,
            failover::Copied::on(&control.leader, &node, region).needs(),
        ),
        events: Vec::new(),
        writer: writer.name().to_owned(),
        causes: causes::of(control, writer.is_missing().then_some((node, region)), now),
    })
}

/// The name of how a node is.
pub fn health_name(health: &Health) -> &'static str {
    match health {
        Health::Alive => "alive",
        Health::Suspect { .. } => "suspect",
        Health::Lost { .. } => "lost",
    }
}

/// One sentence: what holds it where it is, or what it waits for.
fn verdict(
    control: &Control,
    region: RegionId,
    node: &NodeKey,
    candidates: &[Candidate],
    groups: &BTreeMap<String, Group>,
    now: BootTime,
) -> String {
    if let Some(id) = control.procedures.busy(region) {
        let at_work = control.procedures.list().into_iter().find(|view| view.id == id.0);
        return at_work.map_or_else(|| format!("procedure {id} is at work on it"), |view| moving(&view));
    }
    if control.failover.is_in_flight(region) {
        return format!("it is being given to another node, because {node} is lost");
    }
    if let Some(waits) = waits(control, region, node, candidates, groups, now) {
        return waits;
    }
    let Some(entry) = control.leader.nodes().get(node) else { return format!("{node} is not known") };
    let Some(known) = entry.regions.get(&region) else { return format!("{node} does not have it any more") };
    let mut verdict = held(control, &entry, known, region, node, now);
    if let Some(until) = control.orders.restarts_until(node, now) {
        let left = until.since(now).as_secs_f64();
        verdict.push_str(&format!(
            "; the node's restart is announced, its regions wait for it {left:.1} s more"
        ));
    }
    verdict
}

/// What a procedure does with it.
fn moving(view: &ProcedureView) -> String {
    let ProcedureView { id, kind, from_node, to_node, state, .. } = view;
    format!("procedure {id} ({kind}, {state}) is moving it from node {from_node} to node {to_node}")
}

/// What failover waits for, or is about to do. `None`: the node is neither lost nor reaped.
fn waits(
    control: &Control,
    region: RegionId,
    node: &NodeKey,
    candidates: &[Candidate],
    groups: &BTreeMap<String, Group>,
    now: BootTime,
) -> Option<String> {
    let unserved = control.leader.nodes().get(node).and_then(|entry| entry.unserved(region));
    if !control.fleet.gone.contains(node) && unserved.is_none() {
        return None;
    }
    if control.orders.maintenance() {
        let reason = control.orders.failovers(now).reason;
        return Some(format!(
            "{node} is lost, and maintenance is on, so that nothing moves by itself: {reason}"
        ));
    }
    let entry = control.leader.nodes().get(node)?;
    let copied = failover::Copied::of(&control.leader, &entry, region, entry.regions.get(&region)?);
    let held = [copied.held()];
    let gone = [Gone {
        node: node.id,
        health: control.leader.nodes().health(&entry, &control.leader.nodes().listening(), now),
        holder: entry.holder.current(),
        certificate: entry.certificate.as_deref().copied(),
        regions: &held,
    }];
    let verdict = control.brake.verdict(control.failover.in_flight(), now);
    let restarting = control.orders.restarting(node.cluster, now);
    let situation = Situation {
        gone: &gone,
        grant_wait: control.leader.timing().grant_wait(),
        old_leases_expired_at: control.leader.leadership().old_leases_expired_at(),
        storages_refuse: control.leader.leadership().fencing().is_relied_on(),
        verdict: &verdict,
        restarting: &restarting,
        candidates,
        groups,
    };
    let plan = plan(&situation, now);
    let mut verdict = match (plan.takeovers.first(), plan.stays.first()) {
        (Some(takeover), _) => format!("it is about to be given to node {}: {}", takeover.to, takeover.by),
        (None, stay) => match &stay?.why {
            // The plan knows nothing of who paused them.
            Why::Paused { why: PauseReason::Operator { .. } } => {
                format!("it waits: {}", causes::hold(control, false, now)?.text)
            }
            why => format!("it waits: {}", why.describe(now)),
        },
    };
    if let Some(unserved) = unserved {
        verdict.push_str(&format!("; {unserved}"));
    }
    if let Some(failure) = entry.failure(region) {
        verdict.push_str(&format!(", which says: {}", failure.why));
    }
    Some(verdict)
}

/// How a node that is there holds it.
fn held(
    control: &Control,
    entry: &Node,
    known: &Region,
    region: RegionId,
    node: &NodeKey,
    now: BootTime,
) -> String {
    let epoch = known.epoch;
    if entry.regions.is_withheld(&region) {
        return format!(
            "{node} leads it under epoch {epoch}, and is granted nothing more: it is about to leave"
        );
    }
    match entry.regions.granted_at(&region) {
        Some(at) if control.leader.is_writable(entry, region, now) => {
            let ago = now.since(at).as_secs_f64();
            format!("{node} leads it under epoch {epoch}, with a lease that was renewed {ago:.1} s ago")
        }
        Some(at) => {
            let ago = now.since(at).as_secs_f64();
            format!(
                "{node} had a lease for it {ago:.1} s ago and has not asked for the next one: it waits for its node"
            )
        }
        None if entry.openings.were_told() => {
            let failure = entry.failure(region);
            let why =
                failure.map_or_else(String::new, |it| format!("; {} attempts failed: {}", it.count, it.why));
            format!("{node} was told to open it under epoch {epoch}, and has not reported it yet{why}")
        }
        None => format!("it waits for {node}, which has not been told yet to open it"),
    }
}

/// One region of the group leaves a node.
pub(super) fn leave(group: &mut Group, node: NodeId) {
    if let Some(held) = group.get_mut(&node) {
        *held = held.saturating_sub(1);
    }
}

/// What placement would say of each node, were the region to leave the one that has it. The best first.
fn opinions(
    candidates: &[Candidate],
    group: Option<&Group>,
    holder: &NodeKey,
    needs: Needs<'_>,
) -> Vec<PlacementOpinion> {
    let mut group = group.cloned().unwrap_or_default();
    leave(&mut group, holder.id);
    let explained = placement::explain(candidates, &group, Some(holder.id), needs);
    let second = explained.get(1).map(|second| second.outcome);
    let opinion = |Explanation { node, outcome }: &Explanation| {
        let (name, why) = match outcome {
            Outcome::Chosen { .. } => match second {
                Some(Outcome::Behind { by, .. }) => ("best", format!("ahead of the next one by: {by}")),
                _ => ("best", "it is the only node that can take it".to_owned()),
            },
            Outcome::Behind { by, .. } => ("beaten", by.to_string()),
            Outcome::Excluded { .. } if *node == holder.id => ("holds", "the region is there".to_owned()),
            Outcome::Excluded { by } => ("excluded", by.to_string()),
        };
        let regions = candidates.iter().find(|candidate| candidate.node == *node);
        PlacementOpinion {
            node_id: node.0,
            outcome: name.to_owned(),
            why,
            regions: regions.map_or(0, |found| u64::try_from(found.regions).unwrap_or(u64::MAX)),
        }
    };
    explained.iter().map(opinion).collect()
}
