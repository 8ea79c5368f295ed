//! What the history and the log say of a datanode that is lost, and that is heard again: one line each. A stop in order and an announced restart
//! are no loss.

use std::time::Duration;

use metasrv_core::detector::Health;
use metasrv_core::failover::Proof;
use metasrv_core::id::NodeKey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::StoredEvent;

use super::Control;
use crate::leader::{Node, Port};
use crate::schema::event;
use crate::words::lasting;

/// Whether a datanode is lost and that was not told, or the reverse.
pub(super) fn has_changed(
    control: &Control,
    key: &NodeKey,
    node: &Node,
    health: &Health,
    now: BootTime,
) -> bool {
    if node.lost_event.is_some() {
        return control.leader.nodes().is_heard(node, now);
    }
    // What was gone before this term, an earlier leader has told; and who has a successor already was restarted.
    let is_lost = match node.certificate.as_ref().filter(|_| node.is_dead()) {
        Some(certificate) => node.heard && certificate.proof == Proof::Reaped,
        None => matches!(health, Health::Lost { .. }) && (node.heard || !node.regions.is_empty()),
    };
    is_lost && !node.has_left() && control.orders.restarts_until(key, now).is_none()
}

/// Tells it, where it is still so.
pub(super) fn tell(control: &Control, key: &NodeKey, now: BootTime) {
    let (leader, term) = (&control.leader, control.leader.term());
    let Some(mut node) = leader.nodes().get_mut(key) else { return };
    if !has_changed(control, key, &node, &leader.nodes().health(&node, &leader.nodes().listening(), now), now)
    {
        return;
    }
    let regions = node.regions.len();
    if let Some(cause_id) = node.lost_event.take() {
        leader
            .writer()
            .queue_event(StoredEvent { cause_id, ..event::node_returned(key, "it is heard again") });
        tracing::info!(%term, node = %key, regions, "datanode {} is back", key.id);
    } else {
        let why = format!("it {}", state(control, &node, now));
        node.lost_event = Some(leader.writer().queue_event(event::node_lost(key, &why)));
        tracing::warn!(%term, node = %key, regions, "datanode {} is lost: {why}", key.id);
    }
}

/// For how long this leader has not heard a datanode.
pub(super) fn silence(control: &Control, node: &Node, now: BootTime) -> Duration {
    let listening = control.leader.nodes().listening();
    node.heartbeats.map_or_else(|| listening.listened(now), |heard| heard.silence(&listening, now))
}

/// What has become of a datanode that is not heard, as it follows the datanode's name.
pub(super) fn state(control: &Control, node: &Node, now: BootTime) -> String {
    let silent = format!("is silent for {}", lasting(silence(control, node, now)));
    match node.port {
        _ if node.has_left() => "was stopped in order".to_owned(),
        _ if node.is_dead() => "has ended".to_owned(),
        Port::Refuses(_) => format!("{silent}, and its port refuses connections"),
        Port::Silent(_) => format!("{silent}, also on its port"),
        Port::Unknown | Port::Inherited | Port::Accepts | Port::Speaks => silent,
    }
}
