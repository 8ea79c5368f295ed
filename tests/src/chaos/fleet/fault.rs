//! The fleet faults, by the names that `FAULT=` takes.

use crate::chaos::order::Kind;
use crate::chaos::world::Scale;

/// The prefix of each fault's name.
pub const PREFIX: &str = "fleet-";

/// A change or failure that the fleet must handle without an operator.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FleetFault {
    /// An empty datanode joins.
    Join,
    /// Each datanode in turn gets SIGTERM and is started again.
    RollingRestart,
    /// One datanode's connections to the storage hang.
    StorageCut,
    /// The storage hangs for all datanodes, and returns for one after another.
    StorageOutage,
}

impl Kind for FleetFault {
    const EVERY: &'static [FleetFault] =
        &[FleetFault::Join, FleetFault::RollingRestart, FleetFault::StorageCut, FleetFault::StorageOutage];
    const FULL: Scale = Scale { nodes: 6, regions: 8 };
    const QUICK: Scale = Scale { nodes: 4, regions: 4 };

    fn name(self) -> &'static str {
        match self {
            FleetFault::Join => "fleet-join",
            FleetFault::RollingRestart => "fleet-rolling-restart",
            FleetFault::StorageCut => "fleet-storage-cut",
            FleetFault::StorageOutage => "fleet-storage-outage",
        }
    }

    fn rounds(self) -> usize {
        1
    }
}
