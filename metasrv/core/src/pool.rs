//! A *pool* is the datanodes of one cluster and storage.
//!
//! A region never leaves its pool, so each pool has its own [`FailoverBrake`]. The brake waits for silent datanodes to
//! return. It therefore does not count those that are not expected back:
//!
//! - Each datanode that joins the pool *replaces* one that fell silent before.
//! - An automatic id expires after a limited silence, because a restarted process draws another one.
//! - So does a datanode whose machine keeps refusing connections, which a network fault would not deliver.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::failover_brake::{BrakeDecision, FailoverBrake, FleetHealth, Limits, PauseReason};
use crate::guard::Rule;
use crate::id::{ClusterId, NodeId};
use crate::time::BootTime;

/// Silence after which a datanode that can expire is no longer expected back.
const EXPIRY_WAIT: Duration = Duration::from_secs(45);

/// The same limit while a pool has a live member for each awaited one. The live ones may be replacements that started in
/// advance, and are unlikely to be overloaded. The limit leaves time to fail over within 30 s.
const MATCHED_EXPIRY_WAIT: Duration = Duration::from_secs(25);

/// The longest time for which failovers wait to see whether the brake engages.
const MAX_UNDECIDED: Duration = Duration::from_secs(1);

/// Identifies a pool.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PoolKey {
    cluster: ClusterId,
    storage: Arc<str>,
}

impl PoolKey {
    /// Returns the pool of a datanode.
    pub fn new(cluster: ClusterId, storage: &Arc<str>) -> PoolKey {
        let storage = if Rule::PoolsAreApart.is_enabled() { Arc::clone(storage) } else { Arc::default() };
        PoolKey { cluster, storage }
    }

    /// Returns the pool's cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the id of the pool's storage, which may be empty.
    pub fn storage(&self) -> &str {
        &self.storage
    }
}

/// Orders the joins and the last heartbeats in a pool: by the time in this term, and before this term by the revision
/// of the datanode's record.
pub type Moment = (Option<BootTime>, i64);

/// The members of one pool at one instant.
#[derive(Clone, Default, Debug)]
pub struct Census {
    live: usize,
    doubted: usize,
    newcomers: Vec<(Moment, NodeId)>,
    /// The last heartbeat of each silent member, and the length of its silence if it can expire.
    silent: Vec<(Moment, NodeId, Option<Duration>)>,
}

impl Census {
    /// Adds a member that is not silent. `is_doubted` means that it has regions, and may have failed a moment ago.
    pub fn add_live(&mut self, is_doubted: bool) {
        self.live += 1;
        self.doubted += usize::from(is_doubted);
    }

    /// Notes that a live member may have joined in place of another.
    pub fn add_newcomer(&mut self, node: NodeId, joined: Moment) {
        self.newcomers.push((joined, node));
    }

    /// Adds a member that is silent without a known cause, and has regions or had some a moment ago. With
    /// `can_expire`, it is awaited only for a limited time.
    pub fn add_silent(&mut self, node: NodeId, heard: Moment, can_expire: bool, silence: Duration) {
        let can_expire = can_expire && Rule::AutomaticIdsExpire.is_enabled();
        self.silent.push((heard, node, can_expire.then_some(silence)));
    }
}

/// The failover brake of one pool, with the members that it no longer waits for.
#[derive(Clone, Debug)]
pub struct Pool {
    brake: FailoverBrake,
    counts: FleetHealth,
    /// The replacement of each silent member that has one.
    replaced: BTreeMap<NodeId, NodeId>,
    /// Number of silent members that were replaced or had expired at the last count.
    not_awaited: usize,
    /// Since when the pool has had a live member.
    live_since: Option<BootTime>,
    /// Since when the doubted members have been enough to engage the brake.
    undecided_since: Option<BootTime>,
}

impl Default for Pool {
    fn default() -> Pool {
        Pool {
            brake: FailoverBrake::new(Limits::default()),
            counts: FleetHealth::default(),
            replaced: BTreeMap::new(),
            not_awaited: 0,
            live_since: None,
            undecided_since: None,
        }
    }
}

impl Pool {
    /// Updates the brake. `has_lost_member` means that a failover is due.
    pub fn observe(&mut self, mut census: Census, has_lost_member: bool, now: BootTime) {
        self.match_replacements(&mut census);
        self.live_since = (census.live > 0).then(|| self.live_since.unwrap_or(now));
        // After a long network fault, the first member that returns must not get the regions of all others.
        let may_expire = self.live_since.is_some_and(|since| now.since(since) >= Limits::default().calm);
        let unreplaced = || census.silent.iter().filter(|(_, node, _)| !self.replaced.contains_key(node));
        let wait = if census.live >= unreplaced().count() { MATCHED_EXPIRY_WAIT } else { EXPIRY_WAIT };
        let awaited = unreplaced().filter(|(.., silence)| !may_expire || *silence < Some(wait)).count();
        self.counts = FleetHealth { nodes: census.live + awaited, silent: awaited };
        self.brake.observe(self.counts, now);
        // The wait for calm is meant for members that return, so only a new replacement or expiry skips it.
        let not_awaited = census.silent.len() - awaited;
        if std::mem::replace(&mut self.not_awaited, not_awaited) < not_awaited
            && self.brake.is_calm(self.counts)
        {
            self.brake.release();
        }
        let at_worst = FleetHealth { silent: awaited + census.doubted, ..self.counts };
        let is_open =
            has_lost_member && self.brake.is_engaged_by(at_worst) && !self.brake.is_engaged_by(self.counts);
        self.undecided_since = is_open.then(|| self.undecided_since.unwrap_or(now));
    }

