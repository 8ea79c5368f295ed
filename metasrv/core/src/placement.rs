//! Which node a region goes to, and why to no other.
//!
//! First the rules that exclude a node ([`Exclusion`]), then the score. The order of the fields of [`Score`] is the policy:
//! the derived order compares them one after another, the lower the better, and the last one is there so that equal nodes
//! are chosen the same way every time. Regions of one group (of a table, say) are spread over zones, hosts and nodes before
//! loads are compared, so that one fault takes as few of them as can be. Moves that are under way count as if they were
//! done: who is about to get many regions is not empty.
//!
//! A region goes only where its data is: to a node that names the region's storage. Where no such node can be chosen, one may be that
//! names no storage, as embedders of older versions do; one that names another never is.
//!
//! A node that names keyspaces gets only their regions, and plain regions of a group with one of these names.

mod balance;
mod explain;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

pub use balance::{Limits, Move, Rebalanced, Shortfall, rebalance, rebalance_with};
pub use explain::{Explanation, Outcome, Rule, explain};

use crate::detector::Health;
use crate::guard::{self, carried, holds};
use crate::id::NodeId;

/// The weight of a usual node. One of twice the weight gets twice the regions.
pub const USUAL_WEIGHT: u32 = 100;

/// A node that may be chosen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Candidate {
    /// The node.
    pub node: NodeId,
    /// Regions that the routes give it.
    pub regions: usize,
    /// Regions on their way to it.
    pub incoming: usize,
    /// Those of its regions that are on their way to another node.
    pub outgoing: usize,
    /// Its capacity, compared with [`USUAL_WEIGHT`]. One of 0 gets nothing.
    pub weight: u32,
    /// The label of its zone. Nodes without one form a zone together.
    pub zone: String,
    /// The label of its host. A node without one is a host of its own.
    pub host: String,
    /// Whether it can be heard.
    pub reach: Reach,
    /// What an operator wants of it.
    pub scheduling: SchedulingState,
    /// Its restart is announced: what it got now would be without a writer soon.
    pub is_restarting: bool,
    /// It fails to open what it was given.
    pub fails_to_open: bool,
    /// Id of the storage that its regions are in. Empty: it does not say.
    pub storage: String,
    /// It checks the key of each write, and so may have regions of keyspaces.
    pub takes_ranges: bool,
    /// The keyspaces and groups that it serves. Empty: it serves every region.
    pub keyspaces: Vec<String>,
}

/// What a region needs of its node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Needs<'a> {
    /// Id of the storage that its data is in. Empty: not known, or it has none yet.
    pub storage: &'a str,
    /// The region's group, which is the name of its keyspace if it has one. Empty: none.
    pub group: &'a str,
    /// It belongs to a keyspace: each write is admitted by its key.
    pub range: bool,
    /// The zones that its keyspace allows. Empty: any.
    pub zones: &'a [String],
}

impl<'a> Needs<'a> {
    /// The needs of a region in `group`, which is the name of its keyspace if it has one. An empty `group` is none.
    pub fn new(storage: &'a str, group: &'a str, range: bool, zones: &'a [String]) -> Needs<'a> {
        Needs { storage, group, range, zones }
    }
}

impl<'a> From<&'a str> for Needs<'a> {
    fn from(storage: &'a str) -> Needs<'a> {
        Needs { storage, ..Needs::default() }
    }
}

/// Whether a node can be heard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reach {
    /// As its rhythm lets expect.
    Heard,
    /// Not for improbably long.
    Suspect,
    /// Not for a whole lease.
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

/// What an operator wants of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SchedulingState {
    /// It takes regions.
    Schedulable,
    /// It keeps what it has, and takes no more.
    Cordoned,
    /// It gives away what it has.
    Draining,
}

/// Why a node cannot be chosen, the gravest reason first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Exclusion {
    /// The region is to leave it, or is there already.
    Excepted,
    /// It was silent for a whole lease.
    Lost,
    /// It is silent for improbably long.
    Suspect,
    /// It gives its regions away.
    Draining,
    /// It takes no more regions.
    Cordoned,
    /// Its restart is announced.
    Restarting,
    /// It fails to open the regions that it was given.
    FailsToOpen,
    /// Its weight is 0.
    NoCapacity,
    /// It does not have the region's data.
    OtherStorage,
    /// It does not check the keys of writes.
    TakesNoRanges,
    /// The region's keyspace does not allow its zone.
    OtherZone,
    /// It names the keyspaces and groups that it serves, and the region belongs to none of them.
    OtherKeyspace,
}

