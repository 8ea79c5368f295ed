//! Reads the records of the regions in a directory, and compares an open with them.

use std::sync::Arc;

use async_trait::async_trait;
use datanode::{Epoch, OpenRequest, Recovery, RegionError, RegionId, StoredRegion};
use metasrv_core::recovery::adopts;
use tokio::sync::Semaphore;

use super::{RegionStores, Regions, run_blocking, to_region_error};
use crate::error::{KeyValueError, storage_error};
use crate::listing;

/// The records of a directory, read on threads from `threads`.
struct Records<'a> {
    files: &'a Arc<RegionStores>,
    threads: &'a Arc<Semaphore>,
}

impl Records<'_> {
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&RegionStores) -> Result<T, KeyValueError> + Send + 'static,
    ) -> Result<T, RegionError> {
        let files = Arc::clone(self.files);
        run_blocking(self.threads, move || read(&files)).await.map_err(to_region_error)
    }
}

#[async_trait]
impl Recovery for Records<'_> {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        self.read(move |files| {
            files.verify()?;
            listing::stored_regions(files.storage.path(), after, limit).map_err(storage_error)
        })
        .await
    }

    async fn stored_region(&self, region: RegionId) -> Result<Option<StoredRegion>, RegionError> {
        let stored = self.read(move |files| describe(files, region)).await?;
        Ok(Some(stored).filter(|stored| stored.epoch > Epoch(0)))
    }
}

fn describe(files: &RegionStores, region: RegionId) -> Result<StoredRegion, KeyValueError> {
    files.storage.check_identity().map_err(storage_error)?;
    listing::describe(files.storage.path(), region).map_err(storage_error)
}

impl Regions {
    /// Fails unless the request fits the directory's records. Returns the region's record.
    pub(super) async fn check_fit(
        &self,
        request: &OpenRequest,
        threads: &Arc<Semaphore>,
    ) -> Result<StoredRegion, RegionError> {
        let records = Records { files: &self.files, threads };
        let (region, adopts) = (request.region, adopts(request.epoch, request.served.is_some()));
        let read = move |files: &RegionStores| {
            // The records of another installation would look like changes that metasrv has lost.
            files.storage.check_identity().map_err(storage_error)?;
            files.bind_installation(adopts)?;
            describe(files, region)
        };
        let stored = records.read(read).await?;
        self.fit.check(request, &stored, &records).await?;
        Ok(stored)
    }

    fn records(&self) -> Records<'_> {
        Records { files: &self.files, threads: &self.open_permits }
    }
}

#[async_trait]
impl Recovery for Regions {
    async fn stored_regions(&self, after: RegionId, limit: usize) -> Result<Vec<StoredRegion>, RegionError> {
        self.records().stored_regions(after, limit).await
    }

    async fn stored_region(&self, region: RegionId) -> Result<Option<StoredRegion>, RegionError> {
        self.records().stored_region(region).await
    }

    fn checks_opens(&self) -> bool {
        true
    }
}
