//! [`TestMetasrv`]: a metasrv for unit tests, without etcd, sockets or delays. Needs the feature `testing`.
//!
//! Your [`RegionServer`] runs under the real SDK, over in-memory gRPC. As in the server, `metasrv-core`
//! decides leases, placement, failure detection, failover and migration, with its default timing. Tests run
//! on Tokio's paused clock, which jumps ahead whenever all tasks wait.
//!
//! ```
//! # use std::{sync::Arc, time::Duration};
//! use datanode::prelude::*;
//! use datanode::testing::TestMetasrv;
//! # struct MyRegions;
//! # #[async_trait]
//! # impl RegionServer for MyRegions {
//! #     async fn open_for_writing(&self, _: &OpenRequest) -> Result<(), RegionError> { Ok(()) }
//! #     async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> { Ok(()) }
//! #     async fn close(&self, _: RegionId) -> Result<(), RegionError> { Ok(()) }
//! #     async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
//! #     async fn flush(&self, _: RegionId) -> Result<(), RegionError> { Ok(()) }
//! #     fn stats(&self) -> Vec<RegionStat> { Vec::new() }
//! # }
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // In a #[tokio::test(start_paused = true)]:
//! let metasrv = TestMetasrv::start();
//! let first = metasrv.datanode(1, Arc::new(MyRegions)).await?;
//! let region = metasrv.create_regions(1).await?[0];
//! let second = metasrv.datanode(2, Arc::new(MyRegions)).await?;
//!
//! metasrv.disconnect(1);
//! metasrv.advance(Duration::from_secs(7)).await;
//! assert!(first.keeper().write_guard(region).is_err());
//! assert!(second.keeper().write_guard(region).is_ok());
//! # Ok(())
//! # }
//! ```
//!
//! The test metasrv has one fixed leader and one cluster id. It has no UDP renewal, failover brake, automatic
//! sharding, automatic placement of followers or operator calls. It does not check or undo take-overs, and ignores directory locks. Unsupported
//! calls fail with `UNIMPLEMENTED`.

mod followers;
mod heartbeat;
mod leader;
mod migration;
mod node;
mod services;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use metasrv_client::tls::Dialer;
use metasrv_client::{ConfigError, MetaClient, MetaClientConfig, Role};
use metasrv_core::follower::FollowerState;
use metasrv_core::id::{Epoch, NodeId, RegionId};
use metasrv_core::procedure::migrate::End;
use metasrv_proto::admin::CreateKeyspaceRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::{HeartbeatTask, HeartbeatTaskOptions, RegionServer};
use leader::{Leader, TICK_INTERVAL};
use services::{ADDR, Shared};

/// Virtual time after which a test step fails. It exceeds the time that a migration takes to abort.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);

/// The failure of a test step. The message includes the last error of your [`RegionServer`], if there was
/// one.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct TestError(String);

/// An in-process metasrv for unit tests, which stops when it is dropped. The [module documentation](self) has
/// an example.
pub struct TestMetasrv {
    shared: Shared,
    dialer: Dialer,
    _tasks: JoinSet<()>,
}

impl TestMetasrv {
    /// Starts a metasrv without nodes or regions. Call this in a `#[tokio::test(start_paused = true)]`;
    /// otherwise it runs in real time.
    pub fn start() -> TestMetasrv {
        let (shared, mut tasks) = (Shared::new(), JoinSet::new());
        let dialer = services::serve(&shared, &mut tasks);
        TestMetasrv { shared, dialer, _tasks: tasks }
    }

    /// Returns the configuration for a client of this metasrv.
    pub fn config(&self, role: Role, id: u64) -> MetaClientConfig {
        let mut config = MetaClientConfig::new([ADDR], role, id);
        config.dialer = self.dialer.clone();
        config
    }

    /// Returns a client with the frontend role, for routers and route caches.
    ///
    /// # Errors
    /// As for [`MetaClient::try_new`].
    pub fn frontend(&self) -> Result<MetaClient, ConfigError> {
        MetaClient::try_new(self.config(Role::Frontend, 0))
    }

    /// Starts a datanode with the address `datanode-ID:1`. Drop the task to crash it; use the id again to
    /// restart it.
    ///
    /// # Errors
    /// The id is 0, or the node is [disconnected](TestMetasrv::disconnect).
    pub async fn datanode(&self, id: u64, server: Arc<dyn RegionServer>) -> Result<HeartbeatTask, TestError> {
        let client = MetaClient::try_new(self.config(Role::Datanode, id)).map_err(failed)?;
        self.datanode_with(HeartbeatTaskOptions::new(client, format!("datanode-{id}:1"), server)).await
    }

