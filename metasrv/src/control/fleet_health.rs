//! How many datanodes are silent, cluster by cluster, and what the brake makes of it.
//!
//! The brake counts the nodes of all clusters together: what makes many of them silent at once (this leader's network) knows
//! no clusters.
//!
//! The loop turns with every step of a procedure, hundreds of times a second while a node is drained, and to count walks all
//! nodes. So it is done as often as silence can be noticed, ten times a second; and at once where somebody knows more of a
//! node than its silence: that its process has ended, or that its regions have gone elsewhere.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_core::detector::Health;
use metasrv_core::failover_brake::{self, PauseReason, Verdict};
use metasrv_core::id::{NodeKey, Role};
use metasrv_core::incarnation::Holds;
use metasrv_core::time::BootTime;

use super::{Control, TURN, fencing, presence};
use crate::leader::{Node, Nodes};
use crate::schema::event;

/// Interval between checks for copied storages, and for datanodes that need leases.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What the last turn has counted.
#[derive(Default)]
pub struct FleetHealth {
    /// Nodes with regions that are lost, or whose recorded process has ended.
    pub gone: BTreeSet<NodeKey>,
    /// All, and those that are silent.
    pub counted: failover_brake::FleetHealth,
    /// When that was.
    counted_at: Option<BootTime>,
    /// When the checks of [`CHECK_INTERVAL`] are due.
    check_at: BootTime,
    held: bool,
    /// The history says that the brake holds.
    told: bool,
    /// What the metric says of why failovers stand still. The outer `None`: nothing yet.
    measured: Option<Option<&'static str>>,
}

/// Counts where it is time, and tells the brake.
pub(super) fn turn(control: &mut Control, now: BootTime) {
    let is_due = control.fleet.counted_at.is_none_or(|at| now.since(at) >= TURN);
    if control.leader.control().takes_recount() || is_due {
        count(control, now);
    }
    if now >= control.fleet.check_at {
        control.fleet.check_at = now + CHECK_INTERVAL;
        control.leader.check_storage_copies(now);
        fencing::report_lease_bound(&control.leader, now);
    }
    say(control, now);
}

fn count(control: &mut Control, now: BootTime) {
    let listening = control.leader.nodes().listening();
    let mut counted = failover_brake::FleetHealth::default();
    let mut measured = Nodes::default();
    let mut gone = BTreeSet::new();
    let mut heard = 0_usize;
    let mut changed = Vec::new();
    for entry in control.leader.nodes().iter().filter(|entry| entry.key().role == Role::Datanode) {
        let health = control.leader.nodes().health(&entry, &listening, now);
        if presence::has_changed(control, entry.key(), &entry, &health, now) {
            changed.push(*entry.key());
        }
        let holds = if entry.regions.is_empty() { Holds::Nothing } else { Holds::Regions };
        if matches!(health, Health::Alive) || !is_expected(control, entry.key(), &entry, now) {
            counted.count(&health, holds);
        }
        match health {
            Health::Alive => measured.alive += 1,
            Health::Suspect { .. } => measured.suspect += 1,
            Health::Lost { .. } if holds == Holds::Regions => measured.lost += 1,
            Health::Lost { .. } => {}
        }
        heard = heard.saturating_add(usize::from(!matches!(health, Health::Lost { .. })));
        if holds == Holds::Regions && (entry.is_dead() || matches!(health, Health::Lost { .. })) {
            gone.insert(*entry.key());
            measured.waiting += entry.regions.len();
            if entry.writes_on && !entry.is_dead() {
                measured.past_lease += entry.regions.len();
            }
        }
    }
    for node in &changed {
        presence::tell(control, node, now);
    }
    control.leader.measure_nodes(measured);
    control.leader.pace(heard);
    control.brake.observe(counted, now);
    control.fleet.gone = gone;
    control.fleet.counted = counted;
    control.fleet.counted_at = Some(now);
}

/// Whether the silence of a node has a known cause: its process has ended or is stopping in order, or an operator has said that it
/// restarts. Then it says nothing of the network, nor of this leader, and must not hold up the regions of others.
fn is_expected(control: &Control, key: &NodeKey, node: &Node, now: BootTime) -> bool {
    node.is_dead() || node.is_leaving || control.orders.restarts_until(key, now).is_some()
}

/// Says once that failovers stand still, and once that they go on.
fn say(control: &mut Control, now: BootTime) {
    let verdict = control.brake.verdict(control.failover.in_flight(), now);
    measure(control, &verdict);
    // An operator's pause has an entry of its own, and says nothing of the brake beneath it.
    match &verdict {
        Verdict::Paused { why: PauseReason::Operator { .. } } => {}
        Verdict::Paused { why } if !control.fleet.told => {
            control.leader.record_event(event::brake_engaged(&why.describe(now).to_string()));
            control.fleet.told = true;
        }
        Verdict::Paused { .. } => {}
        Verdict::ReapedOnly { .. } | Verdict::Proceed { .. } => {
            if std::mem::take(&mut control.fleet.told) {
                control.leader.record_event(event::brake_released());
            }
        }
    }
    let held = match &verdict {
        Verdict::Paused { why } if !control.fleet.held => {
            tracing::warn!(term = %control.leader.term(), why = %why.describe(now), "automatic failovers are paused");
            true
        }
        Verdict::Paused { .. } => true,
        Verdict::ReapedOnly { .. } | Verdict::Proceed { .. } => {
            if control.fleet.held {
                tracing::info!(term = %control.leader.term(), "automatic failovers have resumed");
            }
            false
        }
    };
    control.fleet.held = held;
}

/// Keeps the metric at why failovers stand still.
fn measure(control: &mut Control, verdict: &Verdict) {
    let why = match verdict {
        _ if control.orders.maintenance() => Some("maintenance"),
        Verdict::Proceed { .. } => None,
        Verdict::ReapedOnly { why, .. } | Verdict::Paused { why } => Some(match why {
            PauseReason::Operator { .. } => "paused",
            PauseReason::TooManySilent { .. } => "too_many_silent",
            PauseReason::CalmingDown { .. } => "calming_down",
            PauseReason::Stalled { .. } => "stalled",
        }),
    };
    if control.fleet.measured != Some(why) {
        control.leader.measure_held(why);
        control.fleet.measured = Some(why);
    }
}
