//! Chooses the node for a region.
//!
//! Placement first removes the nodes that a rule excludes ([`Exclusion`]), then picks the lowest [`Score`].
//! The field order of `Score` is the policy: the derived ordering compares the fields one by one, and the
//! last field makes ties deterministic. Regions of one group (a table, for example) are spread over zones,
//! hosts and nodes before loads are compared, so that one fault affects as few of them as possible. Moves in
//! progress count as completed, so a node that is about to receive many regions does not appear empty.
//!
//! While balancing is on, three more fields lead the score, so that the [planner](crate::balance) wants no move
//! afterwards. A group still gets into every zone and onto every host first, but beyond that the even share wins
//! over an even spread.
//!
//! A region with data goes only to a node that has the region's storage. The caller gives an id to the storage of a
//! node that [reports none](crate::unnamed_storage).
//!
//! A node that lists keyspaces receives only regions of those keyspaces, and plain regions of a group with
//! one of those names.

mod explain;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

pub use explain::{Explanation, Outcome, Rule, describe_exclusions, explain, may_share_storage};

use crate::detector::Health;
use crate::guard;
use crate::guard::{carried, holds};
use crate::id::NodeId;
use crate::impairment::Fitness;

/// The default weight of a node. A node with twice the weight gets twice as many regions.
pub const USUAL_WEIGHT: u32 = 100;

/// A node that placement considers for a region.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// Id of the candidate node.
    pub node: NodeId,
    /// Number of regions routed to the node.
    pub regions: usize,
    /// Number of regions that are moving to the node.
    pub incoming: usize,
    /// Number of the node's regions that are moving to another node.
    pub outgoing: usize,
    /// Capacity of the node, relative to [`USUAL_WEIGHT`]. A node with weight 0 gets no regions.
    pub weight: u32,
    /// Zone label of the node. All nodes without a label form one zone.
    pub zone: String,
    /// Host label of the node. A node without a label counts as a separate host.
    pub host: String,
    /// Liveness of the node, according to its heartbeats.
    pub reach: Reach,
    /// Whether an operator has cordoned or is draining the node.
    pub scheduling: SchedulingState,
    /// Whether the node has announced a restart. A region placed there would soon lose its writer.
    pub is_restarting: bool,
    /// Whether the node fails to open the regions assigned to it.
    pub fails_to_open: bool,
    /// Id of the storage that holds the node's regions. Empty if no process of the node is recorded.
    pub storage: String,
    /// Whether the node checks the key of each write, which regions of keyspaces require.
    pub takes_ranges: bool,
    /// The keyspaces and groups that the node serves. Empty if the node serves every region.
    pub keyspaces: Vec<String>,
    /// Maximum number of regions on the node. 0 means no limit.
    pub max_regions: usize,
    /// The node's state according to its storage checks and port probes.
    pub fitness: Fitness,
    /// Whether balancing is on, so that the node is ranked as the planner would rank it.
    pub is_balanced: bool,
}

/// The requirements that a region places on its node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Needs<'a> {
    /// Id of the storage that holds the region's data. Empty if unknown, or if the region has no data yet.
    pub storage: &'a str,
    /// The region's group, which is the name of its keyspace if it has one. Empty if the region has no group.
    pub group: &'a str,
    /// Whether the region belongs to a keyspace, so that its node must check the key of each write.
    pub range: bool,
    /// The zones that the region's keyspace allows. Empty allows all zones.
    pub zones: &'a [String],
}

impl<'a> Needs<'a> {
    /// Creates the requirements of a region. `group` is the name of the region's keyspace if it has one, or
    /// empty for no group.
    pub fn new(storage: &'a str, group: &'a str, range: bool, zones: &'a [String]) -> Needs<'a> {
        Needs { storage, group, range, zones }
    }
}

impl<'a> From<&'a str> for Needs<'a> {
    fn from(storage: &'a str) -> Needs<'a> {
        Needs { storage, ..Needs::default() }
    }
}

/// The liveness of a node, according to its heartbeats.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// The node's heartbeats arrive as expected.
    Heard,
    /// The node has been silent for much longer than its usual heartbeat interval.
    Suspect,
    /// The node has been silent for a whole lease.
    Lost,
}

impl From<&Health> for Reach {
    fn from(health: &Health) -> Reach {
        match health {
            Health::Alive => Reach::Heard,
            Health::Suspect { .. } => Reach::Suspect,
            Health::Lost { .. } => Reach::Lost,
        }
    }
}

