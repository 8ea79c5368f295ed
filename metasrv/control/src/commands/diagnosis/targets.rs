//! Searches for datanodes that could take regions, and explains the cause `no_target` if there are none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metasrv_base::fault_table::Situation;
use metasrv_base::format::format_list;
use metasrv_core::automatic_id;
use metasrv_core::health_verdict::CauseCode;
use metasrv_core::id::{ClusterId, NodeId, NodeKey, RegionId};
use metasrv_core::placement::{
    Candidate, Group, Needs, Placer, Reach, SchedulingState, admit_last_resorts, describe_exclusions,
    is_allowed, may_share_storage,
};
use metasrv_core::time::BootTime;
use metasrv_leader::{Node, node_arguments, original_storage};
use metasrv_proto::admin::Cause;
use metasrv_settings::shell::quote;

use super::wording::name_nodes;
use crate::context::Context;
use crate::context::view::{self, RegionSnapshot};

/// Maximum number of searches in one diagnosis. Each scans all datanodes, so 10,000 of them cost a few
/// milliseconds.
const MAX_SEARCHES: usize = 32;

/// Maximum number of regions whose requirements one diagnosis reads, beyond one for each datanode.
const MAX_SCANNED_REGIONS: usize = 4_096;

/// Maximum number of `no_target` causes. Their commands are joined into one, which must fit the screen.
const MAX_DEAD_ENDS: usize = 4;

/// The reason why regions must leave their datanode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Source {
    Absent,
    CannotStart,
    LacksData,
    FailsToOpen,
    Impaired,
}

/// The requirements that decide a search: cluster, storage, group, whether the region has a range, and its
/// datanode if that is alive. An absent datanode is no candidate anyway, so absent ones share their results.
type Class = (ClusterId, String, String, bool, Option<NodeId>);

/// The searches of one diagnosis, and the regions that have nowhere to go.
#[derive(Default)]
pub struct TargetSearch {
    candidates: BTreeMap<ClusterId, Vec<Candidate>>,
    /// The datanodes that can take regions without being a last resort. Only they receive evacuated regions.
    eligible: BTreeSet<NodeKey>,
    results: BTreeMap<Class, Result<NodeId, Obstacle>>,
    scanned: usize,
    /// Whether a live datanode runs on a copy of a storage.
    has_copy: bool,
    dead_ends: Vec<DeadEnd>,
}

/// The reason why no datanode can take a class of regions.
#[derive(Clone, Default)]
struct Obstacle {
    text: String,
    /// The changes of settings that would make a datanode eligible, as conditions and commands.
    fixes: Vec<(String, String)>,
    /// The storage of a datanode that could take the regions, such as ` with storage a`. Empty if any will do.
    storage: String,
    /// The zones of such a datanode, such as ` in zone eu-2`. Empty if any will do.
    zone: String,
    /// Whether datanodes are alive, but none with the regions' storage.
    is_storage_missing: bool,
    /// Whether another datanode may have that storage, but it or the regions' datanode has reported no id.
    may_share: bool,
}

/// The regions that share an obstacle and its cure.
struct DeadEnd {
    obstacle: Obstacle,
    source: Source,
    cluster: ClusterId,
    nodes: Vec<NodeId>,
    /// The keyspace, if the datanodes are absent sidecars with automatic ids, which cannot be started again.
    sidecars_of: Option<Arc<str>>,
}

impl TargetSearch {
    /// Reads the datanodes of a cluster. Call this before locking a datanode's entry.
    pub fn load(&mut self, cx: &Context, cluster: ClusterId, now: BootTime) {
        self.candidates.entry(cluster).or_insert_with(|| {
            let mut candidates = view::candidates(cx, cluster, now);
            let eligible = candidates.iter().filter(|it| it.exclusion(None).is_none());
            self.eligible.extend(eligible.map(|it| NodeKey::datanode(cluster, it.node)));
            admit_last_resorts(&mut candidates);
            let nodes = cx.leader.nodes();
            let is_copy = |it: &Node| {
                !it.storage.info().copy_of.is_empty()
                    || original_storage(it.storage.id()) != &**it.storage.id()
            };
            self.has_copy |= nodes.iter().any(|it| is_copy(&it) && nodes.is_alive(&it, now));
            candidates
        });
    }

    /// Returns whether one of `nodes` could receive evacuated regions.
    pub fn has_eligible(&self, cluster: ClusterId, nodes: &BTreeSet<NodeId>) -> bool {
        nodes.iter().any(|id| self.eligible.contains(&NodeKey::datanode(cluster, *id)))
    }

    /// Returns the datanode that could take the region. Reports nothing if there is none.
    pub fn peek(&mut self, cx: &Context, key: &NodeKey, node: &Node, region: RegionId) -> Option<NodeId> {
        self.search(cx, (key, node), region, Some(key.id))?.as_ref().ok().copied()
    }

