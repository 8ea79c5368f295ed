//! The state that all parts of the control loop share.

pub mod claims;
pub mod followers;
pub mod impairment;
pub mod settings;
pub mod storage_calls;
pub mod take_overs;
pub mod tasks;
pub mod view;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::peer::PeerConnector;
use metasrv_core::failover_brake::{BrakeDecision, FailoverBrake, FleetHealth, Limits};
use metasrv_core::id::{ClusterId, NodeKey, RegionId};
use metasrv_core::procedure::Kind;
use metasrv_core::sharding::SplitKeyResult;
use metasrv_core::time::BootTime;

use claims::Claims;
use followers::FollowerWork;
use impairment::Impairment;
use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{BalanceTiming, Leader};
use settings::{BalanceMode, OperatorSettings};
use take_overs::TakeOvers;

/// Interval between ticks of an idle loop. Events wake the loop at once; only silence is found by polling.
pub const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum time between two walks over all nodes, for each node. A walk delays heartbeats, and should take a few per
/// cent of the time at most.
const WALK_GAP_PER_NODE: Duration = Duration::from_micros(10);

/// Number of migrations whose durations are kept: enough for a median, and few enough to follow a change of
/// load.
const MAX_DURATIONS: usize = 32;

/// The leader, its connections to datanodes, and the facts that more than one part of the loop needs.
pub struct Context {
    pub leader: Arc<Leader>,
    pub mailbox: Arc<HeartbeatMailbox>,
    pub peers: PeerConnector,
    pub settings: OperatorSettings,
    pub brake: FailoverBrake,
    pub claims: Claims,
    /// Datanodes that have regions and are lost, or whose recorded process has ended.
    pub lost_nodes: BTreeSet<NodeKey>,
    /// Lost datanodes whose regions no other datanode can take.
    pub stranded_nodes: BTreeSet<NodeKey>,
    /// Exited or lost datanodes that have an automatic id and no regions.
    pub gone_for_good: Vec<NodeKey>,
    /// Datanodes that are not suspect yet, but whose stream has ended or whose heartbeat is overdue.
    pub doubted_nodes: BTreeSet<NodeKey>,
    /// Whether failovers wait a moment, because the loss of `doubted_nodes` would engage the brake.
    pub is_brake_undecided: bool,
    /// The latest count of all datanodes and of the silent ones.
    pub node_counts: FleetHealth,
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
            lost_nodes: BTreeSet::new(),
            stranded_nodes: BTreeSet::new(),
            gone_for_good: Vec::new(),
            doubted_nodes: BTreeSet::new(),
            is_brake_undecided: false,
            node_counts: FleetHealth::default(),
            take_overs: TakeOvers::default(),
            split_hints: Vec::new(),
            migration_durations: RecentDurations::default(),
            impairment: Impairment::default(),
            followers: FollowerWork::default(),
            balance_timing,
        }
    }

    /// Returns the time that a monitor lets pass between two walks over all nodes, however often the loop wakes.
    /// The gap is zero below 100 nodes, and at most [`TICK_INTERVAL`].
    pub fn walk_gap(&self) -> Duration {
        let nodes = u32::try_from(self.leader.nodes().len()).unwrap_or(u32::MAX);
        WALK_GAP_PER_NODE.saturating_mul(nodes - nodes % 100).min(TICK_INTERVAL)
    }

    /// Copies the balancing mode to the node table, where placement reads it.
    pub fn publish_balance_mode(&self) {
        self.leader.nodes().set_balanced(self.settings.balance_mode() == BalanceMode::On);
    }

    /// Returns whether the brake allows more failovers, and how many.
    pub fn brake_decision(&self, now: BootTime) -> BrakeDecision {
        self.brake.verdict(self.claims.count(Kind::Failover), now)
    }

    /// Like [`Context::brake_decision`], but includes a pause or resume that the brake only receives on the
    /// next tick. An operator must see the effect of a command in its reply.
    pub fn brake_decision_for_operator(&self, now: BootTime) -> BrakeDecision {
        let mut brake = self.brake.clone();
        self.settings.apply_to(&mut brake, now);
        brake.verdict(self.claims.count(Kind::Failover), now)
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
