//! The keys of regions change: a region is split, or takes over its neighbour.
//!
//! | | the route of the left region | that of the right one |
//! | --- | --- | --- |
//! | before a split | `[a, z)` under epoch e | |
//! | after it | `[a, m)` under e + 1 | new: `[m, z)` under e + 1, on the same datanode; it takes over these pairs |
//! | before a merge | `[a, m)` under l | `[m, z)` under r |
//! | after it | `[a, z)` under the higher of both + 1; it takes over the right one's pairs | none |
//!
//! Each is one fenced transaction, and nothing else is stored: what is left to do stands in the route, and is done by whoever opens the region as
//! its leader, before it writes (`RegionPart` in the protocol). So there is nothing to resume, and no state that a failover could find half done.
//!
//! Two never write to one key. The datanode ends the former epoch before it begins the next one. Where it does not hear of the change, nobody else
//! gets either region before all that *it* was granted is over, or the storage refuses it: a region that was not granted yet under its present route
//! counts as granted when its node's process was last granted anything (`last_grant`).

use std::sync::Arc;

use metasrv_core::id::{Epoch, NodeKey, RegionId};
use metasrv_core::keyspace::{merged_epoch, split_epoch};
use metasrv_proto::admin::{KeyRange, RegionPart};
use metasrv_proto::key::PackedRange;

use super::regions::Sequence;
use super::{Leader, RelocateError};
use crate::clock::wall_clock_ms;
use crate::schema::region::{About, Common, Region};
use crate::schema::{event, record};
use crate::store::Change;
use crate::store::fenced::{CommitError, Write};

/// A region of a keyspace, as its route has it.
#[derive(Clone, PartialEq, Debug)]
pub struct Piece {
    /// Its node.
    pub node: NodeKey,
    /// Its id.
    pub region: RegionId,
    /// The epoch of the route.
    pub epoch: Epoch,
    /// Its keys.
    pub range: KeyRange,
}

/// Who says where a region is split.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetBy {
    /// A person: the bound stays until a person removes it.
    Person,
    /// Sharding by load, which may merge the regions again.
    Load,
}

/// There is no such keyspace.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("there is no keyspace {0}")]
pub struct NoKeyspace(String);

/// A route that is to be written.
struct Written {
    write: Write,
    about: Arc<About>,
}

impl Leader {
    /// The region of a keyspace that is looked for. `None`: none is like that. Looks at all regions.
    ///
    /// # Errors
    /// [`NoKeyspace`].
    pub fn find_piece(
        &self,
        keyspace: &str,
        is_it: impl Fn(RegionId, &PackedRange) -> bool,
    ) -> Result<Option<Piece>, NoKeyspace> {
        let mut is_there = false;
        for entry in self.nodes.iter() {
            for (id, region) in entry.regions.iter() {
                let of_it = region.group().is_some_and(|group| **group == *keyspace);
                let Some(range) = region.range().filter(|_| of_it) else { continue };
                is_there = true;
                if is_it(*id, range) {
                    let (node, range) = (*entry.key(), range.unpack());
                    return Ok(Some(Piece { node, region: *id, epoch: region.epoch, range }));
                }
            }
        }
        if is_there { Ok(None) } else { Err(NoKeyspace(keyspace.to_owned())) }
    }

