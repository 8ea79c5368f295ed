//! What the `KeyValue` service needs of a storage, and its implementation for a directory.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::{KeyRange, RegionAliveKeeper, RegionId, RegionServer, WriteGuard};
use tonic::Status;

use super::content::Scanned;
use super::error::KeyValueError;
use super::regions::Regions;

/// A storage of key-value regions. The service checks sizes, admits writes and confirms reads.
#[async_trait]
pub trait Backend: RegionServer {
    /// Sets a key durably, or deletes it if there is no value.
    async fn write(
        &self,
        keeper: &Arc<RegionAliveKeeper>,
        guard: WriteGuard,
        key: Vec<u8>,
        value: Option<Vec<u8>>,
    ) -> Result<(), Status>;

    /// Reads a key.
    async fn get(&self, region: RegionId, key: &[u8]) -> Result<Option<Vec<u8>>, Status>;

    /// Reads one page of the pairs in `range`.
    async fn scan(
        &self,
        region: RegionId,
        start: &[u8],
        limit: usize,
        range: Option<&KeyRange>,
    ) -> Result<Scanned, Status>;

    /// Brings a candidate up to date, unless that was done within `age`.
    async fn follow(&self, region: RegionId, age: Duration) -> Result<(), Status>;

    /// The time limit of a read, including its confirmation.
    fn read_timeout(&self) -> Option<Duration> {
        None
    }

    /// Describes the current outage of the storage, if there is one.
    fn outage(&self) -> Option<String> {
        None
    }

    /// An expired right to write, on a datanode that is faulty on purpose.
    fn kept_right(&self, _region: RegionId) -> Option<WriteGuard> {
        None
    }

    /// Called once, when the heartbeat task exists.
    fn attach(&self, _keeper: &Arc<RegionAliveKeeper>) {}
}

#[async_trait]
impl Backend for Regions {
    async fn write(
        &self,
        keeper: &Arc<RegionAliveKeeper>,
        guard: WriteGuard,
        key: Vec<u8>,
        value: Option<Vec<u8>>,
    ) -> Result<(), Status> {
        let (keeper, region, epoch) = (Arc::clone(keeper), guard.region(), guard.epoch());
        self.put(guard, key, value, move |why| keeper.give_up(region, epoch, why)).await.map_err(status)
    }

    async fn get(&self, region: RegionId, key: &[u8]) -> Result<Option<Vec<u8>>, Status> {
        self.read(region, |store| store.get(key)).map_err(status)
    }

    async fn scan(
        &self,
        region: RegionId,
        start: &[u8],
        limit: usize,
        range: Option<&KeyRange>,
    ) -> Result<Scanned, Status> {
        self.read(region, |store| store.scan(start, limit, range)).map_err(status)
    }

    async fn follow(&self, region: RegionId, age: Duration) -> Result<(), Status> {
        Regions::follow(self, region, age).await.map_err(status)
    }

    fn kept_right(&self, region: RegionId) -> Option<WriteGuard> {
        Regions::kept_right(self, region)
    }
}

fn status(error: KeyValueError) -> Status {
    let text = error.to_string();
    match error {
        KeyValueError::NotWritable(_) | KeyValueError::Fenced { .. } => Status::failed_precondition(text),
        KeyValueError::BetweenLeaders => Status::unavailable(text),
        KeyValueError::Unknown => Status::unknown(text),
        KeyValueError::Full(_) | KeyValueError::NoRoomForCopy { .. } => {
            tracing::warn!(error = text, "a put was refused");
            Status::resource_exhausted(text)
        }
        KeyValueError::Missing { .. } | KeyValueError::SourceMissing { .. } | KeyValueError::Storage(_) => {
            tracing::error!(error = text, "the storage failed");
            Status::internal(text)
        }
    }
}
