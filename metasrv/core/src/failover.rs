//! Decides when a region may safely be taken from a node. [`plan()`] chooses new nodes for the regions of
//! lost nodes, and [`plan_evacuation`] for those of impaired ones.
//!
//! A region may be reassigned only when its previous holder can no longer write to it (`MoveWaitsForGrants`,
//! `MoveWaitsForTerms`). The first matching row applies. The last row waits for the later of two deadlines,
//! so only evidence from an earlier row shortens the wait.
//!
//! | evidence about the process that holds the region | the region may be taken | case |
//! | --- | --- | --- |
//! | no process of the node was ever recorded, so none was granted a lease | at once | |
//! | proof that the process has exited | at once | 4c |
//! | the process confirmed that it stopped writing under this epoch | at once | 4a |
//! | an earlier term recorded the process as fenced under this epoch | at once | 4d |
//! | the storage rejects the process once another node opens the region | at once | 4e |
//! | none | once this term's last lease on the region and all leases of earlier terms have expired | 4b |

mod evacuation;
mod explain;
mod plan;

use std::time::Duration;

pub use evacuation::{EvacuationPlan, plan_evacuation};
pub use plan::{
    AssignedRegion, BlockReason, BlockedFailover, LostNode, Plan, Reassignment, Situation, Unserved, plan,
};

use crate::guard::{Rule, carried, holds};
use crate::id::{Epoch, Incarnation, RegionId};
use crate::time::BootTime;

/// Identifies one process's ownership of a region under one epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Tenure {
    /// The process that holds the region.
    pub incarnation: Incarnation,
    /// Id of the region that the process holds.
    pub region: RegionId,
    /// Epoch under which the process holds the region.
    pub epoch: Epoch,
}

/// Proof that a datanode process has exited, already verified by the caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExitProof {
    /// The process that exited.
    pub ended: Incarnation,
    /// How the exit was established.
    pub proof: Proof,
}

/// The way in which the exit of a process was established.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Proof {
    /// The supervisor of the process reaped it.
    Reaped,
    /// A newer process holds the lock on the same data directory, on the same machine and in the same boot.
    LockTaken {
        /// The process that now holds the directory lock.
        by: Incarnation,
    },
}

/// The facts that determine whether a process may still write to a region.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Evidence {
    /// Time at which this term last granted the process a lease on the region, or `None` if it never did.
    pub last_grant: Option<BootTime>,
    /// Maximum time for which a lease granted in this term stays valid:
    /// [`crate::timing::Timing::grant_wait`].
    pub grant_wait: Duration,
    /// Time by which all leases of earlier terms have expired, computed by [`crate::older_leases`].
    pub old_leases_expired_at: BootTime,
    /// Proof that a process of the node has exited, if there is any.
    pub certificate: Option<ExitProof>,
    /// The tenure for which a process confirmed that it stopped writing and has no writes in flight.
    pub stopped: Option<Tenure>,
    /// The tenure that an earlier term recorded as revoked, in a fenced write. That tenure is never granted a
    /// lease again.
    pub fenced: Option<Tenure>,
    /// Whether the storage rejects all writes of older epochs as soon as a new owner opens the region.
    pub storage_refuses: bool,
}

/// The decision whether a region may be taken from its current holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Release {
    /// The region may be reassigned now.
    Allowed {
        /// The reason that reassignment is safe.
        by: ReleaseReason,
    },
    /// The region must stay until a lease has expired, or until there is proof that its holder cannot write.
    NotBefore {
        /// Earliest time at which the region may be reassigned without further proof.
        at: BootTime,
        /// The lease that must expire first.
        why: Wait,
    },
}

/// The reason that a region may safely be taken from its holder.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReleaseReason {
    /// No process of the node was ever granted a lease.
    NeverGranted,
    /// The process that held the region has exited.
    Ended(Proof),
    /// The process confirmed that it stopped writing to the region.
    Stopped,
    /// An earlier term recorded the holder as fenced.
    Fenced,
    /// The region's storage rejects writers with an older epoch.
    StorageRefuses,
    /// All leases on the region have expired.
    RanOut,
}

/// The lease that must expire before a region may be reassigned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// The last lease granted in the current term.
    OwnGrant,
    /// Any lease that an earlier term may have granted.
    EarlierTerms,
}

/// Decides whether `region`, held under `epoch`, may be taken from `holder`, the recorded process of its
/// node.
///
/// The region is released at once if `evidence` shows that the holder cannot write. Otherwise it is released
/// when all its leases have expired.
pub fn release(
    holder: Option<Incarnation>,
    region: RegionId,
    epoch: Epoch,
    evidence: &Evidence,
    now: BootTime,
) -> Release {
    let Some(incarnation) = holder else { return Release::Allowed { by: ReleaseReason::NeverGranted } };
    let tenure = Tenure { incarnation, region, epoch };
    if let Some(proof) = proof_of_end(incarnation, evidence.certificate) {
        return Release::Allowed { by: ReleaseReason::Ended(proof) };
    }
    if evidence.stopped.is_some_and(|stopped| confirms_tenure(stopped, tenure)) {
        return Release::Allowed { by: ReleaseReason::Stopped };
    }
    if evidence.fenced == Some(tenure) {
        return Release::Allowed { by: ReleaseReason::Fenced };
    }
    if holds(Rule::OnlyStoragesFreeAtOnce, evidence.storage_refuses) {
        return Release::Allowed { by: ReleaseReason::StorageRefuses };
    }
    let own = evidence.last_grant.map_or(BootTime::ZERO, |granted| granted + evidence.grant_wait);
    let own = carried(Rule::MoveWaitsForGrants, own, || BootTime::ZERO);
    let old_leases_expired_at =
        carried(Rule::MoveWaitsForTerms, evidence.old_leases_expired_at, || BootTime::ZERO);
    let at = own.max(old_leases_expired_at);
    if now >= at {
        return Release::Allowed { by: ReleaseReason::RanOut };
    }
    let why = if own >= old_leases_expired_at { Wait::OwnGrant } else { Wait::EarlierTerms };
    Release::NotBefore { at, why }
}

/// Returns the proof if `certificate` shows that `incarnation` has exited. A proof about another process does
/// not count, nor does a lock held by `incarnation` itself.
fn proof_of_end(incarnation: Incarnation, certificate: Option<ExitProof>) -> Option<Proof> {
    let ExitProof { ended, proof } = certificate?;
    let proves = match proof {
        Proof::Reaped => true,
        Proof::LockTaken { by } => by != incarnation,
    };
    (proves && holds(Rule::CertificateOfTheHolder, ended == incarnation)).then_some(proof)
}

/// Returns whether a stop confirmation names the process, region and epoch in question.
fn confirms_tenure(stopped: Tenure, asked: Tenure) -> bool {
    stopped.region == asked.region
        && holds(Rule::StoppedUnderThisEpoch, stopped.epoch == asked.epoch)
        && stopped.incarnation == asked.incarnation
}

#[cfg(test)]
mod tests;
