//! Handles external changes to records that only the leader should write. The leader adopts the stored value
//! and logs an error.

use std::sync::Arc;

use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId};
use metasrv_store::schema::region::{Region, RouteAttributes};
use metasrv_store::schema::{event, record};
use metasrv_store::store::Record;

use super::Routes;

impl Routes {
    /// Updates the node table from the stored routes after a write conflict, and logs each external change. A
    /// deleted route is removed, and a route that names another node moves there. Otherwise every transaction
    /// that includes the route would keep failing.
    pub fn reconcile_routes<'a>(
        &self,
        node: &NodeKey,
        found: impl Iterator<Item = (RegionId, Option<&'a Record>)>,
    ) {
        for (id, stored) in found {
            let Some(stored) = stored else {
                let removed = self.nodes.get_mut(node).is_some_and(|mut entry| {
                    let was_there = entry.regions.contains_key(&id);
                    self.nodes.remove_route(node, &mut entry, id);
                    was_there
                });
                if removed {
                    self.term.metrics.regions.dec();
                    tracing::error!(term = %self.term.number(), region = %id, %node, "a route was deleted from the store by another writer");
                    self.term.writer.record_event(event::region_dropped(
                        node,
                        id,
                        Epoch(0),
                        "another writer deleted the route from the store",
                    ));
                }
                continue;
            };
            let Ok(route) = record::decode_route(stored) else { continue };
            let home = NodeKey::datanode(ClusterId(route.cluster_id), NodeId(route.node_id));
            let known = self.nodes.route_of(id);
            let revision = known.and_then(|(at, _)| Some(self.nodes.get(&at)?.regions.get(&id)?.revision));
            if revision.is_some_and(|revision| revision >= stored.mod_revision) {
                continue;
            }
            tracing::error!(term = %self.term.number(), region = %id, %home, "a route was changed in the store by another writer");
            let epoch = known.map_or(Epoch(0), |(_, epoch)| epoch).max(Epoch(route.epoch));
            if let Some((at, _)) = known.filter(|(at, _)| *at == home) {
                if let Some(mut entry) = self.nodes.get_mut(&at) {
                    entry.regions.adopt_external(id, (epoch, stored.mod_revision));
                }
                continue;
            }
            let about = Arc::new(RouteAttributes::from_route(&route));
            let region = Region::new(epoch, stored.mod_revision, route.created_at_ms, about);
            self.nodes.insert_route(&home, &mut self.nodes.get_or_add(&home), id, region);
            if let Some((at, _)) = known
                && let Some(mut entry) = self.nodes.get_mut(&at)
            {
                self.nodes.remove_route(&at, &mut entry, id);
            }
        }
    }
}
