//! Why regions have no writer: first what happened to their datanodes, then what keeps them from moving. `docs/health.md` lists the codes.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::detector::Health;
use metasrv_core::failover_brake::{PauseReason, Verdict};
use metasrv_core::id::{NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Group, Placer};
use metasrv_core::time::BootTime;
use metasrv_core::verdict::Contact;
use metasrv_proto::admin::Cause;

use super::{Control, failover, presence};
use crate::clock::{wall_clock_after, wall_clock_before};
use crate::leader::{Node, no_candidate_reason};
use crate::words::{counted, lasting};

/// Of these regions, each of which stands for those of its datanode.
pub(super) fn of(
    control: &Control,
    faults: impl IntoIterator<Item = (NodeKey, RegionId)>,
    now: BootTime,
) -> Vec<Cause> {
    let (mut causes, mut held, mut stuck) = (Vec::new(), None, None);
    let mut by_cluster = BTreeMap::new();
    for (key, region) in faults {
        let candidates =
            by_cluster.entry(key.cluster).or_insert_with(|| failover::candidates(control, key.cluster, now));
        let target = target(control, &key, region, candidates);
        let Some(node) = control.leader.nodes().get(&key) else { continue };
        let is_heard = control.leader.contact(&node, now) == Contact::Heard;
        if let Some(planned) = restart(control, &key, now).filter(|_| !is_heard) {
            causes.push(planned);
            continue;
        }
        if node.regions.get(&region).is_some_and(|route| route.awaits_recovery()) && is_heard {
            causes.push(restored(control, region));
            continue;
        }
        let hold = hold(control, node.is_dead(), now);
        let next = target.as_ref().ok().filter(|_| hold.is_none()).copied();
        let found = match is_heard {
            true => unopened(&key, &node, region, next, now),
            false => lost(control, &key, &node, next.is_some(), now),
        };
        if !causes.iter().any(|known: &Cause| known.text == found.text) {
            causes.push(found);
        }
        if !is_heard || node.unserved(region).is_some() {
            held = held.or(hold);
            stuck = stuck.or(target.err().map(|why| cause("no_target", why, "metactl node list")));
        }
    }
    causes.extend(held.into_iter().chain(stuck));
    causes
}

/// What holds failovers. `has_ended`: of a process that is known to have ended, which a leader's doubt of its own hearing does not hold.
pub(super) fn hold(control: &Control, has_ended: bool, now: BootTime) -> Option<Cause> {
    let order = control.orders.failovers(now);
    let by = by(&order.actor, &order.reason);
    let ordered = |cause| Some(Cause { since_ms: order.at_ms, actor: order.actor.clone(), ..cause });
    if order.maintenance {
        let text = format!("maintenance is on ({by}): nothing moves by itself");
        return ordered(cause("maintenance", text, "metactl maintenance off --reason TEXT"));
    }
    let mut brake = control.brake.clone();
    control.orders.apply_to(&mut brake, now);
    let why = match brake.verdict(control.failover.in_flight(), now) {
        Verdict::Proceed { .. } => return None,
        Verdict::ReapedOnly { .. } if has_ended => return None,
        Verdict::Paused { why } | Verdict::ReapedOnly { why, .. } => why,
    };
    let braked = |code| cause(code, why.describe(now).to_string(), "metactl failover resume --for 10m");
    let ending = |until: BootTime, cause| Cause { until_ms: wall_clock_after(until.since(now)), ..cause };
    match why {
        PauseReason::Operator { until, .. } => {
            let text = format!("failovers are paused ({by}), {} left", lasting(until.since(now)));
            ordered(ending(until, cause("failover_paused", text, "metactl failover resume --reason TEXT")))
        }
        PauseReason::Stalled { until, .. } => Some(ending(until, braked("failover_paused"))),
        PauseReason::CalmingDown { until, .. } => Some(ending(until, braked("too_many_silent"))),
        PauseReason::TooManySilent { since, .. } => {
            Some(Cause { since_ms: wall_clock_before(now.since(since)), ..braked("too_many_silent") })
        }
    }
}

/// A datanode that could take the region, or why there is none.
fn target(
    control: &Control,
    from: &NodeKey,
    region: RegionId,
    candidates: &[Candidate],
) -> Result<NodeId, String> {
    let copied = failover::Copied::on(&control.leader, from, region);
    let placed = Placer::new(candidates).place_in_group(&mut Group::new(), Some(from.id), copied.needs());
    placed.ok_or_else(|| no_candidate_reason(candidates, from.cluster, Some(from.id), copied.needs()))
}

fn restart(control: &Control, key: &NodeKey, now: BootTime) -> Option<Cause> {
    let left = control.orders.restarts_until(key, now)?.since(now);
    let order = control.orders.of_node(key)?;
    let by = by(&order.actor, &order.reason);
    let text =
        format!("datanode {} restarts ({by}). Its regions wait for it, {} left", key.id, lasting(left));
    Some(Cause {
        since_ms: order.at_ms,
        until_ms: wall_clock_after(left),
        node_id: key.id.0,
        actor: order.actor.clone(),
        ..cause("restart_planned", text, "metactl wait --for healthy --timeout 1h")
    })
}

