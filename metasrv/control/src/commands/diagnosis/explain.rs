//! Explains where a region is, what it waits for, and where it would go if its datanode were lost.
//!
//! | first state that applies | the verdict names |
//! | --- | --- |
//! | a procedure has claimed the region | the procedure, its source and target, and its state |
//! | the region is being failed over | the lost datanode |
//! | the region is quarantined | the reason, and the next retry |
//! | its datanode is lost, or its process has ended | the reason why failover waits: [`BlockReason`] |
//! | its datanode holds a lease | the time of the last renewal |
//! | its datanode holds no lease | whether an open was sent, and any announced restart |
//!
//! This module makes no decisions. It calls the functions that failover and placement use, so the explanation
//! matches their behavior.

use std::collections::BTreeMap;

use metasrv_base::format::{format_count, format_duration};
use metasrv_core::detector::Health;
use metasrv_core::failover::{BlockReason, Situation, plan};
use metasrv_core::failover_brake::PauseReason;
use metasrv_core::follower::FollowerState;
use metasrv_core::id::{NodeId, NodeKey, RegionId};
use metasrv_core::placement::{self, Candidate, Explanation, Group, Needs, Outcome, Rule, Score};
use metasrv_core::procedure::Kind as ProcedureKind;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{ExplainRegionRequest, ExplainRegionResponse, PlacementOpinion, ProcedureView};
use metasrv_store::schema::region::Region;

use super::causes::{self, Scope};
use super::holds::failover_holds;
use super::wording::name_nodes;
use crate::context::Context;
use crate::context::view::{self, RegionSnapshot};
use crate::failover::LostNodeSnapshot;
use crate::procedures::migration::TargetChooser;
use crate::procedures::runner::ProcedureRunner;
use metasrv_leader::{ControlError, Leader, Node};

/// Explains a region. The caller adds the region's events, which are in the store.
pub fn region(
    cx: &Context,
    procedures: &ProcedureRunner,
    request: &ExplainRegionRequest,
    now: BootTime,
) -> Result<ExplainRegionResponse, ControlError> {
    let region = RegionId(request.region_id);
    let not_found = || {
        ControlError::NotFound(match cx.leader.unreadable_route(region) {
            Some(record) => {
                format!(
                    "there is no region {region}, because its record {} cannot be read: {}",
                    record.key, record.why
                )
            }
            None => cx.leader.nodes().region_not_found(region),
        })
    };
    let (node, epoch) = cx.leader.nodes().route_of(region).ok_or_else(not_found)?;
    let (group, writer, health) = {
        let entry = cx.leader.nodes().get(&node).ok_or_else(not_found)?;
        let group = entry.regions.get(&region).and_then(|known| known.group().cloned());
        (
            group,
            cx.leader.leases().writer_of(&entry, region, now),
            cx.leader.nodes().health(&entry, &cx.leader.nodes().silence_clock(), now),
        )
    };
    let procedure = cx.claims.procedure_on(region);
    let label = group.as_deref().unwrap_or_default();
    let candidates = view::candidates(cx, node.cluster, now);
    let groups = view::groups(cx, node.cluster, &group.as_deref().into_iter().collect());
    let snapshot = RegionSnapshot::lookup(&cx.leader, &node, region);
    let mut placement = placement_opinions(&candidates, groups.get(label), &node, snapshot.needs());
    if cx.leader.followers().placements().contains(region)
        && let Ok(to) = TargetChooser::new(cx, node, &candidates).choose(region)
    {
        rank_first(
            &mut placement,
            to.0,
            cx.leader.followers().follower_state(region, &NodeKey { id: to, ..node }),
        );
    }
    Ok(ExplainRegionResponse {
        region_id: region.0,
        cluster_id: node.cluster.0,
        node_id: node.id.0,
        epoch: epoch.0,
        group: label.to_owned(),
        node_health: health_name(&health).to_owned(),
        verdict: verdict(cx, procedures, region, &node, &candidates, &groups, now),
        procedure_id: procedure.map_or(0, |id| id.0),
        placement,
        events: Vec::new(),
        writer: writer.name().to_owned(),
        pinned: cx.leader.nodes().find_route(region).is_some_and(|(_, route)| route.attributes.pinned),
        causes: causes::for_regions(cx, writer.is_missing().then_some((node, region)), Scope::Region, now),
        wanted_followers: cx
            .leader
            .nodes()
            .find_route(region)
            .map_or(0, |(_, it)| cx.leader.wanted_followers(region, &it)),
        followers: cx.leader.followers().describe_followers(region, &node, now),
    })
}

/// Returns the name of a node's health in API responses.
pub fn health_name(health: &Health) -> &'static str {
    match health {
        Health::Alive => "alive",
        Health::Suspect { .. } => "suspect",
        Health::Lost { .. } => "lost",
    }
}

