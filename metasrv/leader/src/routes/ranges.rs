//! Changes the key ranges of regions: splits a region, or merges it with its neighbour.
//!
//! | | route of the left region | route of the right region |
//! | --- | --- | --- |
//! | before a split | `[a, z)` at epoch e | |
//! | after the split | `[a, m)` at e + 1 | new: `[m, z)` at e + 1 on the same datanode, takes over the data in that range |
//! | before a merge | `[a, m)` at epoch l | `[m, z)` at epoch r |
//! | after the merge | `[a, z)` at max(l, r) + 1, takes over the right region's data | deleted |
//!
//! Each operation is one fenced transaction, and nothing else is stored. The route describes the remaining
//! work (`RegionPart` in the protocol), and the node that opens the region as its leader does that work
//! before its first write. There is thus nothing to resume, and no half-finished state for a failover to
//! handle.
//!
//! A key never has two writers. The datanode stops writing under the old epoch before it starts under the new
//! one. If it misses the change, neither region moves to another node until all its leases have expired or
//! the storage rejects its writes. For that purpose, a region not yet granted under its current route counts
//! as granted at the time of its process's latest grant (`last_grant`).

use std::sync::Arc;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::keyspace::{merged_epoch, split_epoch};
use metasrv_proto::admin::{KeyRange, RegionPart};
use metasrv_store::schema::region::{Region, RouteAttributes, SharedAttributes};
use metasrv_store::schema::{event, record};
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};

use super::region_ids::RegionIdCounter;
use super::{RelocateError, Routes};
use crate::followers::{Placement, PlacementChange};

/// A snapshot of the route of a region that belongs to a keyspace.
#[derive(Clone, PartialEq, Debug)]
pub struct RangeRegion {
    /// The node that the region is routed to.
    pub node: NodeKey,
    /// Id of the region.
    pub region: RegionId,
    /// Epoch of the region's route.
    pub epoch: Epoch,
    /// Key range of the region.
    pub range: KeyRange,
}

/// The source of a split key, which decides whether the bound may be merged away automatically.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitOrigin {
    /// An operator chose the split key. The bound stays until an operator removes it.
    Operator,
    /// Load-based sharding chose the split key, and may merge the regions again.
    Load,
}

/// A pending route write, with the attributes of the new route.
struct RouteWrite {
    write: Write,
    about: Arc<RouteAttributes>,
}

