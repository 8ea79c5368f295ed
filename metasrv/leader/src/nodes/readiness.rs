//! Records the write health in a heartbeat, and decides whether a process may report itself as ready.

use std::sync::atomic::Ordering;

use metasrv_core::id::Incarnation;
use metasrv_core::impairment::{Calls, Service};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::WriteHealth;

use super::NodeTable;
use super::locked::LockedNode;
use super::node::Node;
use super::write_health::Standing;

/// The part of a heartbeat response that depends on the write health.
#[derive(Clone, Copy, Default, Debug)]
pub struct HealthReply {
    /// Whether the response requests current storage checks.
    pub checks_wanted: bool,
    /// Whether the process is not ready, even if it was before.
    pub is_readiness_withdrawn: bool,
}

impl NodeTable {
    /// Makes the control loop examine the write health of all datanodes.
    pub fn request_health_review(&self) {
        self.health_review.store(true, Ordering::Relaxed);
    }

    /// Returns whether a heartbeat has requested a review of the applications since the last call.
    pub fn take_application_review(&self) -> bool {
        self.application_review.swap(false, Ordering::Relaxed)
    }

    /// Returns whether a review was requested since the last call.
    pub fn take_health_review(&self) -> bool {
        self.health_review.swap(false, Ordering::Relaxed)
    }

    /// Records the write health in a heartbeat.
    pub fn record_write_health(
        &self,
        node: &mut LockedNode<'_>,
        process: Incarnation,
        report: Option<&WriteHealth>,
        now: BootTime,
    ) -> HealthReply {
        let entry = node.open().1;
        let has_state = entry.health.vitals().checks().is_some() || entry.health.has_troubled_regions();
        if !entry.process.is(process) || (report.is_none() && !has_state) {
            return HealthReply::default();
        }
        let regions = entry.regions.len();
        let health = &mut *entry.health;
        health.record(report.unwrap_or(&WriteHealth::default()), regions, now);
        if health.vitals().is_failing() || health.has_troubled_regions() {
            self.request_health_review();
        }
        let is_unsettled = |calls: Calls| calls.wants_trial || calls.keep_failing();
        if (health.needs_keyspace() && health.standing() != Some(&Standing::Good))
            || health.vitals().calls().is_some_and(is_unsettled)
            || health.awaits_keyspace_rules()
        {
            self.application_review.store(true, Ordering::Relaxed);
        }
        let is_readiness_withdrawn =
            matches!(health.standing(), Some(Standing::FailsAlone | Standing::LacksKeyspace(_)));
        HealthReply { checks_wanted: health.checks_wanted(), is_readiness_withdrawn }
    }

    /// Returns the reason why a new process must not report itself as ready. Empty if it can serve.
    pub fn readiness_obstacle(&self, node: Option<&Node>, process: Incarnation) -> String {
        let Some(entry) = node.filter(|entry| entry.process.is(process)) else {
            return "the leader has not admitted this process yet".to_owned();
        };
        let vitals = entry.health.vitals();
        let calls = vitals.calls().unwrap_or_default();
        match entry.health.standing() {
            Some(Standing::LacksKeyspace(why)) => return why.clone(),
            _ if calls.run.failed => return entry.describe_problems(),
            None if entry.health.needs_keyspace() => {
                return "the leader has not looked for its keyspace yet".to_owned();
            }
            Some(Standing::OnTrial | Standing::FailsAlone) if !calls.succeed() => {
                return "it waits for a call of the application to succeed".to_owned();
            }
            _ => {}
        }
        match vitals.can_serve() {
            Service::Works => String::new(),
            Service::PortUnproven if vitals.probes().count == 0 => {
                "the leader has not probed its port yet".to_owned()
            }
            Service::PortUnproven => entry.describe_port_failure(),
            Service::Fails(_) => entry.describe_problems(),
            _ => "its latest storage check has not passed".to_owned(),
        }
    }
}
