//! Counts the silent datanodes, passes the count to the failover brake, and reports the brake's state.
//!
//! The brake counts the datanodes of all clusters together, because a fault of this leader's network silences
//! datanodes in every cluster.
//!
//! In fencing mode, datanodes that fail together are detected one after another. A datanode whose regions have moved
//! therefore still counts until it has been silent for a whole lease, as it would without that mode.
//!
//! A count walks all nodes, and the control loop ticks hundreds of times per second during a drain. So the
//! count runs only ten times per second, which is as fast as silence can be detected. It also runs when a
//! process is known to have ended or a datanode's regions have moved away, after [`Context::walk_gap`] at most.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_core::detector::{Health, SilenceClock};
use metasrv_core::failover_brake::{self, BrakeDecision, PauseReason};
use metasrv_core::guard::Safeguard;
use metasrv_core::id::{NodeKey, Role};
use metasrv_core::incarnation::Holds;
use metasrv_core::time::BootTime;
use metasrv_store::schema::event;

use super::{fencing, presence};
use crate::context::{Context, TICK_INTERVAL};
use metasrv_leader::{Node, NodeGauges};

/// Interval between checks for copied storages, and for datanodes that need leases.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The longest time for which failovers wait to see whether the brake engages.
const MAX_UNDECIDED: Duration = Duration::from_secs(1);

/// The schedule of datanode counts, and the brake state that was last reported.
#[derive(Default)]
pub struct FleetMonitor {
    /// Time of the last count.
    counted_at: Option<BootTime>,
    /// Whether a count was requested since the last one.
    is_recount_wanted: bool,
    /// When the checks of [`CHECK_INTERVAL`] are due.
    check_at: BootTime,
    /// The lost datanodes that had regions, until they have been silent for a lease.
    recent_losses: BTreeSet<NodeKey>,
    /// Since when the doubted datanodes have been enough to engage the brake.
    undecided_since: Option<BootTime>,
    is_pause_logged: bool,
    /// Whether the history's latest brake event is `brake_engaged`.
    is_pause_recorded: bool,
    /// The reason for holding failovers that the gauge shows. The outer `None` means that the gauge was never
    /// set.
    gauge_reason: Option<Option<&'static str>>,
}

impl FleetMonitor {
    /// Counts the datanodes if that is due, runs the periodic checks, and reports changes of the brake. Returns the
    /// time of a requested count that has to wait.
    pub fn tick(&mut self, cx: &mut Context, now: BootTime) -> Option<BootTime> {
        self.is_recount_wanted |= cx.leader.control_loop().take_recount_request();
        let gap = if self.is_recount_wanted { cx.walk_gap() } else { TICK_INTERVAL };
        let due_at = self.counted_at.map_or(now, |at| at + gap);
        if now >= due_at {
            self.is_recount_wanted = false;
            self.count(cx, now);
        }
        if now >= self.check_at {
            self.check_at = now + CHECK_INTERVAL;
            cx.leader.check_storage_copies(now);
            fencing::report_lease_bound(&cx.leader, now);
        }
        self.report_brake(cx, now);
        self.is_recount_wanted.then_some(due_at)
    }

