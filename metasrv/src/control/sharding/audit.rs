//! Checks the placement of all regions, and raises warnings before a datanode fails.
//!
//! | condition | subject | raised if |
//! | --- | --- | --- |
//! | `no_successor` | a keyspace, or all other regions | no other datanode could take a region over |
//! | `outside_zones` | a keyspace | a region is in a zone that the keyspace does not allow |
//! | `keyspace_spans_storages` | a keyspace | its regions are in several storages |
//!
//! An audit walks all regions beside the loop, and asks placement once for each kind of region. The interval grows with the fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId, Role};
use metasrv_core::placement::{Candidate, Needs, Reach, is_allowed, suitable};
use metasrv_core::time::BootTime;

use super::view::CHUNK;
use super::{Ended, MANY};
use crate::conditions::Kind;
use crate::control::{self, Control, failover};
use crate::leader::{KnownKeyspace, Leader, no_candidate_reason};
use crate::words::{counted, listed};

/// The interval between two audits, for each region. An audit takes about a thousandth of it.
const INTERVAL_PER_REGION: Duration = Duration::from_micros(100);

/// A datanode costs an audit as much as this many regions.
const REGIONS_PER_NODE: usize = 20;

const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// Below the time after which a condition expires.
const MAX_INTERVAL: Duration = Duration::from_secs(20);

/// Number of regions that a condition names.
const NAMED: usize = 5;

/// The text of each condition, by kind and subject.
pub type Findings = BTreeMap<(Kind, String), String>;

type Keyspaces = Arc<BTreeMap<u64, KnownKeyspace>>;

/// The loop's state of the audit.
#[derive(Default)]
pub struct Audit {
    is_running: bool,
    next_at: BootTime,
    /// The keyspaces at the last audit. A change starts the next one at once.
    keyspaces: Keyspaces,
    raised: BTreeSet<(Kind, String)>,
}

/// Starts an audit if one is due.
pub fn turn(control: &mut Control, now: BootTime) {
    let keyspaces = control.leader.whole_keyspaces();
    let audit = &mut control.sharding.audit;
    if audit.is_running || (now < audit.next_at && Arc::ptr_eq(&keyspaces, &audit.keyspaces)) {
        return;
    }
    let (mut clusters, mut unheard, mut size) = (BTreeSet::new(), BTreeSet::new(), 0_usize);
    for entry in control.leader.nodes().iter().filter(|entry| entry.key().role == Role::Datanode) {
        clusters.extend((!entry.regions.is_empty()).then_some(entry.key().cluster));
        unheard.extend((!entry.heard).then_some(*entry.key()));
        size = size.saturating_add(entry.regions.len()).saturating_add(REGIONS_PER_NODE);
    }
    let interval = INTERVAL_PER_REGION.saturating_mul(u32::try_from(size).unwrap_or(u32::MAX));
    audit.next_at = now + interval.clamp(MIN_INTERVAL, MAX_INTERVAL);
    (audit.is_running, audit.keyspaces) = (true, Arc::clone(&keyspaces));
    let of_cluster = |cluster| {
        let mut candidates = failover::candidates(control, cluster, now);
        for candidate in &mut candidates {
            // States that pass within seconds are no reason for a warning. A new leader does not know all capabilities yet.
            candidate.takes_ranges |= unheard.contains(&NodeKey::datanode(cluster, candidate.node));
            candidate.is_restarting = false;
            if candidate.reach == Reach::Suspect {
                candidate.reach = Reach::Heard;
            }
        }
        (cluster, candidates)
    };
    let clusters: Vec<_> = clusters.into_iter().map(of_cluster).collect();
    let leader = Arc::clone(&control.leader);
    let run = move || control::Done::from(Ended::Audit(run(&leader, &keyspaces, &clusters)));
    if size > MANY {
        control.work.spawn_blocking(run);
    } else {
        control.work.spawn(async move { run() });
    }
}

/// Raises the conditions that an audit has found, and clears the others.
pub fn done(control: &mut Control, findings: Findings, now: BootTime) {
    let audit = &mut control.sharding.audit;
    for (kind, subject) in audit.raised.iter().filter(|raised| !findings.contains_key(raised)) {
        control.leader.metrics().found.clear(*kind, subject);
    }
    for ((kind, subject), what) in &findings {
        control.leader.found(*kind, subject, what, now);
    }
    (audit.is_running, audit.raised) = (false, findings.into_keys().collect());
}

/// The regions that have the same needs.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    keyspace: Option<u64>,
    group: Option<Arc<str>>,
    /// The storage that their data is in.
    storage: Arc<str>,
}

/// A number of regions, and the lowest of their ids.
#[derive(Default)]
struct Regions {
    count: usize,
    lowest: Vec<RegionId>,
}

impl Regions {
    fn add(&mut self, other: &Regions) {
        self.count = self.count.saturating_add(other.count);
        self.lowest.extend(&other.lowest);
        self.lowest.sort_unstable();
        self.lowest.truncate(NAMED);
    }