/// The operator setting that controls whether a node receives regions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SchedulingState {
    /// The node accepts new regions.
    Schedulable,
    /// The node keeps its regions, but receives no new ones.
    Cordoned,
    /// The node's regions are being moved to other nodes.
    Draining,
}

/// The reason why a node cannot receive a region. Variants are ordered from most to least severe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Exclusion {
    /// The caller ruled the node out: the region is leaving the node, or is already there.
    Excepted,
    /// The node has been silent for a whole lease.
    Lost,
    /// The node has been silent for much longer than its usual heartbeat interval.
    Suspect,
    /// The node is being drained.
    Draining,
    /// The node is cordoned, so it accepts no new regions.
    Cordoned,
    /// The node has announced a restart.
    Restarting,
    /// The node fails to open the regions assigned to it.
    FailsToOpen,
    /// The node's weight is 0.
    NoCapacity,
    /// The node's storage checks or requests fail, or its port is dead.
    Impaired,
    /// The node was impaired a moment ago.
    Probation,
    /// The node has reached its maximum number of regions.
    Full,
    /// The node does not use the storage that holds the region's data.
    OtherStorage,
    /// The region belongs to a keyspace, but the node does not check the keys of writes.
    TakesNoRanges,
    /// The region's keyspace does not allow the node's zone.
    OtherZone,
    /// The node serves only listed keyspaces and groups, and the region belongs to none of them.
    OtherKeyspace,
}

/// Ranks a node as the target for a region. Lower is better, and fields are compared in declaration order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Score {
    /// Whether the group is in the node's zone already. This field and the next two are false unless balancing is
    /// on.
    pub shares_zone: bool,
    /// Whether the group is on the node's host already.
    pub shares_host: bool,
    /// Whether the node would exceed its share: the planner would move the region on to another eligible node.
    pub exceeds_share: bool,
    /// Number of regions of the same group in the node's zone.
    pub in_zone: usize,
    /// Number of regions of the same group on the node's host.
    pub on_host: usize,
    /// Number of regions of the same group on the node.
    pub on_node: usize,
    /// The node's load after it receives the region. While balancing is on, the region counts half.
    pub load: Load,
    /// Id of the node. Breaks ties deterministically.
    pub node: NodeId,
}

/// A region count divided by node weight, in millionths of a region on a node of [`USUAL_WEIGHT`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Load(pub u64);

impl Load {
    /// Returns the load of `regions` regions on a node, or a set of nodes, with the total weight `weight`.
    pub fn from_regions(regions: usize, weight: u64) -> Load {
        let regions = u64::try_from(regions).unwrap_or(u64::MAX);
        let scaled = regions.saturating_mul(u64::from(USUAL_WEIGHT)).saturating_mul(1_000_000);
        Load(scaled.checked_div(weight).unwrap_or(if regions == 0 { 0 } else { u64::MAX }))
    }

    /// Returns the load of `regions` regions and half of one more. Giving each region to the node with the lowest
    /// such load favors neither heavy nor light nodes.
    pub fn halfway_to_next(regions: usize, weight: u32) -> Load {
        Load::from_regions(regions.saturating_mul(2).saturating_add(1), u64::from(weight) * 2)
    }
}

/// The number of regions of one group on each node, including regions that are moving to the node.
pub type Group = BTreeMap<NodeId, usize>;

/// Error returned when no node is eligible for a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NotEnough;

impl Candidate {
    /// Creates a live, schedulable candidate with `regions` regions, the default weight and no labels.
    pub fn new(node: NodeId, regions: usize) -> Candidate {
        Candidate {
            node,
            regions,
            incoming: 0,
            outgoing: 0,
            weight: USUAL_WEIGHT,
            zone: String::new(),
            host: String::new(),
            reach: Reach::Heard,
            scheduling: SchedulingState::Schedulable,
            is_restarting: false,
            fails_to_open: false,
            storage: String::new(),
            takes_ranges: true,
            keyspaces: Vec::new(),
            max_regions: 0,
            fitness: Fitness::Sound,
            is_balanced: false,
        }
    }

    /// Returns the most severe reason why this node cannot receive any region. The node `except` is always
    /// excluded.
    pub fn exclusion(&self, except: Option<NodeId>) -> Option<Exclusion> {
        let full = (!self.has_room(0)).then_some(Exclusion::Full);
        self.state_exclusion(except).or(self.fitness.exclusion()).or(full)
    }

