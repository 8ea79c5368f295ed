//! The datanode SDK: what turns a process that hosts regions into a member of the cluster.
//!
//! For a service with its state in memory and a database behind it, start with [`shard`] and `docs/embedding.md`. The rest of this
//! crate is the low-level API, for engines with files of their own. Its guide is `docs/low-level-api.md`.
//!
//! Implement [`RegionServer`] (open, close, set role, flush, stats), start a [`HeartbeatTask`], and ask for a
//! [`WriteGuard`] before each batch of writes:
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use datanode::prelude::*;
//!
//! struct Queues;
//!
//! #[async_trait]
//! impl RegionServer for Queues {
//!     async fn open(&self, region: RegionId, options: OpenOptions) -> Result<(), RegionError> {
//!         // Open the files of this region; as a leader, refuse writers of lower epochs from now on.
//!         println!("open {region} as a {:?} under {}", options.kind, options.epoch);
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
//! // Write, and tell the storage guard.epoch(). Then, before the write is acknowledged:
//! guard.check()?;
//! drop(guard); // The write has ended: a region that is being moved waits for that.
//! task.shutdown(std::time::Duration::from_secs(25)).await?; // Its regions move to other datanodes first.
//! # Ok(())
//! # }
//! ```
//!
//! What holds without further care: a region may be written to only while a lease of its present epoch holds, counted
//! from the send time of the heartbeat that was answered, on a clock that counts time spent suspended. Without metasrv
//! every region turns read-only by itself, and is writable again as soon as a lease is granted. What the SDK cannot do
//! is to stop a thread that was paused between its check and its write: tell the storage the epoch.
//!
//! Say which storage your regions are in ([`RegionServer::storage`]): metasrv then moves a region only to where its data is. A region
//! that cannot be written to any more, because its disk failed, say, is given up by [`RegionAliveKeeper::give_up`], and goes to another
//! datanode.
//!
//! A storage with files for each region implements [`RegionServer::open_for_writing`], which gets the epoch, the range and the take-over
//! in one call. [`Abilities`] lists the optional traits: recovery after a restore, declining a split, measuring a region, and pacing for a
//! remote storage. The crate `datanode-object` is a complete storage on an S3-compatible bucket.
//!
//! [`fencing::test()`] tests a storage. With the feature `testing`, the module `testing` has a metasrv for unit tests.

mod abilities;
mod action;
mod alive_keeper;
mod clock;
mod common_lease;
mod directory;
pub mod fencing;
mod heartbeat_task;
mod instruction;
mod instruction_queue;
mod key_admission;
mod lane;
mod mailbox;
mod open_regions;
mod open_request;
mod orderly_stop;
mod queries;
mod range_index;
mod read_guard;
mod region_lease;
mod region_report;
mod region_server;
mod region_work;
mod response;
mod session;
pub mod shard;
mod split_key;
mod storage_id;
mod supervisor;
#[cfg(feature = "testing")]
pub mod testing;
mod write_guard;

#[cfg(test)]
mod tests;

pub use abilities::{
    Abilities, Recovery, RegionSizes, RemoteStorage, StoredRegion, TakeOverCheck, TakeOverProposal,
};
pub use alive_keeper::RegionAliveKeeper;
pub use clock::SystemClock;
pub use directory::{DataDirectory, is_local};
pub use heartbeat_task::{HeartbeatTask, HeartbeatTaskOptions, InvalidOptions, TaskEnd, new_incarnation};
pub use key_admission::NotAdmitted;
pub use metasrv_client::{
    self as client, CallError, ClientError, ClientTls, MetaClient, MetaClientConfig, NodeInfo, Role, Route,
    RouteCache, Router, proto, tls,
};
pub use metasrv_core::id::{Epoch, Incarnation, RegionId};
pub use metasrv_core::time::{BootTime, Clock};
pub use metasrv_proto::admin::{DirectoryLock, KeyRange};
pub use open_request::OpenRequest;
pub use orderly_stop::NotMoved;
pub use read_guard::{NotConfirmed, ReadGuard};
pub use region_lease::RegionLeaseHandle;
pub use region_server::{
    OpenAs, OpenOptions, Position, RegionError, RegionEventReceiver, RegionEventSender, RegionPart,
    RegionRole, RegionServer, RegionServerEvent, RegionStat, Storage, region_events,
};
pub use response::{HandleControl, HandlerError, HeartbeatResponseHandler, ResponseContext};
pub use split_key::Halves;
pub use storage_id::StorageId;
pub use supervisor::{Supervisor, end_with_parent, supervise};
pub use write_guard::{NotWritable, WriteGuard};

/// The names that most services need: `use datanode::prelude::*`.
pub mod prelude {
    pub use async_trait::async_trait;
    pub use tonic::{Code, Status};

    pub use crate::{
        CallError, ClientError, DataDirectory, Epoch, HeartbeatTask, HeartbeatTaskOptions, KeyRange,
        MetaClient, MetaClientConfig, NotWritable, OpenAs, OpenOptions, Position, RegionAliveKeeper,
        RegionError, RegionId, RegionPart, RegionRole, RegionServer, RegionStat, Role, Route, RouteCache,
        Router, Storage, StorageId, TaskEnd, WriteGuard,
    };
}

// Parts of the above. Programs written against earlier versions may use them, some by their earlier names.
#[doc(hidden)]
pub use mailbox::{Ended, HeartbeatMailbox, IncomingMessage, MessageMeta, OutgoingMessage};
#[doc(hidden)]
pub use metasrv_client::wall_clock_ms;
#[doc(hidden)]
pub use region_lease::{
    RegionLeaseHandle as CountdownTaskHandle, RegionLeaseState, RegionLeaseState as CountdownTask,
};
#[doc(hidden)]
pub use response::HandlerGroupExecutor;
