//! Records what datanodes report about their followers, and answers queries that combine those reports with
//! the placements.
//!
//! A query that reads several datanodes takes their locks one at a time. Its caller must hold none.

mod placements;
mod table;

use std::sync::Arc;

use metasrv_core::follower::{FollowerState, Successors};
use metasrv_core::health_verdict::Contact;
use metasrv_core::id::{ClusterId, Incarnation, NodeKey, RegionId, Role};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{FollowerSet, RegionFollower};

use crate::nodes::{LockedNode, NodeTable};
use crate::term::TermHandles;

pub use placements::{FollowerSelection, PlacementChange};
pub use table::{Placement, PlacementTable};

/// The parts of a heartbeat response that concern followers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct FollowerReply {
    /// The datanode must send its complete list.
    pub needs_list: bool,
    /// The copies that the process was given at its start are ready.
    pub is_ready: bool,
}

/// The placements of the regions with followers.
pub struct Followers {
    placements: PlacementTable,
    term: TermHandles,
    nodes: Arc<NodeTable>,
}

impl Followers {
    pub(crate) fn new(term: &TermHandles, nodes: &Arc<NodeTable>, placements: PlacementTable) -> Followers {
        Followers { placements, term: term.clone(), nodes: Arc::clone(nodes) }
    }

    /// Records the follower set of a heartbeat. A handshake without a set reports that there are no followers.
    pub fn record_followers(
        &self,
        node: &mut LockedNode<'_>,
        process: Incarnation,
        set: Option<&FollowerSet>,
        is_handshake: bool,
    ) -> FollowerReply {
        let empty = FollowerSet { complete: true, ..FollowerSet::default() };
        let Some(set) = set.or(is_handshake.then_some(&empty)) else { return FollowerReply::default() };
        let (node, entry) = node.open();
        if entry.process.holder().newest() != Some(process) {
            return FollowerReply::default();
        }
        let (followers, regions) = (&mut entry.followers, &entry.regions);
        let is_first = !followers.is_warming_up(process);
        let assigned = (set.warming_up && is_first).then(|| self.placements.regions_on(node));
        let is_unused =
            set.digest == 0 && set.followers.is_empty() && assigned.as_ref().is_none_or(Vec::is_empty);
        // Allocate nothing for a datanode that never had a follower.
        if is_unused && followers.process().is_none() {
            return FollowerReply { needs_list: false, is_ready: set.warming_up };
        }
        followers.apply(process, set);
        let is_ready = set.warming_up && {
            let leaderless = self.placements.writerless();
            let is_excused = |region: &RegionId| regions.contains_key(region) || leaderless.contains(region);
            followers.check_warm_up(assigned, |region| self.placements.lists(region, node), is_excused)
        };
        FollowerReply { needs_list: followers.needs_list(), is_ready }
    }

    /// Returns the followers of a region that is routed to `routed`, for operators.
    pub fn describe_followers(
        &self,
        region: RegionId,
        routed: &NodeKey,
        now: BootTime,
    ) -> Vec<RegionFollower> {
        let Some(placement) = self.placements.get(region) else { return Vec::new() };
        let describe = |key: NodeKey| {
            let entry = self.nodes.get(&key).filter(|entry| self.nodes.contact(entry, now) == Contact::Heard);
            let reports = entry.as_ref().map(|entry| entry.follower_reports());
            let report = reports.and_then(|reports| reports.copies().get(&region));
            let unreported = if reports.is_some() { "pending" } else { "absent" };
            let is_warm = report.is_some_and(|report| report.state == FollowerState::Warm);
            RegionFollower {
                node_id: key.id.0,
                state: report.map_or(unreported, |report| report.state.name()).to_owned(),
                lag_ms: reports.filter(|_| is_warm).map(|reports| reports.max_lag_ms()),
                error: report.map(|report| report.error.to_string()).unwrap_or_default(),
            }
        };
        placement.keys().filter(|key| key != routed).map(describe).collect()
    }

    /// Returns the state of a datanode's copy of a region, if the placement lists that datanode. An unreported copy
    /// counts as loading, because a new leader may not have its report yet.
    pub fn follower_state(&self, region: RegionId, node: &NodeKey) -> Option<FollowerState> {
        let entry = self.placements.lists(region, node).then(|| self.nodes.get(node))??;
        let state = entry.follower_reports().state(region).unwrap_or(FollowerState::Loading);
        (entry.process.takes_followers() != Some(false)).then_some(state)
    }

    /// Returns the followers of these regions, as candidates to lead them.
    pub fn successors(&self, cluster: ClusterId, regions: impl IntoIterator<Item = RegionId>) -> Successors {
        let mut successors = Successors::default();
        self.add_successors(&mut successors, cluster, regions);
        successors
    }

    /// Adds the followers of further regions to `successors`.
    pub fn add_successors(
        &self,
        successors: &mut Successors,
        cluster: ClusterId,
        regions: impl IntoIterator<Item = RegionId>,
    ) {
        if self.placements.is_empty() {
            return;
        }
        let was_empty = successors.followers.is_empty();
        for region in regions {
            let Some(placement) = self.placements.get(region) else { continue };
            let states =
                placement.keys().filter_map(|key| Some((key.id, self.follower_state(region, &key)?)));
            successors.followers.insert(region, states.collect());
        }
        if was_empty && !successors.followers.is_empty() {
            let unsupported = self.nodes.iter().filter(|entry| {
                (entry.key().role, entry.key().cluster) == (Role::Datanode, cluster)
                    && entry.process.takes_followers() == Some(false)
            });
            successors.unsupported = unsupported.map(|entry| entry.key().id).collect();
        }
    }

    /// Returns a warning if the storage of one of these datanodes has too few datanodes for `followers` followers.
    pub fn follower_warning(
        &self,
        leaders: impl IntoIterator<Item = NodeKey>,
        followers: u32,
    ) -> Option<String> {
        let leaders: std::collections::BTreeSet<NodeKey> =
            leaders.into_iter().filter(|_| followers > 0).collect();
        let storage_of = |key: &NodeKey| Some((key.cluster, self.nodes.get(key)?.storage.id().clone()));
        let storages: std::collections::BTreeSet<_> = leaders.iter().filter_map(storage_of).collect();
        storages.into_iter().find_map(|(cluster, storage)| {
            if metasrv_core::unnamed_storage::is_private(&storage) {
                return Some(
                    "regions on an unnamed storage get no followers: implement RegionServer::storage, or set --unnamed-storage"
                        .to_owned(),
                );
            }
            let able = self.nodes.iter().filter(|entry| {
                entry.key().cluster == cluster
                    && *entry.storage.id() == storage
                    && entry.process.takes_followers() != Some(false)
                    && !entry.is_dead()
            });
            let (able, needed) = (able.count(), followers as usize + 1);
            (able < needed).then(|| {
                format!(
                    "a region's writer and its followers need {needed} datanodes that support followers, but \
                     storage {storage} has {able}. Add or upgrade datanodes"
                )
            })
        })
    }

    /// Returns the lists of copies of the regions with followers.
    pub fn placements(&self) -> &PlacementTable {
        &self.placements
    }
}
