//! The state that all parts of the control loop share.

pub mod claims;
pub mod followers;
pub mod impairment;
pub mod pools;
pub mod settings;
pub mod storage_calls;
pub mod take_overs;
pub mod tasks;
pub mod view;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::peer::PeerConnector;
use metasrv_core::failover_brake::{BrakeDecision, FailoverBrake, Limits};
use metasrv_core::id::{ClusterId, NodeKey, RegionId};
use metasrv_core::pool::PoolKey;
use metasrv_core::procedure::Kind;
use metasrv_core::sharding::SplitKeyResult;
use metasrv_core::time::BootTime;

use claims::Claims;
use followers::FollowerWork;
use impairment::Impairment;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{BalanceTiming, Leader};
use pools::Pools;
use settings::{BalanceMode, OperatorSettings};
use take_overs::TakeOvers;

/// Interval between ticks of an idle loop. Events wake the loop at once; only silence is found by polling.
pub const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum time between two walks over all nodes, for each node. A walk delays heartbeats, and should take a few per
/// cent of the time at most.
const WALK_GAP_PER_NODE: Duration = Duration::from_micros(10);

/// The same gap for each node, and its maximum, while the leader sheds.
const SHEDDING_WALK_GAPS: (Duration, Duration) = (Duration::from_micros(600), Duration::from_secs(2));

/// Number of migrations whose durations are kept: enough for a median, and few enough to follow a change of
/// load.
const MAX_DURATIONS: usize = 32;

/// The leader, its connections to datanodes, and the facts that more than one part of the loop needs.
pub struct Context {
    pub leader: Arc<Leader>,
    pub mailbox: Arc<HeartbeatMailbox>,
    pub peers: PeerConnector,
    pub settings: OperatorSettings,
    /// The operator's pause or override, and the hold after a stall. These apply to all pools.
    pub brake: FailoverBrake,
    pub pools: Pools,
    pub claims: Claims,
    pub take_overs: TakeOvers,
    /// Replies to queries for split keys that the schedulers have not received yet.
    pub split_hints: Vec<SplitHint>,
    pub migration_durations: RecentDurations,
    pub impairment: Impairment,
    pub followers: FollowerWork,
    pub balance_timing: BalanceTiming,
    /// When the term's control loop was created.
    pub started_at: BootTime,
}

/// A datanode's reply to the query where a region can be split.
#[derive(Clone, Copy, Debug)]
pub struct SplitHint {
    pub cluster: ClusterId,
    pub region: RegionId,
    pub result: SplitKeyResult,
    pub received_at: BootTime,
}

impl Context {
    /// Creates the context of a new term, without operator settings or claims.
    pub fn new(
        leader: Arc<Leader>,
        mailbox: Arc<HeartbeatMailbox>,
        peers: PeerConnector,
        balance_timing: BalanceTiming,
    ) -> Context {
        Context {
            started_at: leader.clock().now(),
            leader,
            mailbox,
            peers,
            settings: OperatorSettings::default(),
            brake: FailoverBrake::new(Limits::default()),
            claims: Claims::default(),
            pools: Pools::default(),
            take_overs: TakeOvers::default(),
            split_hints: Vec::new(),
            migration_durations: RecentDurations::default(),
            impairment: Impairment::default(),
            followers: FollowerWork::default(),
            balance_timing,
        }
    }

    /// Returns the time that a monitor lets pass between two walks over all nodes, however often the loop wakes.
    /// The gap is zero below 100 nodes.
    pub fn walk_gap(&self) -> Duration {
        let nodes = u32::try_from(self.leader.nodes().len()).unwrap_or(u32::MAX);
        let gap = |per_node: Duration| per_node.saturating_mul(nodes - nodes % 100);
        let (per_node, most) =
            if self.leader.pacing().is_shedding() { SHEDDING_WALK_GAPS } else { Default::default() };
        gap(WALK_GAP_PER_NODE).max(gap(per_node).min(most))
    }

    /// Copies the balancing mode to the node table, where placement reads it.
    pub fn publish_balance_mode(&self) {
        self.leader.nodes().set_balanced(self.settings.balance_mode() == BalanceMode::On);
    }

    /// Returns the pool of a datanode. Do not call this while holding an entry of the node table.
    pub fn pool_of(&self, node: &NodeKey) -> Option<PoolKey> {
        Some(self.leader.nodes().get(node)?.pool(node))
    }

    /// Returns whether more failovers may start in a pool, and how many. With `None`, only what applies to all pools
    /// counts.
    pub fn brake_decision(&self, pool: Option<&PoolKey>, now: BootTime) -> BrakeDecision {
        self.decide_with(&self.brake, pool, now)
    }

    /// Like [`Context::brake_decision`], but includes a pause or resume that the brake only receives on the
    /// next tick. An operator must see the effect of a command in its reply.
    pub fn brake_decision_for_operator(&self, pool: Option<&PoolKey>, now: BootTime) -> BrakeDecision {
        let mut brake = self.brake.clone();
        self.settings.apply_to(&mut brake, now);
        self.decide_with(&brake, pool, now)
    }

    /// Like [`Context::brake_decision`], but without an operator's pause or override.
    pub fn brake_alone(&self, pool: Option<&PoolKey>, now: BootTime) -> BrakeDecision {
        let mut brake = self.brake.clone();
        brake.resume(BootTime::ZERO);
        self.decide_with(&brake, pool, now)
    }

    /// Returns whether silence alone causes no failover in a pool now.
    pub fn is_braked(&self, pool: Option<&PoolKey>, now: BootTime) -> bool {
        !matches!(self.brake_decision(pool, now), BrakeDecision::Proceed { .. })
    }

    /// Returns the pools in trouble for which that holds.
    pub fn braked_pools(&self, now: BootTime) -> impl Iterator<Item = &PoolKey> {
        self.pools.brakes().map(|(pool, _)| pool).filter(move |pool| self.is_braked(Some(pool), now))
    }

    fn decide_with(&self, common: &FailoverBrake, pool: Option<&PoolKey>, now: BootTime) -> BrakeDecision {
        let in_flight = self.claims.count(Kind::Failover);
        match pool.and_then(|pool| self.pools.brake(pool)) {
            Some(pool) => pool.decide(common, in_flight, now),
            None => common.verdict(in_flight, now),
        }
    }
}

/// Durations of the latest successful migrations. A drain estimates its end from them until it has its own
/// rate.
#[derive(Default)]
pub struct RecentDurations(VecDeque<Duration>);

impl RecentDurations {
    /// Adds a duration, and drops the oldest one beyond the limit.
    pub fn record(&mut self, duration: Duration) {
        if self.0.len() >= MAX_DURATIONS {
            self.0.pop_front();
        }
        self.0.push_back(duration);
    }

    /// Returns the median, or `None` before the first migration has succeeded.
    pub fn median(&self) -> Option<Duration> {
        let mut sorted: Vec<Duration> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(sorted.len() / 2).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_typical_duration_is_the_median_of_the_last_ones() {
        let mut durations = RecentDurations::default();
        assert_eq!(durations.median(), None);
        for seconds in [1, 100, 2] {
            durations.record(Duration::from_secs(seconds));
        }
        assert_eq!(durations.median(), Some(Duration::from_secs(2)));
        for _ in 0..MAX_DURATIONS {
            durations.record(Duration::from_secs(7));
        }
        assert_eq!((durations.median(), durations.0.len()), (Some(Duration::from_secs(7)), MAX_DURATIONS));
    }
}
