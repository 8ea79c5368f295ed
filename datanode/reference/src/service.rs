//! The gRPC service `KeyValue`: what a client of a sharded system would call.

use std::sync::Arc;
use std::time::Duration;

use datanode::{Epoch, NotConfirmed, NotWritable, RegionAliveKeeper, RegionId};
use metasrv_proto::admin::key_value_server::KeyValue;
use metasrv_proto::admin::{
    DatanodeStatusRequest, DatanodeStatusResponse, DeleteRequest, DeleteResponse, GetRequest, GetResponse,
    KeyValuePair, PutRequest, PutResponse, ScanRequest, ScanResponse,
};
use tonic::{Request, Response, Status};

use super::backend::Backend;

/// Bytes of one request: the largest pair, and room.
pub const MESSAGE_BYTES: usize = 2 << 20;
/// Bytes of a key.
const KEY_BYTES: usize = 4 << 10;
/// Bytes of a value.
pub const VALUE_BYTES: usize = 1 << 20;

/// A put waits so long while its region is split, merged, or given to this datanode.
const GAP: Duration = Duration::from_secs(1);

/// On a bucket the wait is longer by this many opens, which covers a merge, but by no more than [`MAX_EXTRA_GAP`].
const OPENS_PER_GAP: u32 = 4;
const MAX_EXTRA_GAP: Duration = Duration::from_secs(3);

/// Regions that an answer names.
const MOST_NAMED: usize = 1_000;

/// See the module.
pub struct KeyValueService {
    node: u64,
    regions: Arc<dyn Backend>,
    keeper: Arc<RegionAliveKeeper>,
}

impl KeyValueService {
    /// Of this node, over these regions; the keeper says which of them may be written to.
    pub fn new(node: u64, regions: Arc<dyn Backend>, keeper: Arc<RegionAliveKeeper>) -> KeyValueService {
        regions.attach(&keeper);
        KeyValueService { node, regions, keeper }
    }

    /// Writes one pair, and returns the epoch under which it did.
    ///
    /// # Errors
    /// What the client is told: docs/datanode.md.
    pub async fn write(&self, put: PutRequest) -> Result<Epoch, Status> {
        self.change(put.region_id, put.key, Some(put.value)).await
    }

    async fn change(&self, region_id: u64, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<Epoch, Status> {
        limited("key", &key, KEY_BYTES)?;
        limited("value", value.as_deref().unwrap_or_default(), VALUE_BYTES)?;
        let region = region(region_id)?;
        let open_time = self.regions.abilities().remote_storage.map(|storage| storage.open_time());
        let gap = GAP + (open_time.unwrap_or_default() * OPENS_PER_GAP).min(MAX_EXTRA_GAP);
        let guard = self.keeper.admit(region, &key, gap).await;
        let guard = guard.or_else(|error| self.regions.kept_right(region).ok_or(error))?;
        let epoch = guard.epoch();
        self.regions.write(&self.keeper, guard, key, value).await?;
        Ok(epoch)
    }

    /// Runs a confirmed read within the storage's time limit.
    async fn read<T>(
        &self,
        region: RegionId,
        max_age_ms: Option<u64>,
        read: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let confirmed = self.read_and_confirm(region, max_age_ms, read);
        let Some(limit) = self.regions.read_timeout() else { return confirmed.await };
        tokio::time::timeout(limit, confirmed).await.unwrap_or_else(|_| {
            let cause = self.regions.outage().unwrap_or_else(|| "the bucket is slow".to_owned());
            Err(Status::unavailable(format!("the read did not finish within {limit:?}: {cause}")))
        })
    }

    /// Reads, and proves that what was acknowledged `max_age_ms` before is in it.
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
                    NotConfirmed::Replaced { .. } => Status::failed_precondition(error.to_string()),
                    NotConfirmed::Unknown { .. } => Status::unavailable(error.to_string()),
                })
            }
            Err(NotWritable::Candidate(_)) => {
                let elsewhere = || {
                    Status::failed_precondition(
                        "another node leads the region: read there, or with max_age_ms",
                    )
                };
                self.regions.follow(region, age.ok_or_else(elsewhere)?).await?;
                read.await
            }
            Err(error) => Err(error.refusal()),
        }
    }
}

fn region(region_id: u64) -> Result<RegionId, Status> {
    if region_id == 0 {
        Err(Status::invalid_argument("region_id: 0 is no region"))
    } else {
        Ok(RegionId(region_id))
    }
}

fn limited(field: &str, bytes: &[u8], limit: usize) -> Result<(), Status> {
    if bytes.len() > limit {
        return Err(Status::resource_exhausted(format!(
            "{field} (bytes): at most {limit} are accepted, not {}",
            bytes.len()
        )));
    }
    Ok(())
}

#[tonic::async_trait]
impl KeyValue for KeyValueService {
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let Epoch(epoch) = self.write(request.into_inner()).await?;
        Ok(Response::new(PutResponse { epoch }))
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        let DeleteRequest { region_id, key } = request.into_inner();
        let Epoch(epoch) = self.change(region_id, key, None).await?;
        Ok(Response::new(DeleteResponse { epoch }))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let GetRequest { region_id, key, max_age_ms } = request.into_inner();
        limited("key", &key, KEY_BYTES)?;
        let region = region(region_id)?;
        self.keeper.covers(region, &key)?;
        let value = self.read(region, max_age_ms, self.regions.get(region, &key)).await?;
        // It may have been another region's when it was read.
        self.keeper.covers(region, &key)?;
        Ok(Response::new(GetResponse { value }))
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        let ScanRequest { region_id, start, limit, max_age_ms } = request.into_inner();
        // A scan continues with the last key and one more byte.
        limited("start", start.strip_suffix(&[0]).unwrap_or(&start), KEY_BYTES)?;
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let region = region(region_id)?;
        let range = self.keeper.range(region);
        let scanned =
            self.read(region, max_age_ms, self.regions.scan(region, &start, limit, range.as_ref())).await?;
        if self.keeper.range(region) != range {
            return Err(Status::failed_precondition(format!("region {region} has got other keys meanwhile")));
        }
        let pairs = scanned.pairs.into_iter().map(|(key, value)| KeyValuePair { key, value }).collect();
        Ok(Response::new(ScanResponse { pairs, more: scanned.more, range }))
    }

    async fn status(
        &self,
        _: Request<DatanodeStatusRequest>,
    ) -> Result<Response<DatanodeStatusResponse>, Status> {
        let past = self.keeper.past_their_leases();
        let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        Ok(Response::new(DatanodeStatusResponse {
            node_id: self.node,
            open_regions: count(self.keeper.len()),
            writable_regions: count(self.keeper.writable()),
            regions_past_lease: count(past.len()),
            region_ids_past_lease: past.into_iter().take(MOST_NAMED).map(|region| region.0).collect(),
            storage_outage: self.regions.outage().unwrap_or_default(),
        }))
    }
}
