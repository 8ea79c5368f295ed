//! What an operator asks for, carried out by the control loop.
//!
//! | command | carried out by |
//! | --- | --- |
//! | cordon, announced restart, decommission, drain, drop a region, pause and resume failovers | this file |
//! | give up what is lost | `commands/loss.rs` |
//! | rebalance | `commands/rebalance.rs` |
//! | where a region is, and why | `explain.rs` |
//! | what sharding by load does next | `sharding.rs` |
//! | migrate, list, cancel | `procedures/` |
//!
//! A command is checked against what the loop knows, and refused with the reason where a safety check fails. What is to be
//! written goes to the store on a task; the operator is answered when that is certain.
//!
//! A drain is checked and cordoned here, and planned and carried out by a procedure.

mod loss;
mod rebalance;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::failover_brake::Verdict;
use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId, Role};
use metasrv_core::placement::{Candidate, Needs, suitable};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{
    AnnounceRestartRequest, AnnounceRestartResponse, CordonNodeRequest, CordonNodeResponse,
    DecommissionNodeRequest, DecommissionNodeResponse, DrainNodeRequest, DrainNodeResponse,
    DropRegionRequest, DropRegionResponse, GetFailoverResponse, LeaveRequest, ListProceduresResponse,
    SetFailoverRequest, SetMaintenanceRequest, StuckRegion,
};

use super::operator_settings::{Answer, Given, LONGEST_PAUSE, Subject, Told};
use super::procedures::CompanionWrite;
use super::{
    Control, Done, assessment, causes, dropped, explain, failover, fencing, operator_settings, procedures,
    sharding,
};
use crate::actor;
use crate::clock::wall_clock_ms;
use crate::leader::{Command, ControlError, RelocateError, Reply, no_candidate_reason};
use crate::schema::event;

/// Carries it out.
pub(super) fn handle(control: &mut Control, command: Command) {
    if let Some(subject) = subject(&command).filter(|subject| control.orders.is_changing(*subject)) {
        if let Err(command) = control.orders.wait(subject, command) {
            refuse(*command, ControlError::Busy);
        }
        return;
    }
    let now = control.leader.clock().now();
    match command {
        Command::MigrateRegion(request, reply) => procedures::migrate(control, &request, reply),
        Command::DropRegion(request, reply) => drop_region(control, &request, reply),
        Command::AcceptLoss(request, reply) => loss::accept(control, &request, reply, now),
        Command::ExplainRegion(request, reply) => answer(reply, explain::region(control, &request, now)),
        Command::CordonNode(request, reply) => cordon(control, &request, reply, now),
        Command::DrainNode(request, reply) => drain(control, &request, reply, now),
        Command::Leave(request, reply) => answer(reply, leave_in_order(control, &request, now)),
        Command::DecommissionNode(request, reply) => decommission(control, &request, reply, now),
        Command::AnnounceRestart(request, reply) => announce_restart(control, &request, reply, now),
        Command::GetFailover(request, reply) => {
            answer(reply, Ok(failover_state(control, Some(ClusterId(request.cluster_id)))));
        }
        Command::SetFailover(request, reply) => set_failover(control, &request, reply, now),
        Command::SetMaintenance(request, reply) => maintain(control, &request, reply, now),
        Command::Fencing(request, reply) => fencing::handle(control, &request, reply),
        Command::Rebalance(request, reply) => answer(reply, rebalance::rebalance(control, &request, now)),
        Command::Advise(request, reply) => answer(reply, sharding::advise(control, &request, now)),
        Command::ConfirmRestore(request, reply) => super::recovery::confirm(control, request, reply),
        Command::Split(request, reply) => procedures::split(control, request, reply, now),
        Command::Merge(request, reply) => procedures::merge(control, request, reply, now),
        Command::ListProcedures(_, reply) => {
            let procedures = control.procedures.list();
            answer(reply, Ok(ListProceduresResponse { procedures, term: control.leader.term().0 }));
        }
        Command::CancelProcedure(request, reply) => {
            if control.procedures.list().iter().any(|at_work| at_work.id == request.id) {
                control.leader.writer().queue_event(event::cancel_requested(request.id, &request.reason));
            }
            procedures::cancel(control, &request, reply);
        }
        Command::ListScheduling(reply) => answer(reply, Ok(control.scheduling_of_all(now))),
        Command::FenceDropped(regions, reply) => dropped::fence(control, regions, reply),
        Command::GetFailoverVerdict(reply) => answer(reply, Ok(failover_verdict(control))),
        Command::Assess(reply) => answer(reply, Ok(assessment::assess(control, now))),
        Command::By(actor, command) => actor.does(|| handle(control, *command)),
    }
}

