//! `make chaos FAULT=region-…`: datanodes fail or regions move, under one writer for each region.
//!
//! The cluster has three etcd members, three replicas, and six datanodes with 50 regions each on one in-memory directory. A
//! fault of one datanode hits the one with the most regions. Later rounds are slower, because a datanode reads a region's whole
//! log when it opens the region. [`RegionFault`] lists the faults, and [`summary`] explains the columns of the report.
//!
//! A region's *gap* is the longest time between two of its acknowledged puts in one round. It includes the time between puts:
//! 20 ms when a datanode fails, 2 ms in a migration, and 4 ms while a drain moves that region. Unaffected regions get a put
//! about every 500 ms, as do all regions in `region-half-blackhole`, `region-fenced-load` and `region-outage`. A rejected put
//! is retried after 5 ms, and one with an unknown outcome after 20 ms.
//!
//! Before `region-fenced-hang` and `region-fenced-cut`, the run waits about a minute, because fast failover is suspended for
//! that long after an election. In drains, stops and rolling restarts, puts share one gRPC stream per datanode, and clients and
//! datanodes run at nice -2. The run never skips a round or adjusts a time because of processor stalls or steal time.
//!
//! The run fails unless the columns *unfinished* and *store findings*, and these totals, are 0:
//!
//! - *Overlapping writers* and *writes of an older epoch accepted.* Before a datanode acknowledges a put, it logs its process,
//!   the epoch, and when it checked its right to write. From these *noted puts*, the run computes each writer's periods, and
//!   searches them for overlaps.
//! - *Lost puts.* After each round, each key must hold its last acknowledged value. At the end, the regions' files must contain
//!   as many puts as were acknowledged.
//! - *Stale reads.* A strict read missed a put that was acknowledged before the read began.
//! - *Missed changes of routes.* One of two watching clients missed a change, or went back to an older route.

mod late;
mod load;
mod outage;
pub mod page;
mod period;
mod planned;
mod priority;
pub mod round;
pub mod run;
mod stalls;
pub mod summary;
mod trial;
mod unplanned;

use std::time::Duration;

use crate::order::{Scale, faults};
use crate::storage::StorageKind;

/// Longer than a region's lease and the leader's TTL together.
const HOLD: Duration = Duration::from_secs(30);

/// Length of a fault that no client may notice.
const LONG: Duration = Duration::from_secs(60);

faults! {
    /// A fault of datanodes or regions. A fault whose figure is a p99 has at least twenty rounds. All of them take about two hours.
    RegionFault {
        /// The worker of a supervised datanode gets SIGKILL. Its supervisor starts the next one.
        WorkerKill("region-worker-kill", 20),
        /// One region is migrated.
        Migrate("region-migrate", 100),
        /// A datanode is drained.
        Drain("region-drain", 20),
        /// The leader gets SIGKILL during a migration or a failover.
        ProcedureLeaderKill("region-procedure-leader-kill", 50),
        /// A datanode gets SIGTERM.
        Stop("region-stop", 20),
        /// Each datanode in turn gets SIGTERM.
        RollingRestart("region-rolling-restart", 20),
        /// A datanode gets SIGKILL, and restarts once its regions have failed over.
        LeaseKill("region-lease-kill", 20),
        /// All packets of a datanode are dropped.
        LeaseCut("region-lease-cut", 20),
        /// A datanode and the leader get SIGKILL together.
        LeaseKillWithLeader("region-lease-kill-with-leader", 20),
        /// All packets of half of the datanodes are dropped.
        HalfBlackhole("region-half-blackhole", 10),
        /// Like `LeaseKill`, on a storage that fences.
        NodeKill("region-node-kill", 20),
        /// Like `LeaseKillWithLeader`, on a storage that fences.
        NodeAndLeaderKill("region-node-and-leader-kill", 20),
        /// A datanode gets SIGSTOP until after its regions have failed over.
        FencedHang("region-fenced-hang", 20),
        /// Like `LeaseCut`, on a storage that fences.
        FencedCut("region-fenced-cut", 20),
        /// The processors are busy and etcd is slow. No process stops.
        FencedLoad("region-fenced-load", 5),
        /// All etcd members are killed or paused, and later all replicas are killed.
        Outage("region-outage", 4),
    }
    const FULL: Scale = Scale { nodes: 6, regions: 50 };
    const QUICK: Scale = Scale { nodes: 6, regions: 4 };
    const IS_VERIFIED: bool = false;

    /// The checks of this run read the files of the shared directory.
    fn supports(self, storage: StorageKind) -> bool {
        storage == StorageKind::Directory
    }
}

impl RegionFault {
    /// Returns whether the storage of the fault uses leases.
    pub fn uses_leases(self) -> bool {
        use RegionFault::*;
        matches!(self, LeaseKill | LeaseCut | LeaseKillWithLeader | HalfBlackhole)
    }

    /// Whether the datanodes of its world run under a supervisor that certifies their end.
    pub fn is_supervised(self) -> bool {
        matches!(
            self,
            RegionFault::WorkerKill
                | RegionFault::Migrate
                | RegionFault::Drain
                | RegionFault::ProcedureLeaderKill
        )
    }

    /// Whether all regions of a datanode move while they are written to every 20 ms, and no gap may be above 50.
    pub fn empties_a_node(self) -> bool {
        matches!(self, RegionFault::Drain | RegionFault::Stop | RegionFault::RollingRestart)
    }

    /// Whether the leader ends together with a datanode.
    pub fn takes_the_leader(self) -> bool {
        matches!(self, RegionFault::LeaseKillWithLeader | RegionFault::NodeAndLeaderKill)
    }

    /// Whether a datanode is replaced that lives on, and believes that its regions are its own.
    pub fn replaces_the_living(self) -> bool {
        matches!(self, RegionFault::FencedHang | RegionFault::FencedCut)
    }

    /// How long it lasts before it is healed. In a quick run just longer than a lease, where that is enough.
    pub fn hold(self, quick: bool) -> Duration {
        match (self, quick) {
            (RegionFault::Outage, true) => Duration::from_secs(6),
            (RegionFault::FencedLoad | RegionFault::FencedCut, true) => Duration::from_secs(10),
            (RegionFault::Outage | RegionFault::FencedLoad, false) => LONG,
            _ => HOLD,
        }
    }
}
