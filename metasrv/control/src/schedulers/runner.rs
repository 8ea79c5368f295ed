//! Runs schedulers: takes their view, submits their proposals, and counts and returns the outcomes.
//! The runner depends on no particular scheduler.

use std::collections::BTreeMap;

use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{AdviseRequest, AdviseResponse};

use super::hot_keys::HotKeyWatcher;
use super::scheduler::{ClusterView, Plan, Proposal, ProposalOutcome, ProposalResult, Scheduler};
use crate::context::tasks::Tasks;
use crate::context::view::LONG_WALK_REGIONS;
use crate::context::{Context, SplitHint};
use crate::procedures::runner::{Origin, ProcedureRunner, SubmitError};
use metasrv_leader::{ControlError, Reply, answer};

/// Number of requests for advice that may wait for a plan to finish.
const MAX_WAITING_REQUESTS: usize = 256;

/// Number of split hints that are kept for a scheduler's next plan. Later ones are dropped.
const MAX_SPLIT_HINTS: usize = 10_000;

/// The periodic schedulers and their running proposals.
#[derive(Default)]
pub struct SchedulerRunner {
    slots: Vec<Slot>,
    running: BTreeMap<ProcedureId, RunningProposal>,
    waiting: Vec<(AdviseRequest, Reply<AdviseResponse>)>,
    /// Plans in progress. Each returns its scheduler, with the index of its slot.
    plans: Tasks<(usize, Box<dyn Scheduler>, Plan)>,
    hot_keys: HotKeyWatcher,
}

struct Slot {
    /// `None` while the scheduler plans on a background task.
    scheduler: Option<Box<dyn Scheduler>>,
    /// Outcomes that the scheduler has not received yet.
    outcomes: Vec<ProposalOutcome>,
    split_hints: Vec<SplitHint>,
}

struct RunningProposal {
    slot: usize,
    token: u64,
    /// The metric label to count at the end. `None` for a stored procedure, which is counted at its start.
    count_as: Option<&'static str>,
}

/// The result of a plan that an operator has requested.
pub struct RequestedRun {
    /// The token of each proposal, with the reason if it was refused.
    pub proposals: Vec<(u64, Result<(), ControlError>)>,
    pub left_out: Vec<String>,
}

impl SchedulerRunner {
    /// Creates a runner for the given periodic schedulers.
    pub fn new(schedulers: Vec<Box<dyn Scheduler>>) -> SchedulerRunner {
        let slot =
            |scheduler| Slot { scheduler: Some(scheduler), outcomes: Vec::new(), split_hints: Vec::new() };
        SchedulerRunner { slots: schedulers.into_iter().map(slot).collect(), ..SchedulerRunner::default() }
    }

    /// Submits the proposals of finished plans, and passes outcomes to their schedulers.
    pub fn collect(&mut self, cx: &mut Context, procedures: &mut ProcedureRunner, now: BootTime) {
        for outcome in procedures.take_outcomes() {
            let id = outcome.receipt.id;
            let Some(RunningProposal { slot, token, count_as }) = self.running.remove(&id) else { continue };
            if let Some(label) = count_as {
                cx.leader
                    .metrics()
                    .count_sharding(label, if outcome.result.is_ok() { "done" } else { "refused" });
            }
            self.report(
                slot,
                token,
                outcome
                    .result
                    .map_or_else(|why| ProposalResult::Failed(id, why), |()| ProposalResult::Succeeded),
            );
        }
        for (index, scheduler, plan) in self.plans.take_results() {
            plan.advised.iter().for_each(|label| cx.leader.metrics().count_sharding(label, "advised"));
            tracing::debug!(
                scheduler = scheduler.name(),
                proposals = plan.proposals.len(),
                "scheduler finished a plan"
            );
            for proposal in plan.proposals {
                self.submit(cx, procedures, index, proposal, now);
            }
            if let Some(slot) = self.slots.get_mut(index) {
                slot.scheduler = Some(scheduler);
            }
        }
        let hints = std::mem::take(&mut cx.split_hints);
        for slot in &mut self.slots {
            slot.split_hints
                .extend(hints.iter().take(MAX_SPLIT_HINTS.saturating_sub(slot.split_hints.len())));
            if let Some(scheduler) = &mut slot.scheduler {
                scheduler.observe(&cx.leader, &std::mem::take(&mut slot.outcomes), now);
            }
        }
        for (request, reply) in std::mem::take(&mut self.waiting) {
            self.advise(cx, request, reply, now);
        }
    }

