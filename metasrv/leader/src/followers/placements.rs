//! Writes placement records: the planner's lists, and the number of followers of regions outside any keyspace.
//!
//! A placement is not part of a route, so these writes never conflict with a failover or a migration.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::id::{ClusterId, NodeKey, RegionId};
use metasrv_proto::admin::{PlacementRecord, StoredEvent};
use metasrv_store::schema::{event, record};
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};

use super::Followers;
use super::table::Placement;
use crate::channels::ControlError;

/// Number of characters of an operator's reason that each region's event repeats.
const MAX_REASON_CHARS: usize = 128;

/// A new placement of one region.
#[derive(Clone, Debug)]
pub struct PlacementChange {
    /// The region whose placement changes.
    pub region: RegionId,
    /// The new placement, with the revision that the record must have now. An empty list deletes the record.
    pub placement: Placement,
}

/// The regions whose number of followers an operator sets.
#[derive(Clone, Debug)]
pub enum FollowerSelection {
    /// The regions with these ids.
    Regions(BTreeSet<RegionId>),
    /// The regions that are now in this group of a cluster.
    Group(ClusterId, String),
}

impl Followers {
    /// Stores the changes whose placement still has the expected revision, and skips the others.
    ///
    /// # Errors
    /// [`CommitError`] if a transaction fails. Earlier transactions stay.
    pub async fn change_placements(&self, changes: &[PlacementChange]) -> Result<(), CommitError> {
        for chunk in changes.chunks(self.term.writer.batch_size()) {
            let _serial = self.placements.writing.lock().await;
            let is_current = |change: &&PlacementChange| {
                self.placements.get(change.region).map_or(0, |known| known.revision)
                    == change.placement.revision
            };
            self.commit_placements(chunk.iter().filter(is_current).cloned().collect(), Vec::new()).await?;
        }
        Ok(())
    }

    /// Sets the wanted number of followers of regions outside any keyspace. Returns the datanode of each selected
    /// region, and the number of regions that had another setting.
    ///
    /// # Errors
    /// [`ControlError`] if the selection is invalid, in which case nothing is changed, or if a transaction fails.
    pub async fn set_followers(
        &self,
        selection: &FollowerSelection,
        followers: u32,
        reason: &str,
    ) -> Result<(Vec<NodeKey>, usize), ControlError> {
        let regions: Vec<(RegionId, NodeKey)> =
            self.select_plain_regions(selection, followers)?.into_iter().collect();
        let reason: String = reason.chars().take(MAX_REASON_CHARS).collect();
        let mut changed = 0;
        for chunk in regions.chunks(self.term.writer.batch_size()) {
            changed += match self.commit_followers(chunk, followers, &reason).await {
                // Another writer changed a record. The table has its revision now.
                Err(CommitError::Conflict { .. }) => self.commit_followers(chunk, followers, &reason).await?,
                committed => committed?,
            };
        }
        Ok((regions.into_iter().map(|(_, node)| node).collect(), changed))
    }

    /// Sets the number of followers of regions in one transaction. Returns the number of changed regions.
    pub(crate) async fn commit_followers(
        &self,
        regions: &[(RegionId, NodeKey)],
        followers: u32,
        reason: &str,
    ) -> Result<usize, CommitError> {
        let _serial = self.placements.writing.lock().await;
        let (mut changes, mut events) = (Vec::new(), Vec::new());
        for &(region, node) in regions {
            let mut placement = self.placements.get(region).unwrap_or_default();
            if placement.followers == followers {
                continue;
            }
            (placement.cluster, placement.followers) = (node.cluster, followers);
            if followers == 0 {
                placement.nodes.clear();
            } else if placement.nodes.is_empty() {
                placement.nodes.push(node.id);
            }
            changes.push(PlacementChange { region, placement });
            events.push(event::followers_set(node.cluster, region, followers, reason));
        }
        let changed = changes.len();
        self.commit_placements(changes, events).await.map(|()| changed)
    }

    /// Returns the selected regions with their datanodes. Fails if one is missing or belongs to a keyspace.
    fn select_plain_regions(
        &self,
        selection: &FollowerSelection,
        followers: u32,
    ) -> Result<BTreeMap<RegionId, NodeKey>, ControlError> {
        let mut selected = BTreeMap::new();
        for entry in self.nodes.iter() {
            let routes: Vec<_> = match selection {
                FollowerSelection::Regions(ids) => {
                    ids.iter().filter_map(|id| Some((id, entry.regions.get(id)?))).collect()
                }
                FollowerSelection::Group(cluster, _) if *cluster != entry.key().cluster => continue,
                FollowerSelection::Group(_, label) => entry
                    .regions
                    .iter()
                    .filter(|(_, it)| it.group().is_some_and(|it| **it == **label))
                    .collect(),
            };
            for (id, route) in routes {
                if let Some(name) = route.range().and(route.group()) {
                    return Err(ControlError::Refused(format!(
                        "region {id} belongs to keyspace {name}, which sets its followers. Run \
                         `metactl keyspace set {name} --followers {followers}`"
                    )));
                }
                selected.insert(*id, *entry.key());
            }
        }
        let missing = match selection {
            FollowerSelection::Regions(ids) => {
                ids.iter().find(|id| !selected.contains_key(id)).map(|id| self.nodes.region_not_found(*id))
            }
            FollowerSelection::Group(cluster, label) => {
                selected.is_empty().then(|| self.nodes.group_not_found(*cluster, label))
            }
        };
        missing.map_or(Ok(selected), |why| Err(ControlError::NotFound(why)))
    }

    /// Commits the changes in one transaction, and applies them. After a conflict, adopts the stored records.
    async fn commit_placements(
        &self,
        changes: Vec<PlacementChange>,
        events: Vec<StoredEvent>,
    ) -> Result<(), CommitError> {
        if changes.is_empty() {
            return Ok(());
        }
        let writes = changes.iter().map(|change| self.placement_write(change));
        match self.term.writer.commit(writes.chain(self.term.writer.timeline_entry(events)).collect()).await {
            Ok(revision) => {
                changes.into_iter().for_each(|change| self.apply_placement(change, revision));
                Ok(())
            }
            Err(error) => {
                if let CommitError::Conflict { found } = &error {
                    for (change, found) in changes.iter().zip(found) {
                        // An unreadable record counts as an empty one, so that the next change overwrites it.
                        let stored = found.as_ref().map(|found| {
                            let record = record::decode(found).unwrap_or_default();
                            Placement::from_record(change.placement.cluster, &record, found.mod_revision)
                        });
                        self.placements.set(change.region, stored);
                    }
                }
                Err(error)
            }
        }
    }

    /// Returns the write that stores a change.
    pub(crate) fn placement_write(&self, PlacementChange { region, placement }: &PlacementChange) -> Write {
        let key = self.term.keys().placement(*region);
        let node_ids: Vec<u64> = placement.nodes.iter().map(|node| node.0).collect();
        let change = if node_ids.is_empty() {
            Change::Delete { key }
        } else {
            let record =
                PlacementRecord { node_ids, followers: placement.followers, term: self.term.number().0 };
            Change::Put { key, value: record::encode(&record) }
        };
        Write { change, expected_mod_revision: placement.revision }
    }

    /// Applies a change that was committed at `revision`.
    pub(crate) fn apply_placement(&self, change: PlacementChange, revision: i64) {
        let placement = Some(Placement { revision, ..change.placement }).filter(|it| !it.nodes.is_empty());
        self.placements.set(change.region, placement);
    }
}
