//! Rewrites, creates and deletes routes of keyspace regions in one fenced transaction.
//!
//! Recovery after a restore uses this, and so does undoing a split or merge. Both set key ranges directly.

use std::sync::Arc;

use metasrv_core::id::{NodeKey, RegionId};
use metasrv_proto::admin::StoredEvent;
use metasrv_store::schema::record;
use metasrv_store::schema::region::Region;
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};

use super::{RelocateError, Routes};

/// A change to one route. A route stays on its node.
#[derive(Clone, Debug)]
pub struct RouteEdit {
    /// The datanode that the route names.
    pub node: NodeKey,
    /// The region of the route.
    pub region: RegionId,
    /// The mod revision that the route must have. 0 means that the route must not exist.
    pub revision: i64,
    /// The new route. `None` deletes it.
    pub route: Option<Region>,
}

impl Routes {
    /// Commits all route edits atomically, and applies them in memory. `events` must name each region that is
    /// created, deleted or given another epoch, because a region's history is built from them.
    pub async fn edit_routes(
        &self,
        edits: &[RouteEdit],
        events: Vec<StoredEvent>,
    ) -> Result<(), RelocateError> {
        self.edit_routes_with(edits, None, events).await.map(drop)
    }

    /// Like [`Routes::edit_routes`], with one more write in the transaction. Returns the transaction's revision.
    pub(crate) async fn edit_routes_with(
        &self,
        edits: &[RouteEdit],
        other: Option<Write>,
        events: Vec<StoredEvent>,
    ) -> Result<i64, RelocateError> {
        // Splits, merges and drops read the revisions of routes under this lock.
        let _serial = self.counter.lock().await;
        let mut writes = Vec::with_capacity(edits.len().saturating_add(1));
        for RouteEdit { node, region, revision, route } in edits {
            let known = self.nodes.get(node).and_then(|entry| Some(entry.regions.get(region)?.revision));
            if known.unwrap_or_default() != *revision {
                return Err(RelocateError::Moved(*region));
            }
            let key = self.term.keys().region(*region);
            let change = match route {
                Some(route) => Change::Put {
                    key,
                    value: record::encode_route(&self.route_record(node, route.epoch, route)),
                },
                None => Change::Delete { key },
            };
            writes.push(Write { change, expected_mod_revision: *revision });
        }
        writes.extend(other.into_iter().chain(self.term.writer.timeline_entry(events)));
        let committed = self.term.writer.commit(writes).await;
        if let Err(CommitError::Conflict { found }) = &committed {
            for (edit, found) in edits.iter().zip(found) {
                self.reconcile_routes(&edit.node, std::iter::once((edit.region, found.as_ref())));
            }
        }
        let revision = committed?;
        edits.iter().for_each(|edit| self.apply_edit(edit, revision));
        Ok(revision)
    }

    fn apply_edit(&self, edit: &RouteEdit, revision: i64) {
        let RouteEdit { node, region, route, .. } = edit;
        let mut entry = self.nodes.get_or_add(node);
        let known = entry.regions.get(region).map(|known| (known.epoch, known.revision));
        match (known, route) {
            (Some((_, newer)), _) if newer > revision => return,
            // The epoch is unchanged, so update the route in place and keep its leases valid.
            (Some((epoch, _)), Some(route)) if epoch == route.epoch => {
                entry.regions.change_attributes(*region, Arc::clone(&route.attributes), revision);
                return;
            }
            (_, Some(route)) => {
                self.nodes.insert_route(node, &mut entry, *region, route.with_epoch(route.epoch, revision));
                self.term.metrics.regions.add(known.is_none().into());
            }
            (Some(_), None) => {
                self.nodes.remove_route(node, &mut entry, *region);
                self.term.metrics.regions.dec();
            }
            (None, None) => {}
        }
        let entry = &mut **entry;
        entry.regions.record_edit(*region, entry.storage.id());
        if entry.regions.lacks_data_of(*region) {
            self.nodes.mark_unserved(node);
        }
    }
}
