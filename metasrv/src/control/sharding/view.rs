//! What the rules are told of a cluster, put together beside the loop, and their steps with all that it takes to do them.
//!
//! A datanode is locked for a few thousand regions at a time, so that its heartbeats hardly wait. What is seen is of no single moment: where
//! a change of routes tore a hole into a keyspace, all is looked at once more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_core::id::{ClusterId, Epoch, NodeId, NodeKey, RegionId, Role};
use metasrv_core::placement::{Candidate, Reach};
use metasrv_core::sharding::{
    Advice, Auto, Constraints, Datanode, Failures, Keyspace, Region, Sharding, Step, Still, View, Why,
};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::AutoSharding;
use metasrv_proto::key::PackedRange;

use super::{At, Latest, Memory, Round, ToDo, What};
use crate::leader::{KnownKeyspace, Leader, Node, Piece};

/// Regions of a datanode that are looked at while it is locked.
pub(super) const CHUNK: usize = 4_096;

/// Times that all is looked at, where routes change meanwhile.
const TRIES: usize = 3;

/// What is looked at, with what only the loop knows.
pub struct Ground {
    /// It knows the regions.
    pub leader: Arc<Leader>,
    /// Those that are whole, by their ids.
    pub keyspaces: Arc<BTreeMap<u64, KnownKeyspace>>,
    /// Each cluster.
    pub clusters: BTreeMap<ClusterId, Cluster>,
    /// Regions that a procedure or a failover is about.
    pub at_work: BTreeSet<RegionId>,
    /// By the clock of the rules.
    pub now: BootTime,
}

/// A cluster, as the loop knows it.
pub struct Cluster {
    /// Its datanodes, with what operators want of them.
    pub candidates: Vec<Candidate>,
    /// Why nothing is to be done.
    pub still: Option<Still>,
    /// Its steps that failed.
    pub failures: Failures,
    /// What is remembered of it.
    pub memory: Sharding,
}

/// A region that takes part.
struct Spot {
    keyspace: u64,
    /// The beginning of its first key, as a number: most regions are put in order by it alone.
    begins: u64,
    range: PackedRange,
    epoch: Epoch,
    region: Region,
}

/// What the datanodes of a cluster have.
#[derive(Default)]
struct Seen {
    /// In the order of keyspaces and keys.
    spots: Vec<Spot>,
    /// Units a second of regions that take no part.
    others: BTreeMap<NodeId, u64>,
}

/// Looks at all regions of keyspaces, and says what to do.
pub(super) fn look(ground: Ground) -> Round {
    let Ground { leader, keyspaces, clusters, at_work, now } = ground;
    let mut seen = BTreeMap::new();
    for _ in 0..TRIES {
        seen = see(&leader, &keyspaces, &at_work);
        if seen.values().all(|seen: &Seen| is_whole(&seen.spots)) {
            break;
        }
    }
    let (mut memory, mut latest, mut to_do) = (Memory::new(), Latest::default(), Vec::new());
    for (id, cluster) in clusters {
        let Cluster { candidates, still, failures, memory: mut rules } = cluster;
        let Some(seen) = seen.remove(&id) else { continue };
        let constraints = Constraints { served: served(&candidates, &keyspaces), failures };
        let advice = advise(&mut rules, &seen, &keyspaces, (&candidates, still, &constraints), now);
        let firsts = seen.spots.chunk_by(|a, b| a.keyspace == b.keyspace).filter_map(<[Spot]>::first);
        latest.keyspaces.extend(firsts.map(|spot| (spot.keyspace, id)));
        to_do.extend(advice.steps.iter().filter_map(|planned| {
            let what = what(planned.step, &planned.why, id, &seen.spots)?;
            Some(ToDo { cluster: id, what, planned: *planned })
        }));
        latest.advice.insert(id, advice);
        memory.insert(id, rules);
    }
    Round { memory, latest, to_do }
}

/// Returns the ids of the keyspaces of each datanode that names some.
fn served(
    candidates: &[Candidate],
    keyspaces: &BTreeMap<u64, KnownKeyspace>,
) -> BTreeMap<NodeId, BTreeSet<u64>> {
    let ids: BTreeMap<&String, u64> = keyspaces.iter().map(|(id, keyspace)| (&keyspace.name, *id)).collect();
    let naming = candidates.iter().filter(|candidate| !candidate.keyspaces.is_empty());
    naming
        .map(|it| (it.node, it.keyspaces.iter().filter_map(|name| ids.get(name).copied()).collect()))
        .collect()
}