    /// `7 regions (1, 2, 3, 4, 5, ...)`.
    fn describe(&self) -> String {
        let ids: Vec<String> = self.lowest.iter().map(ToString::to_string).collect();
        let more = if self.count > ids.len() { ", ..." } else { "" };
        format!("{} ({}{more})", counted(self.count, "region"), ids.join(", "))
    }
}

/// Sorts the regions of a datanode into classes. The datanode is locked for one chunk at a time.
fn classes(leader: &Leader, node: &NodeKey) -> BTreeMap<Class, Regions> {
    let mut classes: BTreeMap<Class, Regions> = BTreeMap::new();
    let mut after = None;
    while let Some(entry) = leader.nodes().get(node) {
        let mut walked = 0_usize;
        for (id, region) in entry.regions.iter_after(after).take(CHUNK) {
            (after, walked) = (Some(*id), walked.saturating_add(1));
            let class = Class {
                keyspace: region.range().map(|range| range.keyspace_id()),
                group: region.group().cloned(),
                storage: Arc::clone(region.about.storage.as_ref().unwrap_or(&entry.storage)),
            };
            let regions = classes.entry(class).or_default();
            regions.count = regions.count.saturating_add(1);
            regions.lowest.extend((regions.count <= NAMED).then_some(*id));
        }
        if walked < CHUNK {
            break;
        }
    }
    classes
}

/// Returns up to two datanodes that could take a region. With two, each holder has a successor.
fn successors(candidates: &[Candidate], except: Option<NodeId>, needs: Needs<'_>) -> Vec<NodeId> {
    let suitable = suitable(candidates, except, needs.storage);
    let able =
        candidates.iter().filter(|candidate| candidate.exclusion_for(except, suitable, needs).is_none());
    able.take(2).map(|candidate| candidate.node).collect()
}

/// The findings about one keyspace, or about the regions without one.
#[derive(Default)]
struct Tally {
    stranded: Regions,
    /// Why the first of the stranded regions has no successor.
    why_stranded: Option<String>,
    outside: Regions,
    outside_nodes: BTreeSet<NodeId>,
    storages: BTreeMap<Arc<str>, BTreeSet<NodeId>>,
}

fn run(leader: &Leader, keyspaces: &Keyspaces, clusters: &[(ClusterId, Vec<Candidate>)]) -> Findings {
    let mut tallies: BTreeMap<Option<u64>, Tally> = BTreeMap::new();
    for (cluster, candidates) in clusters {
        let named: BTreeSet<&str> =
            candidates.iter().flat_map(|it| &it.keyspaces).map(String::as_str).collect();
        let mut takers: BTreeMap<Class, Vec<NodeId>> = BTreeMap::new();
        for holder in candidates {
            for (mut class, regions) in classes(leader, &NodeKey::datanode(*cluster, holder.node)) {
                let zones = match class.keyspace.map(|id| keyspaces.get(&id)) {
                    Some(Some(keyspace)) => keyspace.settings.zones.as_slice(),
                    // The keyspace is being created or dropped.
                    Some(None) => continue,
                    None => &[],
                };
                // Placement treats all groups alike that no datanode names.
                class.group = class.group.filter(|group| named.contains(&**group));
                let needs = Needs::new(
                    &class.storage,
                    class.group.as_deref().unwrap_or_default(),
                    class.keyspace.is_some(),
                    zones,
                );
                let tally = tallies.entry(class.keyspace).or_default();
                let takers =
                    takers.entry(class.clone()).or_insert_with(|| successors(candidates, None, needs));
                let except = Some(holder.node);
                if takers.is_empty()
                    || (*takers == [holder.node] && successors(candidates, except, needs).is_empty())
                {
                    tally.stranded.add(&regions);
                    tally.why_stranded.get_or_insert_with(|| {
                        format!(
                            "for datanode {}, {}",
                            holder.node,
                            no_candidate_reason(candidates, *cluster, except, needs)
                        )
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
    let mut findings = Findings::new();
    for (id, tally) in tallies {
        describe(&tally, id.and_then(|id| keyspaces.get(&id)), &mut findings);
    }
    findings
}

fn describe(tally: &Tally, keyspace: Option<&KnownKeyspace>, findings: &mut Findings) {
    let subject = keyspace
        .map_or_else(|| "regions without a keyspace".to_owned(), |it| format!("keyspace {}", it.name));
    if let Some(why) = &tally.why_stranded {
        let what = format!("{} cannot fail over: {why}", tally.stranded.describe());
        findings.insert((Kind::NoSuccessor, subject.clone()), what);
    }
    if let Some(keyspace) = keyspace.filter(|_| tally.outside.count > 0) {
        let what = format!(
            "it allows zone {}, and has {} in other zones, on datanode {}",
            keyspace.settings.zones.join(", "),
            tally.outside.describe(),
            listed(&tally.outside_nodes)
        );
        findings.insert((Kind::OutsideZones, subject.clone()), what);
    }
    if tally.storages.len() > 1 {
        let each =
            tally.storages.iter().map(|(storage, nodes)| format!("{storage} (datanode {})", listed(nodes)));
        let what = format!("its regions are in {} storages: {}", tally.storages.len(), listed(each));
        findings.insert((Kind::KeyspaceSpansStorages, subject), what);
    }
}
