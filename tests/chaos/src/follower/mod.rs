//! `make chaos FAULT=follower-…`: failovers and restarts of regions that have followers, and the reads that followers serve.
//!
//! Four datanodes hold one region each, on an in-memory directory and on PostgreSQL. The victim's region gets
//! a put every 5 ms. A *pause* is the longest time from a put's first attempt to its acknowledgement. After a kill, it includes
//! the time that the process takes to exit. The figures are medians of the pauses in three phases, of which the first two are
//! controls:
//!
//! 1. `empty_`: the regions are empty.
//! 2. `cold_`: the regions are filled until a failover without followers takes 20 times as long.
//! 3. `warm_`: the filled regions have followers.
//!
//! The run fails if a put is lost, if followers serve no reads after a fault, or if one of these figures exceeds its limit:
//!
//! | Figure | Meaning | At most |
//! | --- | --- | --- |
//! | `warm_failover_loads` | Regions that a failover loaded from scratch, although they had a follower | 0 |
//! | `warm_rolling_restart_failovers` | Failovers during the rolling restarts | 0 |
//! | `warm_rolling_restart_loads_per_region` | Loads per region in the worst rolling restart | 2.1 |
//! | `follower_copies_outside_share` | Copies that served less than 25% or more than 42% of their region's reads | 0 |
//! | `follower_reads_too_stale` | Reads that were staler than the request allowed | 0 |
//! | `follower_own_writes_missed` | Reads with `Router::tracking_writes` that missed the client's last put | 0 |
//!
//! `follower_hang_reads_vs_writes` divides the longest gap between the frozen region's reads by its write pause.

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
