//! `make chaos FAULT=fleet-…`: datanodes join, restart or lose their storage, and the fleet must recover without an operator.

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
