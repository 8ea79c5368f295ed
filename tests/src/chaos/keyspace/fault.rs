//! What happens to the regions of a keyspace, by the names that `FAULT=` takes.
//!
//! | fault | what happens |
//! | --- | --- |
//! | `keyspace-split` | a region is split in the middle of its keys |
//! | `keyspace-merge` | two neighbours on one datanode are merged |
//! | `keyspace-leader-kill` | the leader gets SIGKILL some milliseconds after it was asked for a split or a merge |
//! | `keyspace-node-kill` | the datanode of the region does |

use crate::chaos::order::Kind;
use crate::chaos::world::Scale;

/// What the name of every one of them begins with.
pub const PREFIX: &str = "keyspace-";

/// See the module.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum KeyspaceFault {
    /// A region becomes two.
    Split,
    /// Two become one.
    Merge,
    /// The leader ends in the middle of either.
    LeaderKill,
    /// The datanode does.
    NodeKill,
}

impl Kind for KeyspaceFault {
    const EVERY: &'static [KeyspaceFault] =
        &[KeyspaceFault::Split, KeyspaceFault::Merge, KeyspaceFault::LeaderKill, KeyspaceFault::NodeKill];
    const FULL: Scale = Scale { nodes: 3, regions: 1 };
    const QUICK: Scale = Scale { nodes: 3, regions: 1 };

    fn name(self) -> &'static str {
        match self {
            KeyspaceFault::Split => "keyspace-split",
            KeyspaceFault::Merge => "keyspace-merge",
            KeyspaceFault::LeaderKill => "keyspace-leader-kill",
            KeyspaceFault::NodeKill => "keyspace-node-kill",
        }
    }

    fn rounds(self) -> usize {
        match self {
            KeyspaceFault::Split | KeyspaceFault::Merge => 100,
            KeyspaceFault::LeaderKill | KeyspaceFault::NodeKill => 40,
        }
    }
}
