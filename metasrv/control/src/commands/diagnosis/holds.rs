//! Explains what holds failovers: maintenance mode, an operator's pause, or the brake.

use metasrv_base::clock::{wall_clock_after, wall_clock_before};
use metasrv_base::fault_table::Situation;
use metasrv_base::format::format_duration;
use metasrv_core::failover_brake::{BrakeDecision, PauseReason};
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Cause;

use super::wording::format_actor;
use crate::context::Context;

/// Returns every cause that holds a pool's failovers, including a brake that would take over from a pause. `has_ended`
/// means that the datanode's process is known to have exited, so a hold that only distrusts silence does not apply.
pub fn failover_holds(cx: &Context, pool: Option<&PoolKey>, has_ended: bool, now: BootTime) -> Vec<Cause> {
    let setting = cx.settings.failover_record(now);
    let pause_ends = match cx.brake_decision_for_operator(pool, now) {
        BrakeDecision::Paused { why: PauseReason::Operator { until, .. } } => Some(until),
        _ => None,
    };
    let mut by = format_actor(&setting.actor, &setting.reason);
    // A pause and maintenance mode share one record, which names only the later change.
    if setting.maintenance && pause_ends.is_some() {
        by.insert_str(0, "last change by ");
    }
    let by_operator = |situation: Situation, text| Cause {
        since_ms: setting.at_ms,
        actor: setting.actor.clone(),
        ..situation.cause(text, &[])
    };
    let mut holds = Vec::new();
    if setting.maintenance {
        let text = format!("maintenance mode is on ({by}), so no region moves automatically");
        holds.push(by_operator(Situation::Maintenance, text));
    }
    if let Some(left) = pause_ends.map(|until| until.since(now)) {
        let text = format!("failovers are paused ({by}), {} left", format_duration(left));
        holds.push(Cause { until_ms: wall_clock_after(left), ..by_operator(Situation::Paused, text) });
    }
    let decision = if pause_ends.is_some() {
        cx.brake_alone(pool, now)
    } else {
        cx.brake_decision_for_operator(pool, now)
    };
    match decision {
        BrakeDecision::Paused { why } => holds.push(brake_cause(&why, now)),
        // The hold after a stall lasts a few seconds, so it is not worth reporting beside an operator's.
        BrakeDecision::ReapedOnly { why: PauseReason::Stalled { .. }, .. } if !holds.is_empty() => {}
        BrakeDecision::ReapedOnly { why, .. } if !has_ended => holds.push(brake_cause(&why, now)),
        BrakeDecision::ReapedOnly { .. } | BrakeDecision::Proceed { .. } => {}
    }
    holds
}

fn brake_cause(why: &PauseReason, now: BootTime) -> Cause {
    let held =
        |situation: Situation| situation.cause(format!("failovers are on hold: {}", why.describe(now)), &[]);
    let ending = |situation, until: &BootTime| Cause {
        until_ms: wall_clock_after(until.since(now)),
        ..held(situation)
    };
    match why {
        PauseReason::Stalled { until, .. } | PauseReason::Operator { until, .. } => {
            ending(Situation::Stalled, until)
        }
        PauseReason::CalmingDown { until, .. } => ending(Situation::CalmingDown, until),
        PauseReason::TooManySilent { since, .. } => {
            Cause { since_ms: wall_clock_before(now.since(*since)), ..held(Situation::Braked) }
        }
    }
}