/// How good a node is for a region. The lower, the better; the order of the fields is the policy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Score {
    /// Regions of the same group in its zone.
    pub in_zone: usize,
    /// Regions of the same group on its host.
    pub on_host: usize,
    /// Regions of the same group on itself.
    pub on_node: usize,
    /// What it would hold with this region.
    pub load: Load,
    /// Nothing speaks for the lower id, but one must be chosen.
    pub node: NodeId,
}

/// Regions in proportion to the weight: millionths of a region on a node of [`USUAL_WEIGHT`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Load(pub u64);

impl Load {
    /// Of so many regions on a node (or nodes together) of this weight.
    pub fn of(regions: usize, weight: u64) -> Load {
        let regions = u64::try_from(regions).unwrap_or(u64::MAX);
        let scaled = regions.saturating_mul(u64::from(USUAL_WEIGHT)).saturating_mul(1_000_000);
        Load(scaled.checked_div(weight).unwrap_or(if regions == 0 { 0 } else { u64::MAX }))
    }
}

/// How many regions of one group each node holds, those on their way to it included.
pub type Group = BTreeMap<NodeId, usize>;

/// There is no node to choose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NotEnough;

impl Candidate {
    /// A usual node with so many regions: heard, open, without labels.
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
        }
    }

    /// The gravest rule that excludes it, if one does.
    pub fn exclusion(&self, except: Option<NodeId>) -> Option<Exclusion> {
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

    /// The same for a region of which [`suitable`] says which storage its node has to name.
    pub fn exclusion_from(&self, except: Option<NodeId>, suitable: Option<&str>) -> Option<Exclusion> {
        let suits =
            holds(guard::Rule::MovesWithItsData, suitable.is_none_or(|storage| storage == self.storage));
        self.exclusion(except).or((!suits).then_some(Exclusion::OtherStorage))
    }

    /// The same for a region that may belong to a keyspace.
    pub fn exclusion_for(
        &self,
        except: Option<NodeId>,
        suitable: Option<&str>,
        needs: Needs<'_>,
    ) -> Option<Exclusion> {
        self.exclusion_from(except, suitable)
            .or((!serves(&self.keyspaces, needs.group)).then_some(Exclusion::OtherKeyspace))
            .or((needs.range && !self.takes_ranges).then_some(Exclusion::TakesNoRanges))
            .or((!is_allowed(needs.zones, &self.zone)).then_some(Exclusion::OtherZone))
    }

    /// What it holds once all moves that are under way are done.
    fn expected(&self) -> usize {
        self.regions.saturating_add(self.incoming).saturating_sub(self.outgoing)
    }

    /// Its score for one more region, `placed` regions after what is known of it.
    fn score(&self, placed: usize, spread: &Spread<'_>) -> Score {
        let on_node = spread.nodes.get(&self.node).copied().unwrap_or(0);
        Score {
            in_zone: spread.zones.get(self.zone.as_str()).copied().unwrap_or(0),
            on_host: spread.hosts.get(self.host.as_str()).copied().unwrap_or(on_node),
            on_node,
            load: Load::of(self.expected().saturating_add(placed).saturating_add(1), u64::from(self.weight)),
            node: self.node,
        }
    }
}

/// Whether a keyspace with these zones allows this one.
pub fn is_allowed(zones: &[String], zone: &str) -> bool {
    zones.is_empty() || zones.iter().any(|allowed| allowed == zone)
}

/// Whether a node that names these keyspaces and groups serves a region of `group`. A node that names none serves every region.
pub fn serves(keyspaces: &[String], group: &str) -> bool {
    keyspaces.is_empty() || (!group.is_empty() && keyspaces.iter().any(|served| served == group))
}

/// The storage that a node has to name to get a region whose data is in this one: the same; or none, where no node that names it can
/// be chosen. `None`: whichever it likes, since it is not known where the data is.
pub fn suitable<'a>(candidates: &[Candidate], except: Option<NodeId>, storage: &'a str) -> Option<&'a str> {
    let has_it = |it: &Candidate| it.storage == storage && it.exclusion(except).is_none();
    match storage {
        "" => None,
        _ if candidates.iter().any(has_it) => Some(storage),
        _ => Some(""),
    }
}

/// Where the regions of one group are. Excluded nodes count: what they hold is in their zone all the same.
#[derive(Default)]
struct Spread<'a> {
    zones: BTreeMap<&'a str, usize>,
    hosts: BTreeMap<&'a str, usize>,
    nodes: BTreeMap<NodeId, usize>,
}