    /// Returns whether each of `regions` has a target, and records the obstacles of those that have none. Returns
    /// false without a record if too many searches were made.
    pub fn check(
        &mut self,
        cx: &Context,
        (key, node): (&NodeKey, &Node),
        regions: impl Iterator<Item = RegionId>,
        source: Source,
    ) -> bool {
        let live_source = (!matches!(source, Source::Absent | Source::CannotStart)).then_some(key.id);
        let mut all_can_move = true;
        for region in regions.take(MAX_SCANNED_REGIONS.saturating_sub(self.scanned).max(1)) {
            self.scanned += 1;
            match self.search(cx, (key, node), region, live_source).cloned() {
                Some(Ok(_)) => continue,
                Some(Err(obstacle)) => self.record(obstacle, source, (key, node)),
                None => {}
            }
            all_can_move = false;
        }
        all_can_move
    }

    /// Records that an evacuation found no target. Its rules are stricter than those of a search.
    pub fn record_stranded(&mut self, cx: &Context, key: &NodeKey, node: &Node) {
        if self.check(cx, (key, node), node.regions.keys().copied(), Source::Impaired) {
            let text = "no datanode that passes its storage checks can take the remaining regions".to_owned();
            let obstacle = Obstacle { text, ..Obstacle::default() };
            self.record(obstacle, Source::Impaired, (key, node));
        }
    }

    /// Returns one cause for each recorded obstacle.
    pub fn into_causes(self) -> impl Iterator<Item = Cause> {
        self.dead_ends.into_iter().map(move |dead_end| dead_end.into_cause(self.has_copy))
    }

    fn search(
        &mut self,
        cx: &Context,
        (key, node): (&NodeKey, &Node),
        region: RegionId,
        live_source: Option<NodeId>,
    ) -> Option<&Result<NodeId, Obstacle>> {
        let (route, candidates) = (node.regions.get(&region)?, self.candidates.get(&key.cluster)?);
        let group = route.group().map_or_else(String::new, |group| group.to_string());
        let class =
            (key.cluster, node.storage_of(region).to_owned(), group, route.range().is_some(), live_source);
        if !self.results.contains_key(&class) && self.results.len() >= MAX_SEARCHES {
            return None;
        }
        Some(self.results.entry(class).or_insert_with(|| {
            let snapshot = RegionSnapshot::from_route(&cx.leader, node, region, route);
            place(candidates, key, snapshot.needs())
                .ok_or_else(|| explain(candidates, key, snapshot.needs(), &node.storage_name_of(region)))
        }))
    }

    fn record(&mut self, obstacle: Obstacle, source: Source, (key, node): (&NodeKey, &Node)) {
        let missing = (obstacle.is_storage_missing, obstacle.may_share);
        let sidecars_of = node.sidecar_keyspace(key).filter(|_| source == Source::Absent);
        let same = self.dead_ends.iter().position(|it| {
            (it.source, it.cluster, &it.obstacle.fixes, &it.sidecars_of)
                == (source, key.cluster, &obstacle.fixes, &sidecars_of)
                && (it.obstacle.is_storage_missing, it.obstacle.may_share) == missing
        });
        let index = same.unwrap_or(self.dead_ends.len());
        if same.is_none() && index < MAX_DEAD_ENDS {
            self.dead_ends.push(DeadEnd {
                obstacle,
                source,
                cluster: key.cluster,
                nodes: Vec::new(),
                sidecars_of,
            });
        }
        let Some(dead_end) = self.dead_ends.get_mut(index) else { return };
        if dead_end.nodes.last() != Some(&key.id) {
            dead_end.nodes.push(key.id);
        }
    }
}

impl DeadEnd {
    fn into_cause(self, has_copy: bool) -> Cause {
        let Obstacle { text, fixes, storage, zone, is_storage_missing, may_share } = &self.obstacle;
        let nodes = name_nodes(self.cluster, &self.nodes);
        let repair = match (self.source, &self.sidecars_of) {
            (Source::Absent, Some(keyspace)) => format!("Start a sidecar of keyspace {keyspace}"),
            (Source::Absent, None) => format!("Start {nodes} again"),
            (Source::LacksData, _) => format!("Restart {nodes} with the former storage"),
            (Source::CannotStart | Source::FailsToOpen, _) => format!("Fix the error on {nodes}"),
            (Source::Impaired, _) => format!("Repair {nodes}"),
        };
        // A datanode that cannot start has named its fault, so nothing suggests that its storage is lost.
        let may_be_lost = *is_storage_missing && matches!(self.source, Source::Absent | Source::LacksData);
        let (situation, place) = match self.source {
            Source::CannotStart => (Situation::CannotStart, String::new()),
            _ if self.sidecars_of.is_some() => (Situation::StartSidecar, zone.clone()),
            _ if *may_share => (Situation::NotShared, String::new()),
            _ if may_be_lost && has_copy => (Situation::OnlyCopy, format!("{storage}{zone}")),
            _ if may_be_lost => (Situation::StorageGone, format!("{storage}{zone}")),
            _ => (Situation::NoDatanode, format!("{storage}{zone}")),
        };
        let keyspace = self.sidecars_of.as_deref().unwrap_or_default();
        let words = [("repair", repair.as_str()), ("where", place.as_str()), ("keyspace", keyspace)];
        let mut cause =
            Cause { code: CauseCode::NoTarget.name().to_owned(), ..situation.cause(text.clone(), &words) };
        if !fixes.is_empty() {
            let (conditions, commands): (Vec<&str>, Vec<&str>) =
                fixes.iter().map(|(condition, command)| (condition.as_str(), command.as_str())).unzip();
            cause.advice = format!("{repair} if you can. {}", conditions.join(" "));
            cause.command = commands.join(" && ");
        }
        cause
    }
}

