//! The faults of regions, by the names that `FAULT=` takes.
//!
//! | fault | what happens | healed |
//! | --- | --- | --- |
//! | `region-worker-kill` | the worker of a supervised datanode gets SIGKILL | its supervisor starts another one |
//! | `region-node-kill` | an unsupervised datanode gets SIGKILL | started again once its regions are elsewhere |
//! | `region-stop` | a datanode gets SIGTERM, unannounced, and storages are relied on | started again once it has ended |
//! | `region-rolling-restart` | all datanodes, one after another, get SIGTERM, and storages are relied on | each is started again once it has ended |
//! | `region-node-blackhole` | a datanode's namespace drops every packet, both ways | after 30 s |
//! | `region-node-and-leader-kill` | an unsupervised datanode and the leader get SIGKILL together | both started again |
//! | `region-migrate` | one region is moved to another node | nothing to heal |
//! | `region-drain` | all regions of a node are moved to other nodes | uncordoned |
//! | `region-procedure-leader-kill` | the leader gets SIGKILL in the middle of a migration or a failover | started again |
//! | `region-fenced-kill` | as `region-node-kill`, and storages are relied on (`metactl fencing on`) | the same |
//! | `region-fenced-kill-with-leader` | as `region-node-and-leader-kill`, and storages are relied on | the same |
//! | `region-fenced-hang` | an unsupervised datanode gets SIGSTOP, and storages are relied on | SIGCONT some seconds after its regions are elsewhere |
//! | `region-fenced-cut` | as `region-node-blackhole`, and storages are relied on | the same |
//! | `region-fenced-load` | the processors are busy and etcd is slow for a minute, nothing ends, and storages are relied on | it ends |
//! | `region-outage` | all members of etcd end or stand still, later all replicas of metasrv end, and storages are relied on | each after a minute |
//! | `region-half-blackhole` | half of the datanodes are cut off at once | after 30 s |

use std::time::Duration;

use crate::chaos::order::Kind;
use crate::chaos::world::Scale;

/// Longer than the lease of a region, the TTL of a leader, and both together.
const HOLD: Duration = Duration::from_secs(30);

/// What nobody may notice lasts so long.
const LONG: Duration = Duration::from_secs(60);

/// What the name of every one of them begins with.
pub const PREFIX: &str = "region-";

/// What can be done to regions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum RegionFault {
    /// SIGKILL of a supervised worker.
    WorkerKill,
    /// Moved on purpose.
    Migrate,
    /// A whole node emptied.
    Drain,
    /// SIGKILL of the leader while a procedure is under way.
    ProcedureLeaderKill,
    /// SIGTERM of a datanode.
    Stop,
    /// SIGTERM of all of them, one after another.
    RollingRestart,
    /// SIGKILL of an unsupervised datanode.
    NodeKill,
    /// A datanode is cut off.
    NodeBlackhole,
    /// SIGKILL of an unsupervised datanode and of the leader.
    NodeAndLeaderKill,
    /// Half of the datanodes are cut off.
    HalfBlackhole,
    /// SIGKILL of an unsupervised datanode, whose storage refuses older writers.
    FencedKill,
    /// SIGKILL of such a datanode and of the leader.
    FencedKillWithLeader,
    /// SIGSTOP of such a datanode.
    FencedHang,
    /// Such a datanode is cut off.
    FencedCut,
    /// Nothing ends, and everything is slow, while storages refuse older writers.
    FencedLoad,
    /// All of etcd is away, then all replicas are, while storages refuse older writers.
    Outage,
}

impl Kind for RegionFault {
    const EVERY: &'static [RegionFault] = &RegionFault::ALL;
    const FULL: Scale = Scale { nodes: 6, regions: 50 };
    const QUICK: Scale = Scale { nodes: 6, regions: 4 };

    fn name(self) -> &'static str {
        match self {
            RegionFault::WorkerKill => "region-worker-kill",
            RegionFault::Migrate => "region-migrate",
            RegionFault::Drain => "region-drain",
            RegionFault::ProcedureLeaderKill => "region-procedure-leader-kill",
            RegionFault::Stop => "region-stop",
            RegionFault::RollingRestart => "region-rolling-restart",
            RegionFault::NodeKill => "region-node-kill",
            RegionFault::NodeBlackhole => "region-node-blackhole",
            RegionFault::NodeAndLeaderKill => "region-node-and-leader-kill",
            RegionFault::HalfBlackhole => "region-half-blackhole",
            RegionFault::FencedKill => "region-fenced-kill",
            RegionFault::FencedKillWithLeader => "region-fenced-kill-with-leader",
            RegionFault::FencedHang => "region-fenced-hang",
            RegionFault::FencedCut => "region-fenced-cut",
            RegionFault::FencedLoad => "region-fenced-load",
            RegionFault::Outage => "region-outage",
        }
    }

    /// How often it is tried where nobody says how often: twenty times where a p99 is printed, less often where a round lasts
    /// minutes. All of it together takes about two hours.
    fn rounds(self) -> usize {
        match self {
            RegionFault::Migrate => 100,
            RegionFault::ProcedureLeaderKill => 50,
            RegionFault::HalfBlackhole => 10,
            RegionFault::FencedLoad => 5,
            // Half of them with each way in which etcd is away.
            RegionFault::Outage => 4,
            _ => 20,
        }
    }
}

impl RegionFault {
    /// All of them, in the order in which they are tried.
    pub const ALL: [RegionFault; 16] = [
        RegionFault::WorkerKill,
        RegionFault::Migrate,
        RegionFault::Drain,
        RegionFault::ProcedureLeaderKill,
        RegionFault::Stop,
        RegionFault::RollingRestart,
        RegionFault::NodeKill,
        RegionFault::NodeBlackhole,
        RegionFault::NodeAndLeaderKill,
        RegionFault::HalfBlackhole,
        RegionFault::FencedKill,
        RegionFault::FencedKillWithLeader,
        RegionFault::FencedHang,
        RegionFault::FencedCut,
        RegionFault::FencedLoad,
        RegionFault::Outage,
    ];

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
        matches!(self, RegionFault::NodeAndLeaderKill | RegionFault::FencedKillWithLeader)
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
