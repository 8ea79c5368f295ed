//! Drains a node by migrating its regions away, a few at a time.
//!
//! | condition | action | note |
//! | --- | --- | --- |
//! | the node has a region, the limits allow a migration, and a target exists | start the region's migration | |
//! | the limits are reached | wait for a migration to end | a drain must not slow down the nodes' clients |
//! | a region has no target, or its migration was rolled back | retry that region with backoff, and continue with the others | one region must not block the rest |
//! | the node has no regions and no running migration | end as `Empty` | also if failover moved the rest |
//! | the drain was for a process that was shutting down, and the process has exited | end as `Left`; the remaining regions fail over | a later process of the node must keep its regions |
//! | an operator cancels | end as `Cancelled`; running migrations continue | |
//!
//! The stored record never changes. Each leader derives the remaining work from the routes, and measures the
//! rate again. [`plan`] computes a dry run from the same inputs.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Claim, InFlight, Kind, Limits, Procedure, ProcedureId, Refusal, Running};
use crate::backoff::Backoff;
use crate::id::{NodeId, RegionId};
use crate::time::BootTime;

/// Maximum number of blocked regions in one progress report. A longer list would bury the reason.
const MAX_REPORTED_BLOCKED: usize = 16;

/// Maximum number of regions that one step skips because their target is busy. Choosing targets for ten
/// thousand regions in every step would cost more than the moves.
const MAX_BUSY_TARGET_SKIPS: usize = 16;

/// The persistent record of a drain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Drain {
    /// Id of the drain procedure.
    pub id: ProcedureId,
    /// Id of the node to drain.
    pub node: NodeId,
    /// Start time in milliseconds since the Unix epoch. Used for display only.
    pub started_ms: u64,
    /// Human-readable reason for the drain.
    pub reason: String,
    /// Number of regions routed to the node when the drain started.
    pub total: usize,
}

/// The backoff before a drain retries a region that could not be moved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BackOff {
    /// Delay after the first failure. Doubles with each further failure.
    pub first: Duration,
    /// Maximum delay between two attempts.
    pub longest: Duration,
}

impl Default for BackOff {
    /// A lost target is detected within seconds, and an operator who has added capacity should not wait for
    /// minutes.
    fn default() -> BackOff {
        BackOff { first: Duration::from_secs(2), longest: Duration::from_secs(30) }
    }
}

/// How a drain ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// No route names the node.
    Empty,
    /// An operator cancelled the drain.
    Cancelled,
    /// The drain was for a process that was shutting down, and that process has exited.
    Left,
}

/// A migration that a drain starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Move {
    /// Id of the region to migrate.
    pub region: RegionId,
    /// Id of the node that receives the region.
    pub to: NodeId,
}

/// A region that a drain cannot move at the moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Blocked {
    /// Id of the blocked region.
    pub region: RegionId,
    /// Human-readable reason why the region could not be moved.
    pub why: String,
    /// When the drain retries the region.
    pub again_at: BootTime,
}

/// The progress of a drain.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Progress {
    /// Number of regions that have left the node.
    pub done: usize,
    /// Number of regions still routed to the node, including those being migrated.
    pub left: usize,
    /// Number of the node's regions with a running procedure.
    pub in_flight: usize,
    /// Estimated remaining time, from the rate so far. `None` if no rate is known, or if no region is left
    /// and only the old copies are being closed.
    pub eta: Option<Duration>,
}

/// The leader's state that one step of a drain is decided on.
#[derive(Clone, Copy, Debug)]
pub struct Observed<'a> {
    /// The regions routed to the node, sorted by id.
    pub regions: &'a [RegionId],
    /// All running procedures.
    pub running: &'a Running,
    /// The measured duration of a typical migration, or `None` if none was measured.
    pub typical: Option<Duration>,
}

/// The action that the leader takes after one step of a drain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Next {
    /// The drain continues.
    Continue {
        /// The migrations to start now.
        begin: Vec<Move>,
        /// The current progress of the drain.
        progress: Progress,
        /// A bounded list of regions that cannot move at the moment.
        blocked: Vec<Blocked>,
        /// The concurrency limit that prevents further migrations, if any.
        full: Option<Refusal>,
    },
    /// Delete the drain's record, in one fenced transaction with the event that reports the outcome.
    Finish(End),
}

/// The retry state of a region that could not be moved.
#[derive(Clone, PartialEq, Eq, Debug)]
struct RegionRetry {
    failures: u32,
    why: String,
    again_at: BootTime,
}

/// The state machine of a running drain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Draining {
    stored: Drain,
    back_off: BackOff,
    /// When this leader first stepped the drain, and how many regions were left then. The rate is measured
    /// from there.
    begun: Option<(BootTime, usize)>,
    /// Retry state by region. Holds only regions that are still routed to the node.
    waiting: BTreeMap<RegionId, RegionRetry>,
}

impl Procedure for Draining {
    type Stored = Drain;
    type Settings = BackOff;
    const KIND: Kind = Kind::Drain;

    fn on_leader_change(stored: Drain, back_off: BackOff, _now: BootTime) -> Draining {
        Draining { stored, back_off, begun: None, waiting: BTreeMap::new() }
    }

    fn stored(&self) -> &Drain {
        &self.stored
    }

    fn claim(&self) -> Claim {
        Claim::Node(self.stored.node)
    }
}

