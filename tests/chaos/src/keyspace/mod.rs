//! `make chaos FAULT=keyspace-…`: regions are split and merged under writers, and the leader or a datanode is killed meanwhile.
//!
//! Three datanodes serve a keyspace of eight regions. A round is one split or merge, while a client in each half of the range
//! sends a put every 2 ms. The round's *gap* is the longest time between two acknowledged puts of the same client.
//!
//! The run fails after a lost put, a double writer or inconsistent metadata. Only the directory storage records double writers.

mod round;
pub mod run;

use crate::order::{Scale, faults};

faults! {
    /// A change of a keyspace's ranges.
    KeyspaceFault {
        /// A region is split in the middle of its keys.
        Split("keyspace-split", 100),
        /// Two neighbours on one datanode are merged.
        Merge("keyspace-merge", 100),
        /// The leader gets SIGKILL some milliseconds after a split or merge was requested.
        LeaderKill("keyspace-leader-kill", 40),
        /// The region's datanode gets SIGKILL at that time.
        NodeKill("keyspace-node-kill", 40),
    }
    const FULL: Scale = Scale { nodes: 3, regions: 1 };
    const QUICK: Scale = Self::FULL;
}
