//! Chooses the target datanode of a migration.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::follower::Successors;
use metasrv_core::id::{NodeId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Group, Placer};

use crate::context::Context;
use crate::context::view::{self, RegionSnapshot};
use metasrv_leader::{Leader, no_candidate_reason};

/// Chooses targets for the regions of one datanode, counting the regions that are already on their way.
///
/// Regions chosen one after another count as placed, so that they do not all go to the emptiest datanode.
pub struct TargetChooser<'a> {
    cx: &'a Context,
    from: NodeKey,
    placer: Placer<'a>,
    /// Region counts by datanode for each group that has been needed so far.
    groups: BTreeMap<String, Group>,
    /// The followers of the regions that were asked for so far.
    successors: Successors,
}

impl<'a> TargetChooser<'a> {
    /// Creates a chooser for the regions of `from`. `candidates` comes from [`view::candidates`] for its
    /// cluster.
    pub fn new(cx: &'a Context, from: NodeKey, candidates: &'a [Candidate]) -> TargetChooser<'a> {
        let (placer, successors) = (Placer::new(candidates), Successors::default());
        TargetChooser { cx, from, placer, groups: BTreeMap::new(), successors }
    }

    /// Returns the target datanode for one region: one of its followers, if one is eligible.
    ///
    /// # Errors
    /// A message for operators that explains why no datanode can take the region.
    pub fn choose(&mut self, region: RegionId) -> Result<NodeId, String> {
        let from = self.from;
        let snapshot = RegionSnapshot::lookup(&self.cx.leader, &from, region);
        let needs = snapshot.needs();
        self.cx.leader.followers().add_successors(&mut self.successors, from.cluster, [region]);
        let (placer, successors) = (&mut self.placer, &self.successors);
        let chosen = match region_group(&self.cx.leader, &from, region) {
            None => successors
                .place(placer, &mut Group::new(), (region, from.id), needs, |_| true)
                .or_else(|| placer.place(Some(from.id), needs.storage)),
            Some(label) => {
                let cx = self.cx;
                let group =
                    self.groups.entry(label).or_insert_with_key(|label| count_group(cx, &from, label));
                view::remove_from_group(group, from.id);
                let follower = successors.place(placer, group, (region, from.id), needs, |_| true);
                follower.or_else(|| placer.place_in_group(group, Some(from.id), needs))
            }
        };
        chosen.ok_or_else(|| {
            no_candidate_reason(&self.placer.filled_candidates(), from.cluster, Some(from.id), needs)
        })
    }
}

/// Returns the group of a region, if it has one.
fn region_group(leader: &Leader, node: &NodeKey, region: RegionId) -> Option<String> {
    let entry = leader.nodes().get(node)?;
    entry.regions.get(&region)?.group().map(|group| (**group).to_owned())
}

/// Counts the regions of a group by datanode, as they will be after the running migrations.
fn count_group(cx: &Context, node: &NodeKey, group: &str) -> Group {
    let mut counts =
        view::groups(cx, node.cluster, &BTreeSet::from([group])).remove(group).unwrap_or_default();
    for transfer in cx.claims.transfers(node.cluster) {
        let Some(from) = transfer.from else { continue };
        if region_group(&cx.leader, &NodeKey { id: from, ..*node }, transfer.region).as_deref() == Some(group)
        {
            view::move_in_group(&mut counts, from, transfer.to);
        }
    }
    counts
}
