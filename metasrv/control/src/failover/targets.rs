//! Narrows and widens the choice of datanodes for one failover plan.

use std::collections::BTreeMap;

use metasrv_core::failover::Unserved;
use metasrv_core::follower::{FollowerState, Successors};
use metasrv_core::id::{ClusterId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Reach, admit_failing_openers, admit_last_resorts};
use metasrv_core::quarantine::FailureRecord;
use metasrv_core::time::BootTime;

use super::LostNodeSnapshot;
use crate::context::{Context, view};

/// Maximum number of datanodes that are offered for the retry of one region.
const MAX_UNTRIED: usize = 64;

/// Returns the possible targets. `has_lost_node` means that some of the regions have no datanode to wait for.
pub fn candidates(cx: &Context, cluster: ClusterId, has_lost_node: bool, now: BootTime) -> Vec<Candidate> {
    let mut candidates = view::candidates(cx, cluster, now);
    if has_lost_node {
        admit_last_resorts(&mut candidates);
    } else {
        // A region that its live datanode gave up in an outage can wait for that datanode. One that fails to open must
        // try a second datanode, which shows whose fault that is.
        admit_failing_openers(&mut candidates);
    }
    for candidate in candidates.iter_mut().filter(|it| it.reach == Reach::Heard) {
        if cx.doubted_nodes.contains(&NodeKey::datanode(cluster, candidate.node)) {
            candidate.reach = Reach::Suspect;
        }
    }
    candidates
}

/// Makes the plan prefer the datanodes on which a quarantined region has not failed yet. Returns the regions that
/// must go to such a datanode, or stay where they are.
pub fn prefer_untried(
    cx: &Context,
    sources: &[LostNodeSnapshot],
    candidates: &[Candidate],
    successors: &mut Successors,
) -> BTreeMap<RegionId, FailureRecord> {
    let mut retried = BTreeMap::new();
    for source in
        sources.iter().filter(|it| !cx.lost_nodes.contains(&it.key) && !cx.claims.is_draining(&it.key))
    {
        for snapshot in source.regions.iter().filter(|it| it.unserved == Some(Unserved::NotOpened)) {
            let Some(failures) = cx.leader.quarantined_failures(snapshot.region) else { continue };
            let untried = candidates
                .iter()
                .filter(|it| failures.is_untried(it.node) && it.storage == snapshot.needs().storage);
            // The plan tries followers first.
            let preferred = untried.take(MAX_UNTRIED).map(|it| (it.node, FollowerState::Loading));
            successors.followers.insert(snapshot.region, preferred.collect());
            retried.insert(snapshot.region, failures);
        }
    }
    retried
}
