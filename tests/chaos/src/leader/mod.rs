//! `make chaos FAULT=leader-…` and `FAULT=etcd-…`: the leader or etcd fails under the heartbeats of many datanodes.
//!
//! The cluster has three etcd members, three replicas, and 200 datanodes with 20 regions each. All timing settings have their
//! defaults. The datanodes run in this process, at nice 10 in a release build. etcd keeps its data in memory. [`Fault`] lists
//! the faults, and [`summary`] explains the columns of the report.
//!
//! `leader-connections` is the control for `leader-kill`. It breaks the same connections but needs no election, so it shows how
//! long the datanodes take just to reconnect.
//!
//! A heartbeat is *accepted* if the leader responds with a lease and the SDK accepts that response. One heartbeat a second is
//! too coarse to time an election. The run therefore opens an extra stream, called a *witness*, to each replica.
//!
//! The run fails unless these totals over all rounds are 0:
//!
//! - *Double leader instants.* A datanode accepted a lower term after a higher one, or a witness got a lease from the old
//!   leader after a new leader had granted one. A grant before a deposed leader's own deadline counts as an *overlapping grant*
//!   instead. That overlap is safe, because no region changes its writer during that time.
//! - *Lost writes.* A client creates two regions a second. Each acknowledged region must exist exactly once at the end, on the
//!   same datanode, and its epoch must not have decreased.
//! - *Regions moved.* This is the sum of the column *moved*.

pub mod page;
pub mod round;
pub mod run;
pub mod summary;
mod trial;
mod witness;
pub mod writer;

use std::time::Duration;

use crate::order::{Scale, faults};
use crate::storage::StorageKind;

faults! {
    /// A fault of the leader or of etcd. A fault whose target is a p99 has twenty rounds. All of them take just under an hour.
    Fault {
        /// The leader gets SIGKILL, and restarts once another replica leads.
        LeaderKill("leader-kill", 20),
        /// The same with SIGTERM.
        LeaderTerm("leader-term", 20),
        /// The leader is asked to hand over.
        LeaderTransfer("leader-transfer", 20),
        /// Every connection to the leader is reset.
        LeaderConnections("leader-connections", 20),
        /// The leader gets SIGSTOP.
        LeaderHang("leader-hang", 10),
        /// All packets of the leader are dropped.
        LeaderBlackhole("leader-blackhole", 10),
        /// The leader's incoming packets are dropped.
        LeaderBlackholeIn("leader-blackhole-in", 10),
        /// The leader's outgoing packets are dropped.
        LeaderBlackholeOut("leader-blackhole-out", 10),
        /// The leader's election loop blocks, while the rest of the process runs.
        LeaderBlocked("leader-blocked", 10),
        /// etcd's leader gets SIGKILL.
        EtcdLeaderKill("etcd-leader-kill", 20),
        /// All packets of an etcd member that does not lead are dropped.
        EtcdMemberBlackhole("etcd-member-blackhole", 20),
        /// All packets of etcd's leader are dropped.
        EtcdLeaderBlackhole("etcd-leader-blackhole", 10),
        /// etcd's leader and metasrv's leader get SIGKILL together.
        EtcdAndLeaderKill("etcd-and-leader-kill", 10),
        /// Two of three etcd members get SIGSTOP.
        EtcdQuorumLoss("etcd-quorum-loss", 10),
        /// etcd is filled up to its quota, and the leader then gets SIGKILL.
        EtcdNospace("etcd-nospace", 10),
    }
    // Each datanode sends ten datagrams a second. A thousand datanodes saturate two cores, and lose their streams.
    const FULL: Scale = Scale { nodes: 200, regions: 20 };
    const QUICK: Scale = Scale { nodes: 50, regions: 4 };
    const IS_VERIFIED: bool = false;

    /// The datanodes of this run store nothing.
    fn supports(self, storage: StorageKind) -> bool {
        storage == StorageKind::Directory
    }
}

impl Fault {
    /// Returns whether the target is tens of milliseconds. Such times count only if the host stole little processor time.
    pub fn is_fine(self) -> bool {
        matches!(
            self,
            Fault::LeaderKill | Fault::LeaderTerm | Fault::LeaderTransfer | Fault::LeaderConnections
        )
    }

    /// Returns the time until the fault is healed.
    pub fn hold(self) -> Duration {
        // 30 s outlasts every lease. 8 s outlasts an etcd election of 3 s and the leader's TTL of 5 s, so an old leader wakes deposed.
        Duration::from_secs(if self == Fault::EtcdQuorumLoss { 30 } else { 8 })
    }

    /// Returns whether the old leader still runs when the next one begins. It may then grant leases until its own deadline.
    pub fn deposes_the_living(self) -> bool {
        use Fault::*;
        matches!(self, LeaderHang | LeaderBlocked | LeaderBlackhole | LeaderBlackholeIn | LeaderBlackholeOut)
    }

    /// Returns whether another leader is expected after the fault.
    pub fn replaces_the_leader(self) -> bool {
        !matches!(
            self,
            Fault::LeaderConnections
                | Fault::EtcdLeaderKill
                | Fault::EtcdMemberBlackhole
                | Fault::EtcdLeaderBlackhole
        )
    }
}
