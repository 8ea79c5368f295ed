//! The `Inspection` service: what an operator looks at in an incident, and turns up. Each replica answers for itself.

use std::sync::Arc;
use std::time::Duration;

use metasrv_proto::admin::inspection_server::Inspection;
use metasrv_proto::admin::{
    InspectReplicaRequest, InspectReplicaResponse, LogFilter, ReadLogRequest, ReadLogResponse, ReplicaCheck,
    ReplicaSetting, SetLogFilterRequest, SetLogFilterResponse,
};
use tonic::{Request, Response, Status};

use super::health::ReplicaHealth;
use super::process::Process;
use super::status;
use crate::config::setting::SETTINGS;
use crate::config::wrong_level;
use crate::heartbeat::service::Shared;
use crate::http::HealthSource as _;

/// Bytes of a filter: levels of a few dozen modules.
const FILTER_BYTES: usize = 1024;
/// A filter lasts at least so long.
const LEAST: Duration = Duration::from_secs(1);
/// And at most so long: longer is a matter of the configuration.
const MOST: Duration = Duration::from_secs(24 * 60 * 60);

/// The service.
pub struct InspectionService {
    name: String,
    shared: Arc<Shared>,
    health: Arc<ReplicaHealth>,
    process: Process,
}

impl InspectionService {
    /// Of the replica of this name.
    pub fn new(
        name: String,
        shared: Arc<Shared>,
        health: Arc<ReplicaHealth>,
        process: Process,
    ) -> InspectionService {
        InspectionService { name, shared, health, process }
    }

    fn inspect(&self) -> Result<InspectReplicaResponse, Status> {
        let check = |check: crate::http::Check| ReplicaCheck {
            name: check.name.to_owned(),
            ok: check.outcome.is_ok(),
            what: check.outcome.unwrap_or_else(|wrong| wrong),
        };
        let settings = SETTINGS.iter().filter_map(|setting| {
            let value = self.process.settings.get(setting.name)?;
            Some(ReplicaSetting {
                name: setting.name.to_owned(),
                value: value.text.clone(),
                source: value.source.to_string(),
            })
        });
        let metrics = self.shared.metrics.render();
        let metrics =
            metrics.map_err(|error| Status::internal(format!("metrics cannot be rendered: {error}")))?;
        Ok(InspectReplicaResponse {
            name: self.name.clone(),
            checks: self.health.checks().into_iter().map(check).collect(),
            settings: settings.collect(),
            metrics: String::from_utf8_lossy(&metrics).into_owned(),
            log: Some(self.log()),
        })
    }

    fn set_filter(&self, request: &SetLogFilterRequest) -> Result<SetLogFilterResponse, Status> {
        let SetLogFilterRequest { filter, for_ms, reason } = request;
        status::reason(reason)?;
        if filter.is_empty() {
            self.process.logs.set_back().map_err(Status::internal)?;
        } else {
            if filter.len() > FILTER_BYTES {
                let what = format!("filter (bytes): at most {FILTER_BYTES} are accepted");
                return Err(Status::resource_exhausted(what));
            }
            if let Some(rule) = wrong_level(filter) {
                return Err(Status::invalid_argument(format!("filter: {rule}")));
            }
            let lasts = Duration::from_millis(*for_ms);
            if !(LEAST..=MOST).contains(&lasts) {
                return Err(Status::invalid_argument(format!("for_ms: {for_ms} is not from 1 s to 24 h")));
            }
            let set = self.process.logs.set_for(filter, lasts, self.shared.clock.now());
            set.map_err(|error| Status::invalid_argument(format!("filter: {error}")))?;
        }
        let log = self.log();
        tracing::warn!(
            filter = log.filter,
            ends_in_ms = log.ends_in_ms,
            reason,
            actor = &*crate::actor::Actor::current().name,
            "an operator set the log filter"
        );
        Ok(SetLogFilterResponse { name: self.name.clone(), log: Some(log) })
    }

    fn log(&self) -> LogFilter {
        let now = self.process.logs.in_force(self.shared.clock.now());
        LogFilter {
            filter: now.filter,
            configured: now.configured,
            ends_in_ms: u64::try_from(now.left.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

#[tonic::async_trait]
impl Inspection for InspectionService {
    async fn inspect_replica(
        &self,
        _: Request<InspectReplicaRequest>,
    ) -> Result<Response<InspectReplicaResponse>, Status> {
        status::counted(&self.shared, "inspect_replica", self.inspect())
    }

    async fn read_log(&self, request: Request<ReadLogRequest>) -> Result<Response<ReadLogResponse>, Status> {
        status::counted(&self.shared, "read_log", Ok(self.process.logs.recent().read(request.get_ref())))
    }

    async fn set_log_filter(
        &self,
        request: Request<SetLogFilterRequest>,
    ) -> Result<Response<SetLogFilterResponse>, Status> {
        status::counted(&self.shared, "set_log_filter", self.set_filter(request.get_ref()))
    }
}
