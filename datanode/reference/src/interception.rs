//! Hooks for the interruption test (`sim/src/interruptions`), which runs this storage inside a simulated cluster.
//!
//! The test schedules the blocking work itself, and can count, hold or fail each file operation. The `datanode` program installs no
//! interceptor, so a hook costs it one atomic load. Code that reads or writes a region's files must call `before` first, and must
//! run in `spawn_blocking` of this module.

use std::io::{Error, Result};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use datanode::{DataDirectory, MetaClient, RegionAliveKeeper, RegionServer};
use metasrv_proto::admin::key_value_server::KeyValue;

use super::record::Owner;
use super::regions::Regions;
use super::service::KeyValueService;
use super::storage::StorageDirectory;

static INTERCEPTOR: OnceLock<&'static dyn Interceptor> = OnceLock::new();

/// Controls the storage operations of every datanode in this process.
#[async_trait]
pub trait Interceptor: Send + Sync {
    /// Runs blocking work in place of tokio's blocking pool.
    async fn run(&self, job: Box<dyn FnOnce() + Send>);

    /// Called before each file operation. It may block.
    ///
    /// # Errors
    /// The operation fails with this error and is not attempted.
    fn before(&self, operation: &'static str, path: &Path) -> Result<()>;
}

/// Installs an interceptor for the rest of the process. Later calls have no effect.
pub fn install(interceptor: &'static dyn Interceptor) {
    INTERCEPTOR.get_or_init(|| interceptor);
}

pub(crate) fn is_installed() -> bool {
    INTERCEPTOR.get().is_some()
}

pub(crate) fn before(operation: &'static str, path: &Path) -> Result<()> {
    INTERCEPTOR.get().map_or(Ok(()), |interceptor| interceptor.before(operation, path))
}

pub(crate) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let Some(interceptor) = INTERCEPTOR.get() else {
        return tokio::task::spawn_blocking(work).await.map_err(Error::other);
    };
    let (sender, result) = tokio::sync::oneshot::channel();
    interceptor.run(Box::new(move || drop(sender.send(work())))).await;
    result.await.map_err(Error::other)
}

/// The storage and the `KeyValue` service of one datanode process, without its port and its heartbeat task.
pub struct Embedded {
    node: u64,
    regions: Arc<Regions>,
}

impl Embedded {
    /// Opens the directories as `datanode run --data DATA --shared SHARED` does.
    ///
    /// # Errors
    /// A directory cannot be used.
    pub fn open(node: u64, data: &Path, shared: &Path, client: MetaClient) -> Result<Embedded> {
        let data = DataDirectory::open(data)?;
        let storage = StorageDirectory::open(shared, &data)?;
        let owner = Owner { node, directory: data.identity() };
        let regions = Regions::new(storage, owner, Box::new(move || client.installation()), None, false);
        Ok(Embedded { node, regions: Arc::new(regions) })
    }

    /// The regions, for the heartbeat task.
    pub fn region_server(&self) -> Arc<dyn RegionServer> {
        self.regions.clone()
    }

    /// The service that clients call.
    pub fn key_value(&self, keeper: Arc<RegionAliveKeeper>) -> Arc<dyn KeyValue> {
        Arc::new(KeyValueService::new(self.node, self.regions.clone(), keeper))
    }
}

/// Returns the service that clients call, over regions on a bucket.
#[cfg(feature = "object")]
pub fn object_key_value(
    node: u64,
    regions: Arc<datanode_object::ObjectRegions>,
    keeper: Arc<RegionAliveKeeper>,
) -> Arc<dyn KeyValue> {
    Arc::new(KeyValueService::new(node, regions, keeper))
}
