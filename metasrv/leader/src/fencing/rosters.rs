//! Groups the datanodes by storage, and explains the kind of each storage.

use std::collections::BTreeMap;

use metasrv_core::id::NodeKey;
use metasrv_core::storage_kind::{Member, Members};
use metasrv_core::time::BootTime;
use metasrv_core::unnamed_storage::is_private;
use metasrv_proto::admin::{FencingSummary, StorageKind, StorageRecord};

use super::Fencing;
use crate::nodes::{Node, original_storage};

/// The datanodes of one storage.
#[derive(Clone, Copy, Default)]
pub(super) struct Roster {
    pub members: Members,
    pub datanodes: u64,
    pub regions: u64,
    /// The lowest datanode that keeps the storage on leases, and whether it has declared that.
    leased: Option<(NodeKey, bool)>,
    /// A connected datanode that could write past its lease.
    pub connected_writer: Option<NodeKey>,
}

impl Fencing {
    fn member(&self, node: &Node, now: BootTime) -> Member {
        Member {
            fences: node.process.fences(),
            // While a successor waits, the stream is that one's.
            is_connected: node.liveness.has_stream() && !node.process.has_successor(),
            is_in_use: !node.regions.is_empty() || !self.nodes.is_down(node, now),
            has_ended: node.is_dead(),
        }
    }

    /// Returns the roster of each storage that has a datanode or a record. All private storages share the empty id.
    pub(super) fn rosters(&self) -> BTreeMap<String, Roster> {
        let stored = |id: &String| (id.clone(), Roster::default());
        let mut rosters: BTreeMap<_, _> = self.state.read().kinds.storages.keys().map(stored).collect();
        let now = self.term.now();
        for node in self.nodes.datanodes().filter(|node| node.process.current().is_some()) {
            let id =
                Some(original_storage(node.storage.id())).filter(|id| !is_private(id)).unwrap_or_default();
            let roster = match rosters.get_mut(id) {
                Some(roster) => roster,
                None => rosters.entry(id.to_owned()).or_default(),
            };
            let (member, key) = (self.member(&node, now), *node.key());
            roster.members.add(member);
            roster.datanodes += 1;
            roster.regions += u64::try_from(node.regions.len()).unwrap_or_default();
            if member.needs_leases() && roster.leased.is_none_or(|(lowest, _)| key < lowest) {
                roster.leased = Some((key, member.fences.is_some()));
            }
            if member.is_connected && member.may_outlast_lease() {
                roster.connected_writer = Some(key);
            }
        }
        rosters
    }

    /// Returns the number of storages of each kind, and describes the `limit` with the most regions. Walks the datanodes.
    pub fn summary(&self, limit: usize) -> FencingSummary {
        let mut rosters = Vec::from_iter(self.rosters());
        rosters.sort_by_key(|(_, roster)| std::cmp::Reverse(roster.regions));
        let (state, mut summary) = (self.state.read(), FencingSummary::default());
        for (id, roster) in rosters {
            let stored = state.kinds.get(&id);
            *(if stored.is_some() { &mut summary.fencing_storages } else { &mut summary.leased_storages }) +=
                1;
            if summary.storages.len() < limit {
                let (fences, why) = (stored.is_some(), explain(&id, stored, &roster, state.awaits_upgrade));
                summary.storages.push(StorageKind {
                    id,
                    fences,
                    why,
                    datanodes: roster.datanodes,
                    regions: roster.regions,
                });
            }
        }
        summary
    }
}

fn explain(id: &str, stored: Option<StorageRecord>, roster: &Roster, awaits_upgrade: bool) -> String {
    match (stored, roster.leased) {
        (Some(_), Some((node, true))) => {
            format!(
                "a datanode may write past its lease, but {node:#} does not fence, and keeps the lease rules"
            )
        }
        (Some(stored), _) if stored.has_lost_writer && !roster.members.has_connected_fencer => {
            "a replaced process is not proven to have ended".to_owned()
        }
        (Some(_), _) => "its datanodes reject older epochs, and confirm their reads".to_owned(),
        (None, _) if id.is_empty() => "these datanodes report no storage id".to_owned(),
        (None, Some((node, true))) => {
            format!("{node:#} does not declare that it rejects older epochs and confirms its reads")
        }
        (None, Some((node, false))) => format!("{node:#} has not told this leader whether it fences"),
        (None, None) if !roster.members.has_connected_fencer => {
            "none of its datanodes is connected".to_owned()
        }
        (None, None) if awaits_upgrade => "it fences once all replicas are upgraded".to_owned(),
        (None, None) => "it fences once the leader has stored that".to_owned(),
    }
}
