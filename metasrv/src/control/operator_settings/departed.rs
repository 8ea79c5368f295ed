//! Datanodes that are gone: who comes back after it was decommissioned is known for that, and who will not be missed is forgotten.
//!
//! | a datanode | what becomes of it |
//! | --- | --- |
//! | decommissioned | its order stays, so that it is cordoned should it come back; of more than [`MOST_KEPT`] the oldest goes |
//! | decommissioned, and heard of | the history says so, and it stays cordoned until `node uncordon` |
//! | without regions and orders, not connected, silent for a day | it is forgotten with its records, as `node decommission` would do it |
//!
//! Where machines come and go by themselves, each has an id of its own, and nobody types a command for each.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::detector::{Health, Listening};
use metasrv_core::id::{NodeKey, Role};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::NodeOrderRecord;

use super::record::NodeOrder;
use super::{Answer, Change, Given, OperatorSettings, Subject, Told, begin};
use crate::clock::wall_clock_ms;
use crate::control::{Control, Done};
use crate::leader::{MOST_FORGOTTEN, Node};
use crate::schema::event;
use crate::schema::keys::Keys;
use crate::store::fenced::Write;

/// Decommissioned nodes that are remembered: 100 KB in the store. A machine comes back within days, or never.
const MOST_KEPT: usize = 1_000;

/// Changes that are begun at one look: a few milliseconds of the store.
const AT_ONCE: usize = 64;

/// Time between two looks at who is back. It gets no region before that either.
const LOOK: Duration = Duration::from_secs(1);

/// Time between two looks at who is silent: a walk over all nodes, and none of them is in a hurry.
const SWEEP: Duration = Duration::from_secs(60);

/// Who has not been heard of for so long is not about to come back. Counted by wall clocks, because it outlasts leaders: where one
/// is wrong, a node that has nothing is forgotten too early, and is a new one when it comes.
const SILENT: Duration = Duration::from_secs(24 * 3_600);

/// So long this leader has listened for it in vain: after a weekend without power all nodes were silent for days, and come back.
const LISTENED: Duration = Duration::from_secs(600);

/// When to look again.
#[derive(Default)]
pub struct Departed {
    look_at: BootTime,
    sweep_at: BootTime,
}

impl OperatorSettings {
    /// Remembers that a cordoned node was decommissioned. `None`: it is not cordoned.
    pub fn retire(&mut self, keys: &Keys, node: NodeKey, given: Given<'_>) -> Option<(Write, Change)> {
        let order = self.nodes.get(&node).filter(|order| order.record.cordoned)?.clone();
        let record = NodeOrderRecord { decommissioned: true, ..order.record.clone() };
        let order = NodeOrder { record, restarting_until: BootTime::ZERO, ..order };
        Some(self.change_node(keys, node, order, given))
    }

    /// A node that was decommissioned is there again: it is an ordinary one that is cordoned.
    fn take_back(&mut self, keys: &Keys, node: NodeKey, given: Given<'_>) -> Option<(Write, Change)> {
        let order = self.nodes.get(&node)?.clone();
        let record = NodeOrderRecord { decommissioned: false, ..order.record.clone() };
        Some(self.change_node(keys, node, NodeOrder { record, ..order }, given))
    }

    /// Whether the node was decommissioned, and has not come back.
    pub fn decommissioned(&self, node: &NodeKey) -> bool {
        self.nodes.get(node).is_some_and(|order| order.record.decommissioned)
    }

    /// Those whose record is not changing, with its revision.
    fn all_decommissioned(&self) -> impl Iterator<Item = (i64, NodeKey)> {
        let kept = self.nodes.iter().filter(|(_, order)| order.record.decommissioned);
        kept.filter(|(node, _)| !self.is_changing(Subject::Node(**node)))
            .map(|(node, order)| (order.revision, *node))
    }

    /// The oldest of those that are too many.
    pub(super) fn surplus(&self) -> Vec<NodeKey> {
        let mut kept: Vec<(i64, NodeKey)> = self.all_decommissioned().collect();
        let surplus = kept.len().saturating_sub(MOST_KEPT);
        kept.sort_unstable();
        kept.into_iter().take(surplus.min(AT_ONCE)).map(|(_, node)| node).collect()
    }
}

/// Looks who is back, and who will not be missed.
pub(super) fn turn(control: &mut Control, now: BootTime) {
    if now >= control.orders.departed.look_at {
        control.orders.departed.look_at = now + LOOK;
        welcome(control, now);
        for node in control.orders.surplus() {
            if let Some(change) = control.orders.forget(control.leader.keys(), node) {
                begin(control, change, Told::Nobody, Answer::Nobody);
            }
        }
    }
    if now >= control.orders.departed.sweep_at {
        control.orders.departed.sweep_at = now + SWEEP;
        sweep(control, now);
    }
}

fn welcome(control: &mut Control, now: BootTime) {
    let nodes = control.leader.nodes();
    let is_back = |node: &NodeKey| nodes.get(node).is_some_and(|entry| entry.heard);
    let back = control.orders.all_decommissioned().map(|(_, node)| node).filter(is_back);
    let back: Vec<NodeKey> = back.take(AT_ONCE).collect();
    for node in back {
        let reason = "it was decommissioned, and is back";
        let given = Given { reason, term: control.leader.term(), now, wall_ms: wall_clock_ms() };
        let Some(change) = control.orders.take_back(control.leader.keys(), node, given) else { continue };
        tracing::warn!(
            term = %control.leader.term(), %node,
            "a decommissioned node is back: it gets no regions until `metactl node uncordon`"
        );
        begin(
            control,
            change,
            Told::History(event::node_returned(
                &node,
                "it was decommissioned: it gets no regions until `metactl node uncordon`",
            )),
            Answer::Nobody,
        );
    }
}

fn sweep(control: &mut Control, now: BootTime) {
    let (listening, wall_ms) = (control.leader.nodes().listening(), wall_clock_ms());
    let nodes = control.leader.nodes().iter();
    let missed_by_nobody =
        nodes.filter(|entry| is_departed(control, entry.key(), entry, &listening, now, wall_ms));
    let departed: Vec<NodeKey> = missed_by_nobody.map(|entry| *entry.key()).take(MOST_FORGOTTEN).collect();
    if departed.is_empty() {
        return;
    }
    if departed.len() == MOST_FORGOTTEN {
        // There may be more.
        control.orders.departed.sweep_at = now + LOOK;
    }
    let leader = Arc::clone(&control.leader);
    control.work.spawn(async move {
        if let Err(error) = leader.forget_departed(&departed).await {
            tracing::warn!(term = %leader.term(), %error, "silent nodes without regions are not forgotten yet");
        }
        Done::Nothing
    });
}

fn is_departed(
    control: &Control,
    key: &NodeKey,
    node: &Node,
    listening: &Listening,
    now: BootTime,
    wall_ms: u64,
) -> bool {
    let silent = Duration::from_millis(wall_ms.saturating_sub(node.last_activity_ms));
    let decommissioned = control.orders.decommissioned(key);
    key.role == Role::Datanode
        && node.regions.is_empty()
        && (silent >= SILENT || decommissioned)
        && (decommissioned || !control.orders.nodes.contains_key(key))
        && matches!(control.leader.nodes().health(node, listening, now), Health::Lost { since } if now.since(since) >= LISTENED)
        && !control.mailbox.pushers().is_connected(key)
        && !control.procedures.drains(key)
        && control.procedures.incoming(key).saturating_add(control.failover.incoming(key)) == 0
}
