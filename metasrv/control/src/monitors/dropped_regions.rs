//! Fences the last writer of a dropped region in its storage, and records the drop there.
//!
//! On a storage that fences, a partitioned datanode never learns of a drop, and would keep acknowledging writes that
//! are never read. So a datanode with the same storage opens the region under a higher epoch, which no route
//! will ever have. That datanode gets no lease for the region, and its next heartbeat response closes it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_base::wire;
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_proto::admin::RegionTarget;

use crate::context::Context;
use crate::context::storage_calls::{add_to_catalog, call, is_fenced};
use crate::context::tasks::Tasks;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{Leader, Node, Reply, answer};

/// Maximum number of datanodes that are tried, one after another.
const MAX_FENCE_ATTEMPTS: usize = 3;

/// Time limit for one datanode to fence the regions.
const FENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which a new leader waits for a datanode that can fence or record a drop.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);

const RECONNECT_POLL: Duration = Duration::from_millis(50);

/// The running attempts to fence dropped regions.
#[derive(Default)]
pub struct DroppedRegionFencer {
    tasks: Tasks<()>,
}

impl DroppedRegionFencer {
    /// Raises the storage epoch of each dropped region to the given one. Replies when that is done, or
    /// when every attempt has failed.
    pub fn fence(&mut self, cx: &Context, dropped: Vec<(NodeKey, RegionId, Epoch)>, reply: Reply<()>) {
        let mut by_node: BTreeMap<NodeKey, Vec<RegionTarget>> = BTreeMap::new();
        for (node, region, epoch) in dropped {
            let target = RegionTarget { region_id: region.0, epoch: epoch.0, ..RegionTarget::default() };
            by_node.entry(node).or_default().push(target);
        }
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        self.tasks.take_results();
        self.tasks.spawn(&cx.leader, async move {
            join_all(
                by_node.into_iter().map(|(node, targets)| raise_epochs(&leader, &mailbox, node, targets)),
            )
            .await;
            answer(reply, Ok(()));
        });
    }

    /// Adds entries to the catalogs of storages. Replies when that is done, or when every attempt has failed.
    pub fn record(&mut self, cx: &Context, entries: BTreeMap<Arc<str>, BTreeSet<String>>, reply: Reply<()>) {
        let (leader, mailbox) = (Arc::clone(&cx.leader), Arc::clone(&cx.mailbox));
        self.tasks.take_results();
        self.tasks.spawn(&cx.leader, async move {
            join_all(
                entries.iter().map(|(storage, entries)| record_drop(&leader, &mailbox, storage, entries)),
            )
            .await;
            answer(reply, Ok(()));
        });
    }
}

async fn record_drop(leader: &Leader, mailbox: &HeartbeatMailbox, storage: &str, entries: &BTreeSet<String>) {
    let found = wait_for_nodes(leader, mailbox, storage, |node| node.storage.info().has_catalog).await;
    for node in found.iter().take(MAX_FENCE_ATTEMPTS) {
        match add_to_catalog(leader, mailbox, node, entries.iter().cloned().collect()).await {
            Ok(()) => return,
            Err(error) => tracing::warn!(%node, error, "failed to record a drop in the storage"),
        }
    }
}

async fn raise_epochs(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    writer: NodeKey,
    mut left: Vec<RegionTarget>,
) {
    let storage = leader.nodes().get(&writer).map(|entry| Arc::clone(entry.storage.id()));
    let mut found = match storage {
        Some(storage) => {
            wait_for_nodes(leader, mailbox, &storage, |node| leader.fencing().can_fence(node)).await
        }
        None => Vec::new(),
    };
    // The writer comes first, because it has the regions open.
    found.sort_by_key(|node| *node != writer);
    for node in found.into_iter().take(MAX_FENCE_ATTEMPTS) {
        let action = wire::open_regions(leader.leadership().term(), left.clone()).action;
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
        "failed to fence dropped regions; on a storage that fences, their last datanode may write to them until it \
         reconnects or is stopped"
    );
}

/// Returns the live, connected datanodes of a storage that are able to do a task, in order. If there is none, a new leader
/// waits for the datanodes that have not reconnected yet.
async fn wait_for_nodes(
    leader: &Leader,
    mailbox: &HeartbeatMailbox,
    storage: &str,
    is_able: impl Fn(&Node) -> bool,
) -> Vec<NodeKey> {
    let (nodes, deadline) = (leader.nodes(), leader.clock().now() + RECONNECT_TIMEOUT);
    loop {
        let (now, mut is_awaited, mut found) = (leader.clock().now(), false, Vec::new());
        for entry in nodes.iter().filter(|entry| **entry.storage.id() == *storage) {
            is_awaited |= nodes.contact(&entry, now) == Contact::Awaited;
            found.extend((is_able(&entry) && nodes.is_alive(&entry, now)).then_some(*entry.key()));
        }
        found.retain(|node| mailbox.pushers().is_connected(node));
        if !found.is_empty() || !is_awaited || now >= deadline {
            found.sort_unstable();
            return found;
        }
        tokio::time::sleep(RECONNECT_POLL).await;
    }
}
