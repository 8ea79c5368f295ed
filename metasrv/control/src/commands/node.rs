//! Commands on datanodes: cordon, drain, announce a restart, decommission, and leave at shutdown.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::format::format_count;
use metasrv_core::id::{ClusterId, NodeId, NodeKey};
use metasrv_core::placement::{Candidate, Needs};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    AnnounceRestartRequest, AnnounceRestartResponse, CordonNodeRequest, CordonNodeResponse,
    DecommissionNodeRequest, DecommissionNodeResponse, DrainNodeRequest, DrainNodeResponse, LeaveRequest,
};
use metasrv_store::schema::event;

use super::background::{commit_and_reply, origin};
use super::queue::Command;
use crate::context::settings::{self, ReportTarget, SettingSubject};
use crate::context::{Context, view};
use crate::procedures::drain::{self, Cordon, DrainSpec};
use crate::procedures::runner::{Origin, ProcedureRunner};
use crate::state::ControlState;
use metasrv_leader::{ControlError, NodeScheduling, Reply, answer, no_candidate_reason, node_arguments};

/// Cordons or uncordons a datanode.
impl Command for CordonNodeRequest {
    type Response = CordonNodeResponse;

    fn subject(&self) -> Option<SettingSubject> {
        Some(SettingSubject::Node(datanode(self.cluster_id, self.node_id)))
    }

    fn run(self, state: &mut ControlState, reply: Reply<CordonNodeResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let node = datanode(self.cluster_id, self.node_id);
        // A cordon can be lifted even if the datanode is no longer known.
        if !cx.settings.is_cordoned(&node)
            && let Err(error) = known_datanode(cx, self.cluster_id, self.node_id)
        {
            return answer(reply, Err(error));
        }
        if !self.cordoned && cx.claims.is_draining(&node) {
            let drains = state.procedures.list().into_iter().filter(|it| it.region_id == 0);
            let mut drains = drains.filter(|it| datanode(it.cluster_id, it.from_node) == node);
            let command = drains.next().map_or("list".to_owned(), |drain| format!("cancel {}", drain.id));
            let why =
                format!("{node:#} is being drained. Cancel the drain first: `metactl procedure {command}`");
            return answer(reply, Err(ControlError::Refused(why)));
        }
        let change_origin = origin(cx, &self.reason, now);
        let new_event = if self.cordoned { event::node_cordoned } else { event::node_uncordoned };
        match cx.settings.set_cordon(cx.leader.writer().keys(), node, self.cordoned, change_origin) {
            None => answer(reply, Ok(CordonNodeResponse {})),
            Some(change) => {
                let report = ReportTarget::History(new_event(&node, &self.reason));
                let commit = settings::commit(Arc::clone(&cx.leader), change, report);
                commit_and_reply(state, commit, reply, |_| CordonNodeResponse {});
            }
        }
    }
}

/// Announces the restart of a datanode, or withdraws the announcement.
impl Command for AnnounceRestartRequest {
    type Response = AnnounceRestartResponse;

    fn subject(&self) -> Option<SettingSubject> {
        Some(SettingSubject::Node(datanode(self.cluster_id, self.node_id)))
    }

    fn run(self, state: &mut ControlState, reply: Reply<AnnounceRestartResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let node = match known_datanode(cx, self.cluster_id, self.node_id) {
            Ok(node) => node,
            Err(error) => return answer(reply, Err(error)),
        };
        let duration = Duration::from_millis(self.for_ms);
        let change_origin = origin(cx, &self.reason, now);
        let (event, until_ms) = if duration.is_zero() {
            (event::restart_withdrawn(&node, &self.reason), 0)
        } else {
            let until_ms = change_origin.wall_ms.saturating_add(self.for_ms);
            (event::restart_announced(&node, duration, &self.reason), until_ms)
        };
        let process = cx.leader.nodes().get(&node).and_then(|entry| entry.process.current());
        let announced = (node, process.map_or(0, |process| process.epoch));
        match cx.settings.announce_restart(cx.leader.writer().keys(), announced, duration, change_origin) {
            None => answer(reply, Ok(AnnounceRestartResponse { until_ms })),
            Some(change) => {
                let report = ReportTarget::History(event);
                let commit = settings::commit(Arc::clone(&cx.leader), change, report);
                commit_and_reply(state, commit, reply, move |state| {
                    if let Some(mut entry) = state.cx.leader.nodes().lock(&node) {
                        entry.announce_restart(now + duration);
                    }
                    AnnounceRestartResponse { until_ms }
                });
            }
        }
    }
}

