//! The state that all regions of one process share.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use datanode::{Epoch, FitCheck, NotWritable, RegionAliveKeeper, RegionId, StorageOrigin};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::bucket::Bucket;
use crate::engine::Engines;
use crate::error::Error;
use crate::follower::Followers;
use crate::identity::{self, Identity};
use crate::options::Options;
use crate::presence::Presence;
use crate::region::Region;

pub(crate) struct Node {
    pub options: Options,
    pub engines: Engines,
    pub runtime: Handle,
    /// The id in the object `storage`.
    pub stored_id: String,
    /// The id that metasrv sees. It differs from `stored_id` in a copy.
    pub storage_id: String,
    pub origin: StorageOrigin,
    /// When the next commit would be due if all earlier ones had kept the commit budget.
    pub commit_due: Mutex<Option<Instant>>,
    /// A random id that identifies this process in the records that it owns.
    pub process: u64,
    /// One permit for each byte that may wait for a commit.
    pub queue_room: Arc<Semaphore>,
    pub keeper: OnceLock<Weak<RegionAliveKeeper>>,
    /// The installation that the storage is known to belong to.
    pub installation: tokio::sync::Mutex<Option<u64>>,
    /// The finding that the storage was erased or replaced, once there is one.
    pub replaced: watch::Sender<Option<String>>,
    pub regions: Mutex<BTreeMap<RegionId, Arc<Region>>>,
    pub fit: FitCheck,
    pub presence: Presence,
    pub followers: Mutex<Followers>,
    /// The number of opens of an existing database, and of followers that began to load one.
    pub loads: AtomicU64,
}

impl Node {
    pub fn bucket(&self) -> &Bucket {
        &self.engines.bucket
    }

    pub fn region(&self, id: RegionId) -> Result<Arc<Region>, Error> {
        self.regions.lock().get(&id).cloned().ok_or(Error::NotWritable(NotWritable::NotOpen(id)))
    }

    pub fn region_or_insert(&self, id: RegionId) -> Arc<Region> {
        Arc::clone(self.regions.lock().entry(id).or_insert_with(|| Arc::new(Region::new(id))))
    }

    pub fn all_regions(&self) -> Vec<Arc<Region>> {
        self.regions.lock().values().cloned().collect()
    }

    /// Fails if the storage belongs to another installation. 0 means that the installation is unknown. For
    /// `adopts`, see [`identity::bind`].
    pub async fn bind_installation(&self, installation: u64, adopts: bool) -> Result<(), Error> {
        let mut known = self.installation.lock().await;
        if installation != 0 && *known != Some(installation) {
            identity::bind(self.bucket(), &self.stored_id, installation, adopts).await?;
            *known = Some(installation);
        }
        Ok(())
    }

    /// Verifies the storage's identity where no region's record shows that the storage is still there. Sets
    /// [`Node::replaced`] if it is not.
    pub async fn verify_presence(&self) -> Result<Identity, Error> {
        let verified = identity::verify(self.bucket(), &self.stored_id).await;
        if let Err(Error::Invalid(why)) = &verified {
            self.replaced.send_replace(Some(why.clone()));
        }
        Ok(verified?.0)
    }

    /// Gives up the region, so that metasrv assigns it a new epoch on this or another node.
    pub fn give_up(&self, region: RegionId, epoch: Epoch, why: String) {
        if let Some(keeper) = self.keeper.get().and_then(Weak::upgrade) {
            keeper.give_up(region, epoch, why);
        }
    }

    /// Runs `work` with a time limit. The error names the bucket's last failure.
    pub async fn within<T>(
        &self,
        limit: Duration,
        name: &str,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::time::timeout(limit, work)
            .await
            .unwrap_or_else(|_| Err(Error::Unavailable(self.timeout_message(name, limit))))
    }

    pub fn timeout_message(&self, name: &str, limit: Duration) -> String {
        let cause = self.bucket().health().failure();
        format!(
            "{name} did not finish within {limit:?}: {}",
            cause.as_deref().unwrap_or("the bucket or this datanode is overloaded")
        )
    }
}
