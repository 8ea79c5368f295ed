//! The datanode SDK connects a process that hosts regions (shards) to a metasrv cluster.
//!
//! The SDK sends heartbeats, tracks the lease of each region, and executes metasrv's instructions to open,
//! close, move, split and merge regions. It offers two APIs:
//!
//! - The [`shard`] layer is for services that keep their state in memory and persist it in a database. It
//!   handles failover for you. Start there if you can; its guide is `docs/start/first-service.md`.
//! - The rest of this crate is the low-level API, for storage engines that manage their own files. Its guide
//!   is `docs/build/custom-datanode.md`.
//!
//! # Example
//!
//! Implement [`RegionServer`], start a [`HeartbeatTask`], and take a [`WriteGuard`] before each batch of
//! writes:
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use datanode::OpenRequest;
//! use datanode::prelude::*;
//!
//! struct Queues;
//!
//! #[async_trait]
//! impl RegionServer for Queues {
//!     async fn open_for_writing(&self, request: &OpenRequest) -> Result<(), RegionError> {
//!         // Make the storage reject writes with lower epochs, and only then read the region's data.
//!         println!("open {} for writing under {}", request.region, request.epoch);
//!         Ok(())
//!     }
//!     async fn open(&self, region: RegionId, _: OpenOptions) -> Result<(), RegionError> {
//!         // Load the region without changing the storage, because another datanode still writes to it.
//!         println!("open {region} read-only");
//!         Ok(())
//!     }
//!     async fn close(&self, region: RegionId) -> Result<(), RegionError> {
//!         println!("close {region}");
//!         Ok(())
//!     }
//!     async fn set_role(&self, region: RegionId, epoch: Epoch, role: RegionRole) {
//!         println!("{region} is {} under {epoch}", role.name());
//!     }
//!     async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
//!         Ok(())
//!     }
//!     fn stats(&self) -> Vec<RegionStat> {
//!         Vec::new()
//!     }
//! }
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let peers = ["10.0.0.1:3002", "10.0.0.2:3002", "10.0.0.3:3002"];
//! let client = MetaClient::datanode(peers, 1)?;
//! let task = HeartbeatTask::try_new(HeartbeatTaskOptions::new(client, "10.0.1.1:4001", Arc::new(Queues)))?;
//! task.start();
//!
//! let guard = task.keeper().write_guard(RegionId(7))?;
//! // Write to the storage with guard.epoch(). Check the guard again before acknowledging the write.
//! guard.check()?;
//! drop(guard); // A migration of the region waits until all its guards are dropped.
//! task.shutdown(std::time::Duration::from_secs(25)).await?; // Moves the regions to other datanodes first.
//! # Ok(())
//! # }
//! ```
//!
//! # Terms
//!
//! | term | meaning |
//! | --- | --- |
//! | region | A shard: the unit that metasrv assigns to a datanode |
//! | writer of a region | The one datanode that may write to the region |
//! | candidate | A datanode that has opened a region read-only, as the target of a migration |
//! | follower | A read-only copy of a region that a datanode keeps current, for fast failovers and for reads |
//! | epoch | The fencing token of a region. It increases whenever the region's writer or key range changes |
//! | lease | The time-limited right to write to a region under one epoch. Heartbeats renew it |
//! | fencing | The storage rejects writes with an epoch below the newest one that has opened the region |
//! | take-over | The transfer of a key range and its data from one region to another, in a split or merge |
//!
//! # Guarantees
//!
//! The SDK issues a [`WriteGuard`] only while the region has a lease for its current epoch. A lease counts
//! from the time at which the heartbeat was sent, on a clock that includes time spent suspended. If metasrv
//! is unreachable, each region becomes read-only when its lease expires, and writable again with the next
//! grant. A storage that fences can opt out of this expiry with [`RegionServer::writes_until_refused`].
//!
//! **The SDK cannot stop a thread that is paused between checking its guard and writing.** Pass
//! [`WriteGuard::epoch`] to the storage with each write, and make the storage reject older epochs.
//!
//! # Common tasks
//!
//! | to | use |
//! | --- | --- |
//! | keep regions on datanodes that can read their data | [`RegionServer::storage`], [`StorageId`] |
//! | refuse requests that were meant for another installation | [`RegionAliveKeeper::check_request`] |
//! | serve reads that are never stale | [`ReadGuard`] |
//! | keep warm copies of regions, and read from them | [`Following`], [`FollowerGuard`], [`HeartbeatTask::warmed_up`] |
//! | write by key while regions split and merge | [`RegionAliveKeeper::admit`] |
//! | receive the epoch, range and take-over in one call | [`RegionServer::open_for_writing`] |
//! | release a region after a disk failure | [`RegionAliveKeeper::give_up`] |
//! | have regions leave a datanode whose storage hangs | [`StorageCheck`], [`RegionAliveKeeper::write_health`] |
//! | have `metactl status` report failing requests | [`RegionAliveKeeper::track_request`], [`RegionAliveKeeper::set_damage`] |
//! | stop a rolling restart at a process that cannot serve | [`RegionAliveKeeper::readiness_obstacle`] |
//! | limit the number of regions | [`HeartbeatTaskOptions::with_max_regions`] |
//! | move regions away on SIGTERM | [`HeartbeatTask::shutdown`] |
//! | recover from a crash without waiting for leases | [`supervise`], [`DataDirectory`] |
//! | recover after a restore, decline splits, measure regions, or tune for a remote storage | [`Abilities`] |
//! | test that a storage fences correctly | [`fencing::test()`] |
//! | run metasrv in a unit test | the `testing` module, behind the `testing` feature |
//!
//! The `datanode-object` crate is a complete storage implementation for S3-compatible buckets.

