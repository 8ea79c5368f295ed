//! Explains a placement: which node is chosen for a region, and why each other node is not.

use std::fmt;

use super::{Candidate, Exclusion, Group, Needs, Score, scores, suitable};
use crate::id::NodeId;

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
    let needs @ Needs { storage, .. } = needs.into();
    let suitable = suitable(candidates, except, storage);
    let is_eligible = |index: &usize| candidates[*index].exclusion_for(except, suitable, needs).is_none();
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
            let by = candidate.exclusion_for(except, suitable, needs)?;
            Some(Explanation { node: candidate.node, outcome: Outcome::Excluded { by } })
        })
        .collect();
    excluded.sort_unstable_by_key(|explanation| explanation.node);
    ranked.chain(excluded).collect()
}

impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Exclusion::Excepted => "the region is to leave it, or is there already",
            Exclusion::Lost => "it is lost",
            Exclusion::Suspect => "it is suspect",
            Exclusion::Draining => "it is being drained",
            Exclusion::Cordoned => "it is cordoned",
            Exclusion::Restarting => "its restart is announced",
            Exclusion::FailsToOpen => "it fails to open the regions that it was given",
            Exclusion::NoCapacity => "its weight is 0",
            Exclusion::Impaired => "it is impaired: its storage checks fail, or its port is dead",
            Exclusion::Probation => "it was impaired, and has not passed its checks for 60 s yet",
            Exclusion::Full => "it has reached its limit of regions (datanode run --max-regions)",
            Exclusion::OtherStorage => "it does not have the region's data",
            Exclusion::OtherZone => "the keyspace does not allow its zone (metactl keyspace set --zones)",
            Exclusion::OtherKeyspace => "it serves only other keyspaces (datanode run --keyspaces)",
            Exclusion::TakesNoRanges => {
                "it does not check the keys of writes, so it takes no regions of keyspaces"
            }
        })
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rule::Zone => "fewest regions of the group in a zone",
            Rule::Host => "fewest regions of the group on a host",
            Rule::Node => "fewest regions of the group on a node",
            Rule::Load => "fewest regions in proportion to the weight",
            Rule::Tie => "the lowest id among equals",
        })
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Chosen { .. } => f.write_str("chosen"),
            Outcome::Behind { by, .. } => write!(f, "behind by: {by}"),
            Outcome::Excluded { by } => write!(f, "excluded: {by}"),
        }
    }
}
