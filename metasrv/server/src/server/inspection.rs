//! The `Inspection` gRPC service: exposes one replica's checks, settings, metrics and logs, and changes its
//! log filter.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::config::log_filter_error;
use metasrv_base::config::setting::SETTINGS;
use metasrv_base::http::HealthSource as _;
use metasrv_proto::admin::inspection_server::Inspection;
use metasrv_proto::admin::{
    InspectReplicaRequest, InspectReplicaResponse, LogFilter, ReadLogRequest, ReadLogResponse, ReplicaCheck,
    ReplicaSetting, SetLogFilterRequest, SetLogFilterResponse,
};
use tonic::{Request, Response, Status};

use super::grpc_status;
use super::health::ReplicaHealth;
use super::process::ProcessContext;
use crate::heartbeat::service::ReplicaState;

/// Maximum length of a log filter in bytes. Enough for the levels of a few dozen modules.
const MAX_FILTER_BYTES: usize = 1024;
/// Minimum duration of a temporary log filter.
const MIN_FILTER_DURATION: Duration = Duration::from_secs(1);
/// Maximum duration of a temporary log filter. Longer changes belong in the configuration.
const MAX_FILTER_DURATION: Duration = Duration::from_secs(24 * 60 * 60);

/// Implements the `Inspection` gRPC service.
pub struct InspectionService {
    name: String,
    shared: Arc<ReplicaState>,
    health: Arc<ReplicaHealth>,
    process: ProcessContext,
}

impl InspectionService {
    /// Creates the service for the replica called `name`.
    pub fn new(
        name: String,
        shared: Arc<ReplicaState>,
        health: Arc<ReplicaHealth>,
        process: ProcessContext,
    ) -> InspectionService {
        InspectionService { name, shared, health, process }
    }

    fn inspect(&self) -> Result<InspectReplicaResponse, Status> {
        let check = |check: metasrv_base::http::ReadinessCheck| ReplicaCheck {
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
            metrics.map_err(|error| Status::internal(format!("cannot render the metrics: {error}")))?;
        Ok(InspectReplicaResponse {
            name: self.name.clone(),
            checks: self.health.checks().into_iter().map(check).collect(),
            settings: settings.collect(),
            metrics: String::from_utf8_lossy(&metrics).into_owned(),
            log: Some(self.log_filter()),
        })
    }

    fn set_filter(&self, request: &SetLogFilterRequest) -> Result<SetLogFilterResponse, Status> {
        let SetLogFilterRequest { filter, for_ms, reason } = request;
        grpc_status::check_reason(reason)?;
        if filter.is_empty() {
            self.process.logs.clear_override().map_err(Status::internal)?;
        } else {
            if filter.len() > MAX_FILTER_BYTES {
                let what = format!("filter: must be at most {MAX_FILTER_BYTES} bytes long");
                return Err(Status::resource_exhausted(what));
            }
            if let Some(rule) = log_filter_error(filter) {
                return Err(Status::invalid_argument(format!("filter: {rule}")));
            }
            let lasts = Duration::from_millis(*for_ms);
            if !(MIN_FILTER_DURATION..=MAX_FILTER_DURATION).contains(&lasts) {
                return Err(Status::invalid_argument(format!(
                    "for_ms: must be between 1s and 24h, not {for_ms}ms"
                )));
            }
            let set = self.process.logs.set_override(filter, lasts, self.shared.clock.now());
            set.map_err(|error| Status::invalid_argument(format!("filter: {error}")))?;
        }
        let log = self.log_filter();
        tracing::warn!(
            filter = log.filter,
            ends_in_ms = log.ends_in_ms,
            reason,
            actor = &*metasrv_base::actor::Actor::current().name,
            "an operator set the log filter"
        );
        Ok(SetLogFilterResponse { name: self.name.clone(), log: Some(log) })
    }

    fn log_filter(&self) -> LogFilter {
        let now = self.process.logs.filter_status(self.shared.clock.now());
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
        grpc_status::count_and_respond(&self.shared, "inspect_replica", self.inspect())
    }

    async fn read_log(&self, request: Request<ReadLogRequest>) -> Result<Response<ReadLogResponse>, Status> {
        grpc_status::count_and_respond(
            &self.shared,
            "read_log",
            Ok(self.process.logs.recent().read(request.get_ref())),
        )
    }

    async fn set_log_filter(
        &self,
        request: Request<SetLogFilterRequest>,
    ) -> Result<Response<SetLogFilterResponse>, Status> {
        grpc_status::count_and_respond(&self.shared, "set_log_filter", self.set_filter(request.get_ref()))
    }
}