    /// Returns whether one more region fits after `placed` others. Outgoing regions still take their room.
    fn has_room(&self, placed: usize) -> bool {
        self.max_regions == 0
            || self.regions.saturating_add(self.incoming).saturating_add(placed) < self.max_regions
    }

    /// Like [`Candidate::exclusion`], without the rules on fitness and room.
    fn state_exclusion(&self, except: Option<NodeId>) -> Option<Exclusion> {
        match (self.reach, self.scheduling) {
            _ if except == Some(self.node) => Some(Exclusion::Excepted),
            (Reach::Lost, _) => Some(Exclusion::Lost),
            (Reach::Suspect, _) => Some(Exclusion::Suspect),
            (Reach::Heard, SchedulingState::Draining) => Some(Exclusion::Draining),
            (Reach::Heard, SchedulingState::Cordoned) => Some(Exclusion::Cordoned),
            (Reach::Heard, SchedulingState::Schedulable) if self.is_restarting => Some(Exclusion::Restarting),
            (Reach::Heard, SchedulingState::Schedulable) if self.fails_to_open => {
                Some(Exclusion::FailsToOpen)
            }
            (Reach::Heard, SchedulingState::Schedulable) => {
                (self.weight == 0).then_some(Exclusion::NoCapacity)
            }
        }
    }

    /// Like [`Candidate::exclusion`], but also checks the region's storage, keyspace, key range and zones.
    pub fn exclusion_for(&self, except: Option<NodeId>, needs: Needs<'_>) -> Option<Exclusion> {
        let has_data = needs.storage.is_empty() || needs.storage == self.storage;
        self.exclusion(except)
            .or((!holds(guard::Rule::MovesWithItsData, has_data)).then_some(Exclusion::OtherStorage))
            .or((!serves(&self.keyspaces, needs.group)).then_some(Exclusion::OtherKeyspace))
            .or((needs.range && !self.takes_ranges).then_some(Exclusion::TakesNoRanges))
            .or((!is_allowed(needs.zones, &self.zone)).then_some(Exclusion::OtherZone))
    }

    /// Returns the node's region count after all moves in progress have completed.
    fn expected_regions(&self) -> usize {
        self.regions.saturating_add(self.incoming).saturating_sub(self.outgoing)
    }

    /// Returns the node's score for one more region. `placed` counts the regions already placed there in this
    /// run.
    fn score(&self, placed: usize, spread: &GroupSpread<'_>) -> Score {
        let on_node = spread.nodes.get(&self.node).copied().unwrap_or(0);
        let in_zone = spread.zones.get(self.zone.as_str()).copied().unwrap_or(0);
        let on_host = spread.hosts.get(self.host.as_str()).copied().unwrap_or(on_node);
        let regions = self.expected_regions().saturating_add(placed);
        Score {
            shares_zone: self.is_balanced && in_zone > 0,
            shares_host: self.is_balanced && on_host > 0,
            exceeds_share: false,
            in_zone,
            on_host,
            on_node,
            load: match self.is_balanced {
                true => Load::halfway_to_next(regions, self.weight),
                false => Load::from_regions(regions.saturating_add(1), u64::from(self.weight)),
            },
            node: self.node,
        }
    }
}

/// Returns the scores of the eligible candidates for one region, with their indexes. `eligible` yields each
/// candidate's index, and the number of regions placed on it in this run.
fn scores(
    candidates: &[Candidate],
    eligible: impl Iterator<Item = (usize, usize)>,
    group: &Group,
) -> Vec<(Score, usize)> {
    let spread = GroupSpread::from_group(group, candidates);
    let mut scores: Vec<(Score, usize)> =
        eligible.map(|(index, placed)| (candidates[index].score(placed, &spread), index)).collect();
    let lowest = scores.iter().map(|(score, _)| score.load).min();
    for (score, index) in &mut scores {
        score.exceeds_share = candidates[*index].is_balanced && Some(score.load) > lowest;
    }
    scores
}

/// Makes the best of the unfit nodes eligible in each storage that has no eligible node: those on probation, then
/// those whose port is dead or whose requests fail, and then those that fail to open other regions. Such a node is
/// better than no writer, and the fault may not be its own. A node whose storage checks fail stays excluded.
pub fn admit_last_resorts(candidates: &mut [Candidate]) {
    admit_unfit(candidates);
    if admit_failing_openers(candidates) {
        admit_unfit(candidates);
    }
}

