//! Tests of the heartbeat task against scripted fake metasrv replicas, and their shared fixtures.

mod followers;
mod given_up;
mod hanging;
mod instruction;
mod migration;
mod opening;
mod shutdown;
mod silence;
mod stream;
mod write_health;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use metasrv_client::{MetaClient, MetaClientConfig};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_fakes::replica::{FakeMetasrv, FakeStream, renewal};
use metasrv_proto::meta::{HeartbeatRequest, Role};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::abilities::Abilities;
use crate::heartbeat::task::{HeartbeatTask, HeartbeatTaskOptions};
use crate::region_server::{OpenOptions, RegionError, RegionRole, RegionServer, RegionStat, Storage};

/// An in-memory region server. Opening a region listed in `refused` fails.
#[derive(Default)]
pub(crate) struct MemoryRegionServer {
    open: Mutex<BTreeMap<RegionId, Epoch>>,
    refused: Mutex<Vec<u64>>,
    flushed: Mutex<Vec<u64>>,
    /// The newest epoch in the storage, for all regions. Opens under lower epochs fail.
    storage: Mutex<Epoch>,
    /// The value returned by `RegionServer::storage`.
    identity: Mutex<Option<Storage>>,
    /// Regions whose open blocks until their semaphore has a permit.
    slow: Mutex<BTreeMap<u64, Arc<Semaphore>>>,
    /// The region id of each open that has begun.
    begun: Mutex<Vec<u64>>,
    /// Regions whose loss was accepted, with the epoch.
    lost: Mutex<Vec<(u64, u64)>>,
    check: Option<Arc<write_health::SwitchedCheck>>,
}

impl MemoryRegionServer {
    fn open_regions(&self) -> Vec<(u64, u64)> {
        self.open.lock().iter().map(|(region, epoch)| (region.0, epoch.0)).collect()
    }
}

#[async_trait]
impl RegionServer for MemoryRegionServer {
    async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
        if self.refused.lock().contains(&region.0) {
            return Err(RegionError::new("its disk is gone"));
        }
        let storage = *self.storage.lock();
        if options.epoch < storage {
            return Err(RegionError::new("fenced").with_storage_epoch(Some(storage)));
        }
        self.begun.lock().push(region.0);
        let slow = self.slow.lock().get(&region.0).cloned();
        if let Some(slow) = slow {
            slow.acquire().await.unwrap().forget();
        }
        self.open.lock().insert(region, options.epoch);
        Ok(())
    }

    async fn open_for_writing(&self, request: &crate::OpenRequest) -> Result<(), RegionError> {
        if request.loss_accepted {
            self.lost.lock().push((request.region.0, request.epoch.0));
        }
        self.open(request.region, OpenOptions::new(request.epoch)).await
    }

    async fn close(&self, region: RegionId) -> Result<(), RegionError> {
        self.open.lock().remove(&region);
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, region: RegionId) -> Result<(), RegionError> {
        self.flushed.lock().push(region.0);
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }

    fn storage(&self) -> Option<Storage> {
        self.identity.lock().clone()
    }

    fn abilities(&self) -> Abilities<'_> {
        let none = Abilities::default();
        self.check.as_deref().map_or(none, |check| none.with_storage_check(check))
    }
}

/// A datanode with id 7, connected to one fake replica. It sends no scheduled heartbeat during a test.
struct Node {
    fake: FakeMetasrv,
    task: HeartbeatTask,
    server: Arc<MemoryRegionServer>,
}

/// The first heartbeat is due at a random time within the interval, so the interval must dwarf the length of a test.
const LONG_INTERVAL: Duration = Duration::from_hours(365 * 24);

impl Node {
    /// Starts the fake replica and the datanode, after applying `change` to the options.
    async fn start(change: impl FnOnce(&mut HeartbeatTaskOptions)) -> Node {
        let fake = FakeMetasrv::start().await;
        let mut config = MetaClientConfig::new([fake.addr.clone()], Role::Datanode, 7);
        config.timeouts.handshake = Duration::from_secs(5);
        let client = MetaClient::try_new(config).unwrap();
        let server = Arc::new(MemoryRegionServer::default());
        let mut options = HeartbeatTaskOptions::new(client, "127.0.0.1:4007", server.clone());
        options.interval = LONG_INTERVAL;
        change(&mut options);
        let task = HeartbeatTask::try_new(options).unwrap();
        task.start();
        Node { fake, task, server }
    }

    /// Accepts the datanode's next stream. Returns the handshake and the stream.
    async fn stream(&mut self) -> (HeartbeatRequest, FakeStream) {
        let mut stream = self.fake.stream().await;
        let handshake = stream.welcome(1).await;
        (handshake, stream)
    }
}