impl Routes {
    /// Splits a region at the key `at`, which must lie inside its range and after its start key. Returns the
    /// id of the new region, which owns the keys from `at` on, and the new epoch of both regions.
    ///
    /// # Errors
    /// [`RelocateError`]. Nothing was changed, unless leadership ended, in which case the outcome is unknown.
    pub async fn split_region(
        &self,
        piece: &RangeRegion,
        at: &[u8],
        by: SplitOrigin,
        reason: &str,
    ) -> Result<(RegionId, Epoch), RelocateError> {
        let RangeRegion { node, region, epoch, range } = piece;
        let next = split_epoch(*epoch);
        let left = KeyRange { end: at.to_vec(), ..range.clone() };
        let right = KeyRange { start: at.to_vec(), ..range.clone() };
        let mut sequence = self.counter.lock().await;
        let child = RegionId(sequence.last.saturating_add(1));
        let RouteWrite { write, about } = self.range_write(piece, next, left, None)?;
        let part = RegionPart { region_id: region.0, epoch: next.0, range: Some(right.clone()) };
        let child_about = about.with_common(|common| SharedAttributes {
            reason: reason.to_owned(),
            takes_over: Some(Arc::new(part)),
            bound_is_kept: by == SplitOrigin::Operator,
            served: None,
            source_served: common.served,
            ..common
        });
        let created = Region::new(next, 0, wall_clock_ms(), child_about.with_range(&right));
        let mut writes = vec![write];
        writes.push(Write {
            change: Change::Put {
                key: self.term.keys().region(child),
                value: record::encode_route(&self.route_record(node, next, &created)),
            },
            expected_mod_revision: 0,
        });
        let placement =
            self.followers.placements().get(*region).filter(|placement| !placement.nodes.is_empty());
        let placement =
            placement.map(|it| PlacementChange { region: child, placement: Placement { revision: 0, ..it } });
        writes.extend(placement.iter().map(|change| self.followers.placement_write(change)));
        let change = event::region_split(node, (*region, child), next, &right, reason);
        let began = event::region_created(node, child, next, &format!("split off region {region}"));
        writes.extend(self.term.writer.timeline_entry(vec![change, began]));
        // The id counter must be the last write: `reconcile_region_counter` expects it there after a
        // conflict.
        writes.push(sequence.raise_to(self.term.keys(), child.0));
        let revision = match self.term.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    self.reconcile_routes(
                        node,
                        std::iter::once((*region, found.first().and_then(Option::as_ref))),
                    );
                    self.reconcile_region_counter(&mut sequence, found);
                }
                return Err(error.into());
            }
        };
        *sequence = RegionIdCounter { last: child.0, revision };
        drop(sequence);
        self.apply_range_change(node, *region, (next, revision), about);
        if let Some(mut entry) = self.nodes.get_mut(node) {
            self.nodes.insert_route(node, &mut entry, child, created.with_epoch(next, revision));
        }
        placement.into_iter().for_each(|change| self.followers.apply_placement(change, revision));
        self.term.metrics.regions.inc();
        tracing::info!(term = %self.term.number(), %region, %child, %node, epoch = %next, reason, "region split");
        Ok((child, next))
    }

    /// Merges a region into its left neighbour, which must be on the same node. Returns the new epoch of the
    /// left region.
    ///
    /// # Errors
    /// [`RelocateError`]. Nothing was changed, unless leadership ended, in which case the outcome is unknown.
    pub async fn merge_regions(
        &self,
        left: &RangeRegion,
        right: &RangeRegion,
        reason: &str,
    ) -> Result<Epoch, RelocateError> {
        let node = &left.node;
        let next = merged_epoch(left.epoch, right.epoch);
        let range = KeyRange { end: right.range.end.clone(), ..left.range.clone() };
        let part = RegionPart { region_id: right.region.0, epoch: next.0, range: Some(right.range.clone()) };
        let _serial = self.counter.lock().await;
        let RouteWrite { write, about } = self.range_write(left, next, range, Some(part))?;
        let revision = self.route_revision(right).ok_or(RelocateError::Moved(right.region))?;
        let gone = Write {
            change: Change::Delete { key: self.term.keys().region(right.region) },
            expected_mod_revision: revision,
        };
        let change = event::region_merged(node, (left.region, right.region), next, &right.range, reason);
        let ended = event::region_dropped(
            node,
            right.region,
            right.epoch,
            &format!("merged with region {}", left.region),
        );
        let mut writes = vec![write, gone];
        writes.extend(self.term.writer.timeline_entry(vec![change, ended]));
        let revision = match self.term.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    let both = [left.region, right.region].into_iter();
                    self.reconcile_routes(node, both.zip(found.iter().map(Option::as_ref)));
                }
                return Err(error.into());
            }
        };
        self.apply_range_change(node, left.region, (next, revision), about);
        if let Some(mut entry) = self.nodes.get_mut(node) {
            self.nodes.remove_route(node, &mut entry, right.region);
        }
        self.term.metrics.regions.dec();
        tracing::info!(
            term = %self.term.number(), region = %left.region, merged = %right.region, %node, epoch = %next, reason, "regions merged"
        );
        Ok(next)
    }

    fn route_revision(&self, piece: &RangeRegion) -> Option<i64> {
        let entry = self.nodes.get(&piece.node)?;
        let region = entry.regions.get(&piece.region).filter(|region| region.epoch == piece.epoch)?;
        Some(region.revision)
    }

    /// Builds the route write that gives a region a new key range from epoch `next` on.
    fn range_write(
        &self,
        piece: &RangeRegion,
        next: Epoch,
        range: KeyRange,
        takes_over: Option<RegionPart>,
    ) -> Result<RouteWrite, RelocateError> {
        let moved = || RelocateError::Moved(piece.region);
        let entry = self.nodes.get(&piece.node).ok_or_else(moved)?;
        let known = entry.regions.get(&piece.region).filter(|region| region.epoch == piece.epoch);
        let known = known.filter(|_| next > piece.epoch).ok_or_else(moved)?;
        let about = self.route_attributes(&entry, (piece.region, next), entry.storage.id());
        // The region has been granted a lease, so its previous split or merge is complete and `takes_over`
        // can be replaced.
        let source_served = takes_over.as_ref().and_then(|part| entry.served_of(RegionId(part.region_id)));
        let about = about
            .with_common(|common| SharedAttributes {
                takes_over: takes_over.map(Arc::new),
                source_served,
                // The epoch of a merge can be higher, and would hide a change that this region's route lacks.
                range_epoch: piece.epoch.next(),
                ..common
            })
            .with_range(&range);
        let region = known.with_attributes(Arc::clone(&about));
        let value = record::encode_route(&self.route_record(&piece.node, next, &region));
        let change = Change::Put { key: self.term.keys().region(piece.region), value };
        Ok(RouteWrite { write: Write { change, expected_mod_revision: region.revision }, about })
    }

    /// Applies a committed change of a region's key range to the node table.
    fn apply_range_change(
        &self,
        node: &NodeKey,
        region: RegionId,
        (epoch, revision): (Epoch, i64),
        about: Arc<RouteAttributes>,
    ) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        entry.regions.raise_epoch(region, (epoch, revision), about, false);
    }
}
