//! The key-value service of a simulated datanode. It guards each put and read as the SDK's manual prescribes.

use std::sync::Arc;
use std::time::Duration;

use datanode::{RegionAliveKeeper, RegionId};
use metasrv_proto::admin::key_value_server::KeyValue;
use metasrv_proto::admin::{
    DatanodeStatusRequest, DatanodeStatusResponse, GetRequest, GetResponse, PutRequest, PutResponse,
    ScanRequest, ScanResponse,
};
use rand::RngExt as _;
use tonic::{Request, Response, Status};

use crate::copies::Copies;
use crate::host::true_time;
use crate::pairs::Writer;
use crate::storage::Storage;
use crate::world::TICK;

/// Longest time that a put waits while its region is being split, merged or moved to this datanode.
const GAP: Duration = Duration::from_millis(500);

/// Serves the puts and reads of one datanode process. Clones serve the same regions.
#[derive(Clone)]
pub struct KeyValueService {
    node: u64,
    process: u64,
    storage: Storage,
    keeper: Arc<RegionAliveKeeper>,
    copies: Option<Arc<Copies>>,
}

/// Sleeps for the latency of one message to or from the storage, which is up to 10 ms.
async fn way() {
    let micros = rand::rng().random_range(0..10_000);
    tokio::time::sleep(Duration::from_micros(micros)).await;
}

impl KeyValueService {
    /// Creates the service of one process.
    pub fn new(
        node: u64,
        process: u64,
        storage: Storage,
        keeper: Arc<RegionAliveKeeper>,
        copies: Option<Arc<Copies>>,
    ) -> KeyValueService {
        KeyValueService { node, process, storage, keeper, copies }
    }

    /// Writes a key, and returns the epoch of the write. Waits up to `wait` for the SDK to admit the write.
    ///
    /// # Errors
    /// Returns the status for the client. The write was not applied if the SDK or the storage rejected it.
    /// `UNKNOWN` means that it was applied, but that its guard was no longer valid afterwards.
    pub async fn write(&self, region: RegionId, key: u8, value: u64, wait: Duration) -> Result<u64, Status> {
        let guard = self.keeper.admit(region, &[key], wait).await?;
        way().await;
        self.storage.reach(self.node).await;
        let refused = |error: datanode::NotWritable| Status::failed_precondition(error.to_string());
        if !self.storage.refuses() {
            guard.check().map_err(refused)?;
        }
        let epoch = guard.epoch().0;
        if !self.storage.put(Writer { epoch, region: region.0, process: self.process }, key, value) {
            return Err(Status::failed_precondition("the storage has a newer epoch"));
        }
        way().await;
        guard.check().map_err(|error| Status::unknown(error.to_string()))?;
        self.storage.pairs(|pairs| pairs.acknowledge(key, value, true_time()));
        Ok(epoch)
    }

    /// Reads a key without allowing any staleness, and records a result that misses an acknowledged put.
    async fn read(&self, region: RegionId, key: u8) -> Result<u64, Status> {
        let before = self.storage.pairs(|pairs| pairs.acknowledged(key));
        self.keeper.covers(region, &[key])?;
        let guard = self.keeper.read_guard(region);
        let guard = guard.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let value = self.storage.pairs(|pairs| pairs.value(region.0, key));
        way().await;
        guard.confirm().await.map_err(|error| Status::failed_precondition(error.to_string()))?;
        // A split may have moved the key to another region during the read.
        self.keeper.covers(region, &[key])?;
        self.storage.pairs(|pairs| pairs.show(region.0, key, value, before));
        Ok(value)
    }

    /// Reads a key at a follower, and records a result that is staler than `max_age` allows.
    async fn read_copy(
        &self,
        copies: &Copies,
        region: RegionId,
        key: u8,
        max_age: Duration,
    ) -> Result<u64, Status> {
        let required = self.storage.pairs(|pairs| match max_age.is_zero() {
            true => pairs.acknowledged(key),
            // The follower's clock may be 1 % slow, and true time is known only to a tick.
            false => {
                let bound = max_age * 100 / 99 + Duration::from_nanos(2 * TICK);
                pairs.acknowledged_before(key, true_time().saturating_sub(bound))
            }
        });
        let guard = self.keeper.follower_guard(region, Some(&[key]), max_age).await?;
        way().await;
        let value = copies.value(region.0, key);
        way().await;
        guard.check()?;
        self.storage.follower_log(|log| {
            log.reads += 1;
            if value < required {
                log.broken.push(format!(
                    "the follower of region {region} on datanode {} shows put {value} of key {} under epoch {}, and put \
                     {required} was acknowledged more than {max_age:?} before the read",
                    self.node,
                    char::from(key),
                    guard.epoch()
                ));
            }
        });
        Ok(value)
    }
}

fn one(key: &[u8]) -> Result<u8, Status> {
    key.first().copied().ok_or_else(|| Status::invalid_argument("key: it is empty"))
}

#[tonic::async_trait]
impl KeyValue for KeyValueService {
    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.keeper.check_request(&request)?;
        let PutRequest { region_id, key, value } = request.into_inner();
        let value = value.try_into().map(u64::from_be_bytes);
        let value = value.map_err(|_| Status::invalid_argument("value: it is a number of eight bytes"))?;
        let epoch = self.write(RegionId(region_id), one(&key)?, value, GAP).await?;
        Ok(Response::new(PutResponse { epoch }))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        self.keeper.check_request(&request)?;
        let GetRequest { region_id, key, max_age_ms } = request.into_inner();
        let (region, key) = (RegionId(region_id), one(&key)?);
        let value = match self.copies.as_deref().zip(max_age_ms) {
            Some((copies, millis)) if self.keeper.is_follower(region) => {
                self.read_copy(copies, region, key, Duration::from_millis(millis)).await?
            }
            _ => self.read(region, key).await?,
        };
        Ok(Response::new(GetResponse { value: Some(value.to_be_bytes().to_vec()) }))
    }

    async fn scan(&self, _: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        Err(Status::unimplemented("one key at a time"))
    }

    async fn status(
        &self,
        _: Request<DatanodeStatusRequest>,
    ) -> Result<Response<DatanodeStatusResponse>, Status> {
        Err(Status::unimplemented("the simulation looks from outside"))
    }
}