/// The order that a command changes.
fn subject(command: &Command) -> Option<Subject> {
    let node = |cluster: u64, id: u64| Some(Subject::Node(datanode(cluster, id)));
    match command {
        Command::CordonNode(request, _) => node(request.cluster_id, request.node_id),
        Command::DrainNode(request, _) => node(request.cluster_id, request.node_id),
        Command::DecommissionNode(request, _) => node(request.cluster_id, request.node_id),
        Command::AnnounceRestart(request, _) => node(request.cluster_id, request.node_id),
        Command::SetFailover(..) | Command::SetMaintenance(..) => Some(Subject::Failover),
        Command::MigrateRegion(..)
        | Command::DropRegion(..)
        | Command::AcceptLoss(..)
        | Command::Leave(..)
        | Command::FenceDropped(..)
        | Command::ExplainRegion(..)
        | Command::GetFailover(..)
        | Command::Fencing(..)
        | Command::Rebalance(..)
        | Command::Advise(..)
        | Command::ConfirmRestore(..)
        | Command::Split(..)
        | Command::Merge(..)
        | Command::ListProcedures(..)
        | Command::CancelProcedure(..)
        | Command::GetFailoverVerdict(..)
        | Command::Assess(..)
        | Command::ListScheduling(..) => None,
        Command::By(_, command) => subject(command),
    }
}

/// Tells whoever gave the command that it is not carried out.
fn refuse(command: Command, why: ControlError) {
    match command {
        Command::MigrateRegion(_, reply) => answer(reply, Err(why)),
        Command::DropRegion(_, reply) => answer(reply, Err(why)),
        Command::AcceptLoss(_, reply) => answer(reply, Err(why)),
        Command::ExplainRegion(_, reply) => answer(reply, Err(why)),
        Command::CordonNode(_, reply) => answer(reply, Err(why)),
        Command::DrainNode(_, reply) => answer(reply, Err(why)),
        Command::Leave(_, reply) | Command::FenceDropped(_, reply) => answer(reply, Err(why)),
        Command::DecommissionNode(_, reply) => answer(reply, Err(why)),
        Command::AnnounceRestart(_, reply) => answer(reply, Err(why)),
        Command::GetFailover(_, reply) => answer(reply, Err(why)),
        Command::SetFailover(_, reply) | Command::SetMaintenance(_, reply) => answer(reply, Err(why)),
        Command::Fencing(_, reply) => answer(reply, Err(why)),
        Command::Rebalance(_, reply) => answer(reply, Err(why)),
        Command::Advise(_, reply) => answer(reply, Err(why)),
        Command::ConfirmRestore(_, reply) => answer(reply, Err(why)),
        Command::Split(_, reply) => answer(reply, Err(why)),
        Command::Merge(_, reply) => answer(reply, Err(why)),
        Command::ListProcedures(_, reply) => answer(reply, Err(why)),
        Command::CancelProcedure(_, reply) => answer(reply, Err(why)),
        Command::ListScheduling(reply) => answer(reply, Err(why)),
        Command::GetFailoverVerdict(reply) => answer(reply, Err(why)),
        Command::Assess(reply) => answer(reply, Err(why)),
        Command::By(_, command) => refuse(*command, why),
    }
}

