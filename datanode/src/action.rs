//! What an instruction asks for: one thing, to be done with each of its regions.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use metasrv_proto::admin::{Instruction, RegionTarget, instruction};

use crate::region_work::Places;

/// Regions that are opened, flushed or closed at the same time; and how many more may take long.
const AT_ONCE: (usize, usize) = (8, 64);

/// The same for what regions without a writer wait for.
const IN_GAP_AT_ONCE: (usize, usize) = (64, 256);

/// Regions of one instruction. metasrv sends at most a thousand.
const MOST_TARGETS: usize = 10_000;

/// Where there is room for work.
pub(crate) struct Lanes {
    usual: Places,
    in_gap: Places,
}

impl Lanes {
    /// `concurrent_opens` replaces the default for opens, flushes and closes.
    pub(crate) fn new(concurrent_opens: Option<usize>) -> Lanes {
        let places = |(quick, long)| Places::new(quick, long);
        let usual = concurrent_opens.map_or(AT_ONCE, |opens| (opens.clamp(1, MOST_TARGETS), AT_ONCE.1));
        Lanes { usual: places(usual), in_gap: places(IN_GAP_AT_ONCE) }
    }

    /// Where this is done.
    pub(crate) fn of(&self, action: Action) -> &Places {
        if action.is_in_gap() { &self.in_gap } else { &self.usual }
    }
}

/// What is done with a region.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum What {
    /// What an instruction of this term says. Another leader's is not the same: the first one may be refused for its term.
    Obey(u64, Action, RegionTarget),
    /// No route gives it to this node.
    CloseUnrouted,
    /// The take-over by this region, under this epoch, may have left it open.
    CloseSource(RegionId, Epoch),
}

/// What is done with each region of an instruction.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Action {
    Open,
    Close,
    Flush,
    Downgrade,
    Pause,
    CatchUp,
    Upgrade,
}

impl Action {
    /// Whether a region without a writer waits for it.
    pub(crate) fn is_in_gap(self) -> bool {
        matches!(self, Action::Downgrade | Action::Pause | Action::CatchUp | Action::Upgrade)
    }

    /// Whether it changes nothing that a heartbeat reports.
    pub(crate) fn reply_says_all(self) -> bool {
        matches!(self, Action::Flush | Action::Pause | Action::CatchUp)
    }

    /// What is said of a region with which it takes so long already.
    pub(crate) fn goes_on(self, age: Duration) -> String {
        let doing = match self {
            Action::Open => "opening",
            Action::Close => "closing",
            Action::Flush => "flushing",
            Action::Downgrade | Action::Pause => "ending its writes",
            Action::CatchUp => "catching up",
            Action::Upgrade => "taking over",
        };
        format!("still {doing} after {} s; that goes on", age.as_secs())
    }
}

/// What an instruction asks for, and of which regions; `None`: nothing that is known here.
pub(crate) fn of(instruction: &Instruction) -> Option<(Action, Vec<RegionTarget>)> {
    let (action, targets) = match instruction.action.as_ref()? {
        instruction::Action::OpenRegions(open) => (Action::Open, &open.regions),
        instruction::Action::CloseRegions(close) => (Action::Close, &close.regions),
        instruction::Action::FlushRegions(flush) => (Action::Flush, &flush.regions),
        instruction::Action::DowngradeRegions(down) => (Action::Downgrade, &down.regions),
        instruction::Action::PauseRegions(pause) => (Action::Pause, &pause.regions),
        instruction::Action::CatchUpRegions(catch_up) => (Action::CatchUp, &catch_up.regions),
        instruction::Action::UpgradeRegions(up) => (Action::Upgrade, &up.regions),
        // Answered at once, without work on the region.
        instruction::Action::FindBound(_)
        | instruction::Action::CheckTakeOver(_)
        | instruction::Action::ListStoredRegions(_) => return None,
    };
    Some((action, distinct(targets).into_values().collect()))
}

/// Each region once, under its highest epoch, in the order of ids.
fn distinct(targets: &[RegionTarget]) -> BTreeMap<u64, RegionTarget> {
    let mut regions: BTreeMap<u64, RegionTarget> = BTreeMap::new();
    for target in targets.iter().take(MOST_TARGETS) {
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
        let regions = distinct(&[target(3, 1), target(1, 5), target(3, 2), target(1, 4)]);
        assert_eq!(Vec::from_iter(regions.into_values()), [target(1, 5), target(3, 2)]);
    }
}
