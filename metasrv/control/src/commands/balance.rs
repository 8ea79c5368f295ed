//! Commands on balancing: show the next moves, set the mode, run the planner once, and unpin regions.

use std::collections::BTreeSet;
use std::sync::Arc;

use metasrv_base::event_kind::EventKind;
use metasrv_core::id::{ClusterId, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{
    GetBalanceRequest, GetBalanceResponse, RebalanceRequest, RebalanceResponse, SetBalanceRequest,
    UnpinRegionsRequest, UnpinRegionsResponse,
};
use metasrv_store::schema::event::new_event;

use super::background::{commit_and_reply, origin};
use super::queue::Command;
use crate::context::settings::{self, BalanceMode, OperatorSettings, ReportTarget, SettingSubject};
use crate::context::view::LONG_WALK_REGIONS;
use crate::procedures::runner::Origin;
use crate::procedures::unpin::UnpinSpec;
use crate::schedulers::balance::{self, RequestedBalance};
use crate::schedulers::runner::{RequestedRun, SchedulerRunner};
use crate::schedulers::scheduler::ClusterView;
use crate::state::{Continuation, ControlState};
use metasrv_leader::{ControlError, Reply, answer};

/// Maximum number of plans that run for `balance show` at once. Each walks all regions.
const MAX_PREVIEWS: usize = 4;

/// Returns the mode, and plans on a background task to list the next moves.
impl Command for GetBalanceRequest {
    type Response = GetBalanceResponse;

    fn run(self, state: &mut ControlState, reply: Reply<GetBalanceResponse>, now: BootTime) {
        if state.balance_previews >= MAX_PREVIEWS {
            return answer(reply, Err(ControlError::Busy));
        }
        state.balance_previews += 1;
        let (setting, view) =
            (describe_setting(&state.cx.settings), ClusterView::capture(&state.cx, Vec::new(), now));
        let is_long = view.regions() > LONG_WALK_REGIONS;
        state.command_tasks.compute(&state.cx.leader, is_long, move || {
            let response = balance::preview(&view, ClusterId(self.cluster_id), setting, now);
            Box::new(move |state: &mut ControlState| {
                state.balance_previews -= 1;
                answer(reply, Ok(response));
            }) as Continuation
        });
    }
}

/// Stores a mode, or deletes the setting.
impl Command for SetBalanceRequest {
    type Response = GetBalanceResponse;

    fn subject(&self) -> Option<SettingSubject> {
        Some(SettingSubject::Balance)
    }

    fn run(self, state: &mut ControlState, reply: Reply<GetBalanceResponse>, now: BootTime) {
        let cx = &mut state.cx;
        let mode = BalanceMode::from_name(&self.mode);
        if mode.is_none() && self.mode != "reset" {
            let why = "must be on, advise, off or reset".to_owned();
            return answer(reply, Err(ControlError::Invalid { field: "mode", why }));
        }
        let change_origin = origin(cx, &self.reason, now);
        let Some(change) = cx.settings.set_balance(cx.leader.writer().keys(), mode, change_origin) else {
            return answer(reply, Ok(describe_setting(&cx.settings)));
        };
        let why = if self.reason.is_empty() { self.mode } else { format!("{}: {}", self.mode, self.reason) };
        let report = ReportTarget::History(new_event(EventKind::BalanceChanged, &why));
        let commit = settings::commit(Arc::clone(&cx.leader), change, report);
        commit_and_reply(state, commit, reply, |state| {
            state.cx.publish_balance_mode();
            describe_setting(&state.cx.settings)
        });
    }
}

fn describe_setting(settings: &OperatorSettings) -> GetBalanceResponse {
    let record = settings.balance_record().cloned();
    let is_default = record.is_none();
    let record = record.unwrap_or_default();
    GetBalanceResponse {
        mode: settings.balance_mode().name().to_owned(),
        is_default,
        actor: record.actor,
        reason: record.reason,
        since_ms: record.at_ms,
        ..GetBalanceResponse::default()
    }
}

/// Runs the planner once and starts its first moves, or previews them.
impl Command for RebalanceRequest {
    type Response = RebalanceResponse;

    fn run(self, state: &mut ControlState, reply: Reply<RebalanceResponse>, now: BootTime) {
        let cx = &mut state.cx;
        if cx.settings.maintenance() && !self.dry_run {
            let why = "maintenance is on, so no region is rebalanced. Run `metactl maintenance off` first"
                .to_owned();
            return answer(reply, Err(ControlError::Refused(why)));
        }
        let mut balance = RequestedBalance::new(ClusterId(self.cluster_id), self.reason);
        let RequestedRun { proposals, mut left_out } =
            SchedulerRunner::run_on_request(cx, &mut state.procedures, &mut balance, self.dry_run, now);
        let (mut moves, mut refusal) = (Vec::new(), None);
        for (token, result) in proposals {
            let Some(planned) = balance.planned_move(token) else { continue };
            match result {
                Ok(()) => moves.push(planned),
                Err(why) => {
                    left_out.push(format!("region {} cannot move now: {why}", planned.region_id));
                    refusal.get_or_insert(why);
                }
            }
        }
        // The next call moves what the limits leave out. If they leave out everything, the call fails.
        answer(
            reply,
            refusal.filter(|_| moves.is_empty()).map_or(Ok(RebalanceResponse { moves, left_out }), Err),
        );
    }
}

/// Clears the pins of regions. Replies when their routes are stored.
impl Command for UnpinRegionsRequest {
    type Response = UnpinRegionsResponse;

    fn run(self, state: &mut ControlState, reply: Reply<UnpinRegionsResponse>, now: BootTime) {
        let mut regions = BTreeSet::new();
        for region in self.region_ids.into_iter().map(RegionId) {
            let Some((_, route)) = state.cx.leader.nodes().find_route(region) else {
                let why = state.cx.leader.nodes().region_not_found(region);
                return answer(reply, Err(ControlError::NotFound(why)));
            };
            regions.extend(route.attributes.pinned.then_some(region));
        }
        let response = UnpinRegionsResponse { region_ids: regions.iter().map(|region| region.0).collect() };
        if regions.is_empty() {
            return answer(reply, Ok(response));
        }
        let spec = Box::new(UnpinSpec { regions, reason: self.reason });
        let _ = state.procedures.submit(&mut state.cx, spec, Origin::reply(reply, |_| response), now);
    }
}
