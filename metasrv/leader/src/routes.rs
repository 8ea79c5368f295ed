//! Creates, changes and drops routes. Each change is written in one fenced transaction together with its events.

mod create;
mod dedicated;
mod drop;
mod edits;
mod external_changes;
mod ranges;
mod region_ids;

use std::sync::Arc;

use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_proto::admin::{RouteRecord, StoredEvent};
use metasrv_store::schema::event::{DataOutcome, RouteChange};
use metasrv_store::schema::record;
use metasrv_store::schema::region::{
    AttributeInterner, Region, RouteAttributes, SharedAttributes, served_to_proto,
};
use metasrv_store::store::Change;
use metasrv_store::store::fenced::MAX_WRITES;
use metasrv_store::store::fenced::{CommitError, Write};
use parking_lot::Mutex;

use crate::channels::ControlError;
use crate::fencing::Fencing;
use crate::followers::Followers;
use crate::nodes::{Node, NodeTable};
use crate::recovery::Recovery;
use crate::term::TermHandles;

pub use create::{CreateError, NewRegions, no_candidate_reason};
pub(crate) use dedicated::DedicatedStorages;
pub use drop::LastWriter;
pub(crate) use drop::fence_epoch;
pub use edits::RouteEdit;
pub use ranges::{RangeRegion, SplitOrigin};
pub(crate) use region_ids::RegionIdCounter;

/// The reason why routes could not be changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RelocateError {
    /// The region's route was changed concurrently. Nothing was written.
    #[error("another operation changed the route of region {0}. Repeat the command")]
    Moved(RegionId),
    /// The changes exceed the transaction size limit. Nothing was written.
    #[error("{0} changes do not fit into one transaction")]
    TooMany(usize),
    /// The transaction failed, or its outcome is unknown.
    #[error(transparent)]
    Commit(#[from] CommitError),
}

impl From<RelocateError> for ControlError {
    fn from(error: RelocateError) -> ControlError {
        match error {
            RelocateError::Moved(_) | RelocateError::TooMany(_) => ControlError::Refused(error.to_string()),
            RelocateError::Commit(error) => error.into(),
        }
    }
}

/// Writes new, moved and dropped routes. The routes themselves are in the node table.
pub struct Routes {
    /// The region id counter. Its lock also serialises creating regions and recording processes, because both
    /// change routes.
    counter: tokio::sync::Mutex<RegionIdCounter>,
    /// Shares equal route attributes between regions.
    attribute_interner: Mutex<AttributeInterner>,
    term: TermHandles,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
    followers: Arc<Followers>,
    recovery: Arc<Recovery>,
}

