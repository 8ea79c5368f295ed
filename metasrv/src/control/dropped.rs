//! The storage of a region that was dropped refuses its last writer.
//!
//! Where storages are relied on, a datanode that is cut off never hears of a drop, and would acknowledge writes that nobody reads. So a datanode
//! of the same storage opens the region under the next epoch, which no route has or will have. It is granted nothing for it, and its next
//! heartbeat is told to close it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_proto::admin::RegionTarget;

use super::commands::answer;
use super::storage_calls::{call, is_fenced};
use super::{Control, Done};
use crate::leader::{Leader, Reply};
use crate::mailbox::HeartbeatMailbox;
use crate::wire;

/// Number of datanodes that are asked, one after another.
const TRIES: usize = 3;

/// Time limit for each of them.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Has the epochs of these regions raised above those that their nodes led them under. Answered when that is done, or nobody can do it.
pub(super) fn fence(control: &mut Control, dropped: Vec<(NodeKey, RegionId, Epoch)>, reply: Reply<()>) {
    let mut by_node: BTreeMap<NodeKey, Vec<RegionTarget>> = BTreeMap::new();
    for (node, region, epoch) in dropped {
        let target = RegionTarget { region_id: region.0, epoch: epoch.next().0, ..RegionTarget::default() };
        by_node.entry(node).or_default().push(target);
    }
    let (leader, mailbox) = (Arc::clone(&control.leader), Arc::clone(&control.mailbox));
    control.work.spawn(async move {
        join_all(by_node.into_iter().map(|(node, targets)| raise(&leader, &mailbox, node, targets))).await;
        answer(reply, Ok(()));
        Done::Nothing
    });
}

async fn raise(leader: &Leader, mailbox: &HeartbeatMailbox, writer: NodeKey, mut left: Vec<RegionTarget>) {
    for node in with_storage_of(leader, mailbox, writer) {
        let action = wire::open_regions(leader.term(), left.clone()).action;
        if let Ok(outcomes) = call(leader, mailbox, &node, ("fence_dropped", FENCE_TIMEOUT), action).await {
            let raised: BTreeSet<u64> =
                outcomes.into_iter().filter(is_fenced).map(|it| it.region_id).collect();
            left.retain(|target| !raised.contains(&target.region_id));
        }
        if left.is_empty() {
            return;
        }
    }
    tracing::warn!(
        node = %writer, regions = left.len(),
        "no datanode could raise the epochs of dropped regions: this one may write to them until it is heard again, or stopped"
    );
}

/// The writer itself comes first, if it is heard: it has the regions open.
fn with_storage_of(leader: &Leader, mailbox: &HeartbeatMailbox, writer: NodeKey) -> Vec<NodeKey> {
    let (nodes, now) = (leader.nodes(), leader.clock().now());
    let storage = nodes.get(&writer).map(|entry| Arc::clone(&entry.storage));
    let same =
        nodes.iter().filter(|entry| Some(&entry.storage) == storage.as_ref() && nodes.is_heard(entry, now));
    let mut found: Vec<NodeKey> = same.map(|entry| *entry.key()).collect();
    found.retain(|node| mailbox.pushers().is_connected(node));
    found.sort_unstable_by_key(|node| (*node != writer, *node));
    found.truncate(TRIES);
    found
}
