//! The storage interface of the `KeyValue` service, and its implementation for a directory.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use datanode::{Epoch, KeyRange, RegionAliveKeeper, RegionId, RegionServer, WriteGuard};
use tonic::Status;

use super::content::ScannedPage;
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

    /// Returns the value of `key`, if it has one.
    async fn get(&self, region: RegionId, key: &[u8]) -> Result<Option<Vec<u8>>, Status>;

    /// Reads one page of the pairs in `range`.
    async fn scan(
        &self,
        region: RegionId,
        start: &[u8],
        limit: usize,
        range: Option<&KeyRange>,
    ) -> Result<ScannedPage, Status>;

    /// Catches a candidate of `epoch` up with its writer, unless that was done within `age`.
    async fn refresh(&self, region: RegionId, epoch: Epoch, age: Duration) -> Result<(), Status>;

    /// Returns how often this process has loaded a region from the beginning.
    fn loads(&self) -> u64;

    /// Returns the time limit of a read, including the confirmation of its epoch.
    fn read_timeout(&self) -> Option<Duration> {
        None
    }

    /// Describes the current outage of the storage, if there is one.
    fn outage(&self) -> Option<String> {
        None
    }

    /// Waits until the storage is found erased or replaced, so that only a new process can use it. Returns the finding.
    async fn replaced(&self) -> String {
        std::future::pending().await
    }

    /// Returns the last write guard of a region, even if expired. Only for `--write-without-right`.
    fn stale_guard(&self, _region: RegionId) -> Option<WriteGuard> {
        None
    }

    /// Gives the storage access to the lease keeper. Called once, after the heartbeat task is created.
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
    ) -> Result<ScannedPage, Status> {
        self.read(region, |store| store.scan(start, limit, range)).map_err(status)
    }

    async fn refresh(&self, region: RegionId, epoch: Epoch, age: Duration) -> Result<(), Status> {
        Regions::refresh(self, region, epoch, age).await.map_err(status)
    }

    fn loads(&self) -> u64 {
        Regions::loads(self)
    }

    fn stale_guard(&self, region: RegionId) -> Option<WriteGuard> {
        Regions::stale_guard(self, region)
    }
}

/// The text of a failure names files. It goes to the log and to the status's source, and the client gets a fixed message.
fn status(error: KeyValueError) -> Status {
    let text = error.to_string();
    let mut status = match &error {
        KeyValueError::NotWritable(_) | KeyValueError::Fenced { .. } => {
            return Status::failed_precondition(text);
        }
        KeyValueError::BetweenLeaders => return Status::unavailable(text),
        KeyValueError::Unknown => return Status::unknown(text),
        KeyValueError::Full(_) | KeyValueError::NoRoomForCopy { .. } => {
            tracing::warn!(error = text, "rejected a put");
            Status::resource_exhausted("the disk of the region's storage is full, so nothing was written")
        }
        KeyValueError::Missing { .. }
        | KeyValueError::Behind(_)
        | KeyValueError::SourceMissing { .. }
        | KeyValueError::Storage(_) => {
            tracing::error!(error = text, "storage operation failed");
            Status::internal("cannot access the region's files. The datanode's log has the cause")
        }
    };
    status.set_source(Arc::new(error));
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_no_path_of_the_storage() {
        let path = || "/srv/private/1".to_owned();
        let missing = KeyValueError::Missing { region: RegionId(1), folder: path(), why: path() };
        for error in [
            missing,
            KeyValueError::Full(path()),
            KeyValueError::Behind(path()),
            KeyValueError::Storage(path()),
        ] {
            assert!(!status(error).message().contains("/srv"));
        }
    }
}
