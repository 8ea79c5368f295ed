//! Formats the reasons that allow or block a failover, for operators and the event log.

use std::fmt;

use super::{BlockReason, Proof, ReleaseReason, Unserved, Wait};
use crate::failover_brake::PauseReason;
use crate::time::BootTime;

impl fmt::Display for ReleaseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReleaseReason::NeverGranted => "its datanode never held a lease",
            ReleaseReason::Ended(Proof::Reaped) => "its datanode's process has exited",
            ReleaseReason::Ended(Proof::LockTaken { .. }) => {
                "a newer process holds its datanode's directory lock"
            }
            ReleaseReason::Stopped => "its datanode confirmed that it stopped writing",
            ReleaseReason::Fenced => "an earlier leader had already fenced its datanode",
            ReleaseReason::StorageRefuses => "its storage rejects further writes from its datanode",
            ReleaseReason::RanOut => "all leases of its datanode have expired",
        })
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Wait::OwnGrant => "its last lease",
            Wait::EarlierTerms => "any lease from an earlier leader",
        })
    }
}

impl fmt::Display for Unserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Unserved::NoData => "its datanode is alive, but does not have the storage that holds its data",
            Unserved::NotOpened => "its datanode is alive, but fails to open it",
            Unserved::GivenUp => "its datanode is alive, but has given it up",
            Unserved::Impaired => "its datanode is impaired",
        })
    }
}

impl BlockReason<'_> {
    /// Formats the reason as a sentence, with remaining times relative to `now`.
    pub fn describe(&self, now: BootTime) -> impl fmt::Display + '_ {
        BlockReasonDisplay { why: self, now }
    }
}

struct BlockReasonDisplay<'a> {
    why: &'a BlockReason<'a>,
    now: BootTime,
}

impl fmt::Display for BlockReasonDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let left = |until: BootTime| until.since(self.now).as_secs_f64();
        match self.why {
            BlockReason::NotLost => {
                f.write_str("its datanode is not lost: its last heartbeat is less than one lease old")
            }
            BlockReason::Restarting { until } => {
                write!(
                    f,
                    "its datanode has announced a restart, and has another {:.1} s to return",
                    left(*until)
                )
            }
            BlockReason::Paused { why: why @ PauseReason::Operator { .. } } => {
                write!(f, "failovers are {}", why.describe(self.now))
            }
            BlockReason::Paused { why } => write!(f, "failovers are on hold: {}", why.describe(self.now)),
            BlockReason::MayBeWritten { until, why } => {
                write!(f, "its datanode may write for another {:.1} s, until {why} expires", left(*until))
            }
            BlockReason::AtMost => {
                f.write_str("the limit of concurrent failovers is reached, and the region is queued")
            }
            BlockReason::EpochsSpent => f.write_str("its epoch cannot be raised any further"),
            BlockReason::NoData { storage } => {
                write!(f, "its data is in storage {storage}, which no other live datanode has")
            }
            BlockReason::NoNode => f.write_str("no other datanode can take it"),
        }
    }
}
