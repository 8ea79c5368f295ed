//! An operator lets writes go on without metasrv, and takes that back: [`crate::leader::Reliance`].

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{Incarnation, NodeKey, Role};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::instruction::Action;
use metasrv_proto::admin::{CloseRegions, FencingRecord, FencingRequest, FencingResponse, Instruction};
use metasrv_proto::meta::mailbox_message::Payload;

use super::{Control, Done};
use crate::clock::wall_clock_ms;
use crate::conditions::Kind;
use crate::control::commands::{answer, not_done};
use crate::leader::{ControlError, Leader, Node, Reliance, Reply};
use crate::mailbox::{HeartbeatMailbox, Pushers};
use crate::schema::{event, record};
use crate::store::Change;
use crate::store::fenced::Write;
use crate::wire;

/// Datanodes that an answer names at most.
const MOST_NAMED: usize = 16;

/// Maximum number of barriers in flight.
const MAX_BARRIERS: usize = 512;

/// Time for which a barrier occupies its slot if it gets no reply.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// Shows how it is, or changes it. Answered when that is stored.
pub(super) fn handle(control: &mut Control, request: &FencingRequest, reply: Reply<FencingResponse>) {
    let (leader, connected) = (Arc::clone(&control.leader), Arc::clone(control.mailbox.pushers()));
    let fencing = leader.leadership().fencing();
    let wanted = match (request.on, fencing.state()) {
        (Some(true), Reliance::Off | Reliance::Ends) => Reliance::On,
        (Some(false), Reliance::On) => Reliance::Ends,
        _ => return answer(reply, Ok(describe(&leader, &connected))),
    };
    if !fencing.begin_change() {
        return answer(reply, Err(ControlError::Busy));
    }
    if wanted == Reliance::On {
        let before = fencing.state();
        // From here on nobody is admitted whose storage accepts older writers; who is there already is looked at after that.
        if before == Reliance::Off {
            fencing.set(Reliance::Begins);
        }
        let missing = lacking(&leader, &connected);
        if !missing.is_empty() {
            fencing.set(before);
            fencing.end_change();
            let why = format!("not every datanode can: {}", missing.join("; "));
            return answer(reply, Err(ControlError::Refused(why)));
        }
    }
    let stored = FencingRecord {
        ends: wanted == Reliance::Ends,
        reason: request.reason.clone(),
        at_ms: wall_clock_ms(),
        term: leader.term().0,
    };
    let told = if wanted == Reliance::On { event::fencing_on } else { event::fencing_off };
    let told = told(&request.reason);
    control.work.spawn(async move {
        let fencing = leader.leadership().fencing();
        let change = Change::Put { key: leader.keys().fencing(), value: record::encode(&stored) };
        let write = Write { change, expected_mod_revision: fencing.revision() };
        let outcome = leader.change_routes(&[], vec![write], vec![told]).await;
        match &outcome {
            Ok(revision) => fencing.stored(wanted, *revision),
            Err(_) if fencing.state() == Reliance::Begins => fencing.set(Reliance::Off),
            Err(_) => {}
        }
        fencing.end_change();
        answer(reply, outcome.map(|_| describe(&leader, &connected)).map_err(not_done));
        Done::Nothing
    });
}

/// Where every datanode goes by its leases again, leases protect again.
pub(super) fn turn(control: &mut Control) {
    let leader = Arc::clone(&control.leader);
    let fencing = leader.leadership().fencing();
    if fencing.state() != Reliance::Ends {
        return;
    }
    send_barriers(control);
    if !writing_on(&leader, control.mailbox.pushers()).is_empty() || !fencing.begin_change() {
        return;
    }
    control.work.spawn(async move {
        let fencing = leader.leadership().fencing();
        let change = Change::Delete { key: leader.keys().fencing() };
        let write = Write { change, expected_mod_revision: fencing.revision() };
        match leader.change_routes(&[], vec![write], Vec::new()).await {
            Ok(_) => fencing.stored(Reliance::Off, 0),
            Err(error) => tracing::warn!(term = %leader.term(), %error, "that storages are not relied on any more is not stored"),
        }
        fencing.end_change();
        Done::Nothing
    });
}

/// Sends a barrier to each datanode whose permission to write past its leases was withdrawn.
fn send_barriers(control: &mut Control) {
    let (mut in_flight, mut due) = (0_usize, Vec::new());
    for entry in control.leader.nodes().iter() {
        in_flight = in_flight.saturating_add(usize::from(entry.past_lease.has_barrier_in_flight()));
        let process = entry.holder.current().filter(|_| entry.past_lease.needs_barrier());
        let connected =
            process.filter(|process| control.mailbox.pushers().stream(entry.key(), *process).is_some());
        due.extend(connected.map(|process| (*entry.key(), process)));
    }
    for (node, process) in due.into_iter().take(MAX_BARRIERS.saturating_sub(in_flight)) {
        let entry = control.leader.nodes().get_mut(&node);
        if !entry.is_some_and(|mut entry| {
            entry.holder.current() == Some(process) && entry.past_lease.begin_barrier()
        }) {
            continue;
        }
        let (leader, mailbox) = (Arc::clone(&control.leader), Arc::clone(&control.mailbox));
        control.work.spawn(async move {
            // A peer without a nonce knows neither instructions nor writes past a lease.
            let replied = process.nonce == 0 || barrier(&leader, &mailbox, &node, process).await;
            if let Some(mut entry) =
                leader.nodes().get_mut(&node).filter(|it| it.holder.current() == Some(process))
            {
                entry.past_lease.end_barrier(replied);
            }
            Done::Nothing
        });
    }
}

