//! `make chaos FAULT=follower-…`: failovers and restarts of regions that have followers, and the reads that followers serve.

mod failover;
mod reads;
pub mod run;
mod trial;

use crate::order::{Scale, faults};
use crate::storage::StorageKind;

faults! {
    /// A failure or change whose cost followers reduce.
    FollowerFault {
        /// A datanode gets SIGKILL.
        Failover("follower-failover", 5),
        /// Each datanode in turn gets SIGTERM and is started again. The next one waits for its readiness probe.
        RollingRestart("follower-rolling-restart", 5),
        /// A datanode gets SIGSTOP while its regions are read.
        Hang("follower-hang", 5),
        /// Regions are read during kills, merges, splits, and while a follower is cut off from metasrv.
        Reads("follower-reads", 5),
    }
    const FULL: Scale = Scale { nodes: 4, regions: 1 };
    const QUICK: Scale = Scale { nodes: 3, regions: 1 };
    const DEFAULT_STORAGES: &'static [StorageKind] = &[StorageKind::Directory, StorageKind::Postgres];
    const IS_ISOLATED: bool = false;

    /// A bucket cannot be filled in bulk, and its followers need not serve reads.
    fn supports(self, storage: StorageKind) -> bool {
        storage != StorageKind::S3
    }
}