/// Deletes the records of a datanode, and marks it as decommissioned so that it gets no regions if it
/// returns.
impl Command for DecommissionNodeRequest {
    type Response = DecommissionNodeResponse;

    fn subject(&self) -> Option<SettingSubject> {
        Some(SettingSubject::Node(datanode(self.cluster_id, self.node_id)))
    }

    fn run(self, state: &mut ControlState, reply: Reply<DecommissionNodeResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let node = match known_datanode(cx, self.cluster_id, self.node_id) {
            Ok(node) => node,
            Err(error) => return answer(reply, Err(error)),
        };
        if let Some(why) = decommission_obstacle(cx, &node) {
            return answer(reply, Err(ControlError::Refused(why)));
        }
        let change_origin = origin(cx, &self.reason, now);
        let Some(change) = cx.settings.mark_decommissioned(cx.leader.writer().keys(), node, change_origin)
        else {
            return answer(reply, Err(ControlError::Refused(not_cordoned(&node))));
        };
        let report = ReportTarget::History(event::node_decommissioned(&node, &self.reason));
        let commit = settings::commit_decommission(Arc::clone(&cx.leader), node, change, report);
        commit_and_reply(state, commit, reply, |_| DecommissionNodeResponse {});
    }
}

/// Cordons a datanode and starts to drain it, or previews the drain. Replies when the drain is stored.
impl Command for DrainNodeRequest {
    type Response = DrainNodeResponse;

    fn subject(&self) -> Option<SettingSubject> {
        Some(SettingSubject::Node(datanode(self.cluster_id, self.node_id)))
    }

    fn run(self, state: &mut ControlState, reply: Reply<DrainNodeResponse>, now: BootTime) {
        let cx = &mut state.cx;
        if let Err(error) = check_drain(cx, &self, now) {
            return answer(reply, Err(error));
        }
        let node = datanode(self.cluster_id, self.node_id);
        let preview = drain::preview(cx, node, now);
        if self.dry_run {
            return answer(reply, Ok(preview));
        }
        let change_origin = origin(cx, &self.reason, now);
        let cordon = cx.settings.set_cordon(cx.leader.writer().keys(), node, true, change_origin);
        let cordon = cordon.map(|(write, change)| Cordon {
            write,
            change,
            event: event::node_cordoned(&node, &self.reason),
        });
        let spec = DrainSpec { node, reason: self.reason, leaving: None, cordon };
        let caller =
            Origin::reply(reply, move |receipt| DrainNodeResponse { procedure_id: receipt.id.0, ..preview });
        let _ = state.procedures.submit(cx, Box::new(spec), caller, now);
    }
}

/// Moves the regions off a datanode whose process is shutting down.
impl Command for LeaveRequest {
    type Response = ();

    fn run(self, state: &mut ControlState, reply: Reply<()>, now: BootTime) {
        answer(reply, drain_for_shutdown(&mut state.cx, &mut state.procedures, &self, now));
    }
}

/// Returns the scheduling state of every datanode.
pub struct ListScheduling;

impl Command for ListScheduling {
    type Response = BTreeMap<NodeKey, NodeScheduling>;

    fn run(self, state: &mut ControlState, reply: Reply<BTreeMap<NodeKey, NodeScheduling>>, now: BootTime) {
        answer(reply, Ok(view::scheduling_of_all(&state.cx, now)));
    }
}

/// Starts a drain for a datanode process that is shutting down. The datanode is not cordoned, and the drain
/// ends with the process. A repeated request succeeds as long as the drain can continue.
fn drain_for_shutdown(
    cx: &mut Context,
    procedures: &mut ProcedureRunner,
    request: &LeaveRequest,
    now: BootTime,
) -> Result<(), ControlError> {
    let node = known_datanode(cx, request.cluster_id, request.node_id)?;
    let process = cx.leader.nodes().get(&node).and_then(|entry| {
        let recorded = entry.process.current().filter(|_| !entry.is_dead());
        recorded.filter(|recorded| recorded.nonce == request.incarnation_nonce)
    });
    if process.is_none() {
        return Err(ControlError::Refused(format!(
            "the request does not come from the current process of {node:#}"
        )));
    }
    if cx.settings.maintenance() {
        return Err(ControlError::Refused("maintenance is on, so no region moves automatically".to_owned()));
    }
    if cx.settings.restarts_until(&node, now).is_some() {
        let why = format!("a restart of {node:#} was announced, so its regions stay in place");
        return Err(ControlError::Refused(why));
    }
    // The only target may be full because of a region that is already moving there.
    if cx.claims.outgoing(&node) == 0 {
        check_has_target(cx, node, now)?;
    }
    if !cx.claims.is_draining(&node) {
        let spec = DrainSpec {
            node,
            reason: "the datanode is shutting down".to_owned(),
            leaving: process,
            cordon: None,
        };
        procedures.submit(cx, Box::new(spec), Origin::detached(), now)?;
    }
    Ok(())
}

