//! Checks the placement of all regions, and raises warnings before a datanode fails.
//!
//! | condition | subject | raised if |
//! | --- | --- | --- |
//! | `no_successor` | a keyspace, or all other regions | the other datanodes could not take all regions of a datanode over |
//! | `outside_zones` | a keyspace | a region is in a zone that the keyspace does not allow |
//! | `keyspace_spans_storages` | a keyspace | its regions are in several storages |
//!
//! An audit walks all regions on a background task, and evaluates placement once for each class of regions.
//! The interval grows with the fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::format::{format_count, format_list, format_named};
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::impairment::Fitness;
use metasrv_core::placement::{Candidate, Needs, Reach, is_allowed};
use metasrv_core::time::BootTime;

use crate::context::Context;
use crate::context::tasks::Tasks;
use crate::context::view::{self, LONG_WALK_REGIONS};
use metasrv_leader::{KnownKeyspace, Leader, no_candidate_reason};

/// The interval between two audits, for each region. An audit takes about a thousandth of it.
const INTERVAL_PER_REGION: Duration = Duration::from_micros(100);

/// A datanode costs an audit as much as this many regions.
const REGIONS_PER_NODE: usize = 20;

const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum interval between audits. Must be shorter than the time after which a condition expires.
const MAX_INTERVAL: Duration = Duration::from_secs(20);

/// Maximum number of region ids in the text of a condition.
const MAX_LISTED_REGIONS: usize = 5;

/// The text of each condition, by kind and subject.
pub type AuditFindings = BTreeMap<(Kind, String), String>;

type KeyspaceMap = Arc<BTreeMap<u64, KnownKeyspace>>;

/// The schedule of placement audits, and the conditions that the last one raised.
#[derive(Default)]
pub struct PlacementAudit {
    is_running: bool,
    next_at: BootTime,
    /// The keyspaces at the last audit. A change starts the next one at once.
    keyspaces: KeyspaceMap,
    raised: BTreeSet<(Kind, String)>,
    tasks: Tasks<AuditFindings>,
}

impl PlacementAudit {
    /// Reports the findings of a finished audit, and starts the next audit if it is due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        if let Some(findings) = self.tasks.take_results().pop() {
            self.report(cx, findings, now);
        }
        let keyspaces = cx.leader.keyspaces().ready_keyspaces();
        if self.is_running || (now < self.next_at && Arc::ptr_eq(&keyspaces, &self.keyspaces)) {
            return;
        }
        let (mut clusters, mut unheard, mut size) = (BTreeSet::new(), BTreeSet::new(), 0_usize);
        for entry in cx.leader.nodes().datanodes() {
            clusters.extend((!entry.regions.is_empty()).then_some(entry.key().cluster));
            unheard.extend((!entry.liveness.is_seen()).then_some(*entry.key()));
            size = size.saturating_add(entry.regions.len()).saturating_add(REGIONS_PER_NODE);
        }
        let interval = INTERVAL_PER_REGION.saturating_mul(u32::try_from(size).unwrap_or(u32::MAX));
        self.next_at = now + interval.clamp(MIN_INTERVAL, MAX_INTERVAL);
        (self.is_running, self.keyspaces) = (true, Arc::clone(&keyspaces));
        let of_cluster = |cluster| {
            let mut candidates = view::candidates(cx, cluster, now);
            for candidate in &mut candidates {
                // Transient states must not raise a warning. A new leader does not know the capabilities of
                // all datanodes yet.
                candidate.takes_ranges |= unheard.contains(&NodeKey::datanode(cluster, candidate.node));
                (candidate.is_restarting, candidate.fitness) = (false, Fitness::Sound);
                if candidate.reach == Reach::Suspect {
                    candidate.reach = Reach::Heard;
                }
            }
            (cluster, candidates)
        };
        let clusters: Vec<_> = clusters.into_iter().map(of_cluster).collect();
        let leader = Arc::clone(&cx.leader);
        self.tasks
            .compute(&cx.leader, size > LONG_WALK_REGIONS, move || run_audit(&leader, &keyspaces, &clusters));
    }

    /// Raises the conditions that an audit has found, and clears the others.
    fn report(&mut self, cx: &Context, findings: AuditFindings, now: BootTime) {
        for (kind, subject) in self.raised.iter().filter(|raised| !findings.contains_key(raised)) {
            cx.leader.metrics().found.clear(*kind, subject);
        }
        for ((kind, subject), what) in &findings {
            cx.leader.metrics().found.raise(*kind, subject, what, now);
        }
        (self.is_running, self.raised) = (false, findings.into_keys().collect());
    }
}

