//! Liveness and readiness checks of a replica.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::format::format_duration;
use metasrv_base::http::{HealthSource, ReadinessCheck};
use metasrv_base::metrics::Metrics;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::admin_server::AdminServer;
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::admin::AdminService;
use crate::election::ElectionHandle;
use crate::election::observer::ElectionView;
use crate::heartbeat::service::{HeartbeatService, ReplicaState};

/// Time between two updates of the gRPC health service.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Computes this replica's liveness and readiness.
pub struct ReplicaHealth {
    shared: Arc<ReplicaState>,
    shutdown: watch::Receiver<bool>,
}

impl ReplicaHealth {
    /// Creates the health source. The replica reports not ready once `shutdown` is true.
    pub fn new(shared: Arc<ReplicaState>, shutdown: watch::Receiver<bool>) -> ReplicaHealth {
        ReplicaHealth { shared, shutdown }
    }

    fn leads(&self) -> bool {
        self.shared.leading().is_some()
    }

    /// Checks that a leader is known. A stale view of the election does not count.
    fn check_leader(&self, view: &ElectionView) -> Result<String, String> {
        if self.leads() {
            return Ok("this replica leads".to_owned());
        }
        let Some(leader) = &view.leader else { return Err("no leader is known".to_owned()) };
        match view.stale_age(self.shared.clock.now()) {
            Some(age) => {
                Err(format!("no leader is known: the election was last read {} ago", format_duration(age)))
            }
            None if view.own_addr.as_ref() == Some(&leader.addr) => Ok(format!(
                "this replica has the election key of term {}, but does not lead now",
                leader.term
            )),
            None => Ok(format!("{} at {} leads term {}", leader.name, leader.addr, leader.term)),
        }
    }

    /// Checks that this replica has loaded the stored state. A standby without it would have to read it
    /// before leading.
    fn check_mirror(&self) -> Result<String, String> {
        let Some(mirror) = &self.shared.mirror else { return Ok("embedded".to_owned()) };
        match mirror.freshness() {
            _ if self.leads() => Ok("this replica leads".to_owned()),
            Some(standing) => {
                Ok(format!("at revision {}, as of {} ms ago", standing.revision, standing.as_of_ms_ago))
            }
            None => Err("the stored state has not been loaded yet".to_owned()),
        }
    }
}

impl HealthSource for ReplicaHealth {
    /// Checks only that the election loop is running. Liveness ignores etcd on purpose, so that an etcd
    /// outage does not restart every replica.
    fn live(&self) -> Result<(), String> {
        self.shared.election.as_ref().map_or(Ok(()), ElectionHandle::check_alive)
    }

    fn checks(&self) -> Vec<ReadinessCheck> {
        let view = self.shared.view.borrow().clone();
        let store = if self.shared.election.is_none() {
            let found = self.shared.metrics.found.current(self.shared.clock.now());
            let failed = found.into_iter().find(|condition| condition.kind == Kind::StoreFailed);
            failed.map_or(Ok("embedded".to_owned()), |condition| Err(condition.description))
        } else {
            view.check_fresh(self.shared.clock.now()).map(|()| "etcd responds".to_owned())
        };
        let leaving = if *self.shutdown.borrow() {
            Err("this replica is shutting down".to_owned())
        } else {
            Ok("no".to_owned())
        };
        vec![
            ReadinessCheck { name: "store", outcome: store },
            ReadinessCheck { name: "mirror", outcome: self.check_mirror() },
            ReadinessCheck { name: "leader", outcome: self.check_leader(&view) },
            ReadinessCheck { name: "installation", outcome: self.shared.installations.check_health() },
            ReadinessCheck { name: "leaving", outcome: leaving },
        ]
    }
}

/// Keeps the gRPC health service and the readiness and condition metrics up to date. Never returns.
///
/// The service name `""` reports readiness. `Heartbeat` is serving only on the leader, and `Admin` on every
/// replica.
pub async fn report(health: Arc<ReplicaHealth>, reporter: HealthReporter) {
    loop {
        let ready = health.checks().iter().all(|check| check.outcome.is_ok());
        let as_status = |serving| if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        reporter.set_service_status("", as_status(ready)).await;
        health.shared.metrics.ready.set(i64::from(ready));
        update_process_metrics(&health.shared.metrics, health.shared.clock.now());
        update_condition_metrics(&health.shared.metrics, health.shared.clock.now());
        if health.leads() {
            reporter.set_serving::<HeartbeatService>().await;
        } else {
            reporter.set_not_serving::<HeartbeatService>().await;
        }
        reporter.set_serving::<AdminServer<AdminService>>().await;
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

/// Reports the dropped log lines and the slow name lookups, which lower crates record for the whole process.
fn update_process_metrics(metrics: &Metrics, now: BootTime) {
    let dropped = &metrics.log_lines_dropped;
    dropped.inc_by(metasrv_trace::stderr::dropped_lines().saturating_sub(dropped.get()));
    for (host, problem) in metasrv_tls::resolve::take_problems() {
        metrics.found.raise(Kind::NameLookupSlow, &host, &problem, now);
    }
}

/// Sets the `conditions` gauge to the number of active conditions of each kind.
fn update_condition_metrics(metrics: &Metrics, now: BootTime) {
    let current = metrics.found.current(now);
    for kind in Kind::ALL {
        let count = current.iter().filter(|condition| condition.kind == *kind).count();
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        metrics.conditions.with_label_values(&[kind.name()]).set(count);
    }
}