/// Of a datanode that is not heard. `moves`: nothing holds its regions but time.
fn lost(control: &Control, key: &NodeKey, node: &Node, moves: bool, now: BootTime) -> Cause {
    let (leader, silence) = (&control.leader, presence::silence(control, node, now));
    let leased_for = match node.is_dead() || leader.leadership().fencing().is_relied_on() {
        true => Duration::ZERO,
        false => {
            let own = node.holder.last_grant().map_or(now, |at| at + leader.timing().grant_wait());
            own.max(leader.leadership().old_leases_expired_at()).since(now)
        }
    };
    let is_lost =
        matches!(leader.nodes().health(node, &leader.nodes().listening(), now), Health::Lost { .. });
    let (regions, state) = (counted(node.regions.len(), "region"), presence::state(control, node, now));
    let (what, left) = if !is_lost && node.holder.newest() != node.holder.current() {
        let left = lasting(leased_for);
        (
            format!("has restarted. It gets its {regions} back in {left}, when the old leases are over"),
            Some(leased_for),
        )
    } else if !moves {
        (state, None)
    } else {
        let waited_for = if is_lost || node.is_dead() { silence } else { leader.timing().region_lease };
        let left = waited_for.saturating_sub(silence).max(leased_for);
        let when =
            if left.is_zero() { "now".to_owned() } else { format!("in {} unless it returns", lasting(left)) };
        (format!("{state}. Its {regions} will move {when}"), Some(left))
    };
    let host = [&node.host, &node.hostname].into_iter().find(|host| !host.is_empty());
    let host = host.map_or_else(String::new, |host| format!("{host}, "));
    let text = format!("datanode {} ({host}{}) {what}", key.id, node.addr);
    Cause {
        since_ms: wall_clock_before(silence),
        until_ms: left.map_or(0, wall_clock_after),
        node_id: key.id.0,
        ..cause(if node.has_left() { "node_stopped" } else { "node_lost" }, text, &show(key))
    }
}

/// Of a datanode that is heard, and does not write to the region.
fn unopened(key: &NodeKey, node: &Node, region: RegionId, next: Option<NodeId>, now: BootTime) -> Cause {
    let (why, since) = if let Some(failure) = node.failure(region) {
        let (attempts, ago) = (counted(failure.count, "attempt"), lasting(now.since(failure.last)));
        let next = next.map_or_else(String::new, |next| format!(". Datanode {next} can take it"));
        (format!("\"{}\" ({attempts}, the last {ago} ago){next}", failure.why), Some(failure.since))
    } else if node.lacks_data_of(region) {
        (
            format!(
                "its data is in storage {}, and the datanode has {}",
                node.storage_of(region),
                node.storage
            ),
            None,
        )
    } else if let Some(from) = node.taken_over.get(&region) {
        let text = format!("datanode {} has failed. Other datanodes open its regions now", from.id);
        let until_ms = wall_clock_after(Duration::ZERO);
        return Cause {
            node_id: from.id.0,
            until_ms,
            ..cause("node_lost", text, "metactl region list --writer none")
        };
    } else {
        let since = node.under_way_since.map_or(now, |(_, since)| since);
        (format!("it reports neither the region nor an error for {}", lasting(now.since(since))), Some(since))
    };
    Cause {
        since_ms: since.map_or(0, |since| wall_clock_before(now.since(since))),
        node_id: key.id.0,
        ..cause("open_failed", format!("datanode {} cannot open region {region}: {why}", key.id), &show(key))
    }
}

/// Returns the cause for a region that waits for the recovery after a restore.
fn restored(control: &Control, region: RegionId) -> Cause {
    let status = control.leader.recovery();
    if let Some(why) = status.held.get(&region) {
        return cause(
            "restore_held",
            format!("region {region} is held: {why}"),
            "metactl snapshot confirm --dry-run",
        );
    }
    let why = if status.error.is_empty() { "it needs a datanode of that storage" } else { &status.error };
    let text = format!(
        "region {region} was restored, and the leader has not compared it with its storage yet: {why}"
    );
    cause("restore_pending", text, "metactl node list")
}

fn cause(code: &str, text: String, command: &str) -> Cause {
    Cause { code: code.to_owned(), text, command: command.to_owned(), ..Cause::default() }
}

fn show(node: &NodeKey) -> String {
    match node.cluster.0 {
        0 => format!("metactl node show {}", node.id),
        cluster => format!("metactl node show {} --cluster {cluster}", node.id),
    }
}

/// `ops1: "kernel update"`.
fn by(actor: &str, reason: &str) -> String {
    let actor = if actor.is_empty() { "an operator" } else { actor };
    if reason.is_empty() { actor.to_owned() } else { format!("{actor}: \"{reason}\"") }
}