/// Sends an instruction that changes nothing, and returns whether the process replied.
async fn barrier(leader: &Leader, mailbox: &HeartbeatMailbox, node: &NodeKey, process: Incarnation) -> bool {
    let action = Some(Action::CloseRegions(CloseRegions::default()));
    let instruction = Instruction { term: leader.term().0, incarnation_nonce: process.nonce, action };
    let message = mailbox.message(node, "barrier", Payload::Instruction(instruction));
    let header = wire::response_header(node, leader.term(), leader.installation());
    let deadline = tokio::time::Instant::now() + BARRIER_TIMEOUT;
    let replied = mailbox.send(node, header, message, BARRIER_TIMEOUT).await.is_ok();
    if !replied {
        // A full queue fails at once, and the next turn would retry without a pause.
        tokio::time::sleep_until(deadline).await;
    }
    replied && mailbox.pushers().process(node) == Some(process)
}

/// Raises or clears the warning about datanodes that stop writing without metasrv although fencing is on.
pub(super) fn report_lease_bound(leader: &Leader, now: BootTime) {
    let nodes = if leader.leadership().fencing().lets_write_on() { lease_bound(leader) } else { Vec::new() };
    if nodes.is_empty() {
        leader.metrics().found.clear(Kind::LeaseBoundDatanodes, "");
    } else {
        let what =
            format!("fencing is on, but without metasrv these datanodes stop writing: {}", nodes.join(", "));
        leader.found(Kind::LeaseBoundDatanodes, "", &what, now);
    }
}

fn describe(leader: &Leader, connected: &Pushers) -> FencingResponse {
    let fencing = leader.leadership().fencing();
    let waits_for = match fencing.state() {
        Reliance::Off => lacking(leader, connected),
        Reliance::Ends => writing_on(leader, connected),
        Reliance::On => unconfirmed(leader, connected),
        Reliance::Begins => Vec::new(),
    };
    let (state, lease_bound_nodes) = (fencing.state().name().to_owned(), lease_bound(leader));
    FencingResponse { state, term: leader.term().0, waits_for, lease_bound_nodes }
}

/// Datanodes that stop writing when their leases expire, even while fencing is on.
fn lease_bound(leader: &Leader) -> Vec<String> {
    named(leader, |_, node| (node.past_lease.is_lease_bound() && !node.is_dead()).then_some(""))
}

/// Datanodes that have not reported yet that they write past their leases.
fn unconfirmed(leader: &Leader, connected: &Pushers) -> Vec<String> {
    named(leader, |key, node| {
        let matters = !node.is_dead() && (connected.is_connected(key) || !node.regions.is_empty());
        let is_known = node.writes_on || node.past_lease.is_lease_bound();
        (matters && !is_known).then_some("has not confirmed that it writes past its leases")
    })
}

/// Datanodes that do not say that their storage refuses older writers, or say nothing. Whoever is away without regions is asked when it comes.
fn lacking(leader: &Leader, connected: &Pushers) -> Vec<String> {
    named(leader, |key, node| match connected.is_connected(key) {
        false if node.regions.is_empty() => None,
        false => Some("is not connected, and has regions"),
        true if node.fences => None,
        true => Some("does not say that its storage refuses older writers (RegionServer::storage)"),
    })
}

/// Datanodes that may write past their leases.
fn writing_on(leader: &Leader, connected: &Pushers) -> Vec<String> {
    let now = leader.clock().now();
    // The previous writer of a region is fenced only once the next one has opened the region.
    let is_opening = |node: &Node| {
        leader.regions_apart(node, now).into_iter().any(|region| {
            node.regions.granted_at(&region).is_none()
                && !node.is_unwritten(region)
                && !node.regions.is_withheld(&region)
                && node.failure(region).is_none()
        })
    };
    named(leader, |key, node| match connected.is_connected(key) {
        _ if node.regions.is_empty() || node.is_dead() => None,
        false => Some("is not connected, and may write past its leases"),
        true if node.writes_on => Some("writes past its leases still"),
        true if !node.past_lease.is_settled() => Some("has not confirmed that it keeps to its leases"),
        true => {
            is_opening(node).then_some("is opening regions whose previous writer may write past its leases")
        }
    })
}

fn named(leader: &Leader, look: impl Fn(&NodeKey, &Node) -> Option<&'static str>) -> Vec<String> {
    let datanodes = leader.nodes().iter().filter(|entry| entry.key().role == Role::Datanode);
    let mut found: Vec<(NodeKey, &str)> =
        datanodes.filter_map(|entry| Some((*entry.key(), look(entry.key(), &entry)?))).collect();
    found.sort_unstable();
    let more = found.len().saturating_sub(MOST_NAMED);
    let shown =
        found.into_iter().take(MOST_NAMED).map(|(node, why)| format!("{node} {why}").trim_end().to_owned());
    shown.chain((more > 0).then(|| format!("and {more} more"))).collect()
}