mod abilities;
mod clock;
mod directory;
pub mod fencing;
mod fit_check;
mod halves;
mod heartbeat;
mod instructions;
#[cfg(feature = "internal")]
#[doc(hidden)]
pub mod internal;
mod lease;
#[cfg(feature = "process")]
mod logging;
mod open_mode;
mod open_request;
pub mod private_fs;
mod region_server;
mod response_handler;
pub mod shard;
mod storage_id;
mod supervisor;
#[cfg(feature = "testing")]
pub mod testing;

#[cfg(test)]
mod tests;

pub use abilities::{
    Abilities, Catalog, FollowOutcome, Following, Progress, Recovery, RegionSizes, RemoteStorage,
    StorageCheck, StorageOrigin, StoredRegion, TakeOverCheck, TakeOverProposal,
};
pub use clock::SystemClock;
pub use directory::{DataDirectory, is_local};
pub use fit_check::FitCheck;
pub use halves::Halves;
pub use heartbeat::shutdown::NotMoved;
pub use heartbeat::task::{HeartbeatTask, HeartbeatTaskOptions, InvalidOptions, TaskEnd, new_incarnation};
pub use lease::alive_keeper::RegionAliveKeeper;
pub use lease::followers::follower::FollowerStatus;
pub use lease::followers::guard::{FollowerGuard, NotFollowing};
pub use lease::key_admission::NotAdmitted;
pub use lease::membership::Misdirected;
pub use lease::read_guard::{NotConfirmed, ReadGuard};
pub use lease::region_lease::RegionLeaseHandle;
pub use lease::requests::{RequestKind, TrackedRequest};
pub use lease::write_guard::{NotWritable, WriteGuard};
pub use lease::write_health::WriteHealth;
#[cfg(feature = "process")]
pub use logging::log_to_stderr;
pub use metasrv_client::{
    self as client, CallError, ClientError, ClientTls, MetaClient, MetaClientConfig, NodeInfo, Role, Route,
    RouteCache, Router, proto, tls,
};
pub use metasrv_core::catalog::Entry as CatalogEntry;
pub use metasrv_core::follower::FollowerState;
pub use metasrv_core::id::{Epoch, Incarnation, RegionId};
pub use metasrv_core::served::DurableState;
pub use metasrv_core::time::{BootTime, Clock};
pub use metasrv_proto::admin::{DirectoryLock, KeyRange};
pub use open_request::OpenRequest;
pub use region_server::{
    OpenOptions, Position, RegionError, RegionEventReceiver, RegionEventSender, RegionPart, RegionRole,
    RegionServer, RegionServerEvent, RegionStat, Storage, region_events,
};
pub use response_handler::{HandleControl, HandlerError, HeartbeatResponseHandler, ResponseContext};
pub use storage_id::StorageId;
pub use supervisor::{Supervisor, end_with_parent, supervise};

/// Re-exports the items that most services need. Import them with `use datanode::prelude::*`.
pub mod prelude {
    pub use async_trait::async_trait;
    pub use tonic::{Code, Status};

    pub use crate::{
        CallError, ClientError, DataDirectory, Epoch, HeartbeatTask, HeartbeatTaskOptions, KeyRange,
        MetaClient, MetaClientConfig, NotWritable, OpenOptions, OpenRequest, Position, RegionAliveKeeper,
        RegionError, RegionId, RegionPart, RegionRole, RegionServer, RegionStat, Role, Route, RouteCache,
        Router, Storage, StorageId, TaskEnd, WriteGuard,
    };
}
