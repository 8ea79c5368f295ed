//! Narrows and widens the choice of sources and targets for one failover plan.

use std::collections::{BTreeMap, BTreeSet};

use metasrv_core::failover::Unserved;
use metasrv_core::failover_brake::BrakeDecision;
use metasrv_core::follower::{FollowerState, Successors};
use metasrv_core::id::{ClusterId, NodeKey, RegionId};
use metasrv_core::placement::{Candidate, Reach, admit_failing_openers, admit_last_resorts};
use metasrv_core::quarantine::FailureRecord;
use metasrv_core::time::BootTime;
use metasrv_leader::Leader;

use super::{LostNodeSnapshot, MAX_WAITING_REGIONS};
use crate::context::{Context, view};

/// Maximum number of datanodes that are offered for the retry of one region.
const MAX_UNTRIED: usize = 64;

/// Removes the datanodes whose regions must wait for a brake or an operator. Returns enough of them to explain the wait.
pub fn remove_held(cx: &Context, sources: &mut BTreeSet<NodeKey>, now: BootTime) -> Vec<NodeKey> {
    if matches!(cx.brake_decision(None, now), BrakeDecision::Paused { .. }) {
        return std::mem::take(sources).into_iter().take(MAX_WAITING_REGIONS).collect();
    }
    let mut held = Vec::new();
    for (pool, node) in cx.pools.silent() {
        let is_braked = cx.is_braked(Some(pool), now);
        held.extend((is_braked && held.len() < MAX_WAITING_REGIONS).then_some(node));
        if is_braked || cx.pools.brake(pool).is_some_and(|brake| brake.is_undecided(now)) {
            sources.remove(&node);
        }
    }
    held
}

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
    let doubted: BTreeSet<NodeKey> = cx.pools.doubted().collect();
    for candidate in candidates.iter_mut().filter(|it| it.reach == Reach::Heard) {
        if doubted.contains(&NodeKey::datanode(cluster, candidate.node)) {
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
        sources.iter().filter(|it| !cx.pools.is_lost(&it.pool, it.key.id) && !cx.claims.is_draining(&it.key))
    {
        for snapshot in source.regions.iter().filter(|it| it.unserved == Some(Unserved::NotOpened)) {
            let Some(failures) = cx.leader.quarantine().quarantined_failures(snapshot.region) else {
                continue;
            };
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

/// Makes the plan send a region that may have crashed an application to a sidecar whose calls succeed. A crash on any
/// other sidecar would not tell the region from a bad release.
pub fn prefer_proven(
    leader: &Leader,
    sources: &[LostNodeSnapshot],
    candidates: &[Candidate],
    successors: &mut Successors,
) {
    let calls_of = |node: &NodeKey| leader.nodes().get(node)?.health.vitals().calls();
    for source in sources.iter().filter(|it| calls_of(&it.key).is_some()) {
        let suspects: Vec<_> =
            source.regions.iter().filter(|it| leader.quarantine().strikes(it.region).0 > 0).collect();
        let Some(storage) = suspects.first().map(|it| it.needs().storage) else { continue };
        let peers = candidates
            .iter()
            .filter(|it| it.storage == storage)
            .map(|it| NodeKey { id: it.node, ..source.key });
        let proven = peers.filter(|peer| calls_of(peer).is_some_and(|calls| calls.succeed()));
        let preferred: Vec<_> =
            proven.take(MAX_UNTRIED).map(|peer| (peer.id, FollowerState::Loading)).collect();
        successors.followers.extend(suspects.iter().map(|it| (it.region, preferred.clone())));
    }
}
