//! Records what nodes report about their regions, answers the queries that procedures run on a node, and
//! removes nodes and regions.
//!
//! The leader renews no lease for a region that is about to move. It also closes no copy of a region that is
//! in use, even if no route names that copy.
//!
//! Routes and nodes are deleted in the same fenced transaction that writes the corresponding events.

mod hot_regions;
mod port_probe;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dashmap::Entry;
use metasrv_core::catalog;
use metasrv_core::detector::Health;
use metasrv_core::failover::{Evidence, Release, release};
use metasrv_core::id::{Epoch, Incarnation, NodeKey, RegionId};
use metasrv_core::procedure::instruction::{HeldAs, OpenRegion};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{NodeOrderRecord, StoredEvent};
use metasrv_proto::meta::{RegionRole, RegionStat};
use metasrv_store::schema::event;
use metasrv_store::schema::record::Versioned;
use metasrv_store::schema::region::Region;
use metasrv_store::store::fenced::{CommitError, Write};
use metasrv_store::store::{Change, StoreError};

use super::heartbeat::update_watched;
use super::leader::Leader;
use super::loads::RegionLoadSample;
use super::loop_channel::LeaderRequest;
use super::node_state::Node;
use super::regions::RelocateError;

impl Leader {
    /// Records what a process reports about watched regions, and wakes procedures if anything changed.
    pub fn record_watched_reports(
        &self,
        node: &NodeKey,
        process: Incarnation,
        stats: &[RegionStat],
        now: BootTime,
    ) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.watched.is_empty() || entry.holder.current() != Some(process) {
            return;
        }
        // Scan the reported regions only once, however many are watched.
        let watched = stats.iter().filter(|stat| entry.watched.contains_key(&RegionId(stat.region_id)));
        let reported: BTreeMap<u64, OpenRegion> =
            watched.rev().map(|stat| (stat.region_id, reported_state(stat))).collect();
        let news = update_watched(&mut entry.watched, |region| reported.get(&region.0).copied(), now);
        drop(entry);
        if news {
            self.control.wake_procedures();
        }
    }

    /// Records the load in a heartbeat: the total `units` of the process's regions, and the per-region
    /// `stats`.
    pub fn record_loads(
        &self,
        node: &NodeKey,
        process: Incarnation,
        units: i64,
        stats: &[RegionStat],
        now: BootTime,
    ) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        if entry.holder.current() != Some(process) {
            return;
        }
        let (total, interval) = (clamp_to_unsigned(units), self.nodes.heartbeat_interval());
        let Node { regions, loads, busiest, .. } = &mut **entry;
        if total > 0 || !busiest.is_empty() {
            let listed =
                stats.iter().map(|it| (RegionId(it.region_id), [it.rcus, it.wcus].map(clamp_to_unsigned)));
            busiest.record(total, listed, interval, now);
            busiest.retain(regions.revision(), |region| regions.contains_key(region));
        }
        if !self.keyspaces.has_any() {
            return;
        }
        let of_keyspaces = stats.iter().filter_map(|stat| {
            let region = RegionId(stat.region_id);
            regions.get(&region)?.range()?;
            let [reads, writes, bytes] =
                [stat.rcus, stat.wcus, stat.approximate_bytes].map(clamp_to_unsigned);
            Some((region, RegionLoadSample { units: reads.saturating_add(writes), reads, bytes }))
        });
        loads.record(total, of_keyspaces, interval, now);
    }

    /// Handles a new heartbeat stream: wakes procedures that watch regions of the node, so that they can send
    /// their instructions.
    pub fn on_connect(&self, node: &NodeKey) {
        if self.nodes.get(node).is_some_and(|entry| !entry.watched.is_empty()) {
            self.control.wake_procedures();
        }
    }

    /// Returns the earliest time at which a region may be taken from its node, or [`BootTime::ZERO`] for
    /// immediately. The caller must already have stopped lease grants for the region.
    ///
    /// `opens` means that the new owner opens the region on the storage that holds its data, which then
    /// rejects the old node's writes.
    pub fn earliest_release(
        &self,
        node: &NodeKey,
        region: RegionId,
        epoch: Epoch,
        opens: bool,
        now: BootTime,
    ) -> BootTime {
        let Some(entry) = self.nodes.get(node) else { return BootTime::MAX };
        let refuses = opens && self.is_storage_fenced(&entry) && !entry.storage_of(region).is_empty();
        let evidence = Evidence { storage_refuses: refuses, ..self.release_evidence(&entry, region) };
        match release(entry.holder.current(), region, epoch, &evidence, now) {
            Release::Allowed { .. } => BootTime::ZERO,
            Release::NotBefore { at, .. } => at,
        }
    }

    /// Collects the facts that decide whether a node may still be writing to a region.
    pub fn release_evidence(&self, node: &Node, region: RegionId) -> Evidence {
        Evidence {
            last_grant: last_grant(node, region),
            grant_wait: self.leadership.timing.grant_wait(),
            old_leases_expired_at: self.leadership.old_leases_expired_at(),
            certificate: node.exit_proof.as_deref().copied(),
            stopped: node.given_up(region),
            fenced: None,
            storage_refuses: false,
        }
    }

    /// Returns whether a region may move while its source node is still writing. This requires that fencing
    /// is on and that the target uses the storage that holds the region's data.
    pub fn can_move_by_fencing(&self, from: &NodeKey, to: &NodeKey, region: RegionId) -> bool {
        let storage = self.nodes.get(to).map(|entry| Arc::clone(&entry.storage)).unwrap_or_default();
        self.leadership.fencing.allows_writes_past_lease(&storage)
            && !storage.is_empty()
            && self.nodes.get(from).is_some_and(|entry| *entry.storage_of(region) == *storage)
    }

    /// Returns whether the node's storage rejects its writes as soon as another process opens the region.
    pub(super) fn is_storage_fenced(&self, node: &Node) -> bool {
        self.leadership.fencing.is_relied_on_for(&node.storage) && !node.storage.is_empty()
    }
}

