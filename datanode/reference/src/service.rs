//! The gRPC service `KeyValue`, through which clients read and write the datanode's regions.

use std::sync::Arc;
use std::time::Duration;

use datanode::{
    Epoch, FollowerGuard, FollowerState, KeyRange, NotConfirmed, NotWritable, RegionAliveKeeper, RegionId,
    RequestKind,
};
use metasrv_proto::admin::key_value_server::KeyValue;
use metasrv_proto::admin::{
    DatanodeStatusRequest, DatanodeStatusResponse, DeleteRequest, DeleteResponse, GetRequest, GetResponse,
    KeyValuePair, PutRequest, PutResponse, ScanRequest, ScanResponse,
};
use metasrv_tls::incoming::Peer;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::access::{DataAccess, peer};
use super::backend::Backend;
use super::content::ScannedPage;
use super::metrics::{Metrics, Operation};
use super::replaced::ReplacedWriters;
use super::warm_up::WarmUpLimit;

/// Maximum size of a gRPC request: the largest pair, plus headroom.
pub const MAX_MESSAGE_BYTES: usize = 2 << 20;
/// Maximum size of a key in bytes.
const MAX_KEY_BYTES: usize = 4 << 10;
/// Maximum size of a value in bytes.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// Maximum time that a put waits while its region is being split, merged, or moved to this datanode.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// On a bucket, a put also waits for the duration of this many opens, which covers a merge.
/// [`MAX_EXTRA_WAIT`] caps the addition.
const EXTRA_WAIT_OPENS: u32 = 4;
const MAX_EXTRA_WAIT: Duration = Duration::from_secs(3);

/// Maximum number of region ids in a status response.
const MAX_LISTED_REGIONS: usize = 1_000;

/// Implements the `KeyValue` service: checks sizes, admits writes and confirms reads.
pub struct KeyValueService {
    node: u64,
    regions: Arc<dyn Backend>,
    keeper: Arc<RegionAliveKeeper>,
    access: DataAccess,
    warm_up_limit: Arc<WarmUpLimit>,
    metrics: Option<Arc<Metrics>>,
    replaced: ReplacedWriters,
}

impl KeyValueService {
    /// Creates the service of node `node`. `keeper` decides which of the regions are writable.
    pub fn new(node: u64, regions: Arc<dyn Backend>, keeper: Arc<RegionAliveKeeper>) -> KeyValueService {
        regions.attach(&keeper);
        let (access, replaced) = (DataAccess::default(), ReplacedWriters::default());
        KeyValueService {
            node,
            regions,
            keeper,
            access,
            warm_up_limit: Arc::default(),
            metrics: None,
            replaced,
        }
    }

    /// Sets the check of clients. The default one refuses all sidecars.
    pub fn with_access(self, access: DataAccess) -> KeyValueService {
        KeyValueService { access, ..self }
    }

    /// Checks that a request followed a route of this datanode's cluster, if it names one.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` for another cluster, and `INVALID_ARGUMENT` for a malformed header.
    pub fn check_request<T>(&self, request: &Request<T>) -> Result<(), Status> {
        Ok(self.keeper.check_request(request)?)
    }

    /// Returns the check of clients.
    pub fn access(&self) -> &DataAccess {
        &self.access
    }

    async fn authorize(&self, peer: &Peer, region_id: u64) -> Result<(), Status> {
        self.access.require(peer, &self.keeper, RegionId(region_id)).await
    }

    /// Limits the time for which the status reports that followers are warming up.
    pub fn with_warm_up_limit(self, warm_up_limit: Arc<WarmUpLimit>) -> KeyValueService {
        KeyValueService { warm_up_limit, ..self }
    }

    /// Records each request in `metrics`, if there are any.
    pub fn with_metrics(self, metrics: Option<Arc<Metrics>>) -> KeyValueService {
        KeyValueService { metrics, ..self }
    }

    async fn measure<T>(
        &self,
        operation: Operation,
        request: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let began = self.metrics.as_ref().map(|metrics| (metrics, Instant::now()));
        let result = request.await;
        if let Some((metrics, began)) = began {
            metrics.observe(operation, began, result.as_ref().err());
        }
        result
    }

    /// Writes one pair for the client `peer`, and returns the epoch of the write.
    ///
    /// # Errors
    /// The gRPC status for the client, as listed in docs/deploy/key-value-store.md.
    pub async fn write(&self, peer: &Peer, put: PutRequest) -> Result<Epoch, Status> {
        self.authorize(peer, put.region_id).await?;
        self.measure(Operation::Put, self.change(put.region_id, put.key, Some(put.value))).await
    }

