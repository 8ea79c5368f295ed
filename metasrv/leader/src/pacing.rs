//! Adapts the routine work to the size of the fleet and to the leader's lag: leases, heartbeats, UDP renewals, changed
//! region statistics, and rewrites of lease records.
//!
//! The last two serve displays and slow decisions, so a large fleet does them less often. While the leader sheds, the
//! fleet counts as ten times as large for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use metasrv_base::lag::LongLease;
use metasrv_core::guard::Rule;
use metasrv_core::id::{NodeKey, Term};
use metasrv_core::lane_pace::{Fleet, Pace};
use metasrv_core::overload::{BEHIND, FAR_BEHIND, PROMPT};
use metasrv_core::time::BootTime;
use metasrv_core::timing::Timing;
use metasrv_core::{lease_length, pacing};
use parking_lot::RwLock;

use crate::fencing::Fencing;
use crate::nodes::{MAX_SLOWDOWN, NodeTable};
use crate::term::TermHandles;

/// Number of datanodes that may list changed statistics within one heartbeat interval, and whose unchanged lease
/// records are rewritten within one region lease.
const ROUTINE_NODES: usize = 250;

/// Lag at which the leader of a large fleet sheds at once. That is half of [`BEHIND`].
const EARLY_LAG: Duration = Duration::from_millis(100);

/// Time after the start of a term in which reconnecting datanodes explain such a lag.
const RECONNECT_TIME: Duration = Duration::from_secs(5);

/// The intervals that the leader tells its nodes.
pub struct Pacing {
    /// The pace of UDP renewals.
    lane_pace: RwLock<Pace>,
    /// Number of datanodes that are not lost, at the control loop's last count.
    live_datanodes: AtomicUsize,
    /// Whether leases may be longer than the setting.
    is_lease_adaptive: bool,
    term: TermHandles,
    nodes: Arc<NodeTable>,
    fencing: Arc<Fencing>,
}

impl Pacing {
    pub(crate) fn new(
        term: &TermHandles,
        nodes: &Arc<NodeTable>,
        fencing: &Arc<Fencing>,
        is_lease_adaptive: bool,
    ) -> Pacing {
        Pacing {
            lane_pace: RwLock::default(),
            live_datanodes: AtomicUsize::new(0),
            is_lease_adaptive,
            term: term.clone(),
            nodes: Arc::clone(nodes),
            fencing: Arc::clone(fencing),
        }
    }

    /// Continues the long leases of a predecessor, whose load is about to arrive. `nodes` is the number of datanodes.
    pub(crate) fn inherit_lease(&self, nodes: usize) {
        let (timing, now) = (self.term.leadership.timing(), self.term.now());
        self.term.metrics.region_lease.set(timing.region_lease.as_secs_f64());
        let is_wanted = self.is_lease_adaptive && Rule::LongLeasesAreInherited.is_enabled();
        let Some(lease) = self.term.leadership.inherited_lease(now).filter(|_| is_wanted) else { return };
        let mut lease = lease.clamp(timing.region_lease, lease_length::longest(timing.region_lease));
        // If the size of the fleet does not explain the lease, the predecessor was overloaded. Shedding has hidden its lag.
        let at_rest = pacing::lease(timing, nodes, lease);
        if at_rest < lease {
            let predecessor = self.term.leadership.predecessor().map(|record| Term(record.term));
            let reported = self.term.metrics.lags.get().recovery_left;
            match reported.filter(|it| Some(it.0) == predecessor && Rule::RecoveryIsResumed.is_enabled()) {
                // The record stays raised until the last long lease has expired.
                Some((_, Duration::ZERO)) => lease = at_rest,
                Some((_, left)) => self.term.metrics.lags.update(|lags| lags.own.resume_recovery(left, now)),
                None => self.term.metrics.lags.update(|lags| lags.own.shed(now)),
            }
        }
        self.term.leadership.lease_lengths().want(lease, lease, self.term.clock.as_ref());
    }