fn advise(
    rules: &mut Sharding,
    seen: &Seen,
    known: &BTreeMap<u64, KnownKeyspace>,
    (candidates, still, constraints): (&[Candidate], Option<Still>, &Constraints),
    now: BootTime,
) -> Advice {
    let heard = candidates.iter().filter(|candidate| candidate.reach == Reach::Heard);
    let datanodes = heard.map(|candidate| Datanode {
        node: candidate.node,
        weight: candidate.weight,
        takes_regions: candidate.takes_ranges && candidate.exclusion(None).is_none(),
        zone: &candidate.zone,
        storage: &candidate.storage,
        other_load: seen.others.get(&candidate.node).copied().unwrap_or(0),
    });
    let datanodes: Vec<Datanode<'_>> = datanodes.collect();
    let of_keyspace = |spots: &[Spot]| {
        let id = spots.first()?.keyspace;
        let settings = &known.get(&id)?.settings;
        let auto = if settings.auto() == AutoSharding::On { Auto::On } else { Auto::Advise };
        let regions = spots.iter().map(|spot| spot.region).collect();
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
        seen.spots.chunk_by(|a, b| a.keyspace == b.keyspace).filter_map(of_keyspace).collect();
    rules.round_within(&View { datanodes: &datanodes, keyspaces: &keyspaces, still }, constraints, now)
}

/// The regions of each cluster that take part, in the order of their keys.
fn see(
    leader: &Leader,
    keyspaces: &BTreeMap<u64, KnownKeyspace>,
    at_work: &BTreeSet<RegionId>,
) -> BTreeMap<ClusterId, Seen> {
    let mut seen: BTreeMap<ClusterId, Seen> = BTreeMap::new();
    let nodes: Vec<NodeKey> = leader.nodes().iter().map(|entry| *entry.key()).collect();
    for node in nodes.into_iter().filter(|node| node.role == Role::Datanode) {
        see_node(leader, node, keyspaces, at_work, seen.entry(node.cluster).or_default());
    }
    for Seen { spots, .. } in seen.values_mut() {
        spots.sort_unstable_by(|a, b| {
            let by_number = (a.keyspace, a.begins).cmp(&(b.keyspace, b.begins));
            by_number.then_with(|| a.range.start().cmp(b.range.start())).then_with(|| b.epoch.cmp(&a.epoch))
        });
        // One that moved meanwhile may have been seen twice: its later place counts.
        spots.dedup_by_key(|spot| spot.region.region);
    }
    seen
}

fn see_node(
    leader: &Leader,
    node: NodeKey,
    keyspaces: &BTreeMap<u64, KnownKeyspace>,
    at_work: &BTreeSet<RegionId>,
    seen: &mut Seen,
) {
    let (mut after, mut with_keys) = (None, 0_usize);
    let mut others = leader.nodes().get(&node).map_or(0, |entry| entry.loads.others());
    while let Some(entry) = leader.nodes().get(&node) {
        let mut looked_at = 0_usize;
        for (id, region) in entry.regions.iter_after(after).take(CHUNK) {
            (after, looked_at) = (Some(*id), looked_at.saturating_add(1));
            let Some(range) = &region.about.range else { continue };
            with_keys = with_keys.saturating_add(1);
            let load = entry.loads.of(*id);
            let takes_part = |known: &&KnownKeyspace| known.settings.auto() != AutoSharding::Off;
            if keyspaces.get(&range.keyspace_id()).filter(takes_part).is_none() {
                others = others.saturating_add(load.units);
                continue;
            }
            seen.spots.push(Spot {
                keyspace: range.keyspace_id(),
                begins: number(range.start()),
                range: range.clone(),
                epoch: region.epoch,
                region: Region {
                    region: *id,
                    node: node.id,
                    load: load.units,
                    bytes: load.bytes,
                    bound_is_kept: region.about.bound_is_kept,
                    is_at_work: at_work.contains(id),
                },
            });
        }
        if looked_at < CHUNK {
            break;
        }
    }
    seen.others.insert(node.id, others);
    let is_stale = leader.nodes().get(&node).is_some_and(|entry| entry.loads.len() > with_keys);
    if is_stale && let Some(mut entry) = leader.nodes().get_mut(&node) {
        let Node { regions, loads, .. } = &mut **entry;
        loads.retain(|region| regions.contains_key(region));
    }
}

/// The first eight bytes of a key.
fn number(key: &[u8]) -> u64 {
    let mut bytes = [0_u8; 8];
    bytes.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    u64::from_be_bytes(bytes)
}

/// Whether each region ends where the next one begins.
fn is_whole(spots: &[Spot]) -> bool {
    spots.windows(2).all(|pair| match pair {
        [a, b] => a.keyspace != b.keyspace || a.range.end() == b.range.start(),
        _ => true,
    })
}

/// What it takes to do a step.
fn what(step: Step, why: &Why, cluster: ClusterId, spots: &[Spot]) -> Option<What> {
    let piece = |region: RegionId| {
        let spot = spots.iter().find(|spot| spot.region.region == region)?;
        let node = NodeKey::datanode(cluster, spot.region.node);
        Some(Piece { node, region, epoch: spot.epoch, range: spot.range.unpack() })
    };
    Some(match step {
        Step::Split { region } => {
            let at = if matches!(why, Why::Large { .. }) { At::HalfOfBytes } else { At::HalfOfLoad };
            What::Split(piece(region)?, at)
        }
        Step::Merge { left, right } => What::Merge(piece(left)?, piece(right)?),
        Step::Move { region, to } => What::Move(region, to),
    })
}