    async fn change(&self, region_id: u64, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<Epoch, Status> {
        check_size("key", &key, MAX_KEY_BYTES)?;
        check_size("value", value.as_deref().unwrap_or_default(), MAX_VALUE_BYTES)?;
        let region = region(region_id)?;
        let open_time = self.regions.abilities().remote_storage.map(|storage| storage.open_time());
        let gap = ADMIT_TIMEOUT + (open_time.unwrap_or_default() * EXTRA_WAIT_OPENS).min(MAX_EXTRA_WAIT);
        let guard = self.keeper.admit(region, &key, gap).await;
        let guard = guard.or_else(|error| self.regions.stale_guard(region).ok_or(error))?;
        let epoch = guard.epoch();
        let request = self.keeper.track_request(region, RequestKind::Write);
        let written = self.regions.write(&self.keeper, guard, key, value).await;
        request.finish(&written);
        if written.as_ref().is_err_and(|status| status.code() == Code::FailedPrecondition) {
            self.replaced.check(&self.regions, &self.keeper, region, epoch);
        }
        written.map(|()| epoch)
    }

    async fn read_value(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let GetRequest { region_id, key, max_age_ms } = request.into_inner();
        check_size("key", &key, MAX_KEY_BYTES)?;
        let region = region(region_id)?;
        if let Some(guard) = self.follower_guard(region, Some(&key), max_age_ms).await? {
            let value = self.regions.get(region, &key).await?;
            guard.check()?;
            return Ok(Response::new(GetResponse { value }));
        }
        self.keeper.covers(region, &key)?;
        let value = self.read(region, max_age_ms, self.regions.get(region, &key)).await?;
        // Check again, because a split may have moved the key to another region during the read.
        self.keeper.covers(region, &key)?;
        Ok(Response::new(GetResponse { value }))
    }

    async fn read_page(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        let ScanRequest { region_id, start, limit, max_age_ms } = request.into_inner();
        // A client continues a scan at the last key plus a zero byte, so `start` may exceed the key limit by
        // that byte.
        check_size("start", start.strip_suffix(&[0]).unwrap_or(&start), MAX_KEY_BYTES)?;
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let region = region(region_id)?;
        if let Some(guard) = self.follower_guard(region, None, max_age_ms).await? {
            let page = self.regions.scan(region, &start, limit, guard.range()).await?;
            guard.check()?;
            return Ok(scan_response(page, guard.range().cloned()));
        }
        let range = self.keeper.range(region);
        let scanned =
            self.read(region, max_age_ms, self.regions.scan(region, &start, limit, range.as_ref())).await?;
        if self.keeper.range(region) != range {
            return Err(Status::failed_precondition(format!(
                "the key range of region {region} changed during the request. Refresh the route and retry"
            )));
        }
        Ok(scan_response(scanned, range))
    }

    /// Admits a read at a follower. Returns `None` unless the region is open here only as a follower: a
    /// migration's target answers as a candidate, which also works on a storage that does not fence.
    async fn follower_guard(
        &self,
        region: RegionId,
        key: Option<&[u8]>,
        max_age_ms: Option<u64>,
    ) -> Result<Option<FollowerGuard>, Status> {
        if !self.keeper.is_follower(region) || self.keeper.region(region).is_some() {
            return Ok(None);
        }
        Ok(Some(self.keeper.follower_guard(region, key, required_age(max_age_ms)?).await?))
    }

    /// Runs a confirmed read within the storage's time limit.
    async fn read<T>(
        &self,
        region: RegionId,
        max_age_ms: Option<u64>,
        read: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let request = self.keeper.track_request(region, RequestKind::Read);
        let confirmed = self.read_and_confirm(region, max_age_ms, read);
        let result = match self.regions.read_timeout() {
            None => confirmed.await,
            Some(limit) => tokio::time::timeout(limit, confirmed).await.unwrap_or_else(|_| {
                Err(Status::unavailable(format!(
                    "the read did not finish within {limit:?}, because the bucket is slow or unavailable"
                )))
            }),
        };
        request.finish(&result);
        result
    }

    /// Runs `read`, and confirms that the result includes every write acknowledged more than `max_age_ms`
    /// ago. `None` requires all acknowledged writes.
    async fn read_and_confirm<T>(
        &self,
        region: RegionId,
        max_age_ms: Option<u64>,
        read: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let age = max_age_ms.map(Duration::from_millis);
        match self.keeper.read_guard(region) {
            Ok(guard) => {
                let found = read.await?;
                let confirmed = match age {
                    None => guard.confirm().await,
                    Some(age) => guard.confirm_within(age).await,
                };
                confirmed.map(|()| found).map_err(|error| match error {
                    NotConfirmed::Replaced { epoch, .. } => {
                        self.replaced.check(&self.regions, &self.keeper, region, epoch);
                        Status::failed_precondition(error.to_string())
                    }
                    NotConfirmed::Unknown { .. } => Status::unavailable(error.to_string()),
                })
            }
            Err(NotWritable::Candidate(_)) => {
                let epoch = self.keeper.region(region).map(|open| open.epoch()).unwrap_or_default();
                self.regions.refresh(region, epoch, required_age(max_age_ms)?).await?;
                read.await
            }
            Err(error) => Err(error.refusal()),
        }
    }
}

/// Returns the maximum age of a read at a copy of the region. Only the writer serves a read that has none.
fn required_age(max_age_ms: Option<u64>) -> Result<Duration, Status> {
    let refusal = || {
        Status::failed_precondition(
            "another datanode is the region's writer. Send the read to the writer, or set max_age_ms",
        )
    };
    max_age_ms.map(Duration::from_millis).ok_or_else(refusal)
}

fn scan_response(page: ScannedPage, range: Option<KeyRange>) -> Response<ScanResponse> {
    let pairs = page.pairs.into_iter().map(|(key, value)| KeyValuePair { key, value }).collect();
    Response::new(ScanResponse { pairs, more: page.more, range })
}

fn region(region_id: u64) -> Result<RegionId, Status> {
    if region_id == 0 {
        Err(Status::invalid_argument("region_id: must be at least 1"))
    } else {
        Ok(RegionId(region_id))
    }
}

fn check_size(field: &str, bytes: &[u8], limit: usize) -> Result<(), Status> {
    if bytes.len() > limit {
        return Err(Status::resource_exhausted(format!(
            "{field}: must have at most {limit} bytes, but has {}",
            bytes.len()
        )));
    }
    Ok(())
}

#[tonic::async_trait]
impl KeyValue for KeyValueService {
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.check_request(&request)?;
        let Epoch(epoch) = self.write(&peer(&request), request.into_inner()).await?;
        Ok(Response::new(PutResponse { epoch }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        self.check_request(&request)?;
        self.authorize(&peer(&request), request.get_ref().region_id).await?;
        let DeleteRequest { region_id, key } = request.into_inner();
        let Epoch(epoch) = self.measure(Operation::Delete, self.change(region_id, key, None)).await?;
        Ok(Response::new(DeleteResponse { epoch }))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        self.check_request(&request)?;
        self.authorize(&peer(&request), request.get_ref().region_id).await?;
        self.measure(Operation::Get, self.read_value(request)).await
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        self.check_request(&request)?;
        self.authorize(&peer(&request), request.get_ref().region_id).await?;
        self.measure(Operation::Scan, self.read_page(request)).await
    }

    async fn status(
        &self,
        request: Request<DatanodeStatusRequest>,
    ) -> Result<Response<DatanodeStatusResponse>, Status> {
        self.check_request(&request)?;
        let (past, followers) = (self.keeper.past_their_leases(), self.keeper.followers());
        let missing = self.keeper.readiness_obstacle();
        let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        Ok(Response::new(DatanodeStatusResponse {
            node_id: self.node,
            open_regions: count(self.keeper.len()),
            writable_regions: count(self.keeper.writable()),
            regions_past_lease: count(past.len()),
            region_ids_past_lease: past.into_iter().take(MAX_LISTED_REGIONS).map(|region| region.0).collect(),
            storage_outage: self.regions.outage().or_else(|| failed_checks(&self.keeper)).unwrap_or_default(),
            followers: count(followers.len()),
            followers_warm: count(followers.iter().filter(|copy| copy.state == FollowerState::Warm).count()),
            warming_up: missing.is_some() || (!self.keeper.is_warmed_up() && !self.warm_up_limit.is_over()),
            not_ready: missing.unwrap_or_default(),
            region_loads: self.regions.loads(),
            storage_changed: self.keeper.is_storage_changed(),
        }))
    }
}

/// Describes the failing storage checks. A single failure does not count, because one slow sync can cause it.
fn failed_checks(keeper: &RegionAliveKeeper) -> Option<String> {
    let health = keeper.write_health();
    let error = health.error.filter(|_| health.failed_checks > 1)?;
    Some(format!("storage checks have failed for {} s: {error}", health.duration.as_secs()))
}
