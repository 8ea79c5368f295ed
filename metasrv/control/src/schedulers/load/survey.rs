//! Collects the regions and loads of each cluster on a background task, as input for the sharding rules.
//!
//! A datanode is locked for a few thousand regions at a time, so that its heartbeats hardly wait. The result
//! is therefore not a consistent snapshot. The walk is repeated if a concurrent route change has left a gap
//! in a keyspace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Reach};
use metasrv_core::sharding::{Auto, Constraints, Datanode, Failures, Keyspace, Region, View};
use metasrv_proto::admin::AutoSharding;
use metasrv_proto::key::PackedRange;
use metasrv_store::schema::region::{Region as StoredRegion, RouteAttributes};

use crate::context::view::for_each_region;
use crate::schedulers::balance::Members;
use crate::schedulers::scheduler::{ClusterState, ClusterView};
use metasrv_leader::{KnownKeyspace, Leader, Node, RangeRegion};

/// Maximum number of walks while concurrent route changes leave gaps.
const MAX_WALKS: usize = 3;

/// The route of a region at the time of the walk.
#[derive(Clone)]
struct SurveyedRoute {
    epoch: Epoch,
    /// Holds the key range. Shared with the node table, because a copy would take four times the memory.
    attributes: Arc<RouteAttributes>,
}

impl SurveyedRoute {
    fn start(&self) -> &[u8] {
        self.attributes.range.as_ref().map_or(&[], PackedRange::start)
    }

    fn end(&self) -> &[u8] {
        self.attributes.range.as_ref().map_or(&[], PackedRange::end)
    }
}

/// A region of a keyspace that has sharding by load enabled.
struct SurveyedRegion {
    /// The first eight bytes of the region's first key. Most comparisons in the sort need only this number.
    key_prefix: u64,
    route: SurveyedRoute,
    region: Region,
}

/// The regions and loads of one cluster.
pub struct ClusterSurvey {
    /// The keyspaces that have sharding by load enabled and regions in the cluster, sorted by id.
    keyspaces: Vec<Keyspace>,
    /// The route of each region in `keyspaces`, at the same two indexes.
    routes: Vec<Vec<SurveyedRoute>>,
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
    let mut datanodes: BTreeMap<ClusterId, Vec<NodeKey>> = BTreeMap::new();
    for entry in view.leader.nodes().datanodes() {
        datanodes.entry(entry.key().cluster).or_default().push(*entry.key());
    }
    let survey_cluster = |(id, nodes): (ClusterId, Vec<NodeKey>)| {
        let contiguous = (1..MAX_WALKS).map(|_| survey_once(view, &nodes)).find(ClusterSurvey::is_contiguous);
        let mut survey = contiguous.unwrap_or_else(|| survey_once(view, &nodes));
        // A region that is being moved counts on its target.
        if let Some(cluster) = view.clusters.get(&id).filter(|cluster| !cluster.transfers.is_empty()) {
            for region in survey.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.regions) {
                region.node = cluster.transfers.get(&region.region).copied().unwrap_or(region.node);
            }
        }
        (id, survey)
    };
    datanodes.into_iter().map(survey_cluster).collect()
}

impl ClusterSurvey {
    /// Returns the ids of the keyspaces that have regions in the cluster.
    pub fn keyspaces(&self) -> impl Iterator<Item = u64> {
        self.keyspaces.iter().map(|keyspace| keyspace.id)
    }

    /// Returns a region with the range and the epoch that the survey found.
    pub fn range_region(&self, cluster: ClusterId, region: RegionId) -> Option<RangeRegion> {
        let keyspaces = self.keyspaces.iter().zip(&self.routes);
        let mut regions = keyspaces.flat_map(|(keyspace, routes)| keyspace.regions.iter().zip(routes));
        let (found, route) = regions.find(|(found, _)| found.region == region)?;
        Some(RangeRegion {
            node: NodeKey::datanode(cluster, found.node),
            region,
            epoch: route.epoch,
            range: route.attributes.range.as_ref()?.unpack(),
        })
    }

    /// Returns whether each region ends where the next region of its keyspace begins.
    fn is_contiguous(&self) -> bool {
        let mut pairs = self.routes.iter().flat_map(|routes| routes.iter().zip(routes.iter().skip(1)));
        pairs.all(|(left, right)| left.end() == right.start())
    }