    /// Starts shedding at the first sign of lag if the fleet is large, but too small to need the longest lease at rest. A
    /// second later, its queries of the standbys would add more work than the heartbeats that bring it the longer leases.
    /// Call this in each tick of the control loop.
    pub fn anticipate_overload(&self, now: BootTime) {
        let (timing, nodes) = (self.term.leadership.timing(), self.live_datanodes.load(Ordering::Relaxed));
        let granted = self.term.leadership.lease_lengths().granted();
        if self.is_lease_adaptive
            && pacing::lease(timing, nodes, granted) < lease_length::longest(timing.region_lease)
            && !self.is_shedding()
            && !self.response_deadline().is_zero()
            && self.term.metrics.lags.get().own.peak() >= EARLY_LAG
            && self.nodes.silence_clock().elapsed(now) >= RECONNECT_TIME
        {
            self.term.metrics.lags.update(|lags| lags.own.shed(now));
        }
        // A leader that sheds counts its datanodes rarely.
        if self.is_shedding() {
            self.adjust_heartbeat_interval(nodes);
        }
    }

    /// Scales the lease to the fleet and to the leader's lag. Returns the length that is granted now.
    fn adjust_lease(&self, nodes: usize) -> Duration {
        let (timing, lengths) = (self.term.leadership.timing(), self.term.leadership.lease_lengths());
        let (lags, present, now) = (self.term.metrics.lags.get(), lengths.wanted(), self.term.now());
        let (lag, is_shedding) = (lags.own.peak(), lags.own.is_shedding());
        let (mut wanted, mut expected) = (timing.region_lease, timing.region_lease);
        if self.is_lease_adaptive {
            // If the overload returns with the normal pace, short leases would not survive a change of leader.
            let is_on_trial = lags.own.may_relapse(now) && Rule::LongLeasesOutlastShedding.is_enabled();
            wanted = if is_shedding || is_on_trial { present } else { pacing::lease(timing, nodes, present) };
            // The lag of a leader that hangs is no reason for long leases, because it grants none.
            let is_working = lags.progress_at.is_some_and(|at| now.since(at) < FAR_BEHIND);
            // Every datanode must get a long lease before its short one expires, so neither step waits for the shedding.
            if is_shedding || lag >= BEHIND {
                let lag = if is_working { lag } else { Duration::ZERO };
                wanted = wanted.max(pacing::lease_under_load(timing, nodes, lag));
            } else if lag >= PROMPT {
                expected = pacing::lease_under_load(timing, nodes, Duration::ZERO);
            }
        }
        lengths.want(wanted, expected, self.term.clock.as_ref());
        let length = lengths.granted();
        self.term.metrics.region_lease.set(length.as_secs_f64());
        if self.term.leadership.leads(now) {
            let term = self.term.number();
            let granted = (length > timing.region_lease).then_some(LongLease { term, length, at: now });
            self.term.metrics.lags.update(|lags| {
                lags.long_lease = granted.or(lags.long_lease);
                lags.recovery_left = Some((term, lags.own.recovery_left(now)));
            });
        }
        length
    }

    /// Scales the lease and the heartbeat interval to `nodes`, the number of datanodes that are not lost, and to the
    /// leader's lag.
    pub fn adjust_heartbeat_interval(&self, nodes: usize) {
        let (present, is_shedding) = (self.nodes.heartbeat_interval(), self.is_shedding());
        let timing = Timing { region_lease: self.adjust_lease(nodes), ..*self.term.leadership.timing() };
        let paced = if is_shedding { pacing::while_shedding(&timing) } else { timing };
        let interval = pacing::interval(&paced, nodes, present);
        if interval == present {
            return;
        }
        self.nodes.set_heartbeat_interval(interval);
        self.term.metrics.heartbeat_interval.set(interval.as_secs_f64());
        tracing::warn!(
            term = %self.term.number(), nodes, full_rate_nodes = self.term.leadership.timing().full_rate_nodes, from = ?present, to = ?interval,
            is_shedding, lease = ?timing.region_lease,
            at_its_end = pacing::is_interval_capped(&timing, nodes),
            "adjusted the heartbeat interval to the number of nodes"
        );
    }