/// The properties that regions with the same placement requirements share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct AuditClass {
    keyspace: Option<u64>,
    group: Option<Arc<str>>,
    /// The storage that holds the regions' data.
    storage: Arc<str>,
}

/// A number of regions, and the lowest of their ids.
#[derive(Default)]
struct RegionSample {
    count: usize,
    lowest: Vec<RegionId>,
}

impl RegionSample {
    fn add(&mut self, other: &RegionSample) {
        self.count = self.count.saturating_add(other.count);
        self.lowest.extend(&other.lowest);
        self.lowest.sort_unstable();
        self.lowest.truncate(MAX_LISTED_REGIONS);
    }

    /// Formats the regions as in `7 regions (1, 2, 3, 4, 5, ...)`.
    fn describe(&self) -> String {
        let ids: Vec<String> = self.lowest.iter().map(ToString::to_string).collect();
        let more = if self.count > ids.len() { ", ..." } else { "" };
        format!("{} ({}{more})", format_count(self.count, "region"), ids.join(", "))
    }
}

/// Sorts the regions of a datanode into classes. The datanode is locked for one chunk at a time.
fn classify_regions(leader: &Leader, node: &NodeKey) -> BTreeMap<AuditClass, RegionSample> {
    let mut classes: BTreeMap<AuditClass, RegionSample> = BTreeMap::new();
    view::for_each_region(leader, node, |entry, id, region| {
        let class = AuditClass {
            keyspace: region.range().map(|range| range.keyspace_id()),
            group: region.group().cloned(),
            storage: Arc::clone(region.attributes.storage.as_ref().unwrap_or(entry.storage.id())),
        };
        let regions = classes.entry(class).or_default();
        regions.count = regions.count.saturating_add(1);
        regions.lowest.extend((regions.count <= MAX_LISTED_REGIONS).then_some(id));
    });
    classes
}

/// The free places on the datanodes that could take a class of regions.
#[derive(Default)]
struct Room {
    by_node: BTreeMap<NodeId, u64>,
    total: u64,
}

impl Room {
    /// The places on a datanode without a limit.
    const UNLIMITED: u64 = 1 << 32;

    fn find(candidates: &[Candidate], needs: Needs<'_>) -> Room {
        let free = |it: &Candidate| match it.max_regions {
            0 => Room::UNLIMITED,
            limit => limit.saturating_sub(it.regions.saturating_add(it.incoming)) as u64,
        };
        let able = candidates.iter().filter(|it| it.exclusion_for(None, needs).is_none());
        let by_node: BTreeMap<NodeId, u64> = able.map(|it| (it.node, free(it))).collect();
        Room { total: by_node.values().sum(), by_node }
    }

    /// Returns the free places on the datanodes other than `holder`.
    fn without(&self, holder: NodeId) -> usize {
        let places = self.total - self.by_node.get(&holder).copied().unwrap_or(0);
        usize::try_from(places).unwrap_or(usize::MAX)
    }
}

/// The findings about one keyspace, or about the regions without one.
#[derive(Default)]
struct AuditTally {
    stranded: RegionSample,
    /// Why the first of the stranded regions has no successor.
    why_stranded: Option<String>,
    outside: RegionSample,
    outside_nodes: BTreeSet<NodeId>,
    storages: BTreeMap<Arc<str>, BTreeSet<NodeId>>,
}

