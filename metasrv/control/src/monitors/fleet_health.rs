//! Counts the silent datanodes of each [pool](metasrv_core::pool), passes the counts to the pool's failover brake, and
//! reports the brakes' states.
//!
//! On a storage that fences, datanodes that fail together are detected one after another. A datanode whose regions have moved
//! therefore still counts until it has been silent for a whole lease, as it would without that mode.
//!
//! A count walks all nodes, and the control loop ticks hundreds of times per second during a drain. So the
//! count runs at most ten times per second, which is as fast as silence can be detected. It also runs when a
//! process is known to have ended or a datanode's regions have moved away, after [`Context::walk_gap`] at most.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_core::detector::{Health, SilenceClock};
use metasrv_core::failover_brake::{BrakeDecision, PauseReason};
use metasrv_core::guard::Rule;
use metasrv_core::id::NodeKey;
use metasrv_core::pool::{Census, PoolKey};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::StoredEvent;
use metasrv_store::schema::event;

use crate::context::pools::Loss;
use crate::context::settings::OperatorSettings;
use crate::context::{Context, TICK_INTERVAL};
use crate::failover::presence;
use metasrv_base::metrics::NodeGauges;
use metasrv_leader::Node;

/// Interval between checks for copied storages, and for datanodes that need leases.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The schedule of datanode counts, and the brake state that was last reported.
#[derive(Default)]
pub struct FleetMonitor {
    /// Time of the last count.
    counted_at: Option<BootTime>,
    /// Whether a count was requested since the last one.
    is_recount_wanted: bool,
    /// Whether the leader was shedding at the last tick.
    was_shedding: bool,
    /// When the checks of [`CHECK_INTERVAL`] are due.
    check_at: BootTime,
    /// The lost datanodes that had regions, until they have been silent for a lease.
    recent_losses: BTreeSet<NodeKey>,
    /// Whether an operator's pause was logged, and its end was not.
    is_pause_logged: bool,
    /// The pools whose latest brake event is `brake_engaged`.
    engaged: BTreeSet<PoolKey>,
    /// The reason for holding failovers that the gauge shows. The outer `None` means that the gauge was never
    /// set.
    gauge_reason: Option<Option<&'static str>>,
}

impl FleetMonitor {
    /// Counts the datanodes if that is due, runs the periodic checks, and reports changes of the brake. Returns the
    /// time of a requested count that has to wait.
    pub fn tick(&mut self, cx: &mut Context, now: BootTime) -> Option<BootTime> {
        self.is_recount_wanted |= cx.leader.control_loop().take_recount_request();
        let gap = if self.is_recount_wanted { cx.walk_gap() } else { cx.walk_gap().max(TICK_INTERVAL) };
        // The count adjusts the pace of heartbeats, which must follow an overload at once.
        let is_shedding = cx.leader.pacing().is_shedding();
        let has_changed = std::mem::replace(&mut self.was_shedding, is_shedding) != is_shedding;
        let due_at = self.counted_at.filter(|_| !has_changed).map_or(now, |at| at + gap);
        if now >= due_at {
            self.is_recount_wanted = false;
            self.count(cx, now);
        }
        if now >= self.check_at {
            self.check_at = now + cx.leader.nodes().walk_interval(CHECK_INTERVAL).max(cx.walk_gap() * 5);
            cx.leader.registrar().check_storage_copies(now);
        }
        self.report_brake(cx, now);
        self.is_recount_wanted.then_some(due_at)
    }