/// Checks that a drain may start. A drain that could move no region is refused, because it would cordon the
/// datanode for nothing. A dry run is allowed, and reports each stuck region.
fn check_drain(cx: &Context, request: &DrainNodeRequest, now: BootTime) -> Result<(), ControlError> {
    let node = known_datanode(cx, request.cluster_id, request.node_id)?;
    if request.dry_run {
        return Ok(());
    }
    if cx.claims.is_draining(&node) {
        return Err(ControlError::Refused(format!(
            "{node:#} is already being drained. Run `metactl procedure list` to see the progress"
        )));
    }
    check_has_target(cx, node, now)
}

/// Fails if the datanode has regions and no other datanode could take any of them.
fn check_has_target(cx: &Context, node: NodeKey, now: BootTime) -> Result<(), ControlError> {
    let candidates = view::candidates(cx, node.cluster, now);
    let Some(entry) = cx.leader.nodes().get(&node) else { return Ok(()) };
    let groups: BTreeSet<&str> =
        entry.regions.values().map(|region| region.group().map_or("", |group| &**group)).collect();
    // Assume that the regions are in the datanode's own storage.
    let needs = |group| Needs::new(entry.storage.id(), group, false, &[]);
    let takes = |candidate: &Candidate| {
        groups.iter().any(|group| candidate.exclusion_for(Some(node.id), needs(group)).is_none())
    };
    if let Some(group) = groups.first().filter(|_| !candidates.iter().any(takes)) {
        let reason = no_candidate_reason(&candidates, node.cluster, Some(node.id), needs(group));
        return Err(ControlError::Refused(format!("{node:#} cannot be drained: {reason}")));
    }
    Ok(())
}

/// Returns the reason why a datanode cannot be decommissioned yet, with the next step.
fn decommission_obstacle(cx: &Context, node: &NodeKey) -> Option<String> {
    let regions = cx.leader.nodes().get(node).map_or(0, |entry| entry.regions.len());
    let incoming = cx.claims.incoming(node);
    let drain = format!("`metactl node drain {} --wait`", node_arguments(node));
    let (is_cordoned, held) = (cx.settings.is_cordoned(node), format_count(regions, "region"));
    Some(if cx.claims.is_draining(node) {
        format!("{node:#} is being drained, and still has {held}. Run `metactl wait --for idle`, then retry")
    } else if regions > 0 {
        let state = if is_cordoned { "" } else { " is not cordoned, and" };
        format!("{node:#}{state} still has {held}. Run {drain} first")
    } else if !is_cordoned {
        not_cordoned(node)
    } else if incoming > 0 {
        format!("{node:#} is about to receive {}. Run {drain} first", format_count(incoming, "region"))
    } else if cx.mailbox.pushers().is_connected(node) {
        format!("{node:#} is connected. Stop its process first")
    } else {
        return None;
    })
}

fn not_cordoned(node: &NodeKey) -> String {
    format!(
        "{node:#} is not cordoned, so it can still receive regions. Run `metactl node cordon {}` first",
        node_arguments(node)
    )
}

fn datanode(cluster: u64, id: u64) -> NodeKey {
    NodeKey::datanode(ClusterId(cluster), NodeId(id))
}

/// Returns the key of the datanode that a request names. Fails if the leader does not know the datanode.
fn known_datanode(cx: &Context, cluster: u64, id: u64) -> Result<NodeKey, ControlError> {
    let node = datanode(cluster, id);
    if cx.leader.nodes().contains_key(&node) {
        return Ok(node);
    }
    if cx.settings.is_decommissioned(&node) {
        return Err(ControlError::NotFound(format!("{node:#} was decommissioned")));
    }
    Err(ControlError::NotFound(cx.leader.nodes().datanode_not_found(&node)))
}
