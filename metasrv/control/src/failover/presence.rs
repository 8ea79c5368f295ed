//! Records one event and one log line when a datanode is lost, and again when it returns. A graceful shutdown
//! or an announced restart does not count as a loss. The loss of a sidecar also counts towards a crash loop.

use std::time::Duration;

use metasrv_base::format::format_duration;
use metasrv_core::detector::Health;
use metasrv_core::failover::Proof;
use metasrv_core::id::NodeKey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::StoredEvent;
use metasrv_store::schema::event;

use crate::context::Context;
use metasrv_leader::{Crash, Leader, Node, ProbeState};

/// Returns whether the datanode's loss or return still has to be reported.
pub fn has_changed(cx: &Context, key: &NodeKey, node: &Node, health: &Health, now: BootTime) -> bool {
    if node.liveness.lost_event().is_some() {
        return cx.leader.nodes().is_alive(node, now);
    }
    let is_seen = node.liveness.is_seen();
    // An earlier leader has reported the losses before this term. A process that already has a successor was
    // restarted, not lost.
    let is_lost = match node.process.exit_proof().filter(|_| node.is_dead()) {
        Some(certificate) => is_seen && certificate.proof == Proof::Reaped,
        None => matches!(health, Health::Lost { .. }) && (is_seen || !node.regions.is_empty()),
    };
    is_lost && !node.has_left() && cx.settings.restarts_until(key, now).is_none()
}

/// Records and logs the datanode's loss or return, if that is still unreported.
pub fn report_change(cx: &Context, key: &NodeKey, now: BootTime) {
    let (leader, term) = (&cx.leader, cx.leader.leadership().term());
    let Some(mut node) = leader.nodes().lock(key) else { return };
    if !has_changed(cx, key, &node, &leader.nodes().health(&node, &leader.nodes().silence_clock(), now), now)
    {
        return;
    }
    let regions = node.regions.len();
    if let Some(cause_id) = node.liveness.lost_event() {
        node.record_return(now);
        let event = event::node_returned(key, "heartbeats have resumed");
        leader.writer().queue_event(StoredEvent { cause_id, ..event });
        tracing::info!(%term, node = %key, regions, "datanode {} is back", key.id);
    } else {
        let why = format!("the datanode {}", describe_absence(&cx.leader, &node, now));
        node.record_loss(leader.writer().queue_event(event::node_lost(key, &why)), now);
        tracing::warn!(%term, node = %key, regions, "datanode {} is lost: {why}", key.id);
        if node.is_sidecar(key) && !node.is_dead() {
            count_as_crash(leader, &node, now);
        }
    }
}

/// Counts a sidecar that has reported no exit. The kernel kills it with its application if a container lacks memory.
fn count_as_crash(leader: &Leader, node: &Node, now: BootTime) {
    let heard_at = now.before(silence(leader, node, now));
    let crash = Crash {
        nonce: node.process.current().map_or(0, |process| process.nonce),
        age: node.history.uptime().started_at().map_or(Duration::MAX, |at| heard_at.since(at)),
        code: None,
        why: "its sidecar was lost without a report, as after a kill for lack of memory".to_owned(),
    };
    leader.crash_loops().record(node.storage.reported_id(), crash, now);
}

/// Returns how long this leader has received no heartbeat from the datanode.
pub fn silence(leader: &Leader, node: &Node, now: BootTime) -> Duration {
    let listening = leader.nodes().silence_clock();
    node.liveness.heartbeats().map_or_else(|| listening.elapsed(now), |heard| heard.silence(&listening, now))
}

/// Describes a datanode that sends no heartbeats, as a phrase to follow its name, such as "has ended".
pub fn describe_absence(leader: &Leader, node: &Node, now: BootTime) -> String {
    let silent = format!("has been silent for {}", format_duration(silence(leader, node, now)));
    match node.liveness.port() {
        _ if node.has_left() => "was shut down gracefully".to_owned(),
        _ if node.is_dead() => "has exited".to_owned(),
        ProbeState::Refusing(_) => format!("{silent}, and its port refuses connections"),
        ProbeState::Unresponsive(_) => format!("{silent}, and its port does not respond"),
        ProbeState::Unknown | ProbeState::Inherited | ProbeState::Accepting | ProbeState::Responsive => {
            silent
        }
    }
}
