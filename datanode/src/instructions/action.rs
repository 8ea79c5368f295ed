//! Decodes an instruction into an action and its target regions, and defines the concurrency limits for
//! actions.
//!
//! An action is *urgent* if a region has no writer until it finishes. Urgent actions have their own limits,
//! so that slow opens cannot delay them.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::{Instruction, RegionTarget, instruction};

use crate::instructions::region_work::WorkLimiter;

/// Number of concurrent opens, flushes and closes, and the number of additional ones that may keep running
/// once they are slow.
const NORMAL_CONCURRENCY: (usize, usize) = (8, 64);

/// Number of concurrent urgent actions, and the number of additional ones that may keep running once they are
/// slow.
const URGENT_CONCURRENCY: (usize, usize) = (64, 256);

/// Maximum number of regions taken from one instruction. metasrv sends at most 1,000.
const MAX_TARGETS: usize = 10_000;

/// Separate concurrency limiters for normal actions, urgent actions and followers.
pub(crate) struct ActionLimiters {
    normal: WorkLimiter,
    urgent: WorkLimiter,
    /// For starting and closing followers, which must neither wait for opens nor delay them.
    followers: WorkLimiter,
}

impl ActionLimiters {
    /// Creates the limiters. `concurrent_opens` overrides the default limit for opens, flushes and closes.
    pub(crate) fn new(concurrent_opens: Option<usize>) -> ActionLimiters {
        let places = |(quick, long)| WorkLimiter::new(quick, long);
        let usual = concurrent_opens
            .map_or(NORMAL_CONCURRENCY, |opens| (opens.clamp(1, MAX_TARGETS), NORMAL_CONCURRENCY.1));
        ActionLimiters {
            normal: places(usual),
            urgent: places(URGENT_CONCURRENCY),
            followers: places(URGENT_CONCURRENCY),
        }
    }

    /// Returns the limiter that applies to `action`.
    pub(crate) fn for_action(&self, action: Action) -> &WorkLimiter {
        match action {
            Action::Follow | Action::CloseFollower => &self.followers,
            _ if action.is_urgent() => &self.urgent,
            _ => &self.normal,
        }
    }
}

/// Identifies a piece of work on a region, so that a repeated request joins the queued one.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum WorkKey {
    /// An instruction, with its term. The term is part of the key because an earlier leader's identical
    /// instruction may be rejected as outdated.
    Instruction(u64, Action, Box<RegionTarget>),
    /// Closing a region that is no longer routed to this datanode.
    CloseUnrouted,
    /// Closing the source of a take-over. Holds the id and epoch of the region that took over.
    CloseSource(RegionId, Epoch),
    /// Closing a follower because the datanode may keep none.
    DismissFollower,
}

/// The operation that an instruction performs on each of its regions.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Action {
    Open,
    Close,
    Flush,
    Downgrade,
    Pause,
    CatchUp,
    Upgrade,
    Follow,
    CloseFollower,
}

impl Action {
    /// Returns the action for one target of the instruction.
    pub(crate) fn for_target(self, target: &RegionTarget) -> Action {
        if self == Action::Close && target.follower { Action::CloseFollower } else { self }
    }

    /// Returns whether the action makes this datanode the writer of `target`.
    pub(crate) fn opens_writer(self, target: &RegionTarget) -> bool {
        self == Action::Upgrade || (self == Action::Open && !target.candidate)
    }

    /// Returns whether a region has no writer until this action finishes.
    pub(crate) fn is_urgent(self) -> bool {
        matches!(self, Action::Downgrade | Action::Pause | Action::CatchUp | Action::Upgrade)
    }

    /// Returns whether the action changes nothing that heartbeats report, so that no heartbeat needs to
    /// follow the reply.
    pub(crate) fn needs_no_heartbeat(self) -> bool {
        matches!(self, Action::Flush | Action::Pause | Action::CatchUp)
    }

    /// Returns the error message for an action that is still running after `age`.
    pub(crate) fn overdue_message(self, age: Duration) -> String {
        let doing = match self {
            Action::Open => "opening",
            Action::Close | Action::CloseFollower => "closing",
            Action::Follow => "becoming a follower",
            Action::Flush => "flushing",
            Action::Downgrade | Action::Pause => "finishing its writes",
            Action::CatchUp => "catching up",
            Action::Upgrade => "taking over",
        };
        format!("still {doing} after {} s; the operation continues", age.as_secs())
    }
}

/// Returns an instruction's action and its distinct target regions, or `None` for a query or an unknown
/// instruction.
pub(crate) fn decode_instruction(instruction: &Instruction) -> Option<(Action, Vec<RegionTarget>)> {
    let (action, targets) = match instruction.action.as_ref()? {
        instruction::Action::OpenRegions(open) => (Action::Open, &open.regions),
        instruction::Action::CloseRegions(close) => (Action::Close, &close.regions),
        instruction::Action::FlushRegions(flush) => (Action::Flush, &flush.regions),
        instruction::Action::DowngradeRegions(down) => (Action::Downgrade, &down.regions),
        instruction::Action::PauseRegions(pause) => (Action::Pause, &pause.regions),
        instruction::Action::CatchUpRegions(catch_up) => (Action::CatchUp, &catch_up.regions),
        instruction::Action::UpgradeRegions(up) => (Action::Upgrade, &up.regions),
        instruction::Action::FollowRegions(follow) => (Action::Follow, &follow.regions),
        // Queries are answered directly, without queueing work for a region.
        instruction::Action::FindBound(_)
        | instruction::Action::CheckTakeOver(_)
        | instruction::Action::ListStoredRegions(_)
        | instruction::Action::UseCatalog(_) => return None,
    };
    Some((action, dedup_targets(targets).into_values().collect()))
}

/// Deduplicates targets by region id, keeping the highest epoch of each.
fn dedup_targets(targets: &[RegionTarget]) -> BTreeMap<u64, RegionTarget> {
    let mut regions: BTreeMap<u64, RegionTarget> = BTreeMap::new();
    for target in targets.iter().take(MAX_TARGETS) {
        let newest = regions.entry(target.region_id).or_insert_with(|| target.clone());
        if target.epoch > newest.epoch {
            newest.clone_from(target);
        }
    }
    regions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_that_is_named_twice_is_one_under_its_highest_epoch() {
        let target = |region_id, epoch| RegionTarget { region_id, epoch, ..RegionTarget::default() };
        let regions = dedup_targets(&[target(3, 1), target(1, 5), target(3, 2), target(1, 4)]);
        assert_eq!(Vec::from_iter(regions.into_values()), [target(1, 5), target(3, 2)]);
    }
}