impl Draining {
    /// Advances the drain, and returns the next action.
    ///
    /// `target` chooses a node for a region, or returns the reason why there is none. It must treat the moves
    /// chosen earlier in the same step as started.
    pub fn step(
        &mut self,
        seen: &Observed<'_>,
        limits: &Limits,
        mut target: impl FnMut(RegionId) -> Result<NodeId, String>,
        now: BootTime,
    ) -> Next {
        let node = self.stored.node;
        self.waiting.retain(|region, _| seen.regions.binary_search(region).is_ok());
        if seen.regions.is_empty() && seen.running.load(node) == 0 {
            return Next::Finish(End::Empty);
        }
        let mut trial = seen.running.clone();
        let mut begin = Vec::new();
        let mut full = None;
        let mut crowded: usize = 0;
        for region in seen.regions {
            if seen.running.for_region(*region).next().is_some() {
                continue;
            }
            if self.waiting.get(region).is_some_and(|waiting| now < waiting.again_at) {
                continue;
            }
            // Check the source's limit before choosing a target: if the source is full, no target helps.
            if let Err(refusal) = trial.admits(&migration(*region, vec![node]), limits) {
                full = Some(refusal);
                break;
            }
            let to = match target(*region) {
                Ok(to) => to,
                Err(why) => {
                    self.failed(*region, why, now);
                    continue;
                }
            };
            let wanted = migration(*region, vec![node, to]);
            if let Err(refusal) = trial.admits(&wanted, limits) {
                // A busy target is not a failure, and the next region may get another target.
                full = Some(refusal);
                crowded = crowded.saturating_add(1);
                if crowded == MAX_BUSY_TARGET_SKIPS {
                    break;
                }
                continue;
            }
            // Use a temporary id from the top of the range, which no real procedure has.
            trial.insert(ProcedureId(u64::MAX.saturating_sub(begin.len() as u64)), wanted);
            begin.push(Move { region: *region, to });
        }
        Next::Continue { progress: self.progress(seen, limits, now), begin, blocked: self.blocked(now), full }
    }

    /// Records that the migration of `region` was rolled back or could not start, and schedules a retry.
    pub fn failed(&mut self, region: RegionId, why: String, now: BootTime) {
        let failures = self.waiting.get(&region).map_or(0, |waiting| waiting.failures);
        let again_at = now + Backoff::new(self.back_off.first, self.back_off.longest).delay(failures);
        self.waiting.insert(region, RegionRetry { failures: failures.saturating_add(1), why, again_at });
    }

    /// Returns the action that ends the drain on an operator's request.
    pub fn cancel(&self) -> Next {
        Next::Finish(End::Cancelled)
    }

    /// Returns the regions that are waiting for a retry, those with the most failures first.
    fn blocked(&self, now: BootTime) -> Vec<Blocked> {
        let mut waiting: Vec<_> = self.waiting.iter().filter(|(_, waiting)| now < waiting.again_at).collect();
        waiting.sort_by_key(|(region, waiting)| (std::cmp::Reverse(waiting.failures), **region));
        waiting.truncate(MAX_REPORTED_BLOCKED);
        let named = waiting.into_iter();
        named
            .map(|(region, waiting)| Blocked {
                region: *region,
                why: waiting.why.clone(),
                again_at: waiting.again_at,
            })
            .collect()
    }

    fn progress(&mut self, seen: &Observed<'_>, limits: &Limits, now: BootTime) -> Progress {
        let left = seen.regions.len();
        let (begun, at_begin) = *self.begun.get_or_insert((now, left));
        let moved = at_begin.saturating_sub(left);
        let eta = if left == 0 {
            None
        } else if moved > 0 {
            Some(extrapolate_duration(now.since(begun), left, moved))
        } else {
            seen.typical.map(|typical| batched_duration(left, max_concurrency(limits), typical))
        };
        let in_flight =
            seen.regions.iter().filter(|region| seen.running.for_region(**region).next().is_some()).count();
        Progress { done: self.stored.total.saturating_sub(left), left, in_flight, eta }
    }
}

/// The result of a dry run of a drain.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The target that each movable region would get.
    pub moves: Vec<Move>,
    /// Regions without a target, with the reason.
    pub blocked: Vec<(RegionId, String)>,
    /// Estimated duration of the drain, or `None` if no migration was measured yet.
    pub eta: Option<Duration>,
}

/// Computes a dry run of a drain, assuming that the cluster does not change and that each migration takes
/// `typical`. `target` works as in [`Draining::step`].
pub fn plan(
    regions: &[RegionId],
    limits: &Limits,
    typical: Option<Duration>,
    mut target: impl FnMut(RegionId) -> Result<NodeId, String>,
) -> Plan {
    let mut moves = Vec::new();
    let mut blocked = Vec::new();
    for region in regions {
        match target(*region) {
            Ok(to) => moves.push(Move { region: *region, to }),
            Err(why) => blocked.push((*region, why)),
        }
    }
    let eta = typical.map(|typical| batched_duration(moves.len(), max_concurrency(limits), typical));
    Plan { moves, blocked, eta }
}

fn migration(region: RegionId, nodes: Vec<NodeId>) -> InFlight {
    InFlight { kind: Kind::Migration, claim: Claim::Route(region), nodes, in_gap: false }
}

/// Returns how many migrations one node may run concurrently.
fn max_concurrency(limits: &Limits) -> usize {
    limits.migrations.min(limits.migrations_per_node).max(1)
}

/// Returns the total time for `count` tasks of duration `each`, with `at_once` running concurrently.
fn batched_duration(count: usize, at_once: usize, each: Duration) -> Duration {
    each.saturating_mul(u32::try_from(count.div_ceil(at_once)).unwrap_or(u32::MAX))
}

/// Returns the time needed for `left` regions, given that `done` regions took `spent`. `done` must not be 0.
fn extrapolate_duration(spent: Duration, left: usize, done: usize) -> Duration {
    let nanos = spent.as_nanos().saturating_mul(left as u128).checked_div(done as u128).unwrap_or_default();
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests;