impl Routes {
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        fencing: &Arc<Fencing>,
        followers: &Arc<Followers>,
        recovery: &Arc<Recovery>,
        counter: RegionIdCounter,
    ) -> Routes {
        Routes {
            counter: tokio::sync::Mutex::new(counter),
            attribute_interner: Mutex::default(),
            term: term.clone(),
            nodes: Arc::clone(nodes),
            fencing: Arc::clone(fencing),
            followers: Arc::clone(followers),
            recovery: Arc::clone(recovery),
        }
    }

    /// Builds the route record that assigns a region to `node` under `epoch`.
    pub(crate) fn route_record(&self, node: &NodeKey, epoch: Epoch, region: &Region) -> RouteRecord {
        RouteRecord {
            cluster_id: node.cluster.0,
            node_id: node.id.0,
            epoch: epoch.0,
            term: self.term.number().0,
            created_at_ms: region.created_at_ms,
            reason: region.attributes.reason.clone(),
            group: region.group().map(|group| (**group).to_owned()).unwrap_or_default(),
            storage: region.attributes.storage.as_deref().unwrap_or_default().to_owned(),
            loss_accepted_epoch: region.attributes.loss_accepted.0,
            range: region.range().map(|range| range.unpack()),
            takes_over: region.attributes.takes_over.as_deref().cloned(),
            bound_is_kept: region.attributes.bound_is_kept,
            restored_epoch: region.attributes.restored.0,
            pinned: region.attributes.pinned,
            served: region.attributes.served.map(served_to_proto),
            source_served: region.attributes.source_served().map(served_to_proto),
            range_epoch: region.attributes.range_epoch.0,
        }
    }

    /// Returns the route attributes with the pin set or cleared.
    pub fn with_pin(&self, about: Arc<RouteAttributes>, pinned: bool) -> Arc<RouteAttributes> {
        if about.pinned == pinned {
            return about;
        }
        self.attribute_interner
            .lock()
            .intern(about.with_common(|common| SharedAttributes { pinned, ..common }))
    }

    /// Atomically writes route changes, other records and their events, then updates the node table. Returns
    /// the revision of the transaction.
    ///
    /// This does not take the metadata lock, because a region without a writer must not queue behind other
    /// changes. Of two concurrent changes to one route, the revision check lets only one succeed.
    ///
    /// # Errors
    /// [`RelocateError`]. Nothing was written, unless leadership ended, in which case the outcome is unknown.
    pub async fn change_routes(
        &self,
        changes: &[RouteChange],
        others: Vec<Write>,
        events: Vec<StoredEvent>,
    ) -> Result<i64, RelocateError> {
        let mut writes = Vec::with_capacity(changes.len().saturating_add(others.len()).saturating_add(1));
        let mut abouts = Vec::with_capacity(changes.len());
        for change in changes {
            let (write, about) = self.route_write(change).ok_or(RelocateError::Moved(change.region))?;
            writes.push(write);
            abouts.push(about);
        }
        writes.extend(others);
        writes.extend(self.term.writer.timeline_entry(events));
        if writes.len() > MAX_WRITES {
            return Err(RelocateError::TooMany(writes.len()));
        }
        let revision = match self.term.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    for (change, found) in changes.iter().zip(found) {
                        self.reconcile_routes(&change.from, std::iter::once((change.region, found.as_ref())));
                    }
                }
                return Err(error.into());
            }
        };
        for (change, about) in changes.iter().zip(abouts) {
            self.apply_route_change(change, about, revision);
        }
        Ok(revision)
    }

    /// Builds the write for a route change. Returns `None` if the current route is not the expected one, or
    /// if the change does not raise the epoch.
    fn route_write(&self, change: &RouteChange) -> Option<(Write, Arc<RouteAttributes>)> {
        let storage =
            self.nodes.get(&change.to).map(|entry| Arc::clone(entry.storage.id())).unwrap_or_default();
        let entry = self.nodes.get(&change.from)?;
        let region = entry.regions.get(&change.region).filter(|region| region.epoch == change.from_epoch)?;
        if change.epoch <= change.from_epoch {
            return None;
        }
        let about = match change.data {
            DataOutcome::Kept => self.route_attributes(&entry, (change.region, change.epoch), &storage),
            DataOutcome::Lost => Arc::new(region.attributes.with_common(|common| SharedAttributes {
                storage: None,
                loss_accepted: change.epoch,
                range_epoch: region.range().map_or(Epoch(0), |_| change.epoch),
                restored: Epoch(0),
                served: None,
                source_served: None,
                // Keep the source of a split or merge only if its keys are not taken over yet. Otherwise its
                // values are older than the lost data.
                takes_over:
                    common.takes_over.clone().filter(|_| entry.regions.has_pending_take_over(change.region)),
                ..common
            })),
        };
        let about = if change.from == change.to { about } else { self.with_pin(about, change.pins) };
        let region = region.with_attributes(about);
        let route = self.route_record(&change.to, change.epoch, &region);
        let key = self.term.keys().region(change.region);
        let change = Change::Put { key, value: record::encode_route(&route) };
        Some((Write { change, expected_mod_revision: region.revision }, region.attributes))
    }

    fn apply_route_change(&self, change: &RouteChange, about: Arc<RouteAttributes>, revision: i64) {
        let RouteChange { region: id, from, to, epoch, data, .. } = *change;
        let known = self.nodes.get(&from).and_then(|entry| {
            Some((
                entry.regions.get(&id)?.with_attributes(about).with_epoch(epoch, revision),
                entry.regions.is_unwritten(id),
            ))
        });
        let Some((region, is_unwritten)) = known else { return };
        // Add the region to the new node first, so that no heartbeat or procedure ever sees it without a
        // route. No lease is granted under the old route any more.
        {
            let mut entry = self.nodes.get_or_add(&to);
            self.nodes.insert_route(&to, &mut entry, id, region);
            entry.regions.record_arrival(id, is_unwritten || data == DataOutcome::Lost);
        }
        if from != to
            && let Some(mut entry) = self.nodes.get_mut(&from)
        {
            self.nodes.remove_route(&from, &mut entry, id);
            entry.history.record_departure(id);
        }
        tracing::debug!(term = %self.term.number(), region = %id, %from, %to, %epoch, "route changed");
    }

    /// Waits for running creations, splits, merges and drops, and keeps further ones out.
    pub(crate) async fn lock(&self) -> tokio::sync::MutexGuard<'_, RegionIdCounter> {
        self.counter.lock().await
    }

    /// Returns the route attributes that a region of `node` gets when it is routed under `epoch` to a node
    /// with `storage`. The attributes name the storage that holds the region's data if that differs from
    /// `storage`, including when `storage` is empty.
    pub(crate) fn route_attributes(
        &self,
        node: &Node,
        (id, epoch): (RegionId, Epoch),
        storage: &str,
    ) -> Arc<RouteAttributes> {
        let Some(region) = node.regions.get(&id) else { return Arc::default() };
        let data = node.storage_of(id);
        let explicit = (!data.is_empty() && data != storage).then_some(data);
        // An accepted data loss carries over to the new epoch if the region has not been granted since.
        let loss = region.is_loss_accepted() && node.regions.granted_at(&id).is_none();
        let loss_accepted = if loss { epoch } else { Epoch(0) };
        // A region that was granted a lease has completed its split or merge.
        let takes_over =
            region.attributes.takes_over.clone().filter(|_| node.regions.granted_at(&id).is_none());
        let served = node.served_of(id);
        if region.attributes.storage.as_deref() == explicit
            && region.attributes.served == served
            && region.attributes.loss_accepted == loss_accepted
            && region.attributes.takes_over == takes_over
            && region.attributes.range_epoch == region.range_epoch()
        {
            return Arc::clone(&region.attributes);
        }
        let storage = explicit.map(Arc::from);
        let about = region.attributes.with_common(|common| SharedAttributes {
            storage,
            loss_accepted,
            takes_over,
            served,
            range_epoch: region.range_epoch(),
            ..common
        });
        self.attribute_interner.lock().intern(about)
    }
}
