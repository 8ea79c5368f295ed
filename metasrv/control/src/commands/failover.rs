//! Commands on automatic failover: pause, resume, maintenance, fencing, and the current state.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::format::format_duration;
use metasrv_base::limits::MAX_FAILOVER_PAUSE;
use metasrv_core::failover_brake::{BrakeDecision, PauseReason};
use metasrv_core::id::{ClusterId, RegionId};
use metasrv_core::pool::PoolKey;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{
    AssessKeyspaceRequest, AssessKeyspaceResponse, Assessment, Cause, FencingRequest, FencingResponse,
    GetFailoverRequest, GetFailoverResponse, SetFailoverRequest, SetMaintenanceRequest, StuckRegion,
};
use metasrv_store::schema::event;
use metasrv_store::store::fenced::Write;

use super::background::{commit_and_reply, origin};
use super::diagnosis::{assessment, holds, keyspace_health};
use super::queue::Command;
use crate::context::Context;
use crate::context::settings::{self, ReportTarget, SettingChange, SettingSubject};
use crate::state::ControlState;
use metasrv_leader::{ControlError, Reply, answer};

/// Pauses failovers, or resumes them.
impl Command for SetFailoverRequest {
    type Response = GetFailoverResponse;

    fn subject(&self) -> Option<SettingSubject> {
        Some(SettingSubject::Failover)
    }

    fn run(self, state: &mut ControlState, reply: Reply<GetFailoverResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let brake_holds =
            !matches!(cx.brake_alone(cx.pools.worst(|_| true), now), BrakeDecision::Proceed { .. });
        let change_origin = origin(cx, &self.reason, now);
        let (pauses, lasts_ms) = match self.order {
            Some(Order::PauseMs(ms)) => (true, ms),
            Some(Order::ResumeMs(ms)) => (false, ms),
            None => {
                let why = "pause_ms or resume_ms must be set".to_owned();
                return answer(reply, Err(ControlError::Invalid { field: "order", why }));
            }
        };
        let duration = Duration::from_millis(lasts_ms);
        if duration > MAX_FAILOVER_PAUSE {
            let why = format!(
                "a pause or override may last at most {}h, so that a forgotten one expires, but {} was requested",
                MAX_FAILOVER_PAUSE.as_secs() / 3_600,
                format_duration(duration)
            );
            return answer(reply, Err(ControlError::Refused(why)));
        }
        let keys = cx.leader.writer().keys();
        let (change, event) = if pauses {
            (cx.settings.pause(keys, duration, change_origin), event::failover_paused(duration, &self.reason))
        } else {
            let event = match duration.is_zero() {
                true => event::failover_pause_lifted(brake_holds, &self.reason),
                false => event::failover_resumed(duration, &self.reason),
            };
            (cx.settings.resume(keys, duration, change_origin), event)
        };
        commit_failover_setting(state, change, ReportTarget::History(event), reply);
    }
}

/// Switches maintenance on or off.
impl Command for SetMaintenanceRequest {
    type Response = GetFailoverResponse;

    fn subject(&self) -> Option<SettingSubject> {
        Some(SettingSubject::Failover)
    }

    fn run(self, state: &mut ControlState, reply: Reply<GetFailoverResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let change_origin = origin(cx, &self.reason, now);
        match cx.settings.set_maintenance(cx.leader.writer().keys(), self.on, change_origin) {
            None => answer(reply, Ok(failover_state(state, None))),
            Some(change) => {
                let new_event = if self.on { event::maintenance_on } else { event::maintenance_off };
                let report = ReportTarget::History(new_event(&self.reason));
                commit_failover_setting(state, change, report, reply);
            }
        }
    }
}

/// Returns the state of automatic failover, and the regions of one cluster that wait for it.
impl Command for GetFailoverRequest {
    type Response = GetFailoverResponse;

    fn run(self, state: &mut ControlState, reply: Reply<GetFailoverResponse>, _: BootTime) {
        answer(reply, Ok(failover_state(state, Some(ClusterId(self.cluster_id)))));
    }
}

/// Returns the state of automatic failover without the waiting regions.
pub struct GetFailoverVerdict;

impl Command for GetFailoverVerdict {
    type Response = GetFailoverResponse;

    fn run(self, state: &mut ControlState, reply: Reply<GetFailoverResponse>, _: BootTime) {
        answer(reply, Ok(failover_verdict(state)));
    }
}

/// Returns the leader's assessment of whether every region has a writer.
pub struct Assess;