/// Answers. One that went away does not hear it.
pub(super) fn answer<T>(reply: Reply<T>, result: Result<T, ControlError>) {
    let _ = reply.send(result);
}

/// The datanode that a request names.
fn datanode(cluster: u64, id: u64) -> NodeKey {
    NodeKey::datanode(ClusterId(cluster), NodeId(id))
}

/// The datanode that a request names, where there is one.
fn known(control: &Control, cluster: u64, id: u64) -> Result<NodeKey, ControlError> {
    let node = datanode(cluster, id);
    if control.leader.nodes().contains_key(&node) {
        return Ok(node);
    }
    if control.orders.decommissioned(&node) {
        return Err(ControlError::NotFound(format!("{node} is not there: it was decommissioned")));
    }
    let of_cluster = |key: &NodeKey| key.role == Role::Datanode && key.cluster == node.cluster;
    let count = control.leader.nodes().iter().filter(|entry| of_cluster(entry.key())).count();
    Err(ControlError::NotFound(format!("there is no {node}; cluster {cluster} has {count} datanodes")))
}

/// Who gives an order, and when.
fn given<'a>(control: &Control, reason: &'a str, now: BootTime) -> Given<'a> {
    Given { reason, term: control.leader.term(), now, wall_ms: wall_clock_ms() }
}

/// Why something was not written.
pub(super) fn not_done(error: RelocateError) -> ControlError {
    match error {
        RelocateError::Moved(_) | RelocateError::TooMany(_) => ControlError::Refused(error.to_string()),
        RelocateError::Commit(error) => error.into(),
    }
}

/// Begins to drain a node, or says what that would do. The node is cordoned in the transaction that stores the drain: between
/// the two it could get new regions.
pub fn drain(
    control: &mut Control,
    request: &DrainNodeRequest,
    reply: Reply<DrainNodeResponse>,
    now: BootTime,
) {
    let beside = match check_drain(control, request, now) {
        Ok(()) if request.dry_run => None,
        Ok(()) => cordon_for_drain(control, request, now),
        Err(error) => return answer(reply, Err(error)),
    };
    procedures::drain(control, request, beside, reply);
}

/// Refused where no region could go anywhere: the node would be cordoned for nothing. A dry run says that of each region.
fn check_drain(control: &Control, request: &DrainNodeRequest, now: BootTime) -> Result<(), ControlError> {
    let node = known(control, request.cluster_id, request.node_id)?;
    if request.dry_run {
        return Ok(());
    }
    if control.procedures.drains(&node) {
        return Err(ControlError::Refused(format!("{node} is being drained already")));
    }
    can_be_emptied(control, node, now)
}

/// Refused where no region of a node could go anywhere.
fn can_be_emptied(control: &Control, node: NodeKey, now: BootTime) -> Result<(), ControlError> {
    let candidates = failover::candidates(control, node.cluster, now);
    let Some(entry) = control.leader.nodes().get(&node) else { return Ok(()) };
    let groups: BTreeSet<&str> =
        entry.regions.values().map(|region| region.group().map_or("", |group| &**group)).collect();
    // Its regions are where its own storage is.
    let needs = |group| Needs::new(&entry.storage, group, false, &[]);
    let suitable = suitable(&candidates, Some(node.id), &entry.storage);
    let takes = |candidate: &Candidate| {
        groups.iter().any(|group| candidate.exclusion_for(Some(node.id), suitable, needs(group)).is_none())
    };
    if let Some(group) = groups.first().filter(|_| !candidates.iter().any(takes)) {
        let reason = no_candidate_reason(&candidates, node.cluster, Some(node.id), needs(group));
        return Err(ControlError::Refused(format!("{node} cannot be drained: {reason}")));
    }
    Ok(())
}