/// Returns when a lease for the region was last granted to the node's recorded process.
///
/// After an epoch raise there is no per-region time, so the last grant of any region to the process counts.
/// There are two exceptions. A region whose data the process lacks has been withheld since the process was
/// recorded. A region that failed to open under its current epoch was last granted before the failure was
/// reported.
pub fn last_grant(node: &Node, region: RegionId) -> Option<BootTime> {
    if node.lacks_data_of(region) {
        return None;
    }
    if let Some(failure) = node.failure(region) {
        return Some(failure.since);
    }
    node.regions.granted_at(&region).or_else(|| node.holder.last_grant())
}

/// Extracts the role and epoch under which a node reports that it holds a region.
pub(super) fn reported_state(stat: &RegionStat) -> OpenRegion {
    let role = match (stat.candidate, RegionRole::try_from(stat.role)) {
        (true, _) => HeldAs::Candidate,
        (false, Ok(RegionRole::DowngradingLeader)) => HeldAs::Downgraded,
        // A region leader reports the follower role until its first lease arrives.
        (false, _) => HeldAs::Leader,
    };
    OpenRegion { role, epoch: Epoch(stat.epoch) }
}

fn clamp_to_unsigned(figure: i64) -> u64 {
    u64::try_from(figure).unwrap_or(0)
}

/// Maximum number of attempts to decommission a node. Asynchronous writes of its lease and stats records can
/// each cause at most one conflict.
const MAX_DECOMMISSION_ATTEMPTS: u32 = 3;