impl<'a> Spread<'a> {
    fn of(group: &Group, candidates: &'a [Candidate]) -> Spread<'a> {
        let mut spread = Spread::default();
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

/// Places many regions, one after another, counting those it has placed.
pub struct Placer<'a> {
    candidates: &'a [Candidate],
    /// Regions placed on each candidate.
    placed: Vec<usize>,
    /// The candidates that may be chosen, by their score outside any group. Scores only rise; one that has risen
    /// meanwhile is corrected when it comes to the top.
    best: Best,
    /// The same of those that name one storage, for each that was asked for.
    best_with: BTreeMap<String, Best>,
}

type Best = BinaryHeap<Reverse<(Score, usize)>>;

impl<'a> Placer<'a> {
    /// For these candidates, each of which stands for another node.
    pub fn new(candidates: &'a [Candidate]) -> Placer<'a> {
        let mut placer = Placer {
            candidates,
            placed: vec![0; candidates.len()],
            best: Best::new(),
            best_with: BTreeMap::new(),
        };
        placer.best = placer.ranked(|_| true);
        placer
    }

    fn ranked(&self, counts: impl Fn(&Candidate) -> bool) -> Best {
        let eligible = self.candidates.iter().zip(&self.placed).enumerate();
        eligible
            .filter(|(_, (candidate, _))| counts(candidate) && serves(&candidate.keyspaces, ""))
            .filter(|(_, (candidate, _))| candidate.exclusion(None).is_none())
            .map(|(index, (candidate, placed))| {
                Reverse((candidate.score(*placed, &Spread::default()), index))
            })
            .collect()
    }

    /// Places one region of no group whose data is in this storage (empty: not known), on any node but `except`. `None`: there is
    /// no node. Costs the logarithm of the number of candidates.
    pub fn place(&mut self, except: Option<NodeId>, storage: &str) -> Option<NodeId> {
        if carried(guard::Rule::MovesWithItsData, storage.is_empty(), || true) {
            let mut best = std::mem::take(&mut self.best);
            let chosen = self.place_on(&mut best, except);
            self.best = best;
            return chosen;
        }
        // Who names none comes second.
        [storage, ""].into_iter().find_map(|named| {
            let known = self.best_with.remove(named);
            let mut best = known.unwrap_or_else(|| self.ranked(|candidate| candidate.storage == named));
            let chosen = self.place_on(&mut best, except);
            self.best_with.insert(named.to_owned(), best);
            chosen
        })
    }

    fn place_on(&mut self, best: &mut Best, except: Option<NodeId>) -> Option<NodeId> {
        let mut excepted = Vec::new();
        let mut chosen = None;
        while let Some(Reverse((known, index))) = best.pop() {
            let score = self.score(index, &Spread::default())?;
            if score != known {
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
        best.push(Reverse((self.score(index, &Spread::default())?, index)));
        Some(node)
    }

    /// Places one region of this group on any node but `except` that has what it needs, and counts it in the group. `None`: there is no node.
    /// Looks at every candidate.
    pub fn place_in_group<'n>(
        &mut self,
        group: &mut Group,
        except: Option<NodeId>,
        needs: impl Into<Needs<'n>>,
    ) -> Option<NodeId> {
        let needs @ Needs { storage, .. } = needs.into();
        let spread = Spread::of(group, self.candidates);
        let suitable = suitable(self.candidates, except, storage);
        let eligible = self.candidates.iter().zip(&self.placed).enumerate();
        let (score, index) = eligible
            .filter(|(_, (candidate, _))| candidate.exclusion_for(except, suitable, needs).is_none())
            .map(|(index, (candidate, placed))| (candidate.score(*placed, &spread), index))
            .min()?;
        self.add(index);
        let held = group.entry(score.node).or_default();
        *held = held.saturating_add(1);
        Some(score.node)
    }

    fn score(&self, index: usize, spread: &Spread<'_>) -> Option<Score> {
        Some(self.candidates.get(index)?.score(*self.placed.get(index)?, spread))
    }

    fn add(&mut self, index: usize) {
        if let Some(placed) = self.placed.get_mut(index) {
            *placed = placed.saturating_add(1);
        }
    }
}

/// Chooses a node for each of `count` regions of no group, one by one, those just placed included.
///
/// # Errors
/// [`NotEnough`] where no candidate may be chosen.
pub fn choose(candidates: &[Candidate], count: usize) -> Result<Vec<NodeId>, NotEnough> {
    let mut placer = Placer::new(candidates);
    (0..count).map(|_| placer.place(None, "").ok_or(NotEnough)).collect()
}

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;
