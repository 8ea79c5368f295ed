//! Explains a placement: which node is chosen for a region, and why each other node is not.

use std::collections::BTreeMap;
use std::fmt;

use super::{Candidate, Exclusion, Group, Needs, Score, scores};
use crate::id::NodeId;
use crate::unnamed_storage::is_private;

/// Maximum number of datanodes that [`describe_exclusions`] names for one reason.
const MAX_NAMED_NODES: usize = 5;

/// The placement outcome for one candidate node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Explanation {
    /// Id of the candidate node.
    pub node: NodeId,
    /// Whether the node was chosen, and otherwise why not.
    pub outcome: Outcome,
}

/// Whether placement chose a node, and otherwise why not.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The node has the lowest score, and gets the region.
    Chosen {
        /// Placement score of the chosen node.
        score: Score,
    },
    /// The node is eligible, but another node has a lower score.
    Behind {
        /// Placement score of this node.
        score: Score,
        /// The first score field in which this node is worse than the chosen node.
        by: Rule,
    },
    /// A placement rule excludes the node, regardless of its score.
    Excluded {
        /// The most severe reason for the exclusion.
        by: Exclusion,
    },
}

/// The criteria that rank eligible nodes, which correspond to the fields of [`Score`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Rule {
    /// Prefer the zone with the fewest regions of the same group.
    Zone,
    /// Prefer the host with the fewest regions of the same group.
    Host,
    /// Prefer the node with the fewest regions of the same group.
    Node,
    /// Prefer the node with the fewest regions relative to its weight.
    Load,
    /// Prefer the lowest node id among otherwise equal nodes.
    Tie,
}

impl Score {
    /// Returns the rule for the first field in which the two scores differ, or [`Rule::Tie`] if they are
    /// equal.
    pub fn rule_against(&self, other: &Score) -> Rule {
        if self.shares_zone != other.shares_zone {
            Rule::Zone
        } else if self.shares_host != other.shares_host {
            Rule::Host
        } else if self.exceeds_share != other.exceeds_share {
            Rule::Load
        } else if self.in_zone != other.in_zone {
            Rule::Zone
        } else if self.on_host != other.on_host {
            Rule::Host
        } else if self.on_node != other.on_node {
            Rule::Node
        } else if self.load != other.load {
            Rule::Load
        } else {
            Rule::Tie
        }
    }
}

/// Explains where one more region of `group` with these `needs` would be placed, on any node but `except`.
///
/// Returns the chosen node first, then the other eligible nodes from best to worst, then the excluded nodes
/// by id.
pub fn explain<'n>(
    candidates: &[Candidate],
    group: &Group,
    except: Option<NodeId>,
    needs: impl Into<Needs<'n>>,
) -> Vec<Explanation> {
    let needs = needs.into();
    let is_eligible = |index: &usize| candidates[*index].exclusion_for(except, needs).is_none();
    let eligible = (0..candidates.len()).filter(is_eligible).map(|index| (index, 0));
    let mut scores: Vec<Score> =
        scores(candidates, eligible, group).into_iter().map(|(score, _)| score).collect();
    scores.sort_unstable();
    let chosen = scores.first().copied();
    let ranked = scores.into_iter().enumerate().map(|(place, score)| {
        let outcome = match chosen {
            Some(chosen) if place > 0 => Outcome::Behind { score, by: score.rule_against(&chosen) },
            _ => Outcome::Chosen { score },
        };
        Explanation { node: score.node, outcome }
    });
    let mut excluded: Vec<Explanation> = candidates
        .iter()
        .filter_map(|candidate| {
            let by = candidate.exclusion_for(except, needs)?;
            Some(Explanation { node: candidate.node, outcome: Outcome::Excluded { by } })
        })
        .collect();
    excluded.sort_unstable_by_key(|explanation| explanation.node);
    ranked.chain(excluded).collect()
}

