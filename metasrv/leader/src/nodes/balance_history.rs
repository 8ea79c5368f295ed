//! What the balancing planner needs to know about a datanode's past in this term. None of it is stored.

use std::collections::VecDeque;

use metasrv_core::balance::Uptime;
use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;

use super::sparse::Empty;

/// Number of departed regions that are kept for one datanode. 10,000 datanodes need at most 20 MB for them.
const MAX_FORMER_REGIONS: usize = 256;

/// Records a datanode's starts and losses, and the regions that left it.
#[derive(Default)]
pub struct BalanceHistory {
    uptime: Uptime,
    joined_at: Option<BootTime>,
    has_restarted: bool,
    /// A new process before this time is an announced restart, and not a loss.
    restart_announced_until: BootTime,
    /// The regions that left the datanode most recently, oldest first.
    former_regions: VecDeque<RegionId>,
}

impl Empty for BalanceHistory {
    const EMPTY: &'static BalanceHistory = &BalanceHistory {
        uptime: Uptime::INHERITED,
        joined_at: None,
        has_restarted: false,
        restart_announced_until: BootTime::ZERO,
        former_regions: VecDeque::new(),
    };
}

impl BalanceHistory {
    readers! {
        /// The datanode's latest start and recent losses.
        uptime: &Uptime,
        /// When the datanode's first process was recorded. `None` if that was before this term.
        joined_at: Option<BootTime>,
        /// Whether this term has recorded a process of the datanode in place of an earlier one.
        has_restarted: bool,
    }

    pub(super) fn record_loss(&mut self, now: BootTime) {
        self.uptime.record_loss(now);
    }

    pub(super) fn record_return(&mut self, now: BootTime) {
        self.uptime.record_start(now);
    }

    pub(super) fn announce_restart(&mut self, until: BootTime) {
        self.restart_announced_until = until;
    }

    /// Records a new process. `follows_exit` is true if an earlier process ended without an orderly stop.
    pub(super) fn record_process(&mut self, is_first: bool, follows_exit: bool, now: BootTime) {
        self.joined_at = is_first.then_some(now).or(self.joined_at);
        self.has_restarted |= !is_first;
        if follows_exit && now >= self.restart_announced_until {
            self.uptime.record_loss(now);
        }
        self.restart_announced_until = BootTime::ZERO;
        self.uptime.record_start(now);
    }

    /// Records that a region has moved to another datanode.
    pub(crate) fn record_departure(&mut self, region: RegionId) {
        if self.former_regions.len() >= MAX_FORMER_REGIONS {
            self.former_regions.pop_front();
        }
        self.former_regions.push_back(region);
    }

    /// Returns the sorted ids of the regions that left the datanode most recently.
    pub fn former_regions(&self) -> Vec<RegionId> {
        let mut regions: Vec<RegionId> = self.former_regions.iter().copied().collect();
        regions.sort_unstable();
        regions
    }
}
