//! Finds the datanodes through which the leader can reach each storage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::health_verdict::Contact;
use metasrv_core::id::NodeKey;
use metasrv_leader::Leader;
use metasrv_leader::mailbox::HeartbeatMailbox;

/// How the leader can reach a storage. Among the storage's datanodes, the greatest value applies.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum StorageAccess {
    /// The storage's datanodes are sidecars. Their application finds its data by key, whatever the regions.
    #[default]
    Sidecars,
    /// The storage's datanodes cannot list it.
    CannotList,
    /// A datanode that may be able to list the storage has not connected to this leader yet.
    Awaited,
    /// This datanode can list the storage.
    Lists { node: NodeKey, fences: bool },
}

/// A storage that has a live or awaited datanode.
#[derive(Default)]
pub struct StorageState {
    pub access: StorageAccess,
    /// Number of datanodes that send heartbeats.
    pub live: usize,
    /// Whether a datanode of the storage has not connected to this leader yet.
    pub is_awaited: bool,
    /// Whether a datanode of the storage has connected, but may not have listed its open regions yet.
    pub is_reporting: bool,
    pub is_bucket: bool,
    /// Whether the datanode in `access` can use the storage's catalog.
    pub has_catalog: bool,
    pub location: String,
    /// Ids of the storages that this one may be a copy of. Empty if it is no copy.
    pub originals: BTreeSet<String>,
}

impl StorageState {
    /// Returns a datanode that can list the storage.
    pub fn lister(&self) -> Option<NodeKey> {
        if let StorageAccess::Lists { node, .. } = self.access { Some(node) } else { None }
    }
}

/// The storages by id.
pub type StorageStates = BTreeMap<Arc<str>, StorageState>;

pub fn storage_states(leader: &Leader, mailbox: &HeartbeatMailbox) -> StorageStates {
    let now = leader.clock().now();
    let mut storages = StorageStates::new();
    for entry in leader.nodes().iter().filter(|entry| entry.process.current().is_some()) {
        let (node, info) = (*entry.key(), entry.storage.info());
        let abilities = entry.process.abilities();
        let is_current =
            mailbox.pushers().process(&node).is_some_and(|it| entry.process.holder().may_be_granted(it));
        let access = match leader.nodes().contact(&entry, now) {
            Contact::Heard if is_current && abilities.lists_stored_regions => {
                StorageAccess::Lists { node, fences: abilities.fences }
            }
            Contact::Heard if is_current && entry.is_sidecar(&node) => StorageAccess::Sidecars,
            // The abilities of a process are known once its handshake was accepted.
            Contact::Heard
                if is_current && (abilities.supports_ranges || entry.liveness.heartbeat_count() > 2) =>
            {
                StorageAccess::CannotList
            }
            Contact::Heard | Contact::Awaited => StorageAccess::Awaited,
            Contact::Silent | Contact::Ended => continue,
        };
        let known = storages.entry(Arc::clone(entry.storage.id())).or_default();
        if access == StorageAccess::Awaited {
            (known.is_awaited, known.access) = (true, known.access.max(access));
            continue;
        }
        (known.has_catalog, known.access) = (known.has_catalog, known.access).max((info.has_catalog, access));
        known.live = known.live.saturating_add(1);
        known.is_reporting |= entry.liveness.heartbeat_count() <= 2;
        known.is_bucket |= info.is_bucket;
        if known.location < info.location {
            known.location.clone_from(&info.location);
        }
        if !info.copy_of.is_empty() {
            // A copy of a copy names the first original, so the datanode's former storage counts too.
            known
                .originals
                .extend(info.former.iter().map(|former| former.id.clone()).chain([info.copy_of.clone()]));
        }
    }
    storages
}