impl Leader {
    /// Atomically deletes the routes of up to one batch of regions. `why` is recorded in the
    /// history.
    ///
    /// The next heartbeat response instructs each node to close its dropped regions. With fencing, the
    /// storage rejects the last writers before this function returns.
    ///
    /// # Errors
    /// [`RelocateError::Moved`] if a node no longer leads its region under the given epoch. Nothing is
    /// written in that case.
    pub async fn drop_regions(
        &self,
        regions: &[(NodeKey, RegionId, Epoch)],
        why: &str,
    ) -> Result<(), RelocateError> {
        let serial = self.writer.metadata.lock().await;
        let mut writes = Vec::with_capacity(regions.len().saturating_add(1));
        for (node, region, at) in regions {
            let found = self.nodes.get(node).and_then(|entry| {
                entry.regions.get(region).filter(|known| known.epoch == *at).map(|known| known.revision)
            });
            let expected_mod_revision = found.ok_or(RelocateError::Moved(*region))?;
            let change = Change::Delete { key: self.writer.keys.region(*region) };
            writes.push(Write { change, expected_mod_revision });
        }
        let events = regions.iter().map(|(node, region, at)| event::region_dropped(node, *region, *at, why));
        writes.extend(self.writer.timeline_entry(events.collect()));
        match self.writer.commit(writes).await {
            Ok(_) => {}
            // The routes were already deleted externally, which is the intended result.
            Err(CommitError::Conflict { found })
                if found.len() >= regions.len() && found.iter().take(regions.len()).all(Option::is_none) =>
            {
                tracing::error!(term = %self.leadership.term, ?regions, "routes of dropped regions were already deleted from the store by another client");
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
        let (mut to_fence, mut to_record) = (Vec::new(), Vec::new());
        for (node, region, epoch) in regions {
            if let Some(mut entry) = self.nodes.get_mut(node) {
                if entry.regions.get(region).is_some_and(|route| route.range().is_none()) {
                    let entry_of_drop = catalog::Entry::RegionDropped(*region, catalog::drop_epoch(*epoch));
                    to_record.push((*node, *region, entry_of_drop));
                }
                if self.is_storage_fenced(&entry) && *entry.storage_of(*region) == *entry.storage {
                    to_fence.push((*node, *region, *epoch));
                    // A merged-away region is fenced only when its neighbour takes over its keys, which may
                    // not have happened yet.
                    let merged = entry.regions.get(region).and_then(Region::merged_source);
                    let merged = merged.filter(|_| {
                        metasrv_core::guard::enabled(metasrv_core::guard::Rule::DropFencesSource)
                    });
                    to_fence.extend(merged.map(|source| (*node, source, *epoch)));
                }
                self.nodes.remove_route(node, &mut entry, *region);
                entry.unwritten.remove(region);
            }
            self.metrics.regions.dec();
            tracing::info!(term = %self.leadership.term, %region, %node, %epoch, why, "region dropped");
        }
        drop(serial);
        if !to_fence.is_empty()
            && let Err(error) =
                self.control.request(|reply| LeaderRequest::FenceDropped(to_fence, reply)).await
        {
            tracing::warn!(%error, "failed to fence dropped regions, so their last writers may still write");
        }
        self.record_drops(to_record.into_iter()).await;
        Ok(())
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
                .entry(named.unwrap_or_else(|| Arc::clone(&known.storage)))
                .or_default()
                .insert(entry.to_string());
        }
        by_storage.retain(|storage, _| !storage.is_empty());
        if !by_storage.is_empty()
            && let Err(error) =
                self.control.request(|reply| LeaderRequest::RecordDrops(by_storage, reply)).await
        {
            tracing::warn!(%error, "failed to record a drop in the storage");
        }
    }

    /// Removes a node that has no regions and is not connected. `order` writes the operator setting that
    /// applies if the node returns. Returns the revision of that write.
    ///
    /// # Errors
    /// [`RelocateError::Commit`] if the write fails, for example because a new process of the node was
    /// recorded in the meantime. The node is then kept.
    pub async fn decommission(
        &self,
        node: &NodeKey,
        order: Write,
        events: Vec<StoredEvent>,
    ) -> Result<i64, RelocateError> {
        let recorded = self.nodes.get(node).map_or(0, |entry| entry.record_revision);
        let mut writes = vec![order];
        if recorded != 0 {
            let change = Change::Delete { key: self.writer.keys.node(node) };
            writes.push(Write { change, expected_mod_revision: recorded });
        }
        let mut attempts = 1;
        let revision = loop {
            let deletions = self.lease_and_stats_deletions(node).await.map_err(CommitError::Refused)?;
            let all = writes.iter().cloned().chain(deletions).collect();
            let error = match self.change_routes(&[], all, events.clone()).await {
                Ok(revision) => break revision,
                Err(error) => error,
            };
            if let RelocateError::Commit(CommitError::Conflict { found }) = &error {
                let revisions =
                    found.iter().map(|found| found.as_ref().map_or(0, |found| found.mod_revision));
                let is_write_behind =
                    writes.iter().zip(revisions).all(|(write, found)| write.expected_mod_revision == found);
                if is_write_behind && attempts < MAX_DECOMMISSION_ATTEMPTS {
                    attempts += 1;
                    continue;
                }
                if recorded != 0 {
                    self.reconcile_node(node, found.get(1).and_then(Option::as_ref));
                }
            }
            return Err(error);
        };
        // Queue deletions, which replace any lease or stats writes that are still pending.
        self.writer.queue_node_deletions(node);
        if self.nodes.remove_if(node, |_, entry| entry.regions.is_empty()).is_some() {
            self.nodes.storages.remove(node);
            self.writer.sidecar_names.retire(node);
        }
        Ok(revision)
    }

    /// Returns the writes that delete a node's lease and stats records. A leftover lease record would keep
    /// the node visible on the standbys.
    async fn lease_and_stats_deletions(&self, node: &NodeKey) -> Result<Vec<Write>, StoreError> {
        let mut writes = Vec::new();
        for key in [self.writer.keys.lease(node), self.writer.keys.stats(node)] {
            let expected_mod_revision =
                self.writer.fenced.reader().get(&key).await?.map_or(0, |found| found.mod_revision);
            writes.push(Write { change: Change::Delete { key }, expected_mod_revision });
        }
        Ok(writes)
    }

    /// Removes decommissioned nodes for which only a lease record is left. Older versions deleted the lease
    /// after writing the operator setting, and could lose leadership in between.
    pub(super) fn finish_decommissions(&self, orders: &[(NodeKey, Versioned<NodeOrderRecord>)]) {
        for (node, _) in orders.iter().filter(|(_, order)| order.value.decommissioned) {
            if self
                .nodes
                .remove_if(node, |_, entry| entry.record_revision == 0 && entry.regions.is_empty())
                .is_some()
            {
                self.writer.queue_node_deletions(node);
            }
        }
    }

    /// Removes up to one batch of datanodes that have no regions and are gone for good. A removed datanode that
    /// returns is treated as a new node.
    ///
    /// # Errors
    /// [`CommitError`] if the write fails. The nodes then stay in the table.
    pub async fn remove_departed(&self, departed: &[NodeKey]) -> Result<(), CommitError> {
        // The lock keeps the registrar from recording processes. A node that returns now is unknown, so it is
        // recorded again before any grant.
        let _serial = self.writer.metadata.lock().await;
        let (listening, now) = (self.nodes.silence_clock(), self.clock.now());
        let is_gone = |node: &Node| {
            node.regions.is_empty()
                && !node.recording
                && (node.is_dead() || matches!(self.nodes.health(node, &listening, now), Health::Lost { .. }))
        };
        departed.iter().for_each(|key| self.clear_unserved(key));
        let taken: Vec<(NodeKey, Box<Node>)> =
            departed.iter().filter_map(|key| self.nodes.remove_if(key, |_, node| is_gone(node))).collect();
        let recorded = || taken.iter().filter(|(_, node)| node.record_revision != 0);
        let mut writes: Vec<Write> = recorded()
            .map(|(key, node)| Write {
                change: Change::Delete { key: self.writer.keys.node(key) },
                expected_mod_revision: node.record_revision,
            })
            .collect();
        writes.extend(
            self.writer.timeline_entry(taken.iter().map(|(key, _)| event::node_forgotten(key)).collect()),
        );
        if let Err(error) = self.writer.commit(writes).await {
            let changed: Vec<NodeKey> = recorded().map(|(key, _)| *key).collect();
            for (key, node) in taken {
                match self.nodes.entry(key) {
                    Entry::Vacant(place) => drop(place.insert(node)),
                    // The node has returned. Keep the revision, so that its stored record can be overwritten.
                    Entry::Occupied(mut known) => known.get_mut().record_revision = node.record_revision,
                }
            }
            if let CommitError::Conflict { found } = &error {
                for (key, found) in changed.iter().zip(found) {
                    self.reconcile_node(key, found.as_ref());
                }
            }
            return Err(error);
        }
        for (node, _) in &taken {
            self.nodes.storages.remove(node);
            self.writer.sidecar_names.retire(node);
            self.writer.queue_node_deletions(node);
            tracing::info!(term = %self.leadership.term, %node, "removed a datanode that has no regions and is gone");
        }
        Ok(())
    }
}