    /// Returns the heartbeat interval for a datanode whose latest lease has this length. A longer interval must not
    /// reach it before the longer lease.
    pub fn heartbeat_interval_for(&self, lease: Duration) -> Duration {
        let limit = pacing::max_interval(&Timing { region_lease: lease, ..*self.term.leadership.timing() });
        self.nodes.heartbeat_interval().min(limit)
    }

    /// Returns whether the leader is overloaded, and skips routine work.
    pub fn is_shedding(&self) -> bool {
        self.term.metrics.lags.is_shedding()
    }

    /// Returns the time for which nodes should wait for a response before they query the standbys.
    pub fn response_deadline(&self) -> Duration {
        let nodes = self.live_datanodes.load(Ordering::Relaxed);
        pacing::response_deadline(nodes, self.is_shedding(), self.nodes.heartbeat_interval())
    }

    /// Records that `nodes` datanodes are not lost, of which `holders` have regions, and adapts the pace.
    pub fn set_fleet_size(&self, nodes: usize, holders: usize) {
        let fleet = Fleet::new(nodes, holders, self.fencing.has_any());
        let before = *self.lane_pace.read();
        let pace = match self.is_shedding() {
            true => Pace::Paused,
            false => before.adjusted(fleet, self.nodes.heartbeat_interval()),
        };
        *self.lane_pace.write() = pace;
        self.live_datanodes.store(nodes, Ordering::Relaxed);
        if pace != before {
            tracing::info!(
                term = %self.term.number(), nodes, with_regions = holders, interval = ?self.lane_interval(),
                "adjusted the pace of UDP renewals to the fleet"
            );
        }
    }

    /// Returns the interval between the UDP renewals of a datanode with regions, or `None` while they are paused.
    pub fn lane_interval(&self) -> Option<Duration> {
        self.lane_pace.read().interval(self.nodes.heartbeat_interval(), true)
    }

    /// Returns the interval between this datanode's UDP renewals, or `None` if it should send none.
    pub fn lane_interval_of(&self, node: &NodeKey) -> Option<Duration> {
        let pace = *self.lane_pace.read();
        let has_regions =
            matches!(pace, Pace::Holders(_)) && self.nodes.get(node).is_some_and(|it| !it.regions.is_empty());
        pace.interval(self.nodes.heartbeat_interval(), has_regions)
    }

    /// Returns the interval for a datanode that keeps the first one for the whole stream. It fits the budget even
    /// if a storage starts to fence and all datanodes get regions.
    pub fn fixed_lane_interval(&self) -> Option<Duration> {
        let (nodes, heartbeat) =
            (self.live_datanodes.load(Ordering::Relaxed), self.nodes.heartbeat_interval());
        Pace::All.adjusted(Fleet::new(nodes, nodes, true), heartbeat).interval(heartbeat, true)
    }

    /// Returns the factor by which changed statistics and rewrites of unchanged lease records are slowed down.
    pub(crate) fn slowdown(&self) -> u8 {
        let weight = if self.is_shedding() { MAX_SLOWDOWN.into() } else { 1 };
        let factor =
            self.live_datanodes.load(Ordering::Relaxed).saturating_mul(weight).div_ceil(ROUTINE_NODES);
        u8::try_from(factor).unwrap_or(u8::MAX).clamp(1, MAX_SLOWDOWN)
    }

    /// Returns the minimum time between two lists of a datanode's changed statistics, or zero for no limit.
    pub fn stats_interval(&self) -> Duration {
        match self.slowdown() {
            1 => Duration::ZERO,
            factor => self.nodes.heartbeat_interval().saturating_mul(factor.into()),
        }
    }
}
