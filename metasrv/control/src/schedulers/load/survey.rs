//! Collects the regions and loads of each cluster on a background task, as input for the sharding rules.
//!
//! A datanode is locked for a few thousand regions at a time, so that its heartbeats hardly wait. The result
//! is therefore not a consistent snapshot. The walk is repeated if a concurrent route change has left a gap
//! in a keyspace.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId, Role};
use metasrv_core::placement::{Candidate, Reach};
use metasrv_core::sharding::{Auto, Constraints, Datanode, Failures, Keyspace, Region, View};
use metasrv_proto::admin::AutoSharding;
use metasrv_proto::key::PackedRange;

use crate::context::view::REGIONS_PER_LOCK;
use crate::schedulers::balance::Members;
use crate::schedulers::scheduler::{ClusterState, ClusterView};
use metasrv_leader::{KnownKeyspace, Leader, Node, RangeRegion};

/// Maximum number of walks while concurrent route changes leave gaps.
const MAX_WALKS: usize = 3;

/// A region of a keyspace that has sharding by load enabled.
struct SurveyedRegion {
    keyspace: u64,
    /// The first eight bytes of the region's first key. Most comparisons in the sort need only this number.
    key_prefix: u64,
    range: PackedRange,
    epoch: Epoch,
    region: Region,
}

/// The regions and loads of one cluster.
#[derive(Default)]
pub struct ClusterSurvey {
    /// The surveyed regions, sorted by keyspace and first key.
    regions: Vec<SurveyedRegion>,
    /// Load of each datanode that sharding does not manage, in units per second.
    other_load: BTreeMap<NodeId, u64>,
}

/// Returns the keyspace ids of each datanode that is restricted to named keyspaces.
fn served_keyspaces(
    candidates: &[Candidate],
    keyspaces: &BTreeMap<u64, KnownKeyspace>,
) -> BTreeMap<NodeId, BTreeSet<u64>> {
    let ids: BTreeMap<&String, u64> = keyspaces.iter().map(|(id, keyspace)| (&keyspace.name, *id)).collect();
    let naming = candidates.iter().filter(|candidate| !candidate.keyspaces.is_empty());
    naming
        .map(|it| (it.node, it.keyspaces.iter().filter_map(|name| ids.get(name).copied()).collect()))
        .collect()
}

/// Reads the regions of all clusters. Repeats the walk if a route change has left a gap in a keyspace.
pub fn survey_all(view: &ClusterView) -> BTreeMap<ClusterId, ClusterSurvey> {
    let mut surveys = BTreeMap::new();
    for _ in 0..MAX_WALKS {
        surveys = survey_once(&view.leader, &view.keyspaces, &view.claimed);
        if surveys.values().all(|survey| is_contiguous(&survey.regions)) {
            break;
        }
    }
    // A region that is being moved counts on its target.
    for (id, cluster) in view.clusters.iter().filter(|(_, cluster)| !cluster.transfers.is_empty()) {
        for SurveyedRegion { region, .. } in
            surveys.get_mut(id).into_iter().flat_map(|survey| &mut survey.regions)
        {
            region.node = cluster.transfers.get(&region.region).copied().unwrap_or(region.node);
        }
    }
    surveys
}

impl ClusterSurvey {
    /// Returns the ids of the keyspaces that have regions in the cluster.
    pub fn keyspaces(&self) -> impl Iterator<Item = u64> {
        self.regions
            .chunk_by(|a, b| a.keyspace == b.keyspace)
            .filter_map(|regions| Some(regions.first()?.keyspace))
    }

    /// Returns a region with the range and the epoch that the survey found.
    pub fn range_region(&self, cluster: ClusterId, region: RegionId) -> Option<RangeRegion> {
        let found = self.regions.iter().find(|found| found.region.region == region)?;
        Some(RangeRegion {
            node: NodeKey::datanode(cluster, found.region.node),
            region,
            epoch: found.epoch,
            range: found.range.unpack(),
        })
    }

