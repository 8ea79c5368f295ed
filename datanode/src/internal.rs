//! The parts of the SDK from which another crate of this repository builds a proxy or a supervisor. Needs the feature
//! `internal`. The compatibility promise does not cover this module, or any other item behind that feature.

use std::time::Duration;

use metasrv_proto::admin::KeyRules;

pub use crate::lease::key_samples::Sampling;
use crate::shard::Error;
pub use crate::shard::error::{RETRY, has_outcome, record_outcome};
pub use crate::shard::forward::Forwarder;
pub use crate::shard::http::client::{CallError, Client};
pub use crate::shard::http::connection::socket::{HangUp, StreamLimit};
pub use crate::shard::http::connection::{
    Allowance, Callers, STREAM_WINDOW, check_head, head_bytes, is_harmless_head,
};
pub use crate::shard::http::listener::serve_port;
pub use crate::shard::http::relay::{Relay, from_status};
pub use crate::shard::metrics::{Metrics, Operation};
pub use crate::shard::node::ADMIT_WAIT;
pub use crate::supervisor::{FINAL_CERTIFY_TIMEOUT, StopSignals, exit_certificate};
use crate::{
    HeartbeatTask, NotAdmitted, NotMoved, RegionAliveKeeper, RegionId, RegionLeaseHandle, WriteGuard,
};

/// The wrapper for the bodies that a proxy passes on.
pub mod body {
    pub use crate::shard::http::body::{MAX_BUFFERED_BYTES, Pipe, Reading, Source};
}

/// The rules of a proxy for headers.
pub mod headers {
    pub use crate::shard::http::headers::{
        INSTALLATION, accept_trailers, append_forwarded, is_forwarded, members, prepare_request,
        prepare_response, remove_hop_by_hop, wants_upgrade,
    };
}

/// The traits through which a proxy observes and limits what its clients hold.
pub mod meter {
    pub use crate::shard::http::meter::{
        Admission, BlockCharge, ConnectionMeter, ExchangeMeter, Farewell, Pacer, Place, SMALL_BYTES,
        UploadMeter,
    };
}

/// Bodies and upgraded connections that end when their key's owner changes.
pub mod stream {
    pub use crate::shard::http::stream::{
        Asked, Direction, ENDED, Ending, Gate, Kept, Upgrade, declared_length, end_with, grpc_status,
        is_events, is_grpc, relay,
    };
}

/// Sets the key rules and the remembered regions that a sidecar's heartbeats report.
pub fn describe_sidecar(keeper: &RegionAliveKeeper, rules: KeyRules, remembered_region_ids: Vec<u64>) {
    keeper.health.describe_sidecar(rules, remembered_region_ids);
}

/// Enables lookups by key. Call it before any region is opened.
pub fn index_ranges(keeper: &RegionAliveKeeper) {
    keeper.index_ranges();
}

/// Returns the open region whose range has the key. Needs [`index_ranges`].
pub fn find_region(keeper: &RegionAliveKeeper, key: &[u8]) -> Option<RegionId> {
    keeper.open_regions().find(key)
}

/// Like [`RegionAliveKeeper::admit`] with [`ADMIT_WAIT`], and samples the key in the given way.
pub async fn admit(
    keeper: &RegionAliveKeeper,
    sampling: Sampling,
    region: RegionId,
    key: &[u8],
) -> Result<WriteGuard, NotAdmitted> {
    keeper.admit_as(sampling, region, key, ADMIT_WAIT).await
}

/// Samples a key without a request, if the region is open and has the key.
pub fn sample(keeper: &RegionAliveKeeper, sampling: Sampling, region: RegionId, key: &[u8]) {
    if let Some(open) = keeper.region(region)
        && let Some(range) = open.range().filter(|range| range.has_key(key))
    {
        open.samples().record(sampling, &range, key);
    }
}

/// Returns whether writes to a region were stopped under its current epoch.
pub fn is_stopped(lease: &RegionLeaseHandle) -> bool {
    lease.is_stopped()
}

/// Like [`HeartbeatTask::shutdown`], but stops waiting for migrations when `hurry` resolves with a reason. `close` runs
/// once writes are stopped, and metasrv learns of the stop only after it has ended.
pub async fn shutdown_with(
    task: &HeartbeatTask,
    limit: Duration,
    hurry: impl Future<Output = String>,
    close: impl Future<Output = ()>,
) -> Result<(), NotMoved> {
    task.shutdown_with(limit, hurry, close).await
}

/// Returns an error for which [`Error::is_overloaded`] is true.
pub fn overloaded(why: &str) -> Error {
    Error::overloaded(why)
}

/// Returns whether a status stands for such an error, also one of another node.
pub fn is_overloaded(status: &tonic::Status) -> bool {
    Error::from_marked(status).is_some_and(|error| error.is_overloaded())
}