/// A process of a datanode is about to end: its regions move away as in a drain, but the node is not cordoned, and the drain ends with the
/// process. Whoever asks again hears whether that goes on.
fn leave_in_order(control: &mut Control, request: &LeaveRequest, now: BootTime) -> Result<(), ControlError> {
    let node = known(control, request.cluster_id, request.node_id)?;
    let process = control.leader.nodes().get(&node).and_then(|entry| {
        let recorded = entry.holder.current().filter(|_| !entry.is_dead());
        recorded.filter(|recorded| recorded.nonce == request.incarnation_nonce)
    });
    if process.is_none() {
        return Err(ControlError::Refused(format!("another process of {node} is known")));
    }
    if control.orders.maintenance() {
        return Err(ControlError::Refused("maintenance is on: nothing moves by itself".to_owned()));
    }
    if control.orders.restarts_until(&node, now).is_some() {
        let why = format!("the restart of {node} is announced: its regions wait for it");
        return Err(ControlError::Refused(why));
    }
    if control.procedures.drains(&node) && control.procedures.outgoing(&node) > 0 {
        return Ok(());
    }
    can_be_emptied(control, node, now)?;
    if !control.procedures.drains(&node) {
        procedures::begin_drain(control, node, "the datanode is about to end", process, None)?;
    }
    Ok(())
}

/// What is stored beside the drain. `None`: the node is cordoned already.
fn cordon_for_drain(
    control: &mut Control,
    request: &DrainNodeRequest,
    now: BootTime,
) -> Option<CompanionWrite> {
    let node = datanode(request.cluster_id, request.node_id);
    let given = given(control, &request.reason, now);
    let (write, change) = control.orders.cordon(control.leader.keys(), node, true, given)?;
    Some(CompanionWrite {
        write,
        event: event::node_cordoned(&node, &request.reason),
        committed: Box::new(move |control, revision| control.orders.committed(change, revision)),
    })
}

/// Pauses failovers, or resumes them.
pub fn set_failover(
    control: &mut Control,
    request: &SetFailoverRequest,
    reply: Reply<GetFailoverResponse>,
    now: BootTime,
) {
    let given = given(control, &request.reason, now);
    let (pauses, lasts_ms) = match request.order {
        Some(Order::PauseMs(ms)) => (true, ms),
        Some(Order::ResumeMs(ms)) => (false, ms),
        None => {
            let why = "pause_ms or resume_ms must be set".to_owned();
            return answer(reply, Err(ControlError::Invalid { field: "order", why }));
        }
    };
    let lasts = Duration::from_millis(lasts_ms);
    if lasts > LONGEST_PAUSE {
        let why = format!(
            "{} h is longer than the {} h that are allowed: a pause that is forgotten must end",
            lasts.as_secs() / 3_600,
            LONGEST_PAUSE.as_secs() / 3_600
        );
        return answer(reply, Err(ControlError::Refused(why)));
    }
    let keys = control.leader.keys();
    let (change, event) = if pauses {
        (control.orders.pause(keys, lasts, given), event::failover_paused(lasts, &request.reason))
    } else {
        (control.orders.resume(keys, lasts, given), event::failover_resumed(lasts, &request.reason))
    };
    operator_settings::begin(control, change, Told::History(event), Answer::Failover(reply));
}

/// Switches maintenance on or off.
pub fn maintain(
    control: &mut Control,
    request: &SetMaintenanceRequest,
    reply: Reply<GetFailoverResponse>,
    now: BootTime,
) {
    let given = given(control, &request.reason, now);
    match control.orders.maintain(control.leader.keys(), request.on, given) {
        None => answer(reply, Ok(failover_state(control, None))),
        Some(change) => {
            let tell = if request.on { event::maintenance_on } else { event::maintenance_off };
            let told = Told::History(tell(&request.reason));
            operator_settings::begin(control, change, told, Answer::Failover(reply));
        }
    }
}