fn place(candidates: &[Candidate], from: &NodeKey, needs: Needs<'_>) -> Option<NodeId> {
    Placer::new(candidates).place_in_group(&mut Group::new(), Some(from.id), needs)
}

/// Explains why no candidate meets `needs`, and finds the fewest changes of settings that would make one eligible.
fn explain(candidates: &[Candidate], from: &NodeKey, needs: Needs<'_>, storage: &str) -> Obstacle {
    let fixes = candidates.iter().filter_map(|it| find_fixes(it, from, needs)).min_by_key(Vec::len);
    let zones =
        format!("{} {}", if needs.zones.len() == 1 { "zone" } else { "zones" }, format_list(needs.zones));
    let is_only_zone =
        !needs.zones.is_empty() && place(candidates, from, Needs { zones: &[], ..needs }).is_some();
    let text = match is_only_zone {
        true => {
            format!("keyspace {} is limited to {zones}, where no datanode can take its regions", needs.group)
        }
        false => {
            format!("no other datanode can take the regions: {}", describe_others(candidates, from, needs))
        }
    };
    let storage = if needs.storage.is_empty() { String::new() } else { format!(" with {storage}") };
    let zone = if needs.zones.is_empty() { String::new() } else { format!(" in {zones}") };
    let mut alive = candidates.iter().filter(|it| it.reach == Reach::Heard).peekable();
    // The source counts too, because it may have restarted with another storage. An absent source still looks alive
    // for a moment, and then its storage does not count as missing yet.
    let is_storage_missing =
        !needs.storage.is_empty() && alive.peek().is_some() && alive.all(|it| it.storage != needs.storage);
    // The source is no exception, because it may have restarted on the same storage with or without an id.
    let may_share = may_share_storage(candidates, None, needs);
    Obstacle { text, fixes: fixes.unwrap_or_default(), storage, zone, is_storage_missing, may_share }
}

/// Says why each other datanode is excluded. For a sidecar, only those of its keyspace are of interest.
fn describe_others(candidates: &[Candidate], from: &NodeKey, needs: Needs<'_>) -> String {
    if !automatic_id::belongs_to(from.id, needs.storage) {
        return describe_exclusions(candidates, Some(from.id), needs);
    }
    let is_peer = |it: &&Candidate| it.storage == needs.storage && it.node != from.id;
    match &candidates.iter().filter(is_peer).cloned().collect::<Vec<_>>()[..] {
        [] => format!("keyspace {} has no other sidecar", needs.storage),
        peers => describe_exclusions(peers, Some(from.id), needs),
    }
}

/// Returns the conditions and commands that would let `candidate` take the regions, or `None` if no change of
/// settings is enough.
fn find_fixes(candidate: &Candidate, from: &NodeKey, needs: Needs<'_>) -> Option<Vec<(String, String)>> {
    let key = NodeKey { id: candidate.node, ..*from };
    let is_cordoned = candidate.scheduling == SchedulingState::Cordoned;
    let is_outside_zones = !is_allowed(needs.zones, &candidate.zone);
    if !(is_cordoned || is_outside_zones) {
        return None;
    }
    let scheduling = if is_cordoned { SchedulingState::Schedulable } else { candidate.scheduling };
    place(&[Candidate { scheduling, ..candidate.clone() }], from, Needs { zones: &[], ..needs })?;
    let (nodes, id, keyspace) =
        (name_nodes(key.cluster, &[key.id]), node_arguments(&key), quote(needs.group));
    let words = [("nodes", nodes.as_str()), ("id", id.as_str()), ("keyspace", keyspace.as_str())];
    let fix =
        |situation: Situation| (situation.advice(&words), situation.command(&words).unwrap_or_default());
    let uncordon = is_cordoned.then(|| fix(Situation::Cordoned));
    let allow_zones = is_outside_zones.then(|| fix(Situation::OutsideZones));
    Some(uncordon.into_iter().chain(allow_zones).collect())
}