    /// Starts the plans that are due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        self.hot_keys.tick(cx, now);
        for (index, slot) in self.slots.iter_mut().enumerate() {
            let Some(mut scheduler) = slot.scheduler.take_if(|scheduler| scheduler.next_run() <= now) else {
                continue;
            };
            let view = ClusterView::capture(cx, std::mem::take(&mut slot.split_hints), now);
            self.plans.compute(&cx.leader, view.regions() > LONG_WALK_REGIONS, move || {
                let plan = scheduler.plan(&view, now);
                (index, scheduler, plan)
            });
        }
    }

    /// Plans once for an operator, and starts the proposals unless `dry_run` is set.
    ///
    /// The plan runs in the loop, so that two requests never propose the same move. The operator has decided,
    /// so neither the brake nor a drain pauses the proposals.
    pub fn run_on_request(
        cx: &mut Context,
        procedures: &mut ProcedureRunner,
        scheduler: &mut dyn Scheduler,
        dry_run: bool,
        now: BootTime,
    ) -> RequestedRun {
        let Plan { proposals, left_out, .. } =
            scheduler.plan(&ClusterView::capture(cx, Vec::new(), now), now);
        let start = |Proposal { token, action, .. }| match dry_run {
            true => (token, Ok(())),
            false => (
                token,
                procedures.submit(cx, action, Origin::detached(), now).map(drop).map_err(ControlError::from),
            ),
        };
        RequestedRun { proposals: proposals.into_iter().map(start).collect(), left_out }
    }

    /// Replies with the advice of all schedulers. The reply waits for plans that are in progress.
    pub fn advise(
        &mut self,
        cx: &Context,
        request: AdviseRequest,
        reply: Reply<AdviseResponse>,
        now: BootTime,
    ) {
        if self.slots.iter().any(|slot| slot.scheduler.is_none()) {
            return match self.waiting.len() < MAX_WAITING_REQUESTS {
                true => self.waiting.push((request, reply)),
                false => answer(reply, Err(ControlError::Busy)),
            };
        }
        let keyspaces = cx.leader.keyspaces().ready_keyspaces();
        let mut selected: Vec<_> = keyspaces
            .iter()
            .filter(|(_, keyspace)| request.keyspace.is_empty() || request.keyspace == keyspace.name)
            .collect();
        if selected.is_empty() && !request.keyspace.is_empty() {
            return answer(
                reply,
                Err(ControlError::NotFound(cx.leader.keyspaces().keyspace_not_found(&request.keyspace))),
            );
        }
        selected.sort_unstable_by_key(|(_, keyspace)| &keyspace.name);
        let only = selected.first().filter(|_| !request.keyspace.is_empty()).map(|(id, _)| **id);
        let mut advice = Vec::new();
        for (id, keyspace) in selected {
            let schedulers = self.slots.iter().filter_map(|slot| slot.scheduler.as_ref());
            advice.extend(schedulers.flat_map(|scheduler| scheduler.advise(*id, keyspace, now)));
        }
        self.hot_keys.complete_advice(cx, only, advice, reply);
    }

    fn submit(
        &mut self,
        cx: &mut Context,
        procedures: &mut ProcedureRunner,
        slot: usize,
        proposal: Proposal,
        now: BootTime,
    ) {
        let Proposal { token, label, cluster, planned, action } = proposal;
        match procedures.submit(cx, action, Origin::Scheduler { cluster, planned }, now) {
            Ok(id) => {
                let is_stored = procedures.describe(id).is_some();
                if let Some(label) = label.filter(|_| is_stored) {
                    cx.leader.metrics().count_sharding(label, "begun");
                }
                self.running
                    .insert(id, RunningProposal { slot, token, count_as: label.filter(|_| !is_stored) });
            }
            Err(SubmitError::Outdated) => self.report(slot, token, ProposalResult::Skipped),
            Err(SubmitError::Refused(error)) => {
                label.iter().for_each(|label| cx.leader.metrics().count_sharding(label, "refused"));
                self.report(slot, token, ProposalResult::Refused(error.to_string()));
            }
        }
    }

    fn report(&mut self, slot: usize, token: u64, result: ProposalResult) {
        if let Some(slot) = self.slots.get_mut(slot) {
            slot.outcomes.push(ProposalOutcome { token, result });
        }
    }
}