    fn count(&mut self, cx: &mut Context, now: BootTime) {
        let listening = cx.leader.nodes().silence_clock();
        let mut troubled = BTreeSet::new();
        let mut measured = NodeGauges::default();
        let (mut not_lost, mut holders, mut absent) = (0_usize, 0_usize, 0_usize);
        let [mut changed, mut died, mut revived] = [const { Vec::new() }; 3];
        let mut standings = Vec::new();
        let earlier_losses = std::mem::take(&mut self.recent_losses);
        for entry in cx.leader.nodes().datanodes() {
            let health = cx.leader.nodes().health(&entry, &listening, now);
            if presence::has_changed(cx, entry.key(), &entry, &health, now) {
                changed.push(*entry.key());
            }
            let has_regions = !entry.regions.is_empty();
            let is_recent = matches!(health, Health::Lost { .. })
                && (has_regions || earlier_losses.contains(entry.key()))
                && presence::silence(&cx.leader, &entry, now) < listening.lease()
                && Rule::RecentLossesCount.is_enabled();
            self.recent_losses.extend(is_recent.then_some(*entry.key()));
            let is_doubted = matches!(health, Health::Alive) && is_doubted(&entry, &listening, now);
            if (is_doubted || !matches!(health, Health::Alive)) && (has_regions || is_recent) {
                troubled.insert(entry.pool(entry.key()));
            }
            match health {
                Health::Alive => measured.alive += 1,
                Health::Suspect { .. } => measured.suspect += 1,
                Health::Lost { .. } if has_regions => measured.lost += 1,
                Health::Lost { .. } => {}
            }
            if !matches!(health, Health::Lost { .. }) {
                not_lost += 1;
                holders += usize::from(has_regions);
            }
            absent +=
                usize::from(entry.liveness.heartbeats().is_some_and(|it| it.is_absent(&listening, now)));
            let is_down = entry.is_dead() || matches!(health, Health::Lost { .. });
            let is_awaited = has_regions || !entry.is_automatic(entry.key());
            measured.missing += usize::from(is_down && is_awaited && !cx.settings.is_cordoned(entry.key()));
            let loss = match (is_down, has_regions) {
                (true, true) => Some(if entry.is_dead() { Loss::Exited } else { Loss::Silent }),
                // The brake still counts a recent loss.
                (true, false) => (!is_awaited && !is_recent).then_some(Loss::Departed),
                (false, _) => None,
            };
            if loss.is_some() || is_doubted {
                standings.push((entry.pool(entry.key()), entry.key().id, loss, is_doubted));
            }
            // Silence at an overloaded leader says too little about the process to blame its regions.
            let has_died = is_down && (entry.is_dead() || !cx.leader.pacing().is_shedding());
            died.extend((has_died && entry.has_uncounted_death()).then_some(*entry.key()));
            let was_counted =
                entry.health.counted_death().is_some_and(|it| entry.process.current() == Some(it));
            revived.extend((was_counted && cx.leader.nodes().is_alive(&entry, now)).then_some(*entry.key()));
            if has_regions && is_down {
                measured.waiting += entry.regions.len();
                if entry.process.writes_past_lease() && !entry.is_dead() {
                    measured.past_lease += entry.regions.len();
                }
            }
        }
        cx.leader.quarantine().record_deaths(&died, now);
        cx.leader.quarantine().revoke_deaths(&revived);
        cx.brake.observe_absent(absent, now);
        for node in &changed {
            presence::report_change(cx, node, now);
        }
        cx.pools.recount(measured.alive, standings);
        cx.leader.metrics().set_node_gauges(measured);
        cx.leader.pacing().adjust_heartbeat_interval(not_lost);
        cx.leader.pacing().set_fleet_size(not_lost, holders);
        self.observe_pools(cx, troubled, now);
        self.counted_at = Some(now);
    }

