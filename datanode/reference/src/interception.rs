//! Hooks for the interruption test (`sim/src/interruptions`), which runs this storage inside a simulated
//! cluster.
//!
//! The test runs an [`Embedded`] storage, and controls its file operations through an [`Interceptor`].

use std::io::Result;
use std::path::Path;
use std::sync::Arc;

use datanode::{DataDirectory, MetaClient, RegionAliveKeeper, RegionServer};
use metasrv_proto::admin::key_value_server::KeyValue;

pub use super::io_hooks::{Interceptor, install};
use super::record::Owner;
use super::regions::Regions;
use super::service::KeyValueService;
use super::storage::StorageDirectory;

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

    /// Returns the region server to pass to the heartbeat task.
    pub fn region_server(&self) -> Arc<dyn RegionServer> {
        self.regions.clone()
    }

    /// Returns the `KeyValue` service over this node's regions.
    pub fn key_value(&self, keeper: Arc<RegionAliveKeeper>) -> Arc<dyn KeyValue> {
        Arc::new(KeyValueService::new(self.node, self.regions.clone(), keeper))
    }
}

/// Returns the `KeyValue` service over regions on a bucket.
#[cfg(feature = "object")]
pub fn object_key_value(
    node: u64,
    regions: Arc<datanode_object::ObjectRegions>,
    keeper: Arc<RegionAliveKeeper>,
) -> Arc<dyn KeyValue> {
    Arc::new(KeyValueService::new(node, regions, keeper))
}
