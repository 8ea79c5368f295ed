//! Rewrites, creates and deletes routes of keyspace regions in one fenced transaction.
//!
//! Recovery after a restore and the undo of a take-over use this. Both set ranges directly, without a split or merge.

use std::sync::Arc;

use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_proto::admin::StoredEvent;

use super::regions::Sequence;
use super::{Leader, RelocateError};
use crate::schema::record;
use crate::schema::region::Region;
use crate::store::Change;
use crate::store::fenced::{CommitError, Write};

/// A change to one route. A route stays on its node.
#[derive(Clone, Debug)]
pub(crate) struct RouteEdit {
    pub node: NodeKey,
    pub region: RegionId,
    /// The mod revision that the route must have. 0: the route must not exist.
    pub revision: i64,
    /// The new route. `None` deletes it.
    pub route: Option<Region>,
}

impl Leader {
    /// Commits all edits or none, and applies them in memory. `events` must name each region that is created, deleted or given another
    /// epoch: the history of a region is read from them.
    pub(crate) async fn edit_routes(
        &self,
        edits: &[RouteEdit],
        events: Vec<StoredEvent>,
    ) -> Result<(), RelocateError> {
        // Splits, merges and drops read the revisions of routes under this lock.
        let _serial = self.writer.metadata.lock().await;
        let mut writes = Vec::with_capacity(edits.len().saturating_add(1));
        for RouteEdit { node, region, revision, route } in edits {
            let known = self.nodes.get(node).and_then(|entry| Some(entry.regions.get(region)?.revision));
            if known.unwrap_or_default() != *revision {
                return Err(RelocateError::Moved(*region));
            }
            let key = self.writer.keys.region(*region);
            let change = match route {
                Some(route) => Change::Put {
                    key,
                    value: record::encode_route(&self.route_record(node, route.epoch, route)),
                },
                None => Change::Delete { key },
            };
            writes.push(Write { change, expected_mod_revision: *revision });
        }
        writes.extend(self.writer.timeline_entry(events));
        let committed = self.writer.commit(writes).await;
        if let Err(CommitError::Conflict { found }) = &committed {
            for (edit, found) in edits.iter().zip(found) {
                self.relearn_routes(&edit.node, std::iter::once((edit.region, found.as_ref())));
            }
        }
        let revision = committed?;
        edits.iter().for_each(|edit| self.apply_edit(edit, revision));
        Ok(())
    }

    fn apply_edit(&self, edit: &RouteEdit, revision: i64) {
        let RouteEdit { node, region, route, .. } = edit;
        let mut entry = self.nodes.entry(*node).or_default();
        let known = entry.regions.get(region).map(|known| (known.epoch, known.revision));
        match (known, route) {
            (Some((_, newer)), _) if newer > revision => return,
            // Grants under this epoch stay valid.
            (Some((epoch, _)), Some(route)) if epoch == route.epoch => {
                entry.regions.change(*region, |known| {
                    (known.about, known.revision) = (Arc::clone(&route.about), revision);
                });
                return;
            }
            (Some(_), Some(route)) => entry.regions.insert(*region, route.under(route.epoch, revision)),
            (None, Some(route)) => {
                entry.regions.insert(*region, route.under(route.epoch, revision));
                self.metrics.regions.inc();
            }
            (Some(_), None) => {
                entry.regions.remove(region);
                entry.without_data.remove(region);
                self.metrics.regions.dec();
            }
            (None, None) => {}
        }
        if route.as_ref().is_some_and(|route| entry.is_on_other_storage(route)) {
            entry.without_data.insert(*region);
            entry.regions.withhold(*region);
        } else {
            entry.regions.release(region);
        }
        entry.forget_failure(*region);
        entry.unwritten.remove(region);
        entry.openings.begin_anew();
    }

    /// Raises the region id counter to at least `floor`, and reserves `count` ids above it. Returns the last id before those.
    pub(crate) async fn reserve_region_ids(&self, floor: u64, count: u64) -> Result<u64, CommitError> {
        let mut sequence = self.writer.metadata.lock().await;
        let before = sequence.last.max(floor);
        let last = before.saturating_add(count);
        if last > sequence.last {
            let committed = self.writer.commit(vec![sequence.raise_to(&self.writer.keys, last)]).await;
            if let Err(CommitError::Conflict { found }) = &committed {
                self.relearn_sequence(&mut sequence, found);
            }
            *sequence = Sequence { last, revision: committed? };
        }
        Ok(before)
    }

    /// Returns a region's node and a copy of its route.
    pub(crate) fn routed(&self, region: RegionId) -> Option<(NodeKey, Region)> {
        let (node, _): (NodeKey, Epoch) = self.nodes.route_of(region)?;
        Some((node, self.nodes.get(&node)?.regions.get(&region)?.clone()))
    }
}