/// How failovers stand, with the regions of a cluster (of all, where none is named) that wait.
pub fn failover_state(control: &mut Control, cluster: Option<ClusterId>) -> GetFailoverResponse {
    let in_cluster = |region: RegionId| {
        cluster.is_none_or(|cluster| {
            control.leader.nodes().route_of(region).is_some_and(|(node, _)| node.cluster == cluster)
        })
    };
    let waiting = control.failover.waiting.iter().filter(|(region, _)| in_cluster(*region));
    let waiting =
        waiting.map(|(region, why)| StuckRegion { region_id: region.0, why: why.clone() }).collect();
    GetFailoverResponse { waiting, ..failover_verdict(control) }
}

/// The same without the regions, each of which costs a search.
fn failover_verdict(control: &mut Control) -> GetFailoverResponse {
    let now = control.leader.clock().now();
    let mut causes = assessment::assess(control, now).causes;
    let hold = causes::hold(control, false, now).filter(|hold| causes.iter().all(|it| it.code != hold.code));
    causes.extend(hold);
    let order = control.orders.failovers(now);
    let (verdict, why) = if order.maintenance {
        ("hold", format!("maintenance is on, nothing moves by itself: {}", order.reason))
    } else {
        // The brake hears of an order with the next turn of the loop; whoever gave it shall see it now.
        let mut brake = control.brake.clone();
        control.orders.apply_to(&mut brake, now);
        match brake.verdict(control.failover.in_flight(), now) {
            Verdict::Proceed { .. } => ("proceed", String::new()),
            Verdict::ReapedOnly { why, .. } => ("reaped_only", why.describe(now).to_string()),
            Verdict::Paused { why } => ("hold", why.describe(now).to_string()),
        }
    };
    GetFailoverResponse {
        verdict: verdict.to_owned(),
        why,
        nodes: count(control.fleet.counted.nodes),
        silent: count(control.fleet.counted.silent),
        paused_until_ms: order.paused_until_ms,
        resumed_until_ms: order.resumed_until_ms,
        maintenance: order.maintenance,
        reason: order.reason,
        term: control.leader.term().0,
        waiting: Vec::new(),
        causes,
    }
}

fn count(nodes: usize) -> u64 {
    u64::try_from(nodes).unwrap_or(u64::MAX)
}

/// Cordons a node, or ends that.
pub fn cordon(
    control: &mut Control,
    request: &CordonNodeRequest,
    reply: Reply<CordonNodeResponse>,
    now: BootTime,
) {
    let node = datanode(request.cluster_id, request.node_id);
    // What is wanted of a node can be taken back also where the node is not known any more.
    if !control.orders.cordoned(&node)
        && let Err(error) = known(control, request.cluster_id, request.node_id)
    {
        return answer(reply, Err(error));
    }
    if !request.cordoned && control.procedures.drains(&node) {
        let why = format!("{node} is being drained, which would go on: cancel the drain first");
        return answer(reply, Err(ControlError::Refused(why)));
    }
    let given = given(control, &request.reason, now);
    let tell = if request.cordoned { event::node_cordoned } else { event::node_uncordoned };
    match control.orders.cordon(control.leader.keys(), node, request.cordoned, given) {
        None => answer(reply, Ok(CordonNodeResponse {})),
        Some(change) => {
            let told = Told::History(tell(&node, &request.reason));
            operator_settings::begin(control, change, told, Answer::Cordon(reply));
        }
    }
}

/// Announces that a node restarts, or takes that back.
pub fn announce_restart(
    control: &mut Control,
    request: &AnnounceRestartRequest,
    reply: Reply<AnnounceRestartResponse>,
    now: BootTime,
) {
    let node = match known(control, request.cluster_id, request.node_id) {
        Ok(node) => node,
        Err(error) => return answer(reply, Err(error)),
    };
    let lasts = Duration::from_millis(request.for_ms);
    let given = given(control, &request.reason, now);
    let (event, until_ms) = if lasts.is_zero() {
        (event::restart_withdrawn(&node, &request.reason), 0)
    } else {
        let until_ms = given.wall_ms.saturating_add(request.for_ms);
        (event::restart_announced(&node, lasts, &request.reason), until_ms)
    };
    let process = control.leader.nodes().get(&node).and_then(|entry| entry.holder.current());
    let of = (node, process.map_or(0, |process| process.epoch));
    match control.orders.announce_restart(control.leader.keys(), of, lasts, given) {
        None => answer(reply, Ok(AnnounceRestartResponse { until_ms })),
        Some(change) => {
            let told = Told::History(event);
            operator_settings::begin(control, change, told, Answer::Restart(reply, until_ms));
        }
    }
}

