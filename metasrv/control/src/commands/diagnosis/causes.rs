//! Explains why regions have no writer: first the faults of their datanodes, then the obstacles to moving
//! them. `docs/health.md` lists the codes.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_base::clock::{wall_clock_after, wall_clock_before};
use metasrv_base::format::{format_count, format_duration};
use metasrv_core::detector::Health;
use metasrv_core::failover_brake::{BrakeDecision, PauseReason};
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Group, Placer, admit_last_resorts};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Cause;

use crate::context::Context;
use crate::context::view::{self, RegionSnapshot};
use crate::monitors::presence;
use metasrv_leader::{Node, no_candidate_reason};

/// Returns the causes for regions without a writer. Each given region represents all such regions of its
/// datanode.
pub fn for_regions(
    cx: &Context,
    faults: impl IntoIterator<Item = (NodeKey, RegionId)>,
    now: BootTime,
) -> Vec<Cause> {
    let (mut causes, mut held, mut stuck) = (Vec::new(), None, None);
    let mut by_cluster = BTreeMap::new();
    for (key, region) in faults {
        let candidates =
            by_cluster.entry(key.cluster).or_insert_with(|| view::candidates(cx, key.cluster, now));
        admit_last_resorts(candidates);
        let target = find_target(cx, &key, region, candidates);
        let Some(node) = cx.leader.nodes().get(&key) else { continue };
        let is_heard = cx.leader.contact(&node, now) == Contact::Heard;
        if let Some(planned) = restart_cause(cx, &key, now).filter(|_| !is_heard) {
            causes.push(planned);
            continue;
        }
        if node.regions.get(&region).is_some_and(|route| route.awaits_recovery()) && is_heard {
            causes.push(restore_cause(cx, region));
            continue;
        }
        let impaired =
            if is_heard { super::impairment::causes(cx, &key, &node, region, now) } else { Vec::new() };
        if !impaired.is_empty() {
            for found in impaired {
                if !causes.iter().any(|known: &Cause| known.text == found.text) {
                    causes.push(found);
                }
            }
            continue;
        }
        let hold = failover_hold(cx, node.is_dead(), now);
        let next = target.as_ref().ok().filter(|_| hold.is_none()).copied();
        let found = match is_heard {
            true => open_failure_cause(&key, &node, region, next, now),
            false => lost_node_cause(cx, &key, &node, next.is_some(), now),
        };
        if !causes.iter().any(|known: &Cause| known.text == found.text) {
            causes.push(found);
        }
        if !is_heard || node.unserved_reason(region).is_some() {
            held = held.or(hold);
            stuck = stuck.or(target.err().map(|why| cause("no_target", why, "metactl node list")));
        }
    }
    let held = held.filter(|held| causes.iter().all(|known| known.code != held.code));
    causes.extend(held.into_iter().chain(stuck));
    causes
}

/// Returns the cause that holds failovers, if there is one. `has_ended` means that the datanode's process is
/// known to have ended, so a brake that only distrusts silence does not apply.
pub fn failover_hold(cx: &Context, has_ended: bool, now: BootTime) -> Option<Cause> {
    let setting = cx.settings.failover_record(now);
    let by = format_actor(&setting.actor, &setting.reason);
    let by_operator = |cause| Some(Cause { since_ms: setting.at_ms, actor: setting.actor.clone(), ..cause });
    if setting.maintenance {
        let text = format!("maintenance is on ({by}): nothing moves by itself");
        return by_operator(cause("maintenance", text, "metactl maintenance off --reason TEXT"));
    }
    let why = match cx.brake_decision_for_operator(now) {
        BrakeDecision::Proceed { .. } => return None,
        BrakeDecision::ReapedOnly { .. } if has_ended => return None,
        BrakeDecision::Paused { why } | BrakeDecision::ReapedOnly { why, .. } => why,
    };
    let braked = |code| cause(code, why.describe(now).to_string(), "metactl failover resume --for 10m");
    let ending = |until: BootTime, cause| Cause { until_ms: wall_clock_after(until.since(now)), ..cause };
    match why {
        PauseReason::Operator { until, .. } => {
            let text = format!("failovers are paused ({by}), {} left", format_duration(until.since(now)));
            by_operator(ending(
                until,
                cause("failover_paused", text, "metactl failover resume --reason TEXT"),
            ))
        }
        PauseReason::Stalled { until, .. } => Some(ending(until, braked("failover_paused"))),
        PauseReason::CalmingDown { until, .. } => Some(ending(until, braked("too_many_silent"))),
        PauseReason::TooManySilent { since, .. } => {
            Some(Cause { since_ms: wall_clock_before(now.since(since)), ..braked("too_many_silent") })
        }
    }
}

/// Returns a datanode that could take the region, or the reason why there is none.
fn find_target(
    cx: &Context,
    from: &NodeKey,
    region: RegionId,
    candidates: &[Candidate],
) -> Result<NodeId, String> {
    let snapshot = RegionSnapshot::lookup(&cx.leader, from, region);
    let placed = Placer::new(candidates).place_in_group(&mut Group::new(), Some(from.id), snapshot.needs());
    placed.ok_or_else(|| no_candidate_reason(candidates, from.cluster, Some(from.id), snapshot.needs()))
}

