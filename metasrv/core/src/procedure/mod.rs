//! Procedures: operations that take several steps on several nodes, and finish exactly once despite leader
//! changes.
//!
//! A procedure's state is a small record. The leader stores it in a fenced transaction before each step, so
//! that any later leader can resume it. Instructions to nodes may be lost or duplicated, so only the nodes'
//! reports count. Instants are not stored, because they are valid only for one boot of one machine. A new
//! leader therefore restarts all timeouts.
//!
//! | concurrent activity | allowed? | reason |
//! | --- | --- | --- |
//! | two procedures that may change one region's route | no | each would decide on state that the other is about to change |
//! | a failover and the cleanup after a migration of the same region | yes | a region without a writer must not wait for a cleanup; the cleanup's close names the old epoch and is rejected under the new one |
//! | two drains of one node | no | each would count the other's moves as its own |
//! | more migrations than the limits allow | no | each one loads its nodes with opening, flushing and catching up |
//! | more write gaps on one node than the limits allow | no | the gaps would compete for the node and lengthen each other |
//! | back-to-back write gaps on one node | no | the node would have no time left for its clients |

pub mod drain;
pub mod instruction;
pub mod migrate;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use crate::id::{NodeId, RegionId};
use crate::time::BootTime;

/// Unique id of a procedure. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ProcedureId(pub u64);

impl fmt::Display for ProcedureId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for ProcedureId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProcedureId({})", self.0)
    }
}

/// The type of a procedure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// Reassigns a region of a lost node.
    Failover,
    /// Moves a region away from a live node.
    Migration,
    /// Moves all regions off a node.
    Drain,
    /// Splits a region, or merges two regions.
    Range,
}

impl Kind {
    /// Returns the name used for this kind in store keys, logs and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Failover => "failover",
            Kind::Migration => "migration",
            Kind::Drain => "drain",
            Kind::Range => "range",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The state machine of a procedure that a new leader can resume.
pub trait Procedure: Sized {
    /// The procedure's persistent record.
    type Stored;
    /// The current leader's settings for the procedure, such as timeouts.
    type Settings;
    /// The kind of procedure that this type implements.
    const KIND: Kind;

    /// Starts or resumes a procedure from its stored record. All timeouts restart at `now`, and earlier
    /// instructions and replies are disregarded.
    fn on_leader_change(stored: Self::Stored, settings: Self::Settings, now: BootTime) -> Self;

    /// Returns this leader's copy of the procedure's record.
    fn stored(&self) -> &Self::Stored;

    /// Returns the region or node that the procedure locks against other procedures.
    fn claim(&self) -> Claim;
}

/// The region or node that a procedure locks against other procedures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Claim {
    /// The procedure may change this region's route. No other procedure may start for the region.
    Route(RegionId),
    /// The procedure only cleans up after a change of this region's route. Only a failover may start for the
    /// region.
    Remains(RegionId),
    /// The procedure drains this node. No other drain of the node may start.
    Node(NodeId),
}

/// Concurrency limits for procedures. Failovers are limited separately, by the failover brake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Maximum number of concurrent migrations in the cluster.
    pub migrations: usize,
    /// Maximum number of concurrent migrations per node, as source or target.
    pub migrations_per_node: usize,
    /// Maximum number of migrating regions without a writer per node, as source or target. The node's other
    /// migrations open, flush and wait in the meantime.
    pub gaps_per_node: usize,
    /// Maximum number of concurrent drains in the cluster.
    pub drains: usize,
}

impl Default for Limits {
    /// The per-node limit is low enough that the node's clients hardly notice. The total lets eight drains
    /// run as fast as one. Opening and flushing take most of a migration's time, so serializing the write
    /// gaps costs little.
    fn default() -> Limits {
        Limits { migrations: 32, migrations_per_node: 4, gaps_per_node: 1, drains: 8 }
    }
}

/// Each multiple of this time that an open waits for remote storage allows a node one more migration and one
/// more write gap. A node then completes about as many moves per second as on local storage.
const OPEN_TIME_PER_MIGRATION: Duration = Duration::from_millis(15);

/// Maximum number of extra migrations for a node on remote storage. Each migration has one instruction in
/// flight, and a node's queue holds 32.
const MAX_EXTRA_MIGRATIONS: usize = 26;

/// Maximum cooldown after a write gap. A longer gap was not caused by load on the node.
const MAX_GAP_COOLDOWN: Duration = Duration::from_millis(100);

/// Total time that one drain may spend in the extended cooldowns used with fencing. This is half of the
/// default time that a graceful shutdown has to move its regions.
const DRAIN_COOLDOWN_BUDGET: Duration = Duration::from_secs(3);

/// A period in which a migration left its region without a writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    /// Length of the period without a writer.
    pub took: Duration,
    /// Length of the gap measured from when the route was sent to the store. Set with fencing, where that
    /// commit precedes the gap.
    pub with_route: Option<Duration>,
    /// Number of regions in the drain that the migration belongs to, or 1 outside a drain.
    pub one_of: usize,
}