    /// Adds a keyspace, whose regions may be in any order.
    fn add_keyspace(&mut self, id: u64, known: &KnownKeyspace, mut surveyed: Vec<SurveyedRegion>) {
        surveyed.sort_unstable_by(|a, b| {
            let by_start = a.key_prefix.cmp(&b.key_prefix).then_with(|| a.route.start().cmp(b.route.start()));
            by_start.then_with(|| b.route.epoch.cmp(&a.route.epoch))
        });
        // A region that moved during the walk may appear twice. Keep the entry with the higher epoch.
        surveyed.dedup_by_key(|entry| entry.region.region);
        self.routes.push(surveyed.iter().map(|entry| entry.route.clone()).collect());
        let settings = &known.settings;
        self.keyspaces.push(Keyspace {
            id,
            auto: if settings.auto() == AutoSharding::On { Auto::On } else { Auto::Advise },
            weight: settings.weight,
            max_bytes: settings.max_bytes,
            zones: settings.zones.clone(),
            // `collect` reuses the allocation of `surveyed`.
            regions: surveyed.into_iter().map(|entry| entry.region).collect(),
        });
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
        run(&View { datanodes: &datanodes, keyspaces: &self.keyspaces, still }, &constraints)
    }
}

/// Surveys the datanodes of one cluster.
fn survey_once(view: &ClusterView, nodes: &[NodeKey]) -> ClusterSurvey {
    let mut regions = allocate_by_keyspace(view, nodes);
    let other_load = nodes.iter().map(|node| (node.id, survey_node(view, node, &mut regions))).collect();
    let mut survey = ClusterSurvey { keyspaces: Vec::new(), routes: Vec::new(), other_load };
    for (id, surveyed) in regions.into_iter().filter(|(_, surveyed)| !surveyed.is_empty()) {
        if let Some(known) = view.keyspaces.get(&id) {
            survey.add_keyspace(id, known, surveyed);
        }
    }
    survey
}

/// Returns an empty list for each keyspace that has sharding by load enabled, with room for its regions. A list
/// that grew by doubling would briefly take twice the memory.
fn allocate_by_keyspace(view: &ClusterView, nodes: &[NodeKey]) -> BTreeMap<u64, Vec<SurveyedRegion>> {
    let enabled = view.keyspaces.iter().filter(|(_, known)| known.settings.auto() != AutoSharding::Off);
    let mut counts: BTreeMap<u64, usize> = enabled.map(|(id, _)| (*id, 0)).collect();
    for node in nodes {
        for_each_range(&view.leader, node, |_, _, _, range| {
            counts.entry(range.keyspace_id()).and_modify(|count| *count += 1);
        });
    }
    counts.into_iter().map(|(id, count)| (id, Vec::with_capacity(count))).collect()
}

/// Adds a datanode's regions to the lists of their keyspaces. Returns the load of its other regions.
fn survey_node(
    view: &ClusterView,
    node: &NodeKey,
    by_keyspace: &mut BTreeMap<u64, Vec<SurveyedRegion>>,
) -> u64 {
    let leader = &view.leader;
    let mut with_keys = 0_usize;
    let mut other_load = leader.nodes().get(node).map_or(0, |entry| entry.load.by_region().others());
    for_each_range(leader, node, |entry, id, region, range| {
        with_keys = with_keys.saturating_add(1);
        let load = entry.load.by_region().get(id);
        let Some(surveyed) = by_keyspace.get_mut(&range.keyspace_id()) else {
            other_load = other_load.saturating_add(load.units);
            return;
        };
        surveyed.push(SurveyedRegion {
            key_prefix: key_prefix(range.start()),
            route: SurveyedRoute { epoch: region.epoch, attributes: Arc::clone(&region.attributes) },
            region: Region {
                region: id,
                node: node.id,
                load: load.units,
                bytes: load.bytes,
                bound_is_kept: region.attributes.bound_is_kept,
                is_at_work: view.claimed.contains(&id),
            },
        });
    });
    let is_stale = leader.nodes().get(node).is_some_and(|entry| entry.load.by_region().len() > with_keys);
    if is_stale && let Some(mut entry) = leader.nodes().lock(node) {
        entry.prune_loads();
    }
    other_load
}

/// Calls `visit` for each region of a datanode that has a key range.
fn for_each_range(
    leader: &Leader,
    node: &NodeKey,
    mut visit: impl FnMut(&Node, RegionId, &StoredRegion, &PackedRange),
) {
    for_each_region(leader, node, |entry, id, region| {
        if let Some(range) = region.range() {
            visit(entry, id, region, range);
        }
    });
}

/// Returns the first eight bytes of a key as a big-endian number, padded with zeros.
fn key_prefix(key: &[u8]) -> u64 {
    let mut bytes = [0_u8; 8];
    bytes.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    u64::from_be_bytes(bytes)
}