/// Forgets a node, but for that it was decommissioned: should it come back, it gets no regions.
pub fn decommission(
    control: &mut Control,
    request: &DecommissionNodeRequest,
    reply: Reply<DecommissionNodeResponse>,
    now: BootTime,
) {
    let node = match known(control, request.cluster_id, request.node_id) {
        Ok(node) => node,
        Err(error) => return answer(reply, Err(error)),
    };
    let regions = control.leader.nodes().get(&node).map_or(0, |entry| entry.regions.len());
    let coming = control.procedures.incoming(&node).saturating_add(control.failover.incoming(&node));
    let refusal = if !control.orders.cordoned(&node) {
        Some(format!("{node} is not cordoned: cordon it first, so that it gets no more regions"))
    } else if regions > 0 {
        Some(format!("{node} still has {regions} regions: drain it first"))
    } else if coming > 0 {
        Some(format!("{coming} regions are on their way to {node}: wait for them, then drain it"))
    } else if control.procedures.drains(&node) {
        Some(format!("a drain of {node} is still at work: wait for its end, or cancel it"))
    } else if control.mailbox.pushers().is_connected(&node) {
        Some(format!("{node} is connected: stop it first"))
    } else {
        None
    };
    if let Some(why) = refusal {
        return answer(reply, Err(ControlError::Refused(why)));
    }
    let given = given(control, &request.reason, now);
    let Some(change) = control.orders.retire(control.leader.keys(), node, given) else {
        return answer(reply, Err(ControlError::Refused(format!("{node} is not cordoned"))));
    };
    let told = Told::History(event::node_decommissioned(&node, &request.reason));
    operator_settings::begin_to_forget(control, node, change, told, Answer::Decommission(reply));
}

/// Takes a region's route away.
pub fn drop_region(control: &mut Control, request: &DropRegionRequest, reply: Reply<DropRegionResponse>) {
    let region = RegionId(request.region_id);
    let (node, epoch) = match free_route(control, region) {
        Ok(found) => found,
        Err(error) => return answer(reply, Err(error)),
    };
    let of_keyspace = control.leader.nodes().get(&node).and_then(|entry| {
        let known = entry.regions.get(&region)?;
        known.range().and(known.group()).map(|name| (**name).to_owned())
    });
    if let Some(name) = of_keyspace {
        let why = format!(
            "region {region} has keys of keyspace {name}, which would have no region then. `metactl keyspace drop {name}` drops all of it"
        );
        return answer(reply, Err(ControlError::Refused(why)));
    }
    let (leader, reason) = (Arc::clone(&control.leader), request.reason.clone());
    control.work.spawn(actor::inherit(async move {
        let dropped = leader.drop_regions(&[(node, region, epoch)], &reason).await;
        answer(reply, dropped.map(|()| DropRegionResponse { epoch: epoch.0 }).map_err(not_done));
        Done::Nothing
    }));
}

/// Where a region is that nothing is at work on.
pub(super) fn free_route(control: &Control, region: RegionId) -> Result<(NodeKey, Epoch), ControlError> {
    let Some(route) = control.leader.nodes().route_of(region) else {
        return Err(ControlError::NotFound(format!("there is no region {region}")));
    };
    if let Some(id) = control.procedures.busy(region) {
        let why = format!("procedure {id} is at work on region {region}: wait for its end, or cancel it");
        return Err(ControlError::Refused(why));
    }
    if control.failover.is_in_flight(region) {
        let why = format!("region {region} is being given to another node, because its node is lost");
        return Err(ControlError::Refused(why));
    }
    Ok(route)
}

#[cfg(test)]
mod tests;