impl Gap {
    /// Returns how long both nodes must wait before their next write gap. The cooldown equals the gap's
    /// length, so migrations slow down on busy nodes.
    ///
    /// With fencing, gaps are so short that moves would keep the machines busy all the time, and writers
    /// would queue behind them. The route's transaction then counts too, up to this region's share of
    /// [`DRAIN_COOLDOWN_BUDGET`].
    fn cooldown(self) -> Duration {
        let share = DRAIN_COOLDOWN_BUDGET
            .checked_div(u32::try_from(self.one_of).unwrap_or(u32::MAX))
            .unwrap_or(DRAIN_COOLDOWN_BUDGET);
        let longer = self.with_route.unwrap_or_default().min(share);
        self.took.max(longer).min(MAX_GAP_COOLDOWN)
    }
}

/// The summary of a running procedure that is used to check conflicts and limits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InFlight {
    /// The type of the procedure.
    pub kind: Kind,
    /// The region or node that the procedure locks.
    pub claim: Claim,
    /// The nodes that take part in the procedure.
    pub nodes: Vec<NodeId>,
    /// Whether the procedure currently leaves its region without a writer.
    pub in_gap: bool,
}

/// The reason why a procedure cannot start now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The procedure with this id is running on the same region.
    RegionBusy(ProcedureId),
    /// The procedure with this id is draining the same node.
    NodeBusy(ProcedureId),
    /// The cluster-wide limit for this kind of procedure is reached.
    Full {
        /// The kind of procedure whose limit is reached.
        kind: Kind,
        /// Maximum number of concurrent procedures of that kind.
        at_most: usize,
    },
    /// A node's limit of concurrent migrations is reached.
    NodeFull {
        /// Id of the node that is at its limit.
        node: NodeId,
        /// Maximum number of concurrent migrations on that node.
        at_most: usize,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::RegionBusy(id) => write!(f, "procedure {id} is changing this region"),
            Refusal::NodeBusy(id) => write!(f, "procedure {id} is already draining this datanode"),
            Refusal::Full { kind, at_most } => {
                write!(f, "the limit of {at_most} concurrent {kind}s is reached. Retry when one has finished")
            }
            Refusal::NodeFull { node, at_most } => {
                write!(
                    f,
                    "datanode {node} has reached its limit of concurrent migrations ({at_most}). Retry \
                     when one has finished"
                )
            }
        }
    }
}

/// The set of running procedures. Enforces mutual exclusion and concurrency limits.
#[derive(Clone, Default, Debug)]
pub struct Running {
    by_id: BTreeMap<ProcedureId, InFlight>,
    by_region: BTreeMap<RegionId, BTreeSet<ProcedureId>>,
    by_kind: BTreeMap<Kind, usize>,
    /// Number of migrations that each node takes part in.
    load: BTreeMap<NodeId, usize>,
    /// Number of each node's migrations whose region has no writer.
    gaps: BTreeMap<NodeId, usize>,
    /// End of each node's cooldown after a write gap.
    cooldowns: BTreeMap<NodeId, BootTime>,
    /// Number of extra migrations allowed for each node on remote storage. An entry is removed when the
    /// node's last migration ends.
    extra: BTreeMap<NodeId, usize>,
}

impl Running {
    /// Checks whether the procedure `wanted` may start now.
    ///
    /// # Errors
    /// Returns the conflict or the limit that prevents the start.
    pub fn admits(&self, wanted: &InFlight, limits: &Limits) -> Result<(), Refusal> {
        match wanted.claim {
            Claim::Route(region) | Claim::Remains(region) => {
                let passes = |other: &InFlight| {
                    wanted.kind == Kind::Failover && matches!(other.claim, Claim::Remains(_))
                };
                let mut others = self.for_region(region);
                if let Some((id, _)) = others.find(|(_, other)| !passes(other)) {
                    return Err(Refusal::RegionBusy(id));
                }
            }
            Claim::Node(_) => {
                if let Some((id, _)) = self.by_id.iter().find(|(_, other)| other.claim == wanted.claim) {
                    return Err(Refusal::NodeBusy(*id));
                }
            }
        }
        let at_most = match wanted.kind {
            Kind::Failover | Kind::Range => return Ok(()),
            Kind::Migration => {
                limits.migrations.saturating_add(self.extra_migrations(&wanted.nodes).saturating_mul(3))
            }
            Kind::Drain => limits.drains,
        };
        if self.count(wanted.kind) >= at_most {
            return Err(Refusal::Full { kind: wanted.kind, at_most });
        }
        let limit = |node: NodeId| limits.migrations_per_node.saturating_add(self.extra_migrations(&[node]));
        if wanted.kind == Kind::Migration
            && let Some(node) = wanted.nodes.iter().find(|node| self.load(**node) >= limit(**node))
        {
            return Err(Refusal::NodeFull { node: *node, at_most: limit(*node) });
        }
        Ok(())
    }

