//! Mistakes that are planted to show that the simulation can detect them.
//!
//! Each mistake is in the simulated environment, and breaks an assumption of the code under test.

use clap::ValueEnum;

/// A mistake in the simulated environment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Plant {
    /// Datanodes' clocks run slower than the drift bound allows, so their leases last longer than the leader expects.
    SlowNodes,
    /// Replicas' clocks drift beyond the allowed bound, so a leader keeps leading after its etcd lease has expired.
    SlowReplicas,
    /// A process's clock stops while the process is paused, as `CLOCK_MONOTONIC` does during a suspend, so its leases expire late.
    SuspendUncounted,
    /// The model etcd ignores the condition on the leader's election key.
    Unfenced,
    /// The model etcd ignores the conditions on the revisions of records.
    RevisionIgnored,
    /// The model etcd expires leases long before their TTL.
    LeaseEndsEarly,
    /// The storage accepts writes with an old epoch although it claims to fence.
    OlderAccepted,
    /// A datanode repeats a take-over that was already complete.
    TakesOverAgain,
    /// A datanode writes to a region without performing its pending take-over.
    TakesOverNothing,
    /// The model etcd applies only part of a split, and drops the new route.
    SplitsInPieces,
    /// One `follow` in ten succeeds without reading the storage.
    FollowReadsNothing,
    /// A new follower counts as warm before it has read anything.
    WarmWhileLoading,
}

impl Plant {
    /// Every mistake.
    pub const ALL: [Plant; 12] = [
        Plant::SlowNodes,
        Plant::SlowReplicas,
        Plant::SuspendUncounted,
        Plant::Unfenced,
        Plant::RevisionIgnored,
        Plant::LeaseEndsEarly,
        Plant::OlderAccepted,
        Plant::TakesOverAgain,
        Plant::TakesOverNothing,
        Plant::SplitsInPieces,
        Plant::FollowReadsNothing,
        Plant::WarmWhileLoading,
    ];

    /// Returns whether the mistake shows only on a storage that fences.
    pub fn needs_fencing(self) -> bool {
        matches!(self, Plant::OlderAccepted | Plant::FollowReadsNothing)
    }

    /// Returns whether the mistake shows only in a run with followers.
    pub fn needs_followers(self) -> bool {
        matches!(self, Plant::FollowReadsNothing | Plant::WarmWhileLoading)
    }

    /// Returns the name that `--without` takes.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}