/// Lifts [`Exclusion::FailsToOpen`] in each storage that has no eligible node. Returns whether that changed anything.
pub fn admit_failing_openers(candidates: &mut [Candidate]) -> bool {
    if candidates.iter().all(|candidate| !candidate.fails_to_open) {
        return false;
    }
    let eligible = candidates.iter().filter(|it| it.exclusion(None).is_none());
    let served: BTreeSet<String> = eligible.map(|it| it.storage.clone()).collect();
    let lifted = candidates.iter_mut().filter(|it| !served.contains(&it.storage));
    lifted.fold(false, |any, candidate| std::mem::take(&mut candidate.fails_to_open) | any)
}

fn admit_unfit(candidates: &mut [Candidate]) {
    let mut best: BTreeMap<String, Fitness> = BTreeMap::new();
    if candidates.iter().all(|candidate| candidate.fitness == Fitness::Sound) {
        return;
    }
    for candidate in candidates.iter().filter(|it| it.state_exclusion(None).is_none() && it.has_room(0)) {
        let fitness = best.entry(candidate.storage.clone()).or_insert(candidate.fitness);
        *fitness = candidate.fitness.min(*fitness);
    }
    for candidate in candidates {
        if candidate.fitness != Fitness::Impaired && best.get(&candidate.storage) == Some(&candidate.fitness)
        {
            candidate.fitness = Fitness::Sound;
        }
    }
}

/// Returns whether a keyspace restricted to `zones` allows `zone`. An empty list allows every zone.
pub fn is_allowed(zones: &[String], zone: &str) -> bool {
    zones.is_empty() || zones.iter().any(|allowed| allowed == zone)
}

/// Returns whether a node that lists these keyspaces and groups serves a region of `group`. A node that lists
/// none serves every region.
pub fn serves(keyspaces: &[String], group: &str) -> bool {
    keyspaces.is_empty() || (!group.is_empty() && keyspaces.iter().any(|served| served == group))
}

/// Region counts of one group by zone, host and node. Excluded nodes count too, because their regions share
/// the same faults.
#[derive(Default)]
struct GroupSpread<'a> {
    zones: BTreeMap<&'a str, usize>,
    hosts: BTreeMap<&'a str, usize>,
    nodes: BTreeMap<NodeId, usize>,
}

impl<'a> GroupSpread<'a> {
    fn from_group(group: &Group, candidates: &'a [Candidate]) -> GroupSpread<'a> {
        let mut spread = GroupSpread::default();
        for candidate in candidates {
            let Some(&held) = group.get(&candidate.node) else { continue };
            let add = |counts: &mut BTreeMap<&'a str, usize>, label: &'a str| {
                let count = counts.entry(label).or_default();
                *count = count.saturating_add(held);
            };
            add(&mut spread.zones, &candidate.zone);
            if !candidate.host.is_empty() {
                add(&mut spread.hosts, &candidate.host);
            }
            spread.nodes.insert(candidate.node, held);
        }
        spread
    }
}

/// Places regions one by one, and counts each placement in the scores of later ones.
pub struct Placer<'a> {
    candidates: &'a [Candidate],
    /// Number of regions placed on each candidate so far.
    placed: Vec<usize>,
    /// The eligible candidates, ordered by their score for a region without a group. Scores only rise, so a
    /// stale entry is corrected when it reaches the top of the heap.
    best: ScoreHeap,
    /// For each storage id requested so far, a heap of the eligible candidates that declare that storage.
    best_by_storage: BTreeMap<String, ScoreHeap>,
}

type ScoreHeap = BinaryHeap<Reverse<(Score, usize)>>;