    /// Passes the members of each troubled pool to its brake. A fleet without silence costs no second walk.
    fn observe_pools(&self, cx: &mut Context, troubled: BTreeSet<PoolKey>, now: BootTime) {
        let engaged = cx.pools.brakes().filter(|(_, brake)| brake.is_engaged()).map(|(key, _)| key.clone());
        let keys = troubled.into_iter().chain(engaged);
        let mut censuses: BTreeMap<PoolKey, Census> = keys.map(|key| (key, Census::default())).collect();
        if censuses.is_empty() {
            return cx.pools.observe(censuses, now);
        }
        let doubted: BTreeSet<NodeKey> = cx.pools.doubted().collect();
        let listening = cx.leader.nodes().silence_clock();
        for node in cx.leader.nodes().datanodes() {
            let key = node.key();
            let Some(census) = censuses.get_mut(&node.pool(key)) else { continue };
            let matters = (!node.regions.is_empty() || self.recent_losses.contains(key))
                && !is_expected(&cx.settings, key, &node, now);
            if matches!(cx.leader.nodes().health(&node, &listening, now), Health::Alive) {
                let (is_doubted, joined_at) = (doubted.contains(key), node.history.joined_at());
                census.add_live(is_doubted && matters);
                // A replacement that joined in an earlier term got no regions while the brake was engaged.
                // A restart in this term renews the record, whose revision then says nothing about the join.
                let may_have_joined_earlier = node.regions.is_empty() && !node.history.has_restarted();
                if node.liveness.is_seen() && !is_doubted && (joined_at.is_some() || may_have_joined_earlier)
                {
                    census.add_newcomer(key.id, (joined_at, node.process.record_revision()));
                }
            } else if matters {
                let silence = presence::silence(&cx.leader, &node, now);
                let heard =
                    (node.liveness.is_seen().then(|| now.before(silence)), node.process.record_revision());
                let can_expire = node.is_automatic(key)
                    || node.liveness.port_evidence().keeps_refusing(node.process.current());
                census.add_silent(key.id, heard, can_expire, silence);
            }
        }
        cx.pools.observe(censuses, now);
    }

    /// Logs and records each change between held and running failovers once.
    fn report_brake(&mut self, cx: &Context, now: BootTime) {
        let (verdict, term) =
            (cx.brake_decision(cx.pools.worst(|_| true), now), cx.leader.leadership().term());
        self.update_metric(cx, &verdict);
        // An operator's pause has its own event, and hides the decisions of the brakes.
        if let BrakeDecision::Paused { why: why @ PauseReason::Operator { .. } } = &verdict {
            if !std::mem::replace(&mut self.is_pause_logged, true) {
                tracing::warn!(%term, why = %why.describe(now), "automatic failovers are paused");
            }
            return;
        }
        if std::mem::take(&mut self.is_pause_logged) {
            tracing::info!(%term, "automatic failovers have resumed");
        }
        let record = |pool: &PoolKey, mut event: StoredEvent| {
            if !pool.storage().is_empty() {
                event.why = format!("{} (storage {})", event.why, pool.storage()).trim_start().to_owned();
            }
            cx.leader.writer().record_event(StoredEvent { cluster_id: pool.cluster().0, ..event });
        };
        let mut released = std::mem::take(&mut self.engaged);
        for (pool, _) in cx.pools.brakes().filter(|(_, brake)| brake.is_engaged()) {
            let BrakeDecision::ReapedOnly { why, .. } = cx.brake_decision(Some(pool), now) else { continue };
            self.engaged.insert(pool.clone());
            if !released.remove(pool) {
                let why = why.describe(now).to_string();
                tracing::warn!(%term, storage = pool.storage(), %why, "the brake holds automatic failovers");
                record(pool, event::brake_engaged(&why));
            }
        }
        for pool in released {
            tracing::info!(%term, storage = pool.storage(), "automatic failovers have resumed");
            record(&pool, event::brake_released());
        }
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
            cx.leader.metrics().set_failover_hold_gauge(why);
            self.gauge_reason = Some(why);
        }
    }
}

/// Returns whether a datanode may have failed a moment ago.
fn is_doubted(node: &Node, listening: &SilenceClock, now: BootTime) -> bool {
    node.liveness.heartbeats().is_some_and(|heard| !heard.has_stream() || heard.is_overdue(listening, now))
        && Rule::TargetIsHeard.is_enabled()
}

/// Returns whether a datanode's silence has a known cause: its process has ended or is shutting down, or its
/// restart is announced. Such silence does not indicate a fault of the network or the leader, and must not
/// delay other failovers.
fn is_expected(settings: &OperatorSettings, key: &NodeKey, node: &Node, now: BootTime) -> bool {
    node.is_dead() || node.process.is_leaving() || settings.restarts_until(key, now).is_some()
}