    /// Splits a region at this key, which lies within its range and is not its first. Returns the new region, which has the keys from there on, and the
    /// epoch of both.
    ///
    /// # Errors
    /// [`RelocateError`]: nothing was changed, unless leadership ended.
    pub async fn split_region(
        &self,
        piece: &Piece,
        at: &[u8],
        by: SetBy,
        reason: &str,
    ) -> Result<(RegionId, Epoch), RelocateError> {
        let Piece { node, region, epoch, range } = piece;
        let next = split_epoch(*epoch);
        let left = KeyRange { end: at.to_vec(), ..range.clone() };
        let right = KeyRange { start: at.to_vec(), ..range.clone() };
        let mut sequence = self.writer.metadata.lock().await;
        let child = RegionId(sequence.last.saturating_add(1));
        let Written { write, about } = self.with_range(piece, next, left, None)?;
        let part = RegionPart { region_id: region.0, epoch: next.0, range: Some(right.clone()) };
        let child_about = about.but(|common| Common {
            reason: reason.to_owned(),
            takes_over: Some(Arc::new(part)),
            bound_is_kept: by == SetBy::Person,
            ..common
        });
        let created = Region::new(next, 0, wall_clock_ms(), child_about.with_keys(&right));
        let mut writes = vec![write];
        writes.push(Write {
            change: Change::Put {
                key: self.writer.keys.region(child),
                value: record::encode_route(&self.route_record(node, next, &created)),
            },
            expected_mod_revision: 0,
        });
        let told = event::region_split(node, (*region, child), next, at, reason);
        let began = event::region_created(node, child, next, &format!("split off region {region}"));
        writes.extend(self.writer.timeline_entry(vec![told, began]));
        // The counter comes last: it is relearnt from there.
        writes.push(sequence.raise_to(&self.writer.keys, child.0));
        let revision = match self.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    self.relearn_routes(
                        node,
                        std::iter::once((*region, found.first().and_then(Option::as_ref))),
                    );
                    self.relearn_sequence(&mut sequence, found);
                }
                return Err(error.into());
            }
        };
        *sequence = Sequence { last: child.0, revision };
        drop(sequence);
        self.has_range(node, *region, (next, revision), about);
        if let Some(mut entry) = self.nodes.get_mut(node) {
            entry.regions.insert(child, created.under(next, revision));
        }
        self.metrics.regions.inc();
        tracing::info!(term = %self.leadership.term, %region, %child, %node, epoch = %next, reason, "region split");
        Ok((child, next))
    }

    /// Gives the keys of a region to its left neighbour, which is on the same node. Returns the epoch of that one.
    ///
    /// # Errors
    /// [`RelocateError`]: nothing was changed, unless leadership ended.
    pub async fn merge_regions(
        &self,
        left: &Piece,
        right: &Piece,
        reason: &str,
    ) -> Result<Epoch, RelocateError> {
        let node = &left.node;
        let next = merged_epoch(left.epoch, right.epoch);
        let range = KeyRange { end: right.range.end.clone(), ..left.range.clone() };
        let part = RegionPart { region_id: right.region.0, epoch: next.0, range: Some(right.range.clone()) };
        let _serial = self.writer.metadata.lock().await;
        let Written { write, about } = self.with_range(left, next, range, Some(part))?;
        let revision = self.revision_of(right).ok_or(RelocateError::Moved(right.region))?;
        let gone = Write {
            change: Change::Delete { key: self.writer.keys.region(right.region) },
            expected_mod_revision: revision,
        };
        let told = event::region_merged(node, (left.region, right.region), next, &right.range.start, reason);
        let ended = event::region_dropped(
            node,
            right.region,
            right.epoch,
            &format!("merged with region {}", left.region),
        );
        let mut writes = vec![write, gone];
        writes.extend(self.writer.timeline_entry(vec![told, ended]));
        let revision = match self.writer.commit(writes).await {
            Ok(revision) => revision,
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    let both = [left.region, right.region].into_iter();
                    self.relearn_routes(node, both.zip(found.iter().map(Option::as_ref)));
                }
                return Err(error.into());
            }
        };
        self.has_range(node, left.region, (next, revision), about);
        if let Some(mut entry) = self.nodes.get_mut(node) {
            entry.regions.remove(&right.region);
            entry.forget_failure(right.region);
        }
        self.metrics.regions.dec();
        tracing::info!(
            term = %self.leadership.term, region = %left.region, merged = %right.region, %node, epoch = %next, reason, "regions merged"
        );
        Ok(next)
    }

    fn revision_of(&self, piece: &Piece) -> Option<i64> {
        let entry = self.nodes.get(&piece.node)?;
        let region = entry.regions.get(&piece.region).filter(|region| region.epoch == piece.epoch)?;
        Some(region.revision)
    }

    /// The route of a region that has other keys from this epoch on.
    fn with_range(
        &self,
        piece: &Piece,
        next: Epoch,
        range: KeyRange,
        takes_over: Option<RegionPart>,
    ) -> Result<Written, RelocateError> {
        let moved = || RelocateError::Moved(piece.region);
        let entry = self.nodes.get(&piece.node).ok_or_else(moved)?;
        let known = entry.regions.get(&piece.region).filter(|region| region.epoch == piece.epoch);
        let known = known.filter(|_| next > piece.epoch).ok_or_else(moved)?;
        let about = self.about_on(&entry, (piece.region, next), &entry.storage);
        // It was granted: what it had to take over before is done.
        let about =
            about.but(|common| Common { takes_over: takes_over.map(Arc::new), ..common }).with_keys(&range);
        let region = known.with(Arc::clone(&about));
        let value = record::encode_route(&self.route_record(&piece.node, next, &region));
        let change = Change::Put { key: self.writer.keys.region(piece.region), value };
        Ok(Written { write: Write { change, expected_mod_revision: region.revision }, about })
    }

    /// A region has other keys since this revision.
    fn has_range(
        &self,
        node: &NodeKey,
        region: RegionId,
        (epoch, revision): (Epoch, i64),
        about: Arc<About>,
    ) {
        let Some(mut entry) = self.nodes.get_mut(node) else { return };
        // Where this answer was late, the route may be a newer one by now: it never goes back.
        if entry.regions.get(&region).is_some_and(|known| known.epoch < epoch) {
            entry.regions.change(region, |known| *known = known.with(about).under(epoch, revision));
            entry.forget_failure(region);
            entry.unwritten.remove(&region);
        }
        // The new epochs are to be told at once.
        entry.openings.begin_anew();
    }
}