    /// Like [`TestMetasrv::datanode`], with your own options. Build their client from
    /// [`TestMetasrv::config`].
    ///
    /// # Errors
    /// The options are invalid, or the node does not connect.
    pub async fn datanode_with(&self, options: HeartbeatTaskOptions) -> Result<HeartbeatTask, TestError> {
        let task = HeartbeatTask::with_clock(options, Arc::new(self.shared.clock)).map_err(failed)?;
        task.start();
        self.wait_until("the datanode to connect", |_| (task.streams() > 0).then_some(())).await?;
        Ok(task)
    }

    /// Creates `count` regions on the datanodes with the fewest regions, and waits until they are writable.
    ///
    /// # Errors
    /// There is no datanode, or a region does not open.
    pub async fn create_regions(&self, count: u32) -> Result<Vec<RegionId>, TestError> {
        self.change(|leader| leader.create_regions(count, None)).await
    }

    /// Creates a range keyspace that is split at `bounds`, and returns its writable regions in key order.
    ///
    /// # Errors
    /// The name or the bounds are invalid, no datanode [takes ranges](RegionServer::takes_ranges), or a
    /// region does not open.
    pub async fn create_keyspace(&self, name: &str, bounds: &[&[u8]]) -> Result<Vec<RegionId>, TestError> {
        let bounds = bounds.iter().map(|bound| bound.to_vec()).collect();
        let request = CreateKeyspaceRequest { name: name.to_owned(), bounds, ..Default::default() };
        self.change(|leader| leader.create_keyspace(request)).await
    }

    /// Creates a hash keyspace with the given number of regions, and returns them once they are writable.
    ///
    /// # Errors
    /// As for [`TestMetasrv::create_keyspace`].
    pub async fn create_hash_keyspace(&self, name: &str, regions: u32) -> Result<Vec<RegionId>, TestError> {
        let request =
            CreateKeyspaceRequest { name: name.to_owned(), hashed: true, regions, ..Default::default() };
        self.change(|leader| leader.create_keyspace(request)).await
    }

    /// Splits a region of a keyspace, and returns the new one, which begins with the key `at`.
    ///
    /// `at` is always a key, never a bound. In a hash keyspace this method hashes `at`, and the new region
    /// begins at that hash.
    ///
    /// # Errors
    /// The region is not writable, `at` (or its hash) is not inside it, or a part does not open.
    pub async fn split(&self, region: RegionId, at: &[u8]) -> Result<RegionId, TestError> {
        let right = self.shared.with(|leader| leader.split(region, at)).map_err(TestError)?;
        self.writable(&[region, right]).await.map(|()| right)
    }

    /// Merges the region `right` into its neighbour `left`, and waits until `left` is writable.
    ///
    /// # Errors
    /// The regions are not writable neighbours on one datanode, or the merged region does not open.
    pub async fn merge(&self, left: RegionId, right: RegionId) -> Result<(), TestError> {
        self.shared.with(|leader| leader.merge(left, right)).map_err(TestError)?;
        self.writable(&[left]).await
    }

    /// Migrates a region, and waits until datanode `to` can write to it.
    ///
    /// # Errors
    /// The migration cannot begin, or was rolled back.
    pub async fn move_region(&self, region: RegionId, to: u64) -> Result<(), TestError> {
        self.shared.with(|leader| leader.migrate(region, NodeId(to))).map_err(TestError)?;
        match self.wait_until("the migration", |leader| leader.migrated.remove(&region)).await? {
            End::Done => self.writable(&[region]).await,
            End::Undone(why) => Err(self.failure(format!("region {region} did not move: {why}"))),
        }
    }

    /// Makes datanode `node` a follower of a region, and waits until its copy is warm.
    ///
    /// A failover prefers a follower. After a failover or migration to a follower, the former leader follows
    /// instead. A split gives the new region the same followers, and a restarted datanode gets its copies back.
    ///
    /// # Errors
    /// The datanode owns the region or does not offer [`Following`](crate::Following), or the copy fails.
    pub async fn add_follower(&self, region: RegionId, node: u64) -> Result<(), TestError> {
        self.shared.with(|leader| leader.add_follower(region, NodeId(node))).map_err(TestError)?;
        self.warm(region, node).await
    }

