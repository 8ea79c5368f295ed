//! An operator lets writes go on without metasrv, and takes that back: [`crate::leader::Reliance`].

use std::sync::Arc;

use metasrv_core::id::{NodeKey, Role};
use metasrv_proto::admin::{FencingRecord, FencingRequest, FencingResponse};

use super::{Control, Done};
use crate::clock::wall_clock_ms;
use crate::control::commands::{answer, not_done};
use crate::leader::{ControlError, Leader, Node, Reliance, Reply};
use crate::mailbox::Pushers;
use crate::schema::{event, record};
use crate::store::Change;
use crate::store::fenced::Write;

/// Datanodes that an answer names at most.
const MOST_NAMED: usize = 16;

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
    if fencing.state() != Reliance::Ends
        || !writing_on(&leader, control.mailbox.pushers()).is_empty()
        || !fencing.begin_change()
    {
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

fn describe(leader: &Leader, connected: &Pushers) -> FencingResponse {
    let fencing = leader.leadership().fencing();
    let waits_for = match fencing.state() {
        Reliance::Off => lacking(leader, connected),
        Reliance::Ends => writing_on(leader, connected),
        Reliance::Begins | Reliance::On => Vec::new(),
    };
    FencingResponse {
        state: fencing.state().name().to_owned(),
        term: leader.term().0,
        waits_for,
        lease_bound_nodes: Vec::new(),
    }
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
    named(leader, |key, node| match connected.is_connected(key) {
        _ if node.regions.is_empty() || node.is_dead() => None,
        false => Some("is not connected, and may write past its leases"),
        true => node.writes_on.then_some("writes past its leases still"),
    })
}

fn named(leader: &Leader, look: impl Fn(&NodeKey, &Node) -> Option<&'static str>) -> Vec<String> {
    let datanodes = leader.nodes().iter().filter(|entry| entry.key().role == Role::Datanode);
    let mut found: Vec<(NodeKey, &str)> =
        datanodes.filter_map(|entry| Some((*entry.key(), look(entry.key(), &entry)?))).collect();
    found.sort_unstable();
    found.truncate(MOST_NAMED);
    found.into_iter().map(|(node, why)| format!("{node} {why}")).collect()
}
