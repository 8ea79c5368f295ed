//! A key-value storage for metasrv's regions on an S3-compatible bucket.
//!
//! Use this crate to build a datanode that keeps its data in a bucket, without writing a storage engine.
//!
//! [`ObjectRegions`] implements [`RegionServer`](datanode::RegionServer). Each region is one [SlateDB](slatedb) database, plus a small
//! record that binds the database to metasrv's epochs. Datanodes share nothing but the bucket. The manual is
//! `docs/deploy/key-value-store.md`, and `docs/reference/formats.md` explains the protocol.
//!
//! ```no_run
//! use std::sync::Arc;
//! use std::time::Duration;
//!
//! use datanode::prelude::*;
//! use datanode_object::{Location, ObjectRegions, Options};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let location: Location = "s3://my-bucket/regions".parse()?;
//! let regions = Arc::new(ObjectRegions::connect(&location, Options::default()).await?);
//! let client = MetaClient::datanode(["10.0.0.1:3002"], 1)?;
//! let task = HeartbeatTask::try_new(HeartbeatTaskOptions::new(client, "10.0.1.1:4001", regions.clone()))?;
//! regions.attach(task.keeper());
//! task.start();
//!
//! let (keeper, region) = (task.keeper(), RegionId(7));
//! let guard = keeper.admit(region, b"ada", Duration::from_secs(1)).await?;
//! regions.put(guard, b"ada", "1815").await?;
//!
//! let guard = keeper.read_guard(region)?;
//! let value = regions.get(region, b"ada").await?;
//! guard.confirm().await?;
//! # drop(value); Ok(())
//! # }
//! ```

mod backup;
mod bucket;
mod catalog;
mod check;
mod clock;
mod clone;
mod commit;
mod compaction;
mod credentials;
mod cut_logs;
mod damage;
mod diagnosis;
mod engine;
mod error;
mod file_store;
mod follower;
mod health;
mod identity;
mod keys;
mod listing;
mod location;
mod maintenance;
mod names;
mod node;
mod open;
mod options;
mod presence;
mod queue;
mod read;
mod record;
mod records;
mod region;
mod salvage;
mod schedule;
mod served;
mod server;
mod sizes;
mod storage_check;
mod sweep;
mod take_over;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod usage;

#[cfg(test)]
mod tests;

pub use backup::{BackupOptions, BackupProgress, BackupReport, Routes, backup, restore, verify_backup};
pub use bytes::Bytes;
pub use check::{CheckReport, check};
pub use error::Error;
pub use location::Location;
pub use object_store;
pub use options::Options;
pub use queue::Change;
pub use read::Page;
pub use server::ObjectRegions;
pub use storage_check::CHECK_FOLDER;
pub use sweep::{LiveRegions, SweepReport};