fn restart_cause(cx: &Context, key: &NodeKey, now: BootTime) -> Option<Cause> {
    let left = cx.settings.restarts_until(key, now)?.since(now);
    let setting = cx.settings.node_record(key)?;
    let by = format_actor(&setting.actor, &setting.reason);
    let text = format!(
        "datanode {} restarts ({by}). Its regions wait for it, {} left",
        key.id,
        format_duration(left)
    );
    Some(Cause {
        since_ms: setting.at_ms,
        until_ms: wall_clock_after(left),
        node_id: key.id.0,
        actor: setting.actor.clone(),
        ..cause("restart_planned", text, "metactl wait --for healthy --timeout 1h")
    })
}

/// Returns the cause for a datanode that sends no heartbeats. `moves` means that its regions will fail over
/// once the wait has passed.
fn lost_node_cause(cx: &Context, key: &NodeKey, node: &Node, moves: bool, now: BootTime) -> Cause {
    let (leader, silence) = (&cx.leader, presence::silence(cx, node, now));
    let leased_for = match node.is_dead() || leader.leadership().fencing().is_relied_on() {
        true => Duration::ZERO,
        false => {
            let own = node.holder.last_grant().map_or(now, |at| at + leader.timing().grant_wait());
            own.max(leader.leadership().old_leases_expired_at()).since(now)
        }
    };
    let is_lost =
        matches!(leader.nodes().health(node, &leader.nodes().silence_clock(), now), Health::Lost { .. });
    let (regions, state) =
        (format_count(node.regions.len(), "region"), presence::describe_absence(cx, node, now));
    let (what, left) = if !is_lost && node.holder.newest() != node.holder.current() {
        let left = format_duration(leased_for);
        (
            format!("has restarted. It gets its {regions} back in {left}, when the old leases are over"),
            Some(leased_for),
        )
    } else if !moves {
        (state, None)
    } else {
        let waited_for = if is_lost || node.is_dead() { silence } else { leader.timing().region_lease };
        let left = waited_for.saturating_sub(silence).max(leased_for);
        let when = if left.is_zero() {
            "now".to_owned()
        } else {
            format!("in {} unless it returns", format_duration(left))
        };
        (format!("{state}. Its {regions} will move {when}"), Some(left))
    };
    let text = format!("{} {what}", describe_node(key, node));
    Cause {
        since_ms: wall_clock_before(silence),
        until_ms: left.map_or(0, wall_clock_after),
        node_id: key.id.0,
        ..cause(if node.has_left() { "node_stopped" } else { "node_lost" }, text, &show_command(key))
    }
}

/// Returns the cause for a datanode that sends heartbeats but does not write to the region.
fn open_failure_cause(
    key: &NodeKey,
    node: &Node,
    region: RegionId,
    next: Option<NodeId>,
    now: BootTime,
) -> Cause {
    let (why, since) = if let Some(failure) = node.failure(region) {
        let (attempts, ago) =
            (format_count(failure.count, "attempt"), format_duration(now.since(failure.last)));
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
        let since = node.in_transition_since.map_or(now, |(_, since)| since);
        (
            format!("it reports neither the region nor an error for {}", format_duration(now.since(since))),
            Some(since),
        )
    };
    Cause {
        since_ms: since.map_or(0, |since| wall_clock_before(now.since(since))),
        node_id: key.id.0,
        ..cause(
            "open_failed",
            format!("datanode {} cannot open region {region}: {why}", key.id),
            &show_command(key),
        )
    }
}

/// Returns the cause for a region that waits for the recovery after a restore.
fn restore_cause(cx: &Context, region: RegionId) -> Cause {
    let status = cx.leader.recovery();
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

/// Names a datanode with its host and address, as in `datanode 3 (host-a, 127.0.0.1:4001)`.
pub(super) fn describe_node(key: &NodeKey, node: &Node) -> String {
    let host = [&*node.host, &*node.hostname].into_iter().find(|host| !host.is_empty());
    let host = host.map_or_else(String::new, |host| format!("{host}, "));
    format!("datanode {} ({host}{})", key.id, node.addr)
}

pub(super) fn cause(code: &str, text: String, command: &str) -> Cause {
    Cause { code: code.to_owned(), text, command: command.to_owned(), ..Cause::default() }
}

pub(super) fn show_command(node: &NodeKey) -> String {
    match node.cluster.0 {
        0 => format!("metactl node show {}", node.id),
        cluster => format!("metactl node show {} --cluster {cluster}", node.id),
    }
}

/// Formats an operator and a reason, as in `ops1: "kernel update"`.
fn format_actor(actor: &str, reason: &str) -> String {
    let actor = if actor.is_empty() { "an operator" } else { actor };
    if reason.is_empty() { actor.to_owned() } else { format!("{actor}: \"{reason}\"") }
}
