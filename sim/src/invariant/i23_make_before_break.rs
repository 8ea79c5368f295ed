//! I23: the leader never removes a region's last warm follower while the region should have followers and
//! that follower's datanode is usable. A removal is a commit that takes the datanode off the placement
//! record, or the close of a copy that is still listed.
//!
//! The check derives which copies are warm from their calls of `follow` (`copies.rs`). The leader knows less,
//! because reports lag and its commits can be delayed. The check therefore resolves each doubt in the
//! leader's favour:
//!
//! - A removal is judged only if the leader must have known that the follower was warm. For the last 3 s
//!   (`SETTLED`), the follower must have been warm, and the route, the keyspace's settings and the term
//!   unchanged. No fault may have affected that datanode, the replicas or etcd in that time.
//! - Another listed follower counts as warm if the leader may still have believed that it was.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::follower::WARM_INTERVALS;
use metasrv_proto::admin::PlacementRecord;

use super::{Invariant, Moment, decoded, number, placements, route_changes, routes, wanted_followers};
use crate::copies::{CopyEvent, CopyEventKind, FOLLOW_INTERVAL};
use crate::etcd::Commit;
use crate::fault::Fault;
use crate::replica::PREFIX;
use crate::world::{World, nanos};

/// Time within which a report reaches the leader and its decision is committed, if no fault affects either. In
/// nanoseconds, like all times here.
const SETTLED: u64 = 3_000_000_000;

/// The lag from which a copy is no longer warm.
const WARM_LAG: u64 = FOLLOW_INTERVAL.as_nanos() as u64 * WARM_INTERVALS as u64;

/// Time for which the leader may believe the last report of a datanode that has a fault.
const LATELY: u64 = 40_000_000_000;

/// Checks I23: the leader keeps a region's last warm follower.
#[derive(Default)]
pub struct MakeBeforeBreak {
    /// The state of each copy, by region and datanode.
    warmth: BTreeMap<(u64, u64), Warmth>,
    /// When each region's route last changed.
    changed_at: BTreeMap<u64, u64>,
    /// When the keyspace's record last changed.
    configured_at: u64,
    /// The last time at which a term began, or a fault affected the replicas or etcd.
    unsettled_at: u64,
}

/// The successful calls of `follow` on one copy.
#[derive(Clone, Copy)]
struct Warmth {
    epoch: u64,
    /// When the last call began.
    current_at: u64,
    /// The time since which the copy has been warm under `epoch` without a break.
    since: Option<u64>,
}

impl Invariant for MakeBeforeBreak {
    fn name(&self) -> &'static str {
        "I23 make before break"
    }

    fn look(&mut self, moment: &Moment<'_>) -> Result<(), String> {
        let world = moment.world;
        if world.settings.followers == 0 {
            return Ok(());
        }
        if !world.active().into_iter().all(affects_one_datanode) {
            self.unsettled_at = world.now;
        }
        moment.commits.iter().for_each(|commit| self.record_commit(commit, world.now));
        for event in world.storage.follower_log(|log| std::mem::take(&mut log.events)) {
            self.record_event(world, event)?;
        }
        for change in moment.commits.iter().flat_map(|commit| &commit.changes) {
            let Some(region) = number(&change.key, "placement/") else { continue };
            let nodes = |value: &Option<Vec<u8>>| {
                decoded::<PlacementRecord>(value.as_ref()).unwrap_or_default().node_ids
            };
            let after = nodes(&change.value);
            for node in nodes(&change.before).into_iter().filter(|node| !after.contains(node)) {
                self.judge(world, region, node, "removed from the record")?;
                // The copy is closed next, even if a later commit has listed it again by then.
                self.interrupt(region, node);
            }
        }
        Ok(())
    }
}

impl MakeBeforeBreak {
    fn record_commit(&mut self, commit: &Commit, now: u64) {
        for change in route_changes(commit) {
            self.changed_at.insert(change.region, now);
        }
        for change in &commit.changes {
            if number(&change.key, "term/record/").is_some() {
                self.unsettled_at = now;
            } else if change.key.starts_with(&format!("{PREFIX}/v1/keyspace/")) {
                self.configured_at = now;
            }
        }
    }