    fn count(&mut self, cx: &mut Context, now: BootTime) {
        let listening = cx.leader.nodes().silence_clock();
        let mut counted = failover_brake::FleetHealth::default();
        let mut measured = NodeGauges::default();
        let mut gone = BTreeSet::new();
        let (mut not_lost, mut holders) = (0_usize, 0_usize);
        let (mut changed, mut died, mut gone_for_good) = (Vec::new(), Vec::new(), Vec::new());
        let (earlier_losses, mut doubted_holders) = (std::mem::take(&mut self.recent_losses), 0);
        cx.doubted_nodes.clear();
        for entry in cx.leader.nodes().iter().filter(|entry| entry.key().role == Role::Datanode) {
            let health = cx.leader.nodes().health(&entry, &listening, now);
            if presence::has_changed(cx, entry.key(), &entry, &health, now) {
                changed.push(*entry.key());
            }
            let holds = if entry.regions.is_empty() { Holds::Nothing } else { Holds::Regions };
            let is_recent = matches!(health, Health::Lost { .. })
                && (holds == Holds::Regions || earlier_losses.contains(entry.key()))
                && presence::silence(cx, &entry, now) < cx.leader.timing().region_lease
                && Safeguard::RecentLossesCount.is_enabled();
            self.recent_losses.extend(is_recent.then_some(*entry.key()));
            if matches!(health, Health::Alive) || !is_expected(cx, entry.key(), &entry, now) {
                counted.count(&health, if is_recent { Holds::Regions } else { holds });
            }
            if matches!(health, Health::Alive) && is_doubted(&entry, &listening, now) {
                cx.doubted_nodes.insert(*entry.key());
                doubted_holders +=
                    usize::from(holds == Holds::Regions && !is_expected(cx, entry.key(), &entry, now));
            }
            match health {
                Health::Alive => measured.alive += 1,
                Health::Suspect { .. } => measured.suspect += 1,
                Health::Lost { .. } if holds == Holds::Regions => measured.lost += 1,
                Health::Lost { .. } => {}
            }
            if !matches!(health, Health::Lost { .. }) {
                not_lost += 1;
                holders += usize::from(holds == Holds::Regions);
            }
            let is_down = entry.is_dead() || matches!(health, Health::Lost { .. });
            let is_awaited = holds == Holds::Regions || !entry.is_automatic(entry.key());
            measured.missing += usize::from(is_down && is_awaited && !cx.settings.is_cordoned(entry.key()));
            gone_for_good.extend((is_down && !is_awaited).then_some(*entry.key()));
            died.extend((is_down && entry.has_uncounted_death()).then_some(*entry.key()));
            if holds == Holds::Regions && is_down {
                gone.insert(*entry.key());
                measured.waiting += entry.regions.len();
                if entry.writes_past_lease && !entry.is_dead() {
                    measured.past_lease += entry.regions.len();
                }
            }
        }
        for key in &died {
            if let Some(mut entry) = cx.leader.nodes().get_mut(key) {
                cx.leader.record_death((key, &mut entry), now);
            }
        }
        for node in &changed {
            presence::report_change(cx, node, now);
        }
        cx.leader.set_node_gauges(measured);
        cx.leader.adjust_heartbeat_interval(not_lost);
        cx.leader.set_fleet_size(not_lost, holders);
        cx.brake.observe(counted, now);
        let at_worst = failover_brake::FleetHealth { silent: counted.silent + doubted_holders, ..counted };
        let is_open =
            !gone.is_empty() && cx.brake.is_engaged_by(at_worst) && !cx.brake.is_engaged_by(counted);
        self.undecided_since = is_open.then(|| self.undecided_since.unwrap_or(now));
        cx.is_brake_undecided = self.undecided_since.is_some_and(|since| now.since(since) < MAX_UNDECIDED);
        cx.lost_nodes = gone;
        // The brake still counts a recent loss.
        gone_for_good.retain(|key| !self.recent_losses.contains(key));
        cx.gone_for_good = gone_for_good;
        cx.node_counts = counted;
        self.counted_at = Some(now);
    }

    /// Logs and records each change between paused and running failovers once.
    fn report_brake(&mut self, cx: &Context, now: BootTime) {
        let verdict = cx.brake_decision(now);
        self.update_metric(cx, &verdict);
        // An operator's pause has its own event, and hides the brake's own decision.
        match &verdict {
            BrakeDecision::Paused { why: PauseReason::Operator { .. } } => {}
            BrakeDecision::Paused { why } if !self.is_pause_recorded => {
                cx.leader.record_event(event::brake_engaged(&why.describe(now).to_string()));
                self.is_pause_recorded = true;
            }
            BrakeDecision::Paused { .. } => {}
            BrakeDecision::ReapedOnly { .. } | BrakeDecision::Proceed { .. } => {
                if std::mem::take(&mut self.is_pause_recorded) {
                    cx.leader.record_event(event::brake_released());
                }
            }
        }
        let held = match &verdict {
            BrakeDecision::Paused { why } if !self.is_pause_logged => {
                let message = match why {
                    PauseReason::Operator { .. } => "automatic failovers are paused",
                    _ => "the brake holds automatic failovers",
                };
                tracing::warn!(term = %cx.leader.term(), why = %why.describe(now), "{message}");
                true
            }
            BrakeDecision::Paused { .. } => true,
            BrakeDecision::ReapedOnly { .. } | BrakeDecision::Proceed { .. } => {
                if self.is_pause_logged {
                    tracing::info!(term = %cx.leader.term(), "automatic failovers have resumed");
                }
                false
            }
        };
        self.is_pause_logged = held;
    }

    /// Updates the gauge that shows why failovers are held.
    fn update_metric(&mut self, cx: &Context, verdict: &BrakeDecision) {
        let why = match verdict {
            _ if cx.settings.maintenance() => Some("maintenance"),
            BrakeDecision::Proceed { .. } => None,
            BrakeDecision::ReapedOnly { why, .. } | BrakeDecision::Paused { why } => Some(match why {
                PauseReason::Operator { .. } => "paused",
                PauseReason::TooManySilent { .. } => "too_many_silent",
                PauseReason::CalmingDown { .. } => "calming_down",
                PauseReason::Stalled { .. } => "stalled",
            }),
        };
        if self.gauge_reason != Some(why) {
            cx.leader.set_failover_hold_gauge(why);
            self.gauge_reason = Some(why);
        }
    }
}

/// Returns whether a datanode may have failed a moment ago.
fn is_doubted(node: &Node, listening: &SilenceClock, now: BootTime) -> bool {
    node.heartbeats.is_some_and(|heard| !heard.has_stream() || heard.is_overdue(listening, now))
        && Safeguard::TargetIsHeard.is_enabled()
}

/// Returns whether a datanode's silence has a known cause: its process has ended or is shutting down, or its
/// restart is announced. Such silence does not indicate a fault of the network or the leader, and must not
/// delay other failovers.
fn is_expected(cx: &Context, key: &NodeKey, node: &Node, now: BootTime) -> bool {
    node.is_dead() || node.is_leaving || cx.settings.restarts_until(key, now).is_some()
}
