//! Drops regions, and has their storages fence and record them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::catalog;
use metasrv_core::dropped::DroppedLease;
use metasrv_core::guard::Rule;
use metasrv_core::id::{ClusterId, Epoch, Incarnation, NodeId, NodeKey, RegionId};
use metasrv_proto::admin::UnfencedRoute;
use metasrv_store::schema::event;
use metasrv_store::schema::region::Region;
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};

use super::{RelocateError, Routes};
use crate::channels::LeaderRequest;

/// Returns the epoch under which a dropped region is fenced. It also exceeds the epochs that a rollback of the store may have
/// lost, and stays below the [`catalog::drop_epoch`].
pub(crate) fn fence_epoch(routed: Epoch) -> Epoch {
    Epoch(routed.0.midpoint(catalog::drop_epoch(routed).0))
}

/// A process that may still write to dropped regions.
#[derive(Debug)]
pub struct LastWriter {
    pub(crate) node: NodeKey,
    pub(crate) process: Incarnation,
    /// The regions, each with the highest epoch under which the process may hold it.
    pub(crate) regions: Vec<(RegionId, Epoch)>,
    pub(crate) lease: DroppedLease,
    /// Whether the storage rejects the process once another one has opened the regions.
    pub(crate) is_fenced: bool,
}

impl Routes {
    /// Atomically deletes the routes of up to one batch of regions. `why` is recorded in the
    /// history. Returns the processes that owned the regions.
    ///
    /// The next heartbeat response instructs each node to close its dropped regions. With fencing, the
    /// storage rejects the last writers before this function returns.
    ///
    /// # Errors
    /// [`RelocateError::Moved`] if a node no longer owns its region under the given epoch. Nothing is
    /// written in that case.
    pub async fn drop_regions(
        &self,
        regions: &[(NodeKey, RegionId, Epoch)],
        why: &str,
    ) -> Result<Vec<LastWriter>, RelocateError> {
        let serial = self.counter.lock().await;
        let mut writes = Vec::with_capacity(regions.len().saturating_add(1));
        for (node, region, at) in regions {
            let found = self.nodes.get(node).and_then(|entry| {
                entry.regions.get(region).filter(|known| known.epoch == *at).map(|known| known.revision)
            });
            let expected_mod_revision = found.ok_or(RelocateError::Moved(*region))?;
            let change = Change::Delete { key: self.term.keys().region(*region) };
            writes.push(Write { change, expected_mod_revision });
        }
        let events = regions.iter().map(|(node, region, at)| event::region_dropped(node, *region, *at, why));
        writes.extend(self.term.writer.timeline_entry(events.collect()));
        match self.term.writer.commit(writes).await {
            Ok(_) => {}
            // The routes were already deleted externally, which is the intended result.
            Err(CommitError::Conflict { found })
                if found.len() >= regions.len() && found.iter().take(regions.len()).all(Option::is_none) =>
            {
                tracing::error!(term = %self.term.number(), ?regions, "routes of dropped regions were already deleted from the store by another client");
            }
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    for ((node, region, _), found) in regions.iter().zip(found) {
                        self.reconcile_routes(node, std::iter::once((*region, found.as_ref())));
                    }
                }
                return Err(error.into());
            }
        }
        let (unfenced, mut to_record) = (self.routes_to_fence(regions), Vec::new());
        let mut writers: BTreeMap<NodeKey, LastWriter> = BTreeMap::new();
        for (node, region, epoch) in regions {
            if let Some(mut entry) = self.nodes.get_mut(node) {
                if entry.regions.get(region).is_some_and(|route| route.range().is_none()) {
                    let entry_of_drop = catalog::Entry::RegionDropped(*region, catalog::drop_epoch(*epoch));
                    to_record.push((*node, *region, entry_of_drop));
                }
                // A merged-away region is stopped and fenced only when its neighbour takes over its keys, which may
                // not have happened yet.
                let merged = entry.regions.get(region).and_then(Region::merged_source);
                let is_fenced = self.fencing.is_storage_fenced(&entry);
                if let Some(process) = entry.process.current() {
                    let grant_wait = self.term.leadership.lease_lengths().grant_wait();
                    let lease = DroppedLease::new(entry.process.holder().last_grant(), grant_wait);
                    let new = LastWriter { node: *node, process, regions: Vec::new(), lease, is_fenced };
                    let writer = writers.entry(*node).or_insert(new);
                    // A heartbeat may have renewed this region since the node's previous one was removed.
                    writer.lease = DroppedLease { has_stopped: entry.is_dead(), ..lease };
                    writer.regions.extend(std::iter::once(*region).chain(merged).map(|it| (it, *epoch)));
                }
                self.nodes.remove_route(node, &mut entry, *region);
            }
            self.term.metrics.regions.dec();
            tracing::info!(term = %self.term.number(), %region, %node, %epoch, why, "region dropped");
        }
        drop(serial);
        self.fence_deleted_routes(&unfenced).await;
        self.record_drops(to_record.into_iter()).await;
        Ok(writers.into_values().collect())
    }

    /// Returns those of these routes whose writers only the storage can stop.
    pub(crate) fn routes_to_fence(&self, routes: &[(NodeKey, RegionId, Epoch)]) -> Vec<UnfencedRoute> {
        let to_fence = |(node, region, epoch): &(NodeKey, RegionId, Epoch)| {
            let entry = self.nodes.get(node)?;
            let merged = entry.regions.get(region).and_then(Region::merged_source);
            let merged = merged.filter(|_| Rule::DropFencesSource.is_enabled());
            let is_own = *entry.storage_of(*region) == **entry.storage.id();
            (is_own && self.fencing.must_fence_drops(&entry, self.term.now())).then(|| UnfencedRoute {
                cluster_id: node.cluster.0,
                node_id: node.id.0,
                region_id: region.0,
                epoch: epoch.0,
                merged_region_id: merged.map_or(0, |source| source.0),
            })
        };
        routes.iter().filter_map(to_fence).collect()
    }

    /// Fences the writers of those of these routes that are deleted. A stored epoch above an existing route's would look
    /// like a rollback of the store.
    pub(crate) async fn fence_deleted_routes(&self, routes: &[UnfencedRoute]) {
        let deleted = routes.iter().filter(|it| self.nodes.route_of(RegionId(it.region_id)).is_none());
        let to_fence = deleted.flat_map(|it| {
            let node = NodeKey::datanode(ClusterId(it.cluster_id), NodeId(it.node_id));
            let regions = [it.region_id, it.merged_region_id].into_iter().filter(|id| *id != 0);
            regions.map(move |id| (node, RegionId(id), Epoch(it.epoch)))
        });
        self.fence_dropped(to_fence.collect()).await;
    }

    /// Has the storages reject the last writers of dropped regions, if a datanode of each is connected.
    pub(crate) async fn fence_dropped(&self, to_fence: Vec<(NodeKey, RegionId, Epoch)>) {
        let to_fence =
            Vec::from_iter(to_fence.into_iter().map(|(node, region, at)| (node, region, fence_epoch(at))));
        if !to_fence.is_empty()
            && let Err(error) =
                self.term.control.request(|reply| LeaderRequest::FenceDropped(to_fence, reply)).await
        {
            tracing::warn!(%error, "failed to fence dropped regions, so their last writers may still write");
        }
    }

    /// Adds entries to the catalogs of the storages that hold these regions. Without its entry, a recovery brings a
    /// dropped region back, which loses nothing. So a failure does not stop the drop.
    pub(crate) async fn record_drops(
        &self,
        drops: impl Iterator<Item = (NodeKey, RegionId, catalog::Entry)>,
    ) {
        let mut by_storage: BTreeMap<Arc<str>, BTreeSet<String>> = BTreeMap::new();
        for (node, region, entry) in drops {
            let Some(known) = self.nodes.get(&node) else { continue };
            let named = known.regions.get(&region).and_then(|route| route.attributes.storage.clone());
            by_storage
                .entry(named.unwrap_or_else(|| Arc::clone(known.storage.id())))
                .or_default()
                .insert(entry.to_string());
        }
        by_storage.retain(|storage, _| !storage.is_empty());
        if !by_storage.is_empty()
            && let Err(error) =
                self.term.control.request(|reply| LeaderRequest::RecordDrops(by_storage, reply)).await
        {
            tracing::warn!(%error, "failed to record a drop in the storage");
        }
    }
}
