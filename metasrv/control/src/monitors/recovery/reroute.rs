//! Changes many existing routes at once: points them to another storage, or marks them for a comparison.

use std::collections::BTreeMap;
use std::sync::Arc;

use metasrv_core::guard::Rule;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_leader::{Leader, Node, RelocateError, RouteEdit};
use metasrv_proto::admin::RecoveryRecord;
use metasrv_store::schema::event;
use metasrv_store::schema::region::{Region, SharedAttributes};
use metasrv_store::store::fenced::CommitError;

use super::access::StorageStates;

/// The mark of a route that yields to whatever the storage has. No range is recorded under a lower epoch.
pub const ANY_EPOCH: Epoch = Epoch(1);

/// Maximum number of passes over the routes after a rollback.
const MAX_PASSES: u32 = 100;

/// Returns the id of the storage that holds a route's data.
pub fn storage_of<'a>(node: &'a Node, route: &'a Region) -> &'a Arc<str> {
    route.attributes.storage.as_ref().unwrap_or(node.storage.id())
}

/// Gives each route for which `change` returns attributes those attributes, and an epoch of at least `floor`.
async fn change_routes(
    leader: &Leader,
    floor: Epoch,
    why: &str,
    change: impl Fn(&Node, &Region, SharedAttributes) -> Option<SharedAttributes>,
) -> Result<(), RelocateError> {
    let mut edits = Vec::new();
    for entry in leader.nodes().iter() {
        for (id, region) in entry.regions.iter() {
            let common =
                SharedAttributes { served: entry.served_of(*id), ..(*region.attributes.common).clone() };
            let Some(common) = change(&entry, region, common) else { continue };
            let route = region.with_attributes(Arc::new(region.attributes.with_common(|_| common)));
            let route = Some(route.with_epoch(floor.max(region.epoch.next()), 0));
            edits.push(RouteEdit { node: *entry.key(), region: *id, revision: region.revision, route });
        }
    }
    edits.sort_by_key(|edit| edit.region);
    for batch in edits.chunks(leader.writer().batch_size()) {
        let event = |edit: &RouteEdit| {
            Some(event::region_recovered(&edit.node, edit.region, edit.route.as_ref()?.epoch, why))
        };
        leader.routes().edit_routes(batch, batch.iter().filter_map(event).collect()).await?;
        let mut status = leader.recovery().status();
        batch.iter().for_each(|edit| drop(status.behind.remove(&edit.region)));
    }
    Ok(())
}

fn explicit(node: &Node, storage: &str) -> Option<Arc<str>> {
    (**node.storage.id() != *storage).then(|| storage.into())
}

/// Makes the routes of each key of `adoptions` yield to the present content of the storage that it maps to.
pub async fn adopt(
    leader: &Leader,
    adoptions: &BTreeMap<String, String>,
    floor: Epoch,
) -> Result<(), RelocateError> {
    let why = "an operator has adopted the storage as it is";
    change_routes(leader, floor, why, |node, route, common| {
        Some(SharedAttributes {
            storage: explicit(node, adoptions.get(&**storage_of(node, route))?),
            restored: if route.range().is_some() { ANY_EPOCH } else { Epoch(0) },
            // The comparison finds an unfinished split again, and undoes an unfinished merge.
            takes_over: None,
            served: None,
            source_served: None,
            ..common
        })
    })
    .await
}

/// Raises every route to the epoch `floor`, and marks those of keyspaces as a restore does.
pub async fn raise_and_mark(leader: &Leader, floor: Epoch) -> Result<(), RelocateError> {
    let change = |_: &Node, route: &Region, common: SharedAttributes| {
        // Restarts and failovers since the rollback may have raised the route's own epoch above that of a lost split.
        let range_epoch = route.range_epoch();
        let mark = if Rule::RollbackComparesRanges.is_enabled() { range_epoch } else { route.epoch };
        let restored =
            if route.range().is_none() || route.awaits_recovery() { common.restored } else { mark };
        (route.epoch < floor).then_some(SharedAttributes { restored, range_epoch, ..common })
    };
    let mut passes = 1;
    loop {
        let result = change_routes(leader, floor, "the store was rolled back", change).await;
        // A pass can miss a route that moves meanwhile, or conflict with its move.
        let is_left =
            || leader.nodes().iter().any(|entry| entry.regions.values().any(|route| route.epoch < floor));
        match result {
            Ok(()) if passes < MAX_PASSES && is_left() => {}
            Err(RelocateError::Moved(_) | RelocateError::Commit(CommitError::Conflict { .. }))
                if passes < MAX_PASSES => {}
            result => return result,
        }
        passes += 1;
    }
}

/// After a snapshot restore, moves the routes of a storage to a copy of it that has more live datanodes. The routes keep
/// their served states, so a copy that is older than the snapshot is still refused.
pub async fn adopt_copies(
    leader: &Leader,
    states: &StorageStates,
    record: &RecoveryRecord,
) -> Result<(), RelocateError> {
    if record.is_rolled_back || record.floor_region_id == record.saved_region_id {
        return Ok(());
    }
    let mut best: BTreeMap<&str, (usize, &Arc<str>)> = BTreeMap::new();
    for (copy, state) in states {
        for original in state.originals.iter().filter(|id| !record.compared_storages.contains(id)) {
            if states.get(original.as_str()).is_none_or(|it| !it.is_awaited && it.live < state.live) {
                let known = best.entry(original).or_insert((state.live, copy));
                *known = (*known).max((state.live, copy));
            }
        }
    }
    if best.is_empty() {
        return Ok(());
    }
    change_routes(leader, Epoch(0), "the restore has adopted a copy of the storage", |node, route, common| {
        let (_, copy) = best.get(&**storage_of(node, route))?;
        Some(SharedAttributes { storage: explicit(node, copy), ..common })
    })
    .await
}

/// Returns whether a region has a route.
pub fn is_routed(leader: &Leader, region: RegionId) -> bool {
    leader.nodes().route_of(region).is_some()
}