/// Describes why each candidate other than `except` cannot take a region, with equal reasons grouped, as in
/// `datanodes 1 and 3 are cordoned; datanode 4 is lost`.
pub fn describe_exclusions<'n>(
    candidates: &[Candidate],
    except: Option<NodeId>,
    needs: impl Into<Needs<'n>>,
) -> String {
    let needs = needs.into();
    let mut groups: BTreeMap<Option<Exclusion>, Vec<NodeId>> = BTreeMap::new();
    for candidate in candidates.iter().filter(|candidate| except != Some(candidate.node)) {
        groups.entry(candidate.exclusion_for(except, needs)).or_default().push(candidate.node);
    }
    if groups.is_empty() {
        return format!("the cluster has no {}datanode", if except.is_some() { "other " } else { "" });
    }
    let describe = |(exclusion, mut nodes): (Option<Exclusion>, Vec<NodeId>)| {
        nodes.sort_unstable();
        let (one, several, state) = exclusion.map_or(("is", "are", "eligible now"), Exclusion::predicate);
        let mut named: Vec<String> = nodes.iter().take(MAX_NAMED_NODES).map(NodeId::to_string).collect();
        let last = match nodes.len().saturating_sub(named.len()) {
            0 => named.pop().unwrap_or_default(),
            more => format!("{more} more"),
        };
        match named.is_empty() {
            true => format!("datanode {last} {one} {state}"),
            false => format!("datanodes {} and {last} {several} {state}", named.join(", ")),
        }
    };
    let mut text = groups.into_iter().map(describe).collect::<Vec<_>>().join("; ");
    if may_share_storage(candidates, except, needs) {
        text.push_str(
            " (a datanode that reports no storage id shares none, unless the replicas have --unnamed-storage)",
        );
    }
    text
}

/// Returns whether a node is excluded only for its storage, while either it or the region has a private storage. The two
/// may then be the same storage.
pub fn may_share_storage(candidates: &[Candidate], except: Option<NodeId>, needs: Needs<'_>) -> bool {
    candidates.iter().any(|it| {
        it.storage != needs.storage
            && !needs.storage.is_empty()
            && (is_private(needs.storage) || is_private(&it.storage))
            && it.exclusion_for(except, Needs { storage: "", ..needs }).is_none()
    })
}

impl Exclusion {
    /// Returns the verb for one datanode, the verb for several, and the rest of the sentence.
    fn predicate(self) -> (&'static str, &'static str, &'static str) {
        let is = |state| ("is", "are", state);
        match self {
            Exclusion::Excepted => ("holds", "hold", "the region already"),
            Exclusion::Lost => is("lost"),
            Exclusion::Suspect => is("suspect"),
            Exclusion::Draining => is("being drained"),
            Exclusion::Cordoned => is("cordoned"),
            Exclusion::Restarting => ("has", "have", "announced a restart"),
            Exclusion::FailsToOpen => ("fails", "fail", "to open regions"),
            Exclusion::NoCapacity => ("has", "have", "weight 0"),
            Exclusion::Impaired => is("impaired (storage checks, port probes or requests fail)"),
            Exclusion::Probation => is("on probation (impaired within the last 60 s)"),
            Exclusion::Full => ("has", "have", "reached the limit of regions (--max-regions)"),
            Exclusion::OtherStorage => ("does", "do", "not have the region's data"),
            Exclusion::OtherZone => is("outside the keyspace's zones"),
            Exclusion::OtherKeyspace => ("serves", "serve", "only other keyspaces (--keyspaces)"),
            Exclusion::TakesNoRanges => {
                ("does", "do", "not check the keys of writes, which a keyspace requires")
            }
        }
    }
}

/// Formats the reason as a clause that follows a datanode's name, as in `datanode 3: it is cordoned`.
impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, _, state) = self.predicate();
        write!(f, "it {verb} {state}")
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rule::Zone => "fewest regions of the group in a zone",
            Rule::Host => "fewest regions of the group on a host",
            Rule::Node => "fewest regions of the group on a datanode",
            Rule::Load => "fewest regions in proportion to the weight",
            Rule::Tie => "the lowest id among equals",
        })
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Chosen { .. } => f.write_str("chosen"),
            Outcome::Behind { by, .. } => write!(f, "lost by the rule: {by}"),
            Outcome::Excluded { by } => write!(f, "excluded: {by}"),
        }
    }
}
