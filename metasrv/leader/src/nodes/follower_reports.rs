//! The followers that one datanode process has reported.

use std::collections::BTreeMap;

use metasrv_core::follower::{FollowerState, hash_follower};
use metasrv_core::id::{Epoch, Incarnation, RegionId};
use metasrv_proto::admin::FollowerSet;

use super::sparse::Empty;

/// Maximum number of followers that the leader tracks for one datanode. A complete list has the same limit.
const MAX_REPORTS: usize = 100_000;

/// Number of characters kept of a failed follower's error.
const MAX_ERROR_CHARS: usize = 256;

/// A datanode's report of one follower.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FollowerReport {
    /// The epoch that the datanode follows.
    pub epoch: Epoch,
    /// The state of the copy.
    pub state: FollowerState,
    /// The last error of a failed copy. Otherwise empty.
    pub error: Box<str>,
}

/// Tracks the followers of one datanode process.
#[derive(Default)]
pub struct FollowerReports {
    process: Option<Incarnation>,
    copies: BTreeMap<RegionId, FollowerReport>,
    digest: u64,
    needs_list: bool,
    max_lag_ms: u64,
    version: u64,
    /// The copies that the process was given at its start, and that are not ready yet. `None` until the process
    /// asks whether it has warmed up.
    awaited: Option<Vec<RegionId>>,
}

impl Empty for FollowerReports {
    const EMPTY: &'static FollowerReports = &FollowerReports {
        process: None,
        copies: BTreeMap::new(),
        digest: 0,
        needs_list: false,
        max_lag_ms: 0,
        version: 0,
        awaited: None,
    };
}

impl FollowerReports {
    readers! {
        /// The reports, by region.
        copies: &BTreeMap<RegionId, FollowerReport>,
        /// Whether the reports do not match the datanode's digest, so that its complete list is needed.
        needs_list: bool,
        /// The highest lag of the datanode's followers.
        max_lag_ms: u64,
        /// A number that changes whenever the reports do.
        version: u64,
        /// The process that has sent the reports.
        process: Option<Incarnation>,
    }

    /// Returns whether `process` has asked before whether it has warmed up.
    pub(crate) fn is_warming_up(&self, process: Incarnation) -> bool {
        self.process == Some(process) && self.awaited.is_some()
    }

    /// Returns whether the copies that the process was `assigned` at its start are ready. A copy stops to count once
    /// it is not `is_listed`, and does not count while it `is_excused`.
    pub(crate) fn check_warm_up(
        &mut self,
        assigned: Option<Vec<RegionId>>,
        is_listed: impl Fn(RegionId) -> bool,
        is_excused: impl Fn(&RegionId) -> bool,
    ) -> bool {
        let mut awaited = assigned.or(self.awaited.take()).unwrap_or_default();
        awaited.retain(|id| matches!(self.state(*id), None | Some(FollowerState::Loading)) && is_listed(*id));
        let is_ready = awaited.iter().all(is_excused);
        self.awaited = Some(if is_ready { Vec::new() } else { awaited });
        is_ready
    }

    /// Applies a complete or incremental set of `process`, and verifies the result against its digest.
    pub(crate) fn apply(&mut self, process: Incarnation, set: &FollowerSet) {
        let is_new = self.process.replace(process) != Some(process);
        if is_new {
            self.awaited = None;
        }
        if is_new || set.complete {
            (self.copies, self.digest) = (BTreeMap::new(), 0);
        }
        for region in &set.closed_region_ids {
            self.replace(RegionId(*region), None);
        }
        for stat in &set.followers {
            // A state of a newer version is not warm as far as this version knows.
            let state = FollowerState::from_wire(stat.state).unwrap_or(FollowerState::Loading);
            let error = stat.error.chars().take(MAX_ERROR_CHARS).collect::<String>().into();
            self.replace(
                RegionId(stat.region_id),
                Some(FollowerReport { epoch: Epoch(stat.epoch), state, error }),
            );
        }
        // A complete list is the truth. Asking for it again would never end.
        if set.complete {
            self.digest = set.digest;
        }
        let needs_list = self.digest != set.digest;
        let has_changes = set.complete || !set.followers.is_empty() || !set.closed_region_ids.is_empty();
        if is_new || has_changes || needs_list != self.needs_list {
            self.version = self.version.wrapping_add(1);
        }
        (self.needs_list, self.max_lag_ms) = (needs_list, set.max_lag_ms);
    }

    fn replace(&mut self, region: RegionId, report: Option<FollowerReport>) {
        let hash = |report: &FollowerReport| hash_follower(region, report.epoch, report.state);
        if let Some(before) = self.copies.remove(&region) {
            self.digest = self.digest.wrapping_sub(hash(&before));
        }
        if let Some(report) = report.filter(|_| self.copies.len() < MAX_REPORTS) {
            self.digest = self.digest.wrapping_add(hash(&report));
            self.copies.insert(region, report);
        }
    }

    /// Returns the reported state of the copy of a region.
    pub fn state(&self, region: RegionId) -> Option<FollowerState> {
        self.copies.get(&region).map(|report| report.state)
    }
}

#[cfg(test)]
mod tests {
    use metasrv_proto::admin::FollowerStat;

    use super::*;

    const PROCESS: Incarnation = Incarnation { epoch: 1, nonce: 1 };

    /// Returns a set that changes the `changed` regions, from a datanode that has the `held` ones.
    fn set(changed: &[u64], held: &[u64]) -> FollowerSet {
        let state = FollowerState::Warm;
        let stat = |id: &u64| FollowerStat {
            region_id: *id,
            epoch: 3,
            state: state.to_wire(),
            error: String::new(),
        };
        FollowerSet {
            digest: held
                .iter()
                .fold(0, |sum, id| sum.wrapping_add(hash_follower(RegionId(*id), Epoch(3), state))),
            followers: changed.iter().map(stat).collect(),
            ..FollowerSet::default()
        }
    }

    #[test]
    fn a_lost_change_needs_the_list() {
        let mut reports = FollowerReports::default();
        reports.apply(PROCESS, &set(&[1, 2], &[1, 2]));
        reports.apply(PROCESS, &FollowerSet { closed_region_ids: vec![1], ..set(&[], &[2]) });
        let version = reports.version;
        reports.apply(PROCESS, &set(&[], &[2]));
        assert_eq!((reports.needs_list, reports.copies.len(), reports.version), (false, 1, version));
        reports.apply(PROCESS, &set(&[], &[3]));
        assert!(reports.needs_list);
        reports.apply(PROCESS, &FollowerSet { complete: true, ..set(&[3], &[3]) });
        assert_eq!((reports.needs_list, reports.state(RegionId(2))), (false, None));
    }

    #[test]
    fn a_new_process_inherits_no_report() {
        let mut reports = FollowerReports::default();
        reports.apply(PROCESS, &set(&[1], &[1]));
        reports.apply(Incarnation { epoch: 2, nonce: 2 }, &set(&[], &[]));
        assert!(reports.copies.is_empty() && !reports.needs_list);
    }
}