    /// Builds the input of the sharding rules, and passes it to `run`.
    pub fn with_input<T>(
        &self,
        known: &BTreeMap<u64, KnownKeyspace>,
        cluster: &ClusterState,
        members: &Members,
        failures: Failures,
        run: impl FnOnce(&View<'_>, &Constraints) -> T,
    ) -> T {
        let (candidates, still) = (&cluster.candidates, cluster.pause);
        let constraints = Constraints {
            served: served_keyspaces(candidates, known),
            failures,
            members: members.by_node.clone(),
            max_moves: Some(members.max_moves),
        };
        let live = candidates.iter().filter(|candidate| candidate.reach == Reach::Heard);
        let datanodes = live.map(|candidate| Datanode {
            node: candidate.node,
            weight: candidate.weight,
            takes_regions: candidate.takes_ranges && members.receives(candidate.node),
            zone: &candidate.zone,
            storage: &candidate.storage,
            other_load: self.other_load.get(&candidate.node).copied().unwrap_or(0),
        });
        let datanodes: Vec<Datanode<'_>> = datanodes.collect();
        let to_keyspace = |spots: &[SurveyedRegion]| {
            let id = spots.first()?.keyspace;
            let settings = &known.get(&id)?.settings;
            let auto = if settings.auto() == AutoSharding::On { Auto::On } else { Auto::Advise };
            let regions = spots.iter().map(|entry| entry.region).collect();
            Some(Keyspace {
                id,
                auto,
                weight: settings.weight,
                max_bytes: settings.max_bytes,
                zones: settings.zones.clone(),
                regions,
            })
        };
        let keyspaces: Vec<Keyspace> =
            self.regions.chunk_by(|a, b| a.keyspace == b.keyspace).filter_map(to_keyspace).collect();
        run(&View { datanodes: &datanodes, keyspaces: &keyspaces, still }, &constraints)
    }
}

/// Walks all datanodes once, and returns the surveyed regions of each cluster in key order.
fn survey_once(
    leader: &Leader,
    keyspaces: &BTreeMap<u64, KnownKeyspace>,
    claimed: &BTreeSet<RegionId>,
) -> BTreeMap<ClusterId, ClusterSurvey> {
    let mut surveys: BTreeMap<ClusterId, ClusterSurvey> = BTreeMap::new();
    let nodes: Vec<NodeKey> = leader.nodes().iter().map(|entry| *entry.key()).collect();
    for node in nodes.into_iter().filter(|node| node.role == Role::Datanode) {
        survey_node(leader, node, keyspaces, claimed, surveys.entry(node.cluster).or_default());
    }
    for ClusterSurvey { regions: spots, .. } in surveys.values_mut() {
        spots.sort_unstable_by(|a, b| {
            let by_number = (a.keyspace, a.key_prefix).cmp(&(b.keyspace, b.key_prefix));
            by_number.then_with(|| a.range.start().cmp(b.range.start())).then_with(|| b.epoch.cmp(&a.epoch))
        });
        // A region that moved during the walk may appear twice. Keep the entry with the higher epoch.
        spots.dedup_by_key(|entry| entry.region.region);
    }
    surveys
}

fn survey_node(
    leader: &Leader,
    node: NodeKey,
    keyspaces: &BTreeMap<u64, KnownKeyspace>,
    claimed: &BTreeSet<RegionId>,
    survey: &mut ClusterSurvey,
) {
    let (mut after, mut with_keys) = (None, 0_usize);
    let mut others = leader.nodes().get(&node).map_or(0, |entry| entry.loads.others());
    while let Some(entry) = leader.nodes().get(&node) {
        let mut walked = 0_usize;
        for (id, region) in entry.regions.iter_after(after).take(REGIONS_PER_LOCK) {
            (after, walked) = (Some(*id), walked.saturating_add(1));
            let Some(range) = &region.attributes.range else { continue };
            with_keys = with_keys.saturating_add(1);
            let load = entry.loads.get(*id);
            let takes_part = |known: &&KnownKeyspace| known.settings.auto() != AutoSharding::Off;
            if keyspaces.get(&range.keyspace_id()).filter(takes_part).is_none() {
                others = others.saturating_add(load.units);
                continue;
            }
            survey.regions.push(SurveyedRegion {
                keyspace: range.keyspace_id(),
                key_prefix: key_prefix(range.start()),
                range: range.clone(),
                epoch: region.epoch,
                region: Region {
                    region: *id,
                    node: node.id,
                    load: load.units,
                    bytes: load.bytes,
                    bound_is_kept: region.attributes.bound_is_kept,
                    is_at_work: claimed.contains(id),
                },
            });
        }
        if walked < REGIONS_PER_LOCK {
            break;
        }
    }
    survey.other_load.insert(node.id, others);
    let is_stale = leader.nodes().get(&node).is_some_and(|entry| entry.loads.len() > with_keys);
    if is_stale && let Some(mut entry) = leader.nodes().get_mut(&node) {
        let Node { regions, loads, .. } = &mut **entry;
        loads.retain(|region| regions.contains_key(region));
    }
}

/// Returns the first eight bytes of a key as a big-endian number, padded with zeros.
fn key_prefix(key: &[u8]) -> u64 {
    let mut bytes = [0_u8; 8];
    bytes.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    u64::from_be_bytes(bytes)
}

/// Returns whether each region ends where the next region of its keyspace begins.
fn is_contiguous(spots: &[SurveyedRegion]) -> bool {
    spots.windows(2).all(|pair| match pair {
        [a, b] => a.keyspace != b.keyspace || a.range.end() == b.range.start(),
        _ => true,
    })
}