impl Command for Assess {
    type Response = Assessment;

    fn run(self, state: &mut ControlState, reply: Reply<Assessment>, now: BootTime) {
        answer(reply, Ok(assessment::assess(state, now)));
    }
}

/// Returns the health of one keyspace, without the faults of other applications.
impl Command for AssessKeyspaceRequest {
    type Response = AssessKeyspaceResponse;

    fn run(self, state: &mut ControlState, reply: Reply<AssessKeyspaceResponse>, now: BootTime) {
        // The count of all regions notes since when each datanode has been opening one.
        assessment::assess(state, now);
        let cx = &state.cx;
        let response = keyspace_health::assess(cx, &self.keyspace, now).map(|(response, pools)| {
            let failover = pool_verdict(cx, cx.pools.worst(|pool| pools.contains(pool)), Vec::new(), now);
            AssessKeyspaceResponse { failover: Some(failover), ..response }
        });
        answer(reply, response);
    }
}

/// Shows which storages fence, or returns one to leases.
impl Command for FencingRequest {
    type Response = FencingResponse;

    fn run(self, state: &mut ControlState, reply: Reply<FencingResponse>, _: BootTime) {
        state.monitors.fencing.handle(&state.cx, self, reply);
    }
}

/// Commits a change of the failover setting, and replies with the new state.
fn commit_failover_setting(
    state: &mut ControlState,
    change: (Write, SettingChange),
    report: ReportTarget,
    reply: Reply<GetFailoverResponse>,
) {
    let commit = settings::commit(Arc::clone(&state.cx.leader), change, report);
    commit_and_reply(state, commit, reply, |state| {
        state.failover.replan();
        failover_state(state, None)
    });
}

/// Returns the state of automatic failover, with the waiting regions of one cluster, or of all for `None`.
fn failover_state(state: &mut ControlState, cluster: Option<ClusterId>) -> GetFailoverResponse {
    let in_cluster = |region: RegionId| {
        cluster.is_none_or(|cluster| {
            state.cx.leader.nodes().route_of(region).is_some_and(|(node, _)| node.cluster == cluster)
        })
    };
    let waiting = state.failover.waiting.iter().filter(|(region, _)| in_cluster(*region));
    let waiting =
        waiting.map(|(region, why)| StuckRegion { region_id: region.0, why: why.clone() }).collect();
    GetFailoverResponse { waiting, ..failover_verdict(state) }
}

/// Returns the state of automatic failover without the waiting regions, each of which costs a route lookup.
fn failover_verdict(state: &mut ControlState) -> GetFailoverResponse {
    let now = state.cx.leader.clock().now();
    let causes = assessment::assess(state, now).causes;
    pool_verdict(&state.cx, state.cx.pools.worst(|_| true), causes, now)
}

/// Returns the state of automatic failover in one pool. `None` stands for a pool without silent members.
fn pool_verdict(
    cx: &Context,
    pool: Option<&PoolKey>,
    mut causes: Vec<Cause>,
    now: BootTime,
) -> GetFailoverResponse {
    let counts = cx.pools.counts(pool);
    let mut holds = holds::failover_holds(cx, pool, false, now);
    holds.retain(|hold| causes.iter().all(|it| it.code != hold.code));
    causes.extend(holds);
    let order = cx.settings.failover_record(now);
    let (verdict, why) = if order.maintenance {
        let reason = if order.reason.is_empty() { String::new() } else { format!(": {}", order.reason) };
        ("hold", format!("maintenance mode is on{reason}"))
    } else {
        match cx.brake_decision_for_operator(pool, now) {
            BrakeDecision::Proceed { .. } => ("proceed", String::new()),
            BrakeDecision::ReapedOnly { why: why @ PauseReason::Stalled { .. }, .. } => {
                ("reaped_only", why.describe(now).to_string())
            }
            BrakeDecision::ReapedOnly { why, .. } | BrakeDecision::Paused { why } => {
                ("hold", why.describe(now).to_string())
            }
        }
    };
    GetFailoverResponse {
        verdict: verdict.to_owned(),
        why,
        nodes: count(counts.nodes),
        silent: count(counts.silent),
        paused_until_ms: order.paused_until_ms,
        resumed_until_ms: order.resumed_until_ms,
        maintenance: order.maintenance,
        reason: order.reason,
        term: cx.leader.leadership().term().0,
        waiting: Vec::new(),
        causes,
    }
}

fn count(nodes: usize) -> u64 {
    u64::try_from(nodes).unwrap_or(u64::MAX)
}