/// Returns one sentence that explains the region's state, or what the region waits for.
fn verdict(
    cx: &Context,
    procedures: &ProcedureRunner,
    region: RegionId,
    node: &NodeKey,
    candidates: &[Candidate],
    groups: &BTreeMap<String, Group>,
    now: BootTime,
) -> String {
    let name = name_nodes(node.cluster, &[node.id]);
    if let Some(id) = cx.claims.procedure_on(region) {
        let running = procedures.describe(id);
        return running.map_or_else(
            || format!("procedure {id} is moving the region"),
            |view| describe_procedure(&view),
        );
    }
    if cx.claims.has(ProcedureKind::Failover, region) {
        return format!("the region is failing over, because {name} is lost or impaired");
    }
    if cx.claims.has(ProcedureKind::Range, region) {
        return "the region is being split, merged or unpinned".to_owned();
    }
    let quarantined =
        cx.leader.nodes().get(node).and_then(|entry| cx.leader.quarantine().quarantined(&entry, region, now));
    if let Some(quarantined) = quarantined {
        return format!("the region is quarantined on {name}, because {}", quarantined.describe(now));
    }
    if let Some(waits) = describe_failover(cx, region, node, candidates, groups, now) {
        return waits;
    }
    let Some(entry) = cx.leader.nodes().get(node) else { return format!("the leader does not know {name}") };
    let Some(known) = entry.regions.get(&region) else {
        return format!("{name} no longer holds the region");
    };
    let mut verdict = describe_lease(&cx.leader, &entry, known, region, node, now);
    let problems = entry.describe_problems();
    if !problems.is_empty() {
        verdict.push_str(&format!(". However, {problems}"));
    }
    if let Some(until) = cx.settings.restarts_until(node, now) {
        let left = format_duration(until.since(now));
        verdict.push_str(&format!(
            ". The datanode has announced a restart, so its regions stay for another {left}"
        ));
    }
    verdict
}

/// Describes the procedure that moves a region.
fn describe_procedure(view: &ProcedureView) -> String {
    let ProcedureView { id, kind, from_node, to_node, state, .. } = view;
    format!(
        "procedure {id} ({kind}, {state}) is moving the region from datanode {from_node} to datanode {to_node}"
    )
}

/// Describes what the region's failover waits for or is about to do. Returns `None` if the region needs no
/// failover.
fn describe_failover(
    cx: &Context,
    region: RegionId,
    node: &NodeKey,
    candidates: &[Candidate],
    groups: &BTreeMap<String, Group>,
    now: BootTime,
) -> Option<String> {
    let unserved = cx.leader.nodes().get(node).and_then(|entry| entry.regions.unserved_reason(region));
    if !cx.pools.lost().any(|lost| lost == *node) && unserved.is_none() {
        return None;
    }
    if cx.settings.maintenance() {
        return Some(format!("the region waits: {}", failover_holds(cx, None, false, now).first()?.text));
    }
    let successors = cx.leader.followers().successors(node.cluster, [region]);
    let entry = cx.leader.nodes().get(node)?;
    let snapshot = RegionSnapshot::from_route(&cx.leader, &entry, region, entry.regions.get(&region)?);
    let held = [snapshot.as_plan_input()];
    let gone = [LostNodeSnapshot::new(&cx.leader, node, &entry, Vec::new(), now).as_plan_input(&held)];
    let verdict = cx.brake_decision(Some(&entry.pool(node)), now);
    let restarting = cx.settings.restarting_nodes(node.cluster, now);
    let situation = Situation {
        gone: &gone,
        grant_wait: cx.leader.leadership().lease_lengths().grant_wait(),
        old_leases_expired_at: cx.leader.leadership().old_leases_expired_at(),
        storages_refuse: cx.leader.fencing().is_storage_fenced(&entry),
        verdict: &verdict,
        restarting: &restarting,
        candidates,
        groups,
    };
    let plan = plan(&situation, &successors, now);
    let mut verdict = match (plan.takeovers.first(), plan.stays.first()) {
        (Some(takeover), _) => {
            format!("the region is about to fail over to datanode {}: {}", takeover.to, takeover.by)
        }
        (None, stay) => match &stay?.why {
            // The plan does not know which operator paused failovers, so use the text of the cause.
            BlockReason::Paused { why: PauseReason::Operator { .. } } => {
                format!("the region waits: {}", failover_holds(cx, None, false, now).first()?.text)
            }
            why => format!("the region waits: {}", why.describe(now)),
        },
    };
    if let Some(unserved) = unserved {
        verdict.push_str(&format!("; {unserved}"));
    }
    if let Some(failure) = entry.regions.failure(region) {
        verdict.push_str(&format!(": {}", failure.why));
    }
    Some(verdict)
}

