//! Builds the `FollowerSet` of heartbeats: a digest of all followers, and either the changes or the full list.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_core::follower::{FollowerState, hash_follower};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{FollowerSet, FollowerStat};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::lease::truncate_error;

/// Number of scheduled heartbeats per set while no follower changes. A set of 15 bytes in every heartbeat
/// would add a fifth to its size.
const HEARTBEATS_PER_SET: u32 = 3;

/// Maximum length of a reported error, in bytes.
const MAX_ERROR_BYTES: usize = 256;

/// Maximum number of errors in one set, which limits them to 256 KB. Further followers are listed without one.
const MAX_ERRORS: usize = 1_000;

/// Minimum time after a complete set before another one causes an unscheduled heartbeat. A persistent mismatch
/// must not cause a busy loop.
const MIN_FULL_LIST_INTERVAL: Duration = Duration::from_millis(500);

/// The kind of request that a report is built for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReportKind {
    Handshake,
    Scheduled,
    Unscheduled,
}

/// The reported state of each follower, and the changes that no heartbeat has carried yet.
#[derive(Default)]
pub(crate) struct FollowerLedger {
    state: Mutex<LedgerState>,
    changed: Notify,
}

#[derive(Default)]
struct LedgerState {
    followers: BTreeMap<RegionId, LedgerEntry>,
    digest: u64,
    unreported: BTreeSet<RegionId>,
    full_list_requested: bool,
    listed_at: Option<BootTime>,
    /// Number of scheduled heartbeats since the last one that had to carry the set.
    heartbeats: u32,
}

struct LedgerEntry {
    epoch: Epoch,
    state: FollowerState,
    error: String,
}

impl FollowerLedger {
    /// Records a follower's epoch and state, or its end for `None`. `error` is kept for a failed follower.
    pub(super) fn record(&self, region: RegionId, now: Option<(Epoch, FollowerState)>, error: &str) {
        let mut ledger = self.lock();
        if let Some(before) = ledger.followers.remove(&region) {
            ledger.digest = ledger.digest.wrapping_sub(hash_follower(region, before.epoch, before.state));
        }
        if let Some((epoch, state)) = now {
            let error =
                truncate_error(if state == FollowerState::Failed { error } else { "" }, MAX_ERROR_BYTES);
            ledger.followers.insert(region, LedgerEntry { epoch, state, error });
            ledger.digest = ledger.digest.wrapping_add(hash_follower(region, epoch, state));
        }
        ledger.unreported.insert(region);
        self.changed.notify_one();
    }

    pub(super) fn request_full_list(&self, now: BootTime) {
        let mut ledger = self.lock();
        ledger.full_list_requested = true;
        if ledger.listed_at.is_none_or(|at| now.since(at) >= MIN_FULL_LIST_INTERVAL) {
            self.changed.notify_one();
        }
    }

    /// Waits for a change that no report has carried yet.
    pub(super) async fn changed(&self) {
        loop {
            self.changed.notified().await;
            let ledger = self.lock();
            if ledger.full_list_requested || !ledger.unreported.is_empty() {
                return;
            }
        }
    }

    /// Returns the set for a request, without its lag, and marks the changes as reported. Returns `None` if the
    /// request needs no set.
    pub(super) fn report(&self, kind: ReportKind, warming_up: bool, now: BootTime) -> Option<FollowerSet> {
        let mut ledger = self.lock();
        let (has_followers, changes) = (!ledger.followers.is_empty(), std::mem::take(&mut ledger.unreported));
        let complete = std::mem::take(&mut ledger.full_list_requested) || kind == ReportKind::Handshake;
        if kind == ReportKind::Scheduled {
            ledger.heartbeats = (ledger.heartbeats + 1) % HEARTBEATS_PER_SET;
        }
        let is_due = match kind {
            ReportKind::Handshake => has_followers,
            ReportKind::Scheduled if has_followers && ledger.heartbeats == 0 => true,
            ReportKind::Scheduled | ReportKind::Unscheduled => complete || !changes.is_empty(),
        };
        if !is_due && !warming_up {
            return None;
        }
        let mut set = FollowerSet { digest: ledger.digest, complete, warming_up, ..FollowerSet::default() };
        let listed = if complete {
            ledger.listed_at = Some(now);
            ledger.followers.keys().copied().collect()
        } else {
            changes
        };
        let mut errors = 0;
        for region in listed {
            let Some(LedgerEntry { epoch, state, error }) = ledger.followers.get(&region) else {
                set.closed_region_ids.push(region.0);
                continue;
            };
            errors += usize::from(!error.is_empty());
            let error = if errors <= MAX_ERRORS { error.clone() } else { String::new() };
            set.followers.push(FollowerStat {
                region_id: region.0,
                epoch: epoch.0,
                state: state.to_wire(),
                error,
            });
        }
        Some(set)
    }

    fn lock(&self) -> MutexGuard<'_, LedgerState> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_limited_in_length_and_number() {
        let (ledger, error) = (FollowerLedger::default(), format!("a{}", "é".repeat(500)));
        for region in 1..=1_500 {
            ledger.record(RegionId(region), Some((Epoch(1), FollowerState::Failed)), &error);
        }
        let set = ledger.report(ReportKind::Handshake, false, BootTime::ZERO).unwrap();
        let lengths: Vec<_> = set.followers.iter().map(|stat| stat.error.len()).collect();
        assert_eq!(lengths, [vec![MAX_ERROR_BYTES - 1; MAX_ERRORS], vec![0; 500]].concat());
    }
}