    /// Pairs each newcomer with the earliest member that fell silent before it joined.
    fn match_replacements(&mut self, Census { newcomers, silent, .. }: &mut Census) {
        let still_silent: BTreeSet<NodeId> = silent.iter().map(|(_, node, _)| *node).collect();
        self.replaced.retain(|node, _| still_silent.contains(node));
        let used: BTreeSet<NodeId> = self.replaced.values().copied().collect();
        newcomers.retain(|(_, node)| !used.contains(node) && Rule::ReplacementsCancel.is_enabled());
        newcomers.sort_unstable();
        silent.sort_unstable();
        let mut newcomers = newcomers.iter();
        for (heard, node, _) in silent.iter() {
            if !self.replaced.contains_key(node) {
                let Some((_, replacement)) = newcomers.find(|(joined, _)| joined > heard) else { return };
                self.replaced.insert(*node, *replacement);
            }
        }
    }

    /// Returns the counts that the brake has seen last.
    pub fn counts(&self) -> FleetHealth {
        self.counts
    }

    /// Returns whether the brake is engaged, regardless of an operator's override.
    pub fn is_engaged(&self) -> bool {
        self.brake.is_engaged()
    }

    /// Returns whether failovers wait a moment, because the loss of the doubted members would engage the brake.
    pub fn is_undecided(&self, now: BootTime) -> bool {
        self.undecided_since.is_some_and(|since| now.since(since) < MAX_UNDECIDED)
    }

    /// Returns whether failovers may start in this pool. `common` has the operator's command and the leader's stall,
    /// which apply to all pools. An engaged brake distrusts only silence.
    pub fn decide(&self, common: &FailoverBrake, in_flight: usize, now: BootTime) -> BrakeDecision {
        match common.with_counts_of(&self.brake).verdict(in_flight, now) {
            BrakeDecision::Paused { why }
                if !matches!(why, PauseReason::Operator { .. }) && Rule::ExitPassesBrake.is_enabled() =>
            {
                BrakeDecision::ReapedOnly {
                    at_most: Limits::default().at_once.saturating_sub(in_flight),
                    why,
                }
            }
            decision => decision,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1_000)
    }

    /// Shows the pool `silent` members that were last heard at 100 s, and live ones that have joined at these times.
    fn is_held(pool: &mut Pool, (silent, is_automatic): (u64, bool), joins: &[u64], now: u64) -> bool {
        let mut census = Census::default();
        for id in 0..silent {
            census.add_silent(NodeId(id), (Some(at(100)), 0), is_automatic, Duration::from_secs(now - 100));
        }
        for (joined, id) in joins.iter().zip(1_000..) {
            census.add_live(false);
            census.add_newcomer(NodeId(id), (Some(at(*joined)), 0));
        }
        pool.observe(census, true, at(now));
        pool.is_engaged()
    }

    #[test]
    fn each_later_join_cancels_one_silent_member() {
        for is_automatic in [false, true] {
            let (mut pool, silent) = (Pool::default(), (4, is_automatic));
            assert!(is_held(&mut pool, silent, &[1, 99], 105));
            assert!((106..120).all(|now| is_held(&mut pool, silent, &[1, 99, 106], now)));
            assert_eq!(pool.counts(), FleetHealth { nodes: 6, silent: 3 });
            assert!(!is_held(&mut pool, silent, &[1, 99, 106, 120, 120], 120));
        }
    }

    #[test]
    fn a_return_after_a_replacement_still_waits_for_calm() {
        let mut pool = Pool::default();
        assert!(is_held(&mut pool, (3, false), &[105], 105));
        assert_eq!((106..200).find(|now| !is_held(&mut pool, (2, false), &[105, 1], *now)), Some(116));
    }

    #[test]
    fn a_new_leader_orders_earlier_members_by_their_records() {
        for (revision, is_engaged) in [(5, true), (20, false)] {
            let (mut pool, mut census) = (Pool::default(), Census::default());
            (1..=2).for_each(|id| census.add_silent(NodeId(id), (None, 10), true, Duration::ZERO));
            census.add_live(false);
            census.add_newcomer(NodeId(3), (None, revision));
            pool.observe(census, true, at(1));
            assert_eq!(pool.is_engaged(), is_engaged);
        }
    }

    #[test]
    fn only_the_wait_for_an_automatic_id_ends() {
        let released_at = |is_automatic, joins| {
            let mut pool = Pool::default();
            (101..1_000).find(|now| !is_held(&mut pool, (2, is_automatic), joins, *now))
        };
        assert_eq!((released_at(true, &[1]), released_at(false, &[1])), (Some(145), None));
        assert_eq!((released_at(true, &[1, 99]), released_at(false, &[1, 99])), (Some(125), None));
    }

    #[test]
    fn members_get_time_to_return_after_a_long_network_fault() {
        let mut pool = Pool::default();
        assert!(is_held(&mut pool, (3, true), &[], 500));
        assert_eq!((501..600).find(|now| !is_held(&mut pool, (2, true), &[1], *now)), Some(511));
    }

    #[test]
    fn only_an_operator_holds_a_proven_exit() {
        let (mut pool, mut common) = (Pool::default(), FailoverBrake::new(Limits::default()));
        assert!(is_held(&mut pool, (2, false), &[1], 105));
        assert!(matches!(pool.decide(&common, 12, at(105)), BrakeDecision::ReapedOnly { at_most: 500, .. }));
        common.pause(at(200), String::new());
        assert!(matches!(pool.decide(&common, 0, at(105)), BrakeDecision::Paused { .. }));
        common.resume(at(200));
        assert!(matches!(pool.decide(&common, 0, at(105)), BrakeDecision::Proceed { .. }));
    }
}