/// Describes the lease of a region whose datanode is not lost.
fn describe_lease(
    leader: &Leader,
    entry: &Node,
    known: &Region,
    region: RegionId,
    node: &NodeKey,
    now: BootTime,
) -> String {
    let (epoch, name) = (known.epoch, name_nodes(node.cluster, &[node.id]));
    if known.awaits_recovery() {
        return format!(
            "{name} may not open the region until the storage or an operator confirms its restored route"
        );
    }
    if entry.regions.awaits_drop(region) {
        return format!(
            "{name} may not open the region until the holders of a dropped keyspace have stopped"
        );
    }
    if entry.regions.is_withheld(&region) {
        return format!(
            "{name} holds the region under epoch {epoch}, but its lease is not renewed because it is moving"
        );
    }
    match entry.regions.granted_at(&region).map(|at| format_duration(now.since(at))) {
        Some(ago) if leader.nodes().is_writable(entry, region, now) => {
            format!("{name} holds the region under epoch {epoch}, with a lease that was renewed {ago} ago")
        }
        Some(ago) => {
            format!("{name} last renewed the region's lease {ago} ago, and has not requested a renewal since")
        }
        None if entry.regions.is_opening() => {
            let why = entry.regions.failure(region).map_or_else(String::new, |failure| {
                format!(". {} failed: {}", format_count(failure.count, "attempt"), failure.why)
            });
            format!(
                "{name} was instructed to open the region under epoch {epoch}, and has not opened it yet{why}"
            )
        }
        None => format!("{name} has not been instructed to open the region yet"),
    }
}

/// Returns placement's rating of each datanode as the region's next holder, best first.
fn placement_opinions(
    candidates: &[Candidate],
    group: Option<&Group>,
    holder: &NodeKey,
    needs: Needs<'_>,
) -> Vec<PlacementOpinion> {
    let mut group = group.cloned().unwrap_or_default();
    view::remove_from_group(&mut group, holder.id);
    let explained = placement::explain(candidates, &group, Some(holder.id), needs);
    let best = explained.first().and_then(|first| match first.outcome {
        Outcome::Chosen { score } => Some(score),
        Outcome::Behind { .. } | Outcome::Excluded { .. } => None,
    });
    let second = explained.get(1).map(|second| second.outcome);
    let opinion = |Explanation { node, outcome }: &Explanation| {
        let (name, why) = match (outcome, second) {
            (Outcome::Chosen { score }, Some(Outcome::Behind { score: next, by })) => {
                ("best", compare(candidates, by, score, &next))
            }
            (Outcome::Chosen { .. }, _) => {
                ("best", "it is the only datanode that can take the region".to_owned())
            }
            (Outcome::Behind { score, by }, _) => {
                ("beaten", compare(candidates, *by, score, best.as_ref().unwrap_or(score)))
            }
            (Outcome::Excluded { .. }, _) if *node == holder.id => {
                ("holds", "it holds the region".to_owned())
            }
            (Outcome::Excluded { by }, _) => ("excluded", by.to_string()),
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

/// Describes how the datanode of `own` differs from that of `other` under the rule that decided between them.
fn compare(candidates: &[Candidate], rule: Rule, own: &Score, other: &Score) -> String {
    let (amount, rival) = (if own < other { "fewer" } else { "more" }, other.node);
    let load = |id: NodeId| {
        let found = candidates.iter().find(|candidate| candidate.node == id);
        found.map_or((0, 0), |it| {
            (it.regions.saturating_add(it.incoming).saturating_sub(it.outgoing), it.weight)
        })
    };
    let ((regions, weight), (other_regions, other_weight)) = (load(own.node), load(rival));
    match rule {
        Rule::Zone => format!(
            "its zone has {amount} regions of the group than that of datanode {rival} ({} against {})",
            own.in_zone, other.in_zone
        ),
        Rule::Host => format!(
            "its host has {amount} regions of the group than that of datanode {rival} ({} against {})",
            own.on_host, other.on_host
        ),
        Rule::Node => {
            format!(
                "it has {amount} regions of the group than datanode {rival} ({} against {})",
                own.on_node, other.on_node
            )
        }
        Rule::Load if weight == other_weight => {
            format!("it has {amount} regions than datanode {rival} ({regions} against {other_regions})")
        }
        Rule::Load => format!(
            "it would have {amount} regions for its weight than datanode {rival} ({regions} at weight {weight} against \
             {other_regions} at weight {other_weight})"
        ),
        Rule::Tie => format!("it ties with datanode {rival}, and the lower id wins"),
    }
}

/// Moves the target of a region with followers to the front. `copy` is the state of that datanode's follower.
fn rank_first(opinions: &mut [PlacementOpinion], target: u64, copy: Option<FollowerState>) {
    let Some(place) = opinions.iter().position(|opinion| opinion.node_id == target) else { return };
    let advantage = match copy.filter(|state| *state != FollowerState::Failed) {
        Some(state) => format!("has a {} follower", state.name()),
        None if place == 0 => return,
        None => "supports followers".to_owned(),
    };
    opinions[..=place].rotate_right(1);
    for (index, opinion) in opinions.iter_mut().enumerate() {
        if index == 0 {
            (opinion.outcome, opinion.why) = ("best".to_owned(), format!("it {advantage}"));
        } else if index <= place {
            (opinion.outcome, opinion.why) = ("beaten".to_owned(), format!("datanode {target} {advantage}"));
        }
    }
}