    /// Records how long opens wait for the storage of a migration's two nodes. Returns whether that raised a
    /// node's migration limit.
    pub fn note_open_time(&mut self, nodes: &[NodeId], open_time: Duration) -> bool {
        let parts =
            open_time.as_millis().checked_div(OPEN_TIME_PER_MIGRATION.as_millis()).unwrap_or_default();
        let extra = usize::try_from(parts).unwrap_or(usize::MAX).min(MAX_EXTRA_MIGRATIONS);
        let mut is_raised = false;
        for node in nodes.iter().filter(|node| self.load.contains_key(node)) {
            is_raised |= self.extra.insert(*node, extra).unwrap_or_default() < extra;
        }
        is_raised
    }

    /// Returns the smallest number of extra migrations allowed for any of `nodes`.
    fn extra_migrations(&self, nodes: &[NodeId]) -> usize {
        nodes.iter().map(|node| self.extra.get(node).copied().unwrap_or_default()).min().unwrap_or_default()
    }

    /// Returns the regions that running procedures have claimed.
    pub fn regions(&self) -> impl Iterator<Item = RegionId> {
        self.by_region.keys().copied()
    }

    /// Adds a procedure or updates its entry. Checks nothing, because a stored procedure must continue
    /// regardless of the limits.
    pub fn insert(&mut self, id: ProcedureId, procedure: InFlight) {
        self.uncount(id);
        if let Claim::Route(region) | Claim::Remains(region) = procedure.claim {
            self.by_region.entry(region).or_default().insert(id);
        }
        if procedure.kind == Kind::Migration {
            for node in &procedure.nodes {
                increment(&mut self.load, *node);
                if procedure.in_gap {
                    increment(&mut self.gaps, *node);
                }
            }
        }
        increment(&mut self.by_kind, procedure.kind);
        self.by_id.insert(id, procedure);
    }

    /// Removes a finished procedure.
    pub fn remove(&mut self, id: ProcedureId) {
        self.uncount(id);
        self.extra.retain(|node, _| self.load.contains_key(node));
    }

    fn uncount(&mut self, id: ProcedureId) {
        let Some(procedure) = self.by_id.remove(&id) else { return };
        if let Claim::Route(region) | Claim::Remains(region) = procedure.claim
            && let Some(ids) = self.by_region.get_mut(&region)
        {
            ids.remove(&id);
            if ids.is_empty() {
                self.by_region.remove(&region);
            }
        }
        if procedure.kind == Kind::Migration {
            for node in &procedure.nodes {
                decrement(&mut self.load, node);
                if procedure.in_gap {
                    decrement(&mut self.gaps, node);
                }
            }
        }
        decrement(&mut self.by_kind, &procedure.kind);
    }

    /// Returns the number of running procedures of `kind`.
    pub fn count(&self, kind: Kind) -> usize {
        self.by_kind.get(&kind).copied().unwrap_or_default()
    }

    /// Returns the number of migrations that `node` takes part in.
    pub fn load(&self, node: NodeId) -> usize {
        self.load.get(&node).copied().unwrap_or_default()
    }

    /// Returns the earliest time at which another migration between `nodes` may start its write gap. Returns
    /// `None` if a current gap must end first.
    pub fn next_gap(&self, nodes: &[NodeId], limits: &Limits) -> Option<BootTime> {
        let gaps = |node| self.gaps.get(node).copied().unwrap_or_default();
        let rest = |node| self.cooldowns.get(node).copied().unwrap_or(BootTime::ZERO);
        let limit =
            |node: &NodeId| limits.gaps_per_node.max(1).saturating_add(self.extra_migrations(&[*node]));
        let has_room = nodes.iter().all(|node| gaps(node) < limit(node));
        has_room.then(|| nodes.iter().map(rest).max().unwrap_or(BootTime::ZERO))
    }

    /// Records the end of a write gap, and starts a cooldown on `nodes`. The cooldown leaves at least half of
    /// the time to clients while many regions move.
    pub fn gap_ended(&mut self, nodes: &[NodeId], gap: Gap, now: BootTime) {
        self.cooldowns.retain(|_, until| now < *until);
        // Overlapping write gaps share one cooldown.
        let overlapping = u32::try_from(self.extra_migrations(nodes)).unwrap_or(u32::MAX).saturating_add(1);
        let until = now + gap.cooldown().checked_div(overlapping).unwrap_or_default();
        self.cooldowns.extend(nodes.iter().map(|node| (*node, until)));
    }

    /// Returns the procedures running on `region`, ordered by id.
    pub fn for_region(&self, region: RegionId) -> impl Iterator<Item = (ProcedureId, &InFlight)> {
        let ids = self.by_region.get(&region).into_iter().flatten();
        ids.filter_map(|id| self.by_id.get(id).map(|procedure| (*id, procedure)))
    }
}

fn increment<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
    let count = counts.entry(key).or_default();
    *count = count.saturating_add(1);
}

fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count = count.saturating_sub(1);
        if *count == 0 {
            counts.remove(key);
        }
    }
}