impl<'a> Placer<'a> {
    /// Creates a placer. Each candidate must describe a different node.
    pub fn new(candidates: &'a [Candidate]) -> Placer<'a> {
        let mut placer = Placer {
            candidates,
            placed: vec![0; candidates.len()],
            best: ScoreHeap::new(),
            best_by_storage: BTreeMap::new(),
        };
        placer.best = placer.ranked(|_| true);
        placer
    }

    /// Returns the candidates with the regions that were placed so far as incoming, to explain why no more fit.
    pub fn filled_candidates(&self) -> Vec<Candidate> {
        let fill = |(candidate, placed): (&Candidate, &usize)| Candidate {
            incoming: candidate.incoming.saturating_add(*placed),
            ..candidate.clone()
        };
        self.candidates.iter().zip(&self.placed).map(fill).collect()
    }

    fn ranked(&self, counts: impl Fn(&Candidate) -> bool) -> ScoreHeap {
        let eligible = self.candidates.iter().zip(&self.placed).enumerate();
        eligible
            .filter(|(_, (candidate, _))| counts(candidate) && serves(&candidate.keyspaces, ""))
            .filter(|(_, (candidate, _))| candidate.exclusion(None).is_none())
            .map(|(index, (candidate, placed))| {
                Reverse((candidate.score(*placed, &GroupSpread::default()), index))
            })
            .collect()
    }

    /// Places one region without a group on any node but `except`. Returns `None` if no node is eligible.
    ///
    /// `storage` is the id of the storage that holds the region's data, or empty if unknown. Takes
    /// logarithmic time in the number of candidates.
    pub fn place(&mut self, except: Option<NodeId>, storage: &str) -> Option<NodeId> {
        if carried(guard::Rule::MovesWithItsData, storage.is_empty(), || true) {
            let mut best = std::mem::take(&mut self.best);
            let chosen = self.place_on(&mut best, except);
            self.best = best;
            return chosen;
        }
        let known = self.best_by_storage.remove(storage);
        let mut best = known.unwrap_or_else(|| self.ranked(|candidate| candidate.storage == storage));
        let chosen = self.place_on(&mut best, except);
        self.best_by_storage.insert(storage.to_owned(), best);
        chosen
    }

    fn place_on(&mut self, best: &mut ScoreHeap, except: Option<NodeId>) -> Option<NodeId> {
        let mut excepted = Vec::new();
        let mut chosen = None;
        while let Some(Reverse((known, index))) = best.pop() {
            let score = self.score(index, &GroupSpread::default())?;
            if !self.has_room(index) {
                continue;
            } else if score != known {
                best.push(Reverse((score, index)));
            } else if except == Some(score.node) {
                excepted.push(Reverse((score, index)));
            } else {
                chosen = Some((score.node, index));
                break;
            }
        }
        best.extend(excepted);
        let (node, index) = chosen?;
        self.add(index);
        best.push(Reverse((self.score(index, &GroupSpread::default())?, index)));
        Some(node)
    }

    /// Places one region of `group` on any node but `except` that meets `needs`, and adds it to the group's
    /// counts. Returns `None` if no node is eligible. Scans all candidates.
    pub fn place_in_group<'n>(
        &mut self,
        group: &mut Group,
        except: Option<NodeId>,
        needs: impl Into<Needs<'n>>,
    ) -> Option<NodeId> {
        self.place_among(group, except, needs.into(), |_| true)
    }

    /// Like [`Placer::place_in_group`], but considers only the nodes for which `is_wanted` returns true.
    pub fn place_among(
        &mut self,
        group: &mut Group,
        except: Option<NodeId>,
        needs: Needs<'_>,
        is_wanted: impl Fn(&Candidate) -> bool,
    ) -> Option<NodeId> {
        let eligible = self.placed.iter().copied().enumerate().filter(|(index, placed)| {
            let candidate = &self.candidates[*index];
            is_wanted(candidate)
                && candidate.exclusion_for(except, needs).is_none()
                && candidate.has_room(*placed)
        });
        let (score, index) = scores(self.candidates, eligible, group).into_iter().min()?;
        self.add(index);
        let held = group.entry(score.node).or_default();
        *held = held.saturating_add(1);
        Some(score.node)
    }

    fn score(&self, index: usize, spread: &GroupSpread<'_>) -> Option<Score> {
        Some(self.candidates.get(index)?.score(*self.placed.get(index)?, spread))
    }

    fn has_room(&self, index: usize) -> bool {
        self.candidates[index].has_room(self.placed[index])
    }

    fn add(&mut self, index: usize) {
        if let Some(placed) = self.placed.get_mut(index) {
            *placed = placed.saturating_add(1);
        }
    }
}

/// Chooses a node for each of `count` regions without a group. Each choice takes the earlier ones into
/// account.
///
/// # Errors
/// Returns [`NotEnough`] if no candidate is eligible.
pub fn choose(candidates: &[Candidate], count: usize) -> Result<Vec<NodeId>, NotEnough> {
    let mut placer = Placer::new(candidates);
    (0..count).map(|_| placer.place(None, "").ok_or(NotEnough)).collect()
}

#[cfg(test)]
mod tests;
