//! The follower faults, by the names that `FAULT=` takes.

use crate::chaos::order::Kind;
use crate::chaos::world::Scale;

/// The prefix of each fault's name.
pub const PREFIX: &str = "follower-";

/// A failure or change whose cost followers reduce.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FollowerFault {
    /// A datanode gets SIGKILL.
    Failover,
    /// Each datanode in turn gets SIGTERM and is started again. The next one waits for its readiness probe.
    RollingRestart,
    /// A datanode gets SIGSTOP while its regions are read.
    Hang,
    /// Regions are read during kills, merges, splits, and while a follower is cut off from metasrv.
    Reads,
}

impl Kind for FollowerFault {
    const EVERY: &'static [FollowerFault] =
        &[FollowerFault::Failover, FollowerFault::RollingRestart, FollowerFault::Hang, FollowerFault::Reads];
    const FULL: Scale = Scale { nodes: 4, regions: 1 };
    const QUICK: Scale = Scale { nodes: 3, regions: 1 };

    fn name(self) -> &'static str {
        match self {
            FollowerFault::Failover => "follower-failover",
            FollowerFault::RollingRestart => "follower-rolling-restart",
            FollowerFault::Hang => "follower-hang",
            FollowerFault::Reads => "follower-reads",
        }
    }

    fn rounds(self) -> usize {
        5
    }
}
