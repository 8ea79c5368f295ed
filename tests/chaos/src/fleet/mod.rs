//! `make chaos FAULT=fleet-…`: datanodes join, restart or lose their storage, and the fleet must recover without an operator.
//!
//! Each round starts six datanodes with eight regions each, on S3 and on PostgreSQL. A proxy makes the storage
//! hang by buffering its traffic. Except in `fleet-join`, a *control cluster* gets the same fault at the same time. The control
//! has balancing off in a rolling restart, and failovers paused in a fault of the storage. The figures that end in `_vs_off`
//! and `_vs_paused` divide a pause or the downtime by that of the control.
//!
//! - A *pause* is the longest time from a put's first attempt to its acknowledgement. It misses a move that falls between two
//!   puts.
//! - *Downtime* is the sum of all gaps between acknowledged puts that exceed the normal interval by more than 2 s. The whole
//!   gap counts, not only the excess.
//! - *Least moves* is the smallest number of moves after which the region counts differ by at most one.
//! - *Moves at rest* are those in the 10 s after the regions are spread evenly.
//!
//! The run fails if a put is lost, if `metactl status` does not report a storage fault, or if one of these figures exceeds its
//! limit:
//!
//! | Figure | Meaning | At most |
//! | --- | --- | --- |
//! | `join_moves_vs_least` | The moves after a join, divided by the least moves | 1.1 |
//! | `join_moves_at_rest`, `moves_at_rest` | Moves at rest after a join, and after a rolling restart | 0 |
//! | `rolling_restart_max_over_share` | The highest region count afterwards, divided by the average | 1.1 |
//! | `rolling_restart_moves_per_region` | The average number of moves per region | 1.1 × (1 + 2 / datanodes) |
//! | `impaired_regions_left` | Regions that stayed on the datanode whose storage hangs | 0 |
//! | `impaired_other_moves` | Regions that left another datanode | 0 |
//! | `storage_outage_moves` | Moves during the outage, and in the 45 s after it | 0 |
//!
//! If `impaired_downtime_elsewhere` is above 0, the machine was probably overloaded.

pub mod balancing;
mod impairment;
pub mod run;
pub(crate) mod trial;

use crate::order::{Scale, faults};
use crate::storage::StorageKind;

faults! {
    /// A change or failure of the fleet.
    FleetFault {
        /// An empty datanode joins.
        Join("fleet-join", 1),
        /// Each datanode in turn gets SIGTERM and is started again.
        RollingRestart("fleet-rolling-restart", 1),
        /// One datanode's connections to the storage hang.
        StorageCut("fleet-storage-cut", 1),
        /// The storage hangs for all datanodes, and returns for one after another.
        StorageOutage("fleet-storage-outage", 1),
    }
    const FULL: Scale = Scale { nodes: 6, regions: 8 };
    const QUICK: Scale = Scale { nodes: 4, regions: 4 };
    const DEFAULT_STORAGES: &'static [StorageKind] = &[StorageKind::S3, StorageKind::Postgres];
    const IS_ISOLATED: bool = false;

    fn supports(self, storage: StorageKind) -> bool {
        storage != StorageKind::Directory || matches!(self, FleetFault::Join | FleetFault::RollingRestart)
    }
}