    /// Ends a follower, and waits until datanode `node` no longer reports it.
    ///
    /// # Errors
    /// The datanode is disconnected, or does not close the follower.
    pub async fn remove_follower(&self, region: RegionId, node: u64) -> Result<(), TestError> {
        self.shared.with(|leader| leader.remove_follower(region, NodeId(node)));
        let is_gone =
            |leader: &mut Leader| !leader.nodes.get(&NodeId(node)).is_some_and(|it| it.followers.has(region));
        self.wait_until("the follower to close", |leader| is_gone(leader).then_some(())).await
    }

    /// Waits until datanode `node` reports a warm follower under the region's current epoch.
    ///
    /// # Errors
    /// The copy fails, or is not warm within three minutes of virtual time.
    pub async fn warm(&self, region: RegionId, node: u64) -> Result<(), TestError> {
        let what = format!("the follower of region {region} on datanode {node}");
        let settled = |leader: &mut Leader| {
            leader.follower_state(region, NodeId(node)).filter(|state| *state != FollowerState::Loading)
        };
        match self.wait_until(&what, settled).await? {
            FollowerState::Warm => Ok(()),
            _ => Err(self.failure(format!("{what} has failed"))),
        }
    }

    /// Advances the virtual clock by `time`. Heartbeats, failovers and your own timers run meanwhile.
    pub async fn advance(&self, time: Duration) {
        sleep(time).await;
    }

    /// Drops all heartbeats and instructions between metasrv and a datanode. After 5 s its leases end, and
    /// its regions fail over.
    pub fn disconnect(&self, node: u64) {
        self.shared.with(|leader| leader.link(NodeId(node)).is_cut = true);
    }

    /// Undoes [`disconnect`](TestMetasrv::disconnect), and cancels any pending message loss for this
    /// datanode.
    pub fn reconnect(&self, node: u64) {
        self.shared.with(|leader| *leader.link(NodeId(node)) = Default::default());
    }

    /// Drops the next `count` responses to a datanode's heartbeats. metasrv still receives the heartbeats, so
    /// the node's leases can expire without a failover.
    pub fn lose_answers(&self, node: u64, count: u32) {
        self.shared.with(|leader| leader.link(NodeId(node)).answers_to_lose = count);
    }

    /// Drops a datanode's next `count` replies to instructions. metasrv resends an instruction if it needs
    /// the reply.
    pub fn lose_replies(&self, node: u64, count: u32) {
        self.shared.with(|leader| leader.link(NodeId(node)).replies_to_lose = count);
    }

    /// Adopts a storage that lacks served writes, like `metactl recover`, and waits until all regions are writable.
    /// Unlike that command, it keeps the ranges of the regions.
    ///
    /// # Errors
    /// A region does not open.
    pub async fn recover(&self) -> Result<(), TestError> {
        self.change(|leader| Ok(leader.recover())).await.map(drop)
    }

    /// Returns the id of the region's datanode and the region's epoch, or `None` if the region does not
    /// exist.
    pub fn route(&self, region: RegionId) -> Option<(u64, Epoch)> {
        self.shared.with(|leader| leader.regions.get(&region).map(|it| (it.led.node.0, it.led.epoch)))
    }

    /// Waits until metasrv has granted leases for `regions` under their current routes.
    ///
    /// # Errors
    /// A region gets no lease within three minutes of virtual time.
    pub async fn writable(&self, regions: &[RegionId]) -> Result<(), TestError> {
        for region in regions {
            let what = format!("region {region} to become writable");
            self.wait_until(&what, |leader| leader.is_writable(*region).then_some(())).await?;
        }
        // The response with the last lease may not have reached the datanode yet.
        sleep(TICK_INTERVAL).await;
        Ok(())
    }

    async fn change(
        &self,
        change: impl FnOnce(&mut Leader) -> Result<Vec<RegionId>, String>,
    ) -> Result<Vec<RegionId>, TestError> {
        let regions = self.shared.with(change).map_err(TestError)?;
        self.writable(&regions).await.map(|()| regions)
    }

    async fn wait_until<T>(
        &self,
        what: &str,
        check: impl Fn(&mut Leader) -> Option<T>,
    ) -> Result<T, TestError> {
        let began = Instant::now();
        while began.elapsed() < STEP_TIMEOUT {
            if let Some(found) = self.shared.with(&check) {
                return Ok(found);
            }
            sleep(TICK_INTERVAL).await;
        }
        Err(self.failure(format!("timed out after {STEP_TIMEOUT:?} waiting for {what}")))
    }

    fn failure(&self, what: String) -> TestError {
        match self.shared.with(|leader| leader.last_error.take()) {
            Some(error) => TestError(format!("{what}; {error}")),
            None => TestError(what),
        }
    }
}

fn failed(error: impl std::error::Error) -> TestError {
    TestError(error.to_string())
}
