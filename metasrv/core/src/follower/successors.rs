//! Ranks the datanodes that can own a region with followers next.

use std::collections::{BTreeMap, BTreeSet};

use super::FollowerState;
use crate::id::{NodeId, RegionId};
use crate::placement::{Candidate, Group, Needs, Placer};

/// The followers of the regions that are about to move. The default has none.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct Successors {
    /// For each region that should have followers, their datanodes and states.
    pub followers: BTreeMap<RegionId, Vec<(NodeId, FollowerState)>>,
    /// The datanodes that do not support followers.
    pub unsupported: BTreeSet<NodeId>,
}

impl Successors {
    /// Places a region that leaves `from` on a warm follower, or else on a loading one, or else on any datanode
    /// that supports followers. Among followers, the lowest load wins. `is_wanted` restricts the choice.
    ///
    /// Returns `None` if the region has no followers or none of these datanodes is eligible. The caller then
    /// places it like any other region.
    pub fn place(
        &self,
        placer: &mut Placer<'_>,
        group: &mut Group,
        (region, from): (RegionId, NodeId),
        needs: Needs<'_>,
        is_wanted: impl Fn(&Candidate) -> bool,
    ) -> Option<NodeId> {
        let followers = self.followers.get(&region)?;
        for state in [FollowerState::Warm, FollowerState::Loading] {
            if !followers.iter().any(|(_, reported)| *reported == state) {
                continue;
            }
            let is_follower = |it: &Candidate| followers.contains(&(it.node, state)) && is_wanted(it);
            if let Some(to) = placer.place_among(&mut Group::new(), Some(from), needs, is_follower) {
                *group.entry(to).or_default() += 1;
                return Some(to);
            }
        }
        if self.unsupported.is_empty() {
            return None;
        }
        placer
            .place_among(group, Some(from), needs, |it| !self.unsupported.contains(&it.node) && is_wanted(it))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::SchedulingState;

    const REGION: RegionId = RegionId(7);

    fn choose(successors: &Successors, candidates: &[Candidate]) -> Option<u64> {
        let (mut placer, mut group) = (Placer::new(candidates), Group::new());
        let to = successors.place(&mut placer, &mut group, (REGION, NodeId(1)), Needs::default(), |_| true);
        assert_eq!(group.into_keys().next(), to);
        to.map(|to| to.0)
    }

    #[test]
    fn warmth_ranks_before_load_and_exclusions_before_warmth() {
        let mut candidates: Vec<Candidate> = [(1, 0), (2, 9), (3, 8), (4, 2), (5, 1), (6, 0)]
            .map(|(id, n)| Candidate::new(NodeId(id), n))
            .into();
        let mut successors = Successors::default();
        assert_eq!(choose(&successors, &candidates), None);
        let states =
            [FollowerState::Warm, FollowerState::Warm, FollowerState::Loading, FollowerState::Failed];
        successors.followers.insert(REGION, (2..).map(NodeId).zip(states).collect());
        successors.unsupported.insert(NodeId(6));
        for expected in [3, 2, 4, 5] {
            assert_eq!(choose(&successors, &candidates), Some(expected));
            candidates[expected as usize - 1].scheduling = SchedulingState::Cordoned;
        }
        assert_eq!(choose(&successors, &candidates), None, "only ordinary placement takes datanode 6");
    }
}
