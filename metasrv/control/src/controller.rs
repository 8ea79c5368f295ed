//! The control loop: one task per term that owns the procedures, the operator settings and the failover
//! brake.
//!
//! The loop never waits for I/O. A transaction or an instruction runs on a background task, whose result
//! wakes the loop, so a slow store does not delay failure detection. Procedures and failovers claim their
//! regions before they start, and keep the claims until their outcome is certain.

use std::ops::Deref;
use std::sync::Arc;

use metasrv_base::conditions::Kind;
use metasrv_core::guard::{Rule, holds};
use metasrv_core::time::BootTime;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::commands::queue::{CommandQueue, ControlHandle};
use crate::context::{Context, TICK_INTERVAL, view};
use crate::schedulers::{self, Scheduler};
use crate::state::ControlState;
use metasrv_leader::{Leader, LeaderRequest, PreparedTerm, StartedLeader, answer};

/// A leader together with the handle of its control loop. Dereferences to the [`Leader`].
pub struct ActiveLeader {
    leader: Arc<Leader>,
    control: ControlHandle,
}

impl ActiveLeader {
    /// Returns the handle that sends commands to the control loop.
    pub fn control(&self) -> &ControlHandle {
        &self.control
    }
}

impl Deref for ActiveLeader {
    type Target = Leader;

    fn deref(&self) -> &Leader {
        &self.leader
    }
}

/// Starts a term and its control loop. The caller owns the returned tasks, which end with the term.
pub fn lead(prepared: PreparedTerm, read_back: BootTime) -> (Arc<ActiveLeader>, JoinSet<()>) {
    let started = prepared.lead(read_back);
    let schedulers = schedulers::periodic(started.balance_timing.round, started.leader.clock().now());
    start(started, schedulers)
}

/// Starts the control loop of a term with the given schedulers.
pub(crate) fn start(
    started: StartedLeader,
    schedulers: Vec<Box<dyn Scheduler>>,
) -> (Arc<ActiveLeader>, JoinSet<()>) {
    let StartedLeader { leader, mut tasks, mailbox, peers, pending_work: agenda, requests, balance_timing } =
        started;
    let (control, commands) = CommandQueue::new();
    let cx = Context::new(Arc::clone(&leader), mailbox, peers, balance_timing);
    // Inherited work is loaded on the loop's task, so that the election does not wait for it.
    tasks.spawn(async move {
        Controller { state: ControlState::new(cx, agenda, schedulers), commands }.run(requests).await
    });
    (Arc::new(ActiveLeader { leader, control }), tasks)
}

/// The state of the control loop and its incoming commands.
pub(crate) struct Controller {
    pub(crate) state: ControlState,
    pub(crate) commands: CommandQueue,
}

impl Controller {
    /// Runs until the term ends.
    async fn run(mut self, mut requests: mpsc::Receiver<LeaderRequest>) {
        let leader = Arc::clone(&self.state.cx.leader);
        let ended = leader.leadership().ended();
        tokio::pin!(ended);
        let _reset = GaugeReset(Arc::clone(&leader));
        let mut next_tick = leader.clock().now();
        loop {
            let wait = next_tick.since(leader.clock().now()).min(TICK_INTERVAL);
            let (mut request, mut command) = (None, None);
            tokio::select! {
                biased;
                // Callers whose result is already known must not get "unknown".
                () = &mut ended => return self.collect(),
                Some(received) = requests.recv() => request = Some(received),
                Some(received) = self.commands.receive() => command = Some(received),
                () = leader.control_loop().woken() => {}
                () = tokio::time::sleep(wait) => {}
            }
            next_tick = leader.nodes().run_walk(|| {
                // Results come first, so that a command sees the effects of the ones that were answered before it.
                self.collect();
                if let Some(request) = request {
                    self.serve(request);
                }
                if let Some(command) = command {
                    self.commands.dispatch(&mut self.state, command);
                }
                self.tick()
            });
        }
    }

    /// Applies the results of finished background tasks. This also runs after the lease has expired, so that
    /// callers get their replies.
    fn collect(&mut self) {
        let state = &mut self.state;
        let now = state.cx.leader.clock().now();
        state.monitors.collect(&mut state.cx);
        state.failover.collect(&mut state.cx, now);
        state.procedures.collect(&mut state.cx, now);
        state.schedulers.collect(&mut state.cx, &mut state.procedures, now);
        for finish in state.command_tasks.take_results() {
            finish(state);
        }
    }

    fn serve(&mut self, request: LeaderRequest) {
        let ControlState { cx, monitors, .. } = &mut self.state;
        match request {
            LeaderRequest::ListScheduling(reply) => {
                answer(reply, Ok(view::scheduling_of_all(cx, cx.leader.clock().now())))
            }
            LeaderRequest::FenceDropped(regions, reply) => monitors.dropped_regions.fence(cx, regions, reply),
            LeaderRequest::RecordDrops(entries, reply) => monitors.dropped_regions.record(cx, entries, reply),
        }
    }

    /// Ticks every part once. Returns the time at which the next tick is due.
    pub(crate) fn tick(&mut self) -> BootTime {
        let leader = &self.state.cx.leader;
        let now = leader.clock().now();
        // The lease can expire before the election ends the term. Work that started now would fail at once
        // and start again, and the loop would spin.
        if !holds(Rule::LoopNeedsLease, leader.leadership().holds_lease(now)) {
            return now + TICK_INTERVAL;
        }
        if let Some(stall) =
            leader.nodes().tick_silence_clock(leader.metrics().lags.get().is_behind(now), now)
        {
            self.state.cx.brake.stalled(stall);
        }
        leader.pacing().anticipate_overload(now);
        self.commands.dispatch_waiting(&mut self.state);
        let ControlState { cx, monitors, failover, procedures, schedulers, .. } = &mut self.state;
        monitors.settings.tick(cx, now);
        cx.publish_balance_mode();
        let udp_due = monitors.udp_silence.tick(cx, now);
        let ports_due = monitors.ports.tick(cx, now);
        monitors.quarantine.tick(cx, now);
        let count_due = monitors.fleet_health.tick(cx, now);
        monitors.reachability.tick(cx, now);
        monitors.impairment.tick(cx, now);
        monitors.applications.tick(cx, procedures, now);
        monitors.capacity.tick(cx, now);
        monitors.recovery.tick(cx, now);
        monitors.take_overs.tick(cx, procedures, now);
        failover.tick(cx, now);
        let procedures_due = procedures.tick(cx, now);
        monitors.placement_audit.tick(cx, now);
        monitors.followers.tick(cx, now);
        if !cx.leader.pacing().is_shedding() {
            schedulers.tick(cx, now);
        }
        monitors.history.tick(cx, now);
        ports_due.into_iter().chain(count_due).fold(procedures_due.min(udp_due), BootTime::min)
    }
}

/// Resets the leader's gauges, and its bad conditions about regions, when the loop exits. Otherwise a former leader
/// would report faults that have ended.
struct GaugeReset(Arc<Leader>);

impl Drop for GaugeReset {
    fn drop(&mut self) {
        self.0.metrics().reset_leader_gauges();
        self.0.metrics().lane_nodes.set(0);
        for kind in [
            Kind::KeyspaceMissing,
            Kind::KeyspaceMisplaced,
            Kind::KeyRulesConflict,
            Kind::KeyRulesDiffer,
            Kind::CrashLoop,
            Kind::OpeningsFail,
            Kind::StorageMissing,
        ] {
            self.0.metrics().found.clear_all(kind);
        }
    }
}

#[cfg(test)]
mod tests;
