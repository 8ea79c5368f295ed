//! Formats the reasons that allow or block a failover, for operators and the event log.

use std::fmt;

use super::{BlockReason, Proof, ReleaseReason, Unserved, Wait};
use crate::time::BootTime;

impl fmt::Display for ReleaseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ReleaseReason::NeverGranted => "no process of its node was ever granted anything",
            ReleaseReason::Ended(Proof::Reaped) => "its node's process has ended",
            ReleaseReason::Ended(Proof::LockTaken { .. }) => {
                "a newer process has the lock of its node's process"
            }
            ReleaseReason::Stopped => "its node confirmed that it stopped writing",
            ReleaseReason::Fenced => "an earlier term had cut its node off",
            ReleaseReason::StorageRefuses => "its storage refuses writes of its node from now on",
            ReleaseReason::RanOut => "all leases that its node may have had are over",
        })
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Wait::OwnGrant => "the last lease of this term",
            Wait::EarlierTerms => "leases that earlier terms may have granted",
        })
    }
}

impl fmt::Display for Unserved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Unserved::NoData => {
                "its node lives, and has another storage than the one that the region's data is in"
            }
            Unserved::NotOpened => "its node lives, and fails to open it",
            Unserved::GivenUp => "its node lives, and has given it up",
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
                f.write_str("its node is not lost: it was heard of within a lease of this term")
            }
            BlockReason::Restarting { until } => {
                write!(f, "its node restarts as planned, and is waited for another {:.1} s", left(*until))
            }
            BlockReason::Paused { why } => {
                write!(f, "automatic failovers are paused: {}", why.describe(self.now))
            }
            BlockReason::MayBeWritten { until, why } => {
                write!(f, "its node may write to it for another {:.1} s: {why} must be over", left(*until))
            }
            BlockReason::AtMost => {
                f.write_str("as many regions as may be are being failed over; it is one of the next")
            }
            BlockReason::EpochsSpent => f.write_str("there is no epoch above its own"),
            BlockReason::NoData { storage } => write!(
                f,
                "its data is in storage {storage}, which no other datanode has that can be heard: start one that has it; is it \
                 lost for good, `metactl region accept-loss`"
            ),
            BlockReason::NoNode => f.write_str("no other node may be chosen"),
        }
    }
}
