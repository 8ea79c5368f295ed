//! All parts of the control loop in one value. Only the controller and the commands take it.

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::Assessment;

use crate::context::Context;
use crate::context::settings::OperatorSettings;
use crate::context::tasks::Tasks;
use crate::failover::Failover;
use crate::monitors::Monitors;
use crate::procedures::runner::ProcedureRunner;
use crate::schedulers::Scheduler;
use crate::schedulers::runner::SchedulerRunner;
use metasrv_leader::PendingWork;

/// The last part of a command, which runs in the loop after the command's background task.
pub(crate) type Continuation = Box<dyn FnOnce(&mut ControlState) + Send>;

/// The state that the control loop owns.
pub struct ControlState {
    pub(crate) cx: Context,
    pub(crate) monitors: Monitors,
    pub(crate) failover: Failover,
    pub(crate) procedures: ProcedureRunner,
    pub(crate) schedulers: SchedulerRunner,
    /// Background tasks of commands that continue in the loop.
    pub(crate) command_tasks: Tasks<Continuation>,
    pub(crate) assessment: CachedAssessment,
    /// Number of plans that are running for `balance show`.
    pub(crate) balance_previews: usize,
}

/// The last assessment of the cluster's health.
#[derive(Default)]
pub(crate) struct CachedAssessment {
    pub(crate) value: Assessment,
    pub(crate) expires_at: BootTime,
    /// Version of the operator settings at the time. A change of them invalidates the assessment.
    pub(crate) settings_version: u64,
}

impl ControlState {
    /// Loads the operator settings of earlier terms, and resumes their procedures.
    pub(crate) fn new(
        mut cx: Context,
        inherited: PendingWork,
        schedulers: Vec<Box<dyn Scheduler>>,
    ) -> ControlState {
        let now = cx.leader.clock().now();
        cx.settings =
            OperatorSettings::load(inherited.node_settings, inherited.failover_setting, now, wall_clock_ms())
                .with_balance(inherited.balance_setting, inherited.balances_by_default);
        cx.publish_balance_mode();
        let resumed = crate::procedures::resume::resume_all(&cx, inherited.procedures, inherited.since);
        ControlState {
            procedures: ProcedureRunner::new(&mut cx, resumed),
            cx,
            monitors: Monitors::new(now),
            failover: Failover::default(),
            schedulers: SchedulerRunner::new(schedulers),
            command_tasks: Tasks::default(),
            assessment: CachedAssessment::default(),
            balance_previews: 0,
        }
    }
}