    fn record_event(
        &mut self,
        world: &World,
        CopyEvent { node, region, kind }: CopyEvent,
    ) -> Result<(), String> {
        match kind {
            CopyEventKind::Followed { epoch, began } => {
                let before = self.warmth.get(&(region, node));
                let since = before.and_then(|before| before.warm_since(epoch, world.now)).or(Some(world.now));
                self.warmth.insert((region, node), Warmth { epoch, current_at: nanos(began), since });
            }
            CopyEventKind::Closed => {
                if placements(world).get(&region).is_some_and(|record| record.node_ids.contains(&node)) {
                    self.judge(world, region, node, "closed")?;
                }
                self.interrupt(region, node);
            }
            CopyEventKind::Interrupted => self.interrupt(region, node),
        }
        Ok(())
    }

    fn interrupt(&mut self, region: u64, node: u64) {
        self.warmth.entry((region, node)).and_modify(|warmth| warmth.since = None);
    }

    /// Fails if the leader must have known that the removed follower of `region` on `node` was warm, the
    /// region should have followers, and no other listed follower may be warm.
    fn judge(&self, world: &World, region: u64, node: u64, action: &str) -> Result<(), String> {
        let Some((_, route)) = routes(world).into_iter().find(|(id, _)| *id == region) else { return Ok(()) };
        let placement = placements(world).remove(&region);
        let warm_since =
            self.warmth.get(&(region, node)).and_then(|it| it.warm_since(route.epoch, world.now));
        let Some(warm_since) = warm_since else { return Ok(()) };
        let configured_at = if route.range.is_some() { self.configured_at } else { 0 };
        let changed_at = self.changed_at.get(&region).copied().unwrap_or(0);
        let last_change = warm_since.max(changed_at).max(configured_at).max(self.unsettled_at);
        let is_wanted = wanted_followers(world, &route, placement.as_ref()) > 0;
        if last_change + SETTLED > world.now || !is_wanted || !is_usable(world, node) {
            return Ok(());
        }
        world.storage.follower_log(|log| log.removals += 1);
        let listed = placement.unwrap_or_default().node_ids;
        let may_be_warm = |other: &u64| {
            let horizon = if is_usable(world, *other) { WARM_LAG + 2 * SETTLED } else { LATELY };
            let warmth = self.warmth.get(&(region, *other));
            ![node, route.node_id].contains(other)
                && warmth.is_some_and(|it| it.current_at + horizon > world.now)
        };
        if listed.iter().any(may_be_warm) {
            return Ok(());
        }
        Err(format!(
            "the last warm follower of region {region}, on datanode {node}, is {action}; the record lists {listed:?}, \
             and datanode {} leads",
            route.node_id
        ))
    }
}

impl Warmth {
    /// Returns the time since which the copy has been warm under `epoch`, or `None` if it may not be warm now.
    fn warm_since(&self, epoch: u64, now: u64) -> Option<u64> {
        // The follower's clock may be fast.
        let limit = WARM_LAG / 100 * 95;
        self.since.filter(|_| self.epoch == epoch && now < self.current_at + limit)
    }
}

/// Returns whether a datanode has had no fault, and a leader has answered its heartbeats, for [`SETTLED`]. A drained
/// datanode counts too, because its copies must stay until they are replaced.
fn is_usable(world: &World, node: u64) -> bool {
    let disturbed_until = world.disturbed.get(&format!("d{node}")).copied().unwrap_or(0);
    let process = world.processes.iter().find(|process| process.node == node);
    let answered_since = process.and_then(|process| process.answered_since(Duration::from_nanos(world.now)));
    answered_since.is_some_and(|since| nanos(since).max(disturbed_until) + SETTLED <= world.now)
}

/// Returns whether a fault leaves the leader, etcd and all other datanodes alone.
fn affects_one_datanode(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::NodeKilled
            | Fault::NodeStopped
            | Fault::NodeDark
            | Fault::NodeTwin
            | Fault::NodeCutOff
            | Fault::NodeDeaf
            | Fault::NodeMute
            | Fault::NodeReset
            | Fault::NodeSlow
            | Fault::NodePortClosed
            | Fault::NodeStorageHangs
    )
}