fn run_audit(
    leader: &Leader,
    keyspaces: &KeyspaceMap,
    clusters: &[(ClusterId, Vec<Candidate>)],
) -> AuditFindings {
    let mut tallies: BTreeMap<Option<u64>, AuditTally> = BTreeMap::new();
    for (cluster, candidates) in clusters {
        let named: BTreeSet<&str> =
            candidates.iter().flat_map(|it| &it.keyspaces).map(String::as_str).collect();
        let mut rooms: BTreeMap<_, Room> = BTreeMap::new();
        for holder in candidates {
            // The holder's regions so far that compete for the same places.
            let mut needed: BTreeMap<_, usize> = BTreeMap::new();
            for (mut class, regions) in classify_regions(leader, &NodeKey::datanode(*cluster, holder.node)) {
                let zones = match class.keyspace.map(|id| keyspaces.get(&id)) {
                    Some(Some(keyspace)) => keyspace.settings.zones.as_slice(),
                    // The keyspace is being created or dropped.
                    Some(None) => continue,
                    None => &[],
                };
                // Placement treats all groups the same unless a datanode names them.
                class.group = class.group.filter(|group| named.contains(&**group));
                let needs = Needs::new(
                    &class.storage,
                    class.group.as_deref().unwrap_or_default(),
                    class.keyspace.is_some(),
                    zones,
                );
                let tally = tallies.entry(class.keyspace).or_default();
                let key = (Arc::clone(&class.storage), class.group.clone(), needs.range, zones);
                let room = rooms.entry(key).or_insert_with(|| Room::find(candidates, needs));
                let places = room.without(holder.node);
                let needed =
                    needed.entry((Arc::clone(&class.storage), class.group.clone(), zones)).or_default();
                *needed += regions.count;
                let count = needed.saturating_sub(places).min(regions.count);
                if count > 0 {
                    tally.stranded.add(&RegionSample {
                        count,
                        lowest: regions.lowest.iter().copied().take(count).collect(),
                    });
                    tally.why_stranded.get_or_insert_with(|| {
                        let why = match places {
                            0 => no_candidate_reason(candidates, *cluster, Some(holder.node), needs),
                            _ => format!(
                                "the other datanodes have room for only {} (--max-regions)",
                                format_count(places, "region")
                            ),
                        };
                        format!("for datanode {}, {why}", holder.node)
                    });
                }
                if !is_allowed(zones, &holder.zone) {
                    tally.outside.add(&regions);
                    tally.outside_nodes.insert(holder.node);
                }
                if class.keyspace.is_some() && !class.storage.is_empty() {
                    tally.storages.entry(class.storage).or_default().insert(holder.node);
                }
            }
        }
    }
    let mut findings = AuditFindings::new();
    for (id, tally) in tallies {
        describe(&tally, id.and_then(|id| keyspaces.get(&id)), &mut findings);
    }
    findings
}

fn describe(tally: &AuditTally, keyspace: Option<&KnownKeyspace>, findings: &mut AuditFindings) {
    let subject = keyspace
        .map_or_else(|| "regions without a keyspace".to_owned(), |it| format!("keyspace {}", it.name));
    if let Some(why) = &tally.why_stranded {
        let what = format!("{} cannot fail over: {why}", tally.stranded.describe());
        findings.insert((Kind::NoSuccessor, subject.clone()), what);
    }
    if let Some(keyspace) = keyspace.filter(|_| tally.outside.count > 0) {
        let what = format!(
            "the keyspace is limited to {}, but has {} in other zones, on {}",
            format_named("zone", &keyspace.settings.zones),
            tally.outside.describe(),
            format_named("datanode", &tally.outside_nodes)
        );
        findings.insert((Kind::OutsideZones, subject.clone()), what);
    }
    if tally.storages.len() > 1 {
        let each = tally
            .storages
            .iter()
            .map(|(storage, nodes)| format!("{storage} ({})", format_named("datanode", nodes)));
        let what =
            format!("the regions are spread over {} storages: {}", tally.storages.len(), format_list(each));
        findings.insert((Kind::KeyspaceSpansStorages, subject), what);
    }
}
