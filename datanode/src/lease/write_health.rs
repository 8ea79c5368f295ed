//! The evidence of whether this datanode can serve: its storage checks, its stuck writes and its failing requests.
//!
//! `heartbeat/storage_checks.rs` runs the checks. All times are Tokio's, so tests can use virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metasrv_core::id::RegionId;
use metasrv_proto::admin;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::lease::calls::CallLog;
use crate::lease::requests::{FailingRegion, MAX_ERROR_BYTES, RequestLog};
use crate::lease::truncate_error;
use crate::lease::write_progress::WriteProgress;

/// Number of equal results in a row on which metasrv acts.
pub(crate) const DECISIVE_CHECKS: u32 = 5;

/// Time for which checks run once a second after metasrv asked for them, or after a region failed.
const ALERT_TIME: Duration = Duration::from_secs(5);

/// Maximum number of stuck or failing regions that a heartbeat lists.
const MAX_LISTED_REGIONS: usize = 64;

/// Maximum number of rewound regions that wait for a heartbeat. Further ones are only logged.
const MAX_REWOUND_REGIONS: usize = 1_000;

/// Whether a datanode can write, as it reports to metasrv. Returned by
/// [`RegionAliveKeeper::write_health`](crate::RegionAliveKeeper::write_health).
///
/// Both counts are 0 without a [`StorageCheck`](crate::StorageCheck), and until the first check has ended.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct WriteHealth {
    /// Number of storage checks that have passed since the last failure.
    pub passed_checks: u32,
    /// Number of storage checks that have failed since the last success. At 5, metasrv treats the datanode
    /// as impaired.
    pub failed_checks: u32,
    /// Time since the first of the counted checks began.
    pub duration: Duration,
    /// The error of the latest check, if it failed.
    pub error: Option<String>,
    /// The open regions that have writes in flight, none of which has ended for five seconds. The ids are in
    /// ascending order.
    pub stuck_regions: Vec<RegionId>,
    /// The open regions whose tracked requests keep failing, or whose data is damaged, in ascending order.
    pub failing_regions: Vec<RegionId>,
}

/// Collects the evidence, and signals the changes that need a check or a heartbeat.
#[derive(Default)]
pub(crate) struct HealthTracker {
    state: Mutex<State>,
    pub(crate) requests: RequestLog,
    /// `None` unless the server reports its calls.
    pub(crate) calls: Mutex<Option<CallLog>>,
    /// Whether the datanode is an application that cannot serve without its keyspace.
    pub(crate) needs_keyspace: AtomicBool,
    /// Notified when checks must run once a second, to end an idle wait.
    pub(crate) alerted: Notify,
    /// Notified when metasrv should get the evidence before the next scheduled heartbeat.
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct State {
    run: Option<CheckRun>,
    progress: WriteProgress,
    failing: BTreeMap<RegionId, FailingRegion>,
    has_passed_check: bool,
    /// The leader's latest reason why this process is not ready. `None` before its first answer. Once empty, it stays so
    /// unless the leader withdraws the readiness.
    not_ready: Option<String>,
    /// Time at which a region was last given up or failed to open.
    region_failed_at: Option<Instant>,
    /// Time of the last response with `storage_checks_wanted`.
    wanted_at: Option<Instant>,
    /// Time of the request for checks that no check has followed yet.
    unanswered_request: Option<Instant>,
    /// The rewound regions that no heartbeat has listed yet.
    rewound: BTreeSet<RegionId>,
    /// Whether the last lease came with `storage_changed`.
    is_storage_changed: bool,
    /// A sidecar's key rules, and the regions that its application may remember.
    sidecar: Option<(admin::KeyRules, Vec<u64>)>,
}

/// Consecutive checks with the same result.
struct CheckRun {
    count: u32,
    first_began: Instant,
    latest_began: Instant,
    /// The latest error. `None` if the checks passed.
    error: Option<String>,
}

impl HealthTracker {
    pub(crate) fn new(calls: Option<CallLog>) -> HealthTracker {
        let needs_keyspace = AtomicBool::new(calls.is_some());
        HealthTracker { calls: Mutex::new(calls), needs_keyspace, ..HealthTracker::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    #[cfg(feature = "internal")]
    pub(crate) fn describe_sidecar(&self, rules: admin::KeyRules, remembered_region_ids: Vec<u64>) {
        self.state().sidecar = Some((rules, remembered_region_ids));
        self.changed.notify_one();
    }

    /// Counts the result of a check that began at `began`.
    pub(crate) fn record_check(&self, began: Instant, result: Result<(), String>) {
        let error = result.err().map(|error| truncate_error(&error, MAX_ERROR_BYTES));
        let mut state = self.state();
        let previous = state.run.take();
        let has_flipped = previous.as_ref().is_some_and(|run| run.error.is_some()) != error.is_some();
        let (count, first_began) = match &previous {
            Some(run) if !has_flipped => (run.count.saturating_add(1), run.first_began),
            _ => (1, began),
        };
        state.run = Some(CheckRun { count, first_began, latest_began: began, error: error.clone() });
        let answers_request = state.unanswered_request.take_if(|at| *at <= began).is_some();
        state.has_passed_check |= error.is_none();
        drop(state);
        match (error, previous) {
            (Some(error), _) if has_flipped => tracing::warn!(error, "a storage check failed"),
            (Some(error), _) if count == DECISIVE_CHECKS => {
                tracing::error!(error, count, "storage checks keep failing; see `metactl doctor`");
            }
            (None, Some(run)) if has_flipped => {
                tracing::info!(failures = run.count, "storage checks pass again");
                self.requests.forget_failures();
            }
            _ => {}
        }
        if has_flipped || count == DECISIVE_CHECKS || answers_request {
            self.changed.notify_one();
        }
    }

    /// Replaces the error of a check that was counted as late, and has now failed with a cause.
    pub(crate) fn replace_error(&self, error: &str) {
        if let Some(latest) = self.state().run.as_mut().and_then(|run| run.error.as_mut()) {
            *latest = truncate_error(error, MAX_ERROR_BYTES);
        }
    }

    /// Stores the latest sample of the writes in flight.
    pub(crate) fn record_progress(&self, progress: WriteProgress) {
        let (has_slow_writes, regions) = (progress.has_slow_writes, progress.stuck.len());
        let first = progress.stuck.first().map(|(region, _)| *region);
        let previous = std::mem::replace(&mut self.state().progress, progress);
        if has_slow_writes && !previous.has_slow_writes {
            self.alerted.notify_one();
        }
        match (first, previous.stuck.is_empty()) {
            (Some(region), true) => {
                tracing::warn!(regions, %region, "writes are stuck: no write has finished for 5 s")
            }
            (None, false) => tracing::info!("writes are no longer stuck"),
            _ => return,
        }
        self.changed.notify_one();
    }

    /// Stores the latest sample of the failing requests.
    pub(crate) fn record_failing(&self, failing: BTreeMap<RegionId, FailingRegion>) {
        let (first, regions) =
            (failing.first_key_value().map(|(region, it)| (*region, it.error.clone())), failing.len());
        let was_empty = std::mem::replace(&mut self.state().failing, failing).is_empty();
        match (first, was_empty) {
            (Some((region, error)), true) => tracing::warn!(regions, %region, error, "requests keep failing"),
            (None, false) => tracing::info!("requests no longer fail"),
            _ => return,
        }
        self.alerted.notify_one();
        self.changed.notify_one();
    }

    /// Returns whether heartbeats must ask the leader if this process is ready.
    pub(crate) fn awaits_readiness(&self) -> bool {
        self.state().not_ready.as_ref().is_none_or(|why| !why.is_empty())
    }

    /// Stores the leader's answer to that question.
    pub(crate) fn record_readiness(&self, not_ready: &str, is_withdrawn: bool) {
        let known = &mut self.state().not_ready;
        if is_withdrawn || known.as_ref().is_none_or(|why| !why.is_empty()) {
            *known = Some(not_ready.to_owned());
        }
    }

    pub(crate) fn readiness_obstacle(&self, has_check: bool) -> Option<String> {
        let state = self.state();
        match (&state.not_ready, state.run.as_ref().and_then(|run| run.error.as_ref())) {
            (None, _) => Some("it has not reached metasrv".to_owned()),
            (_, error) if has_check && !state.has_passed_check => Some(error.map_or_else(
                || "it has not passed a storage check yet".to_owned(),
                |error| format!("its storage check fails: {error}"),
            )),
            (Some(why), _) => Some(why.clone()).filter(|why| !why.is_empty()),
        }
    }

    /// Notes that a region was given up or failed to open. The storage may be the cause.
    pub(crate) fn note_region_failure(&self) {
        self.state().region_failed_at = Some(Instant::now());
        self.alerted.notify_one();
    }

    /// Notes that a region is reloaded because its storage has lost commits.
    pub(crate) fn note_rewind(&self, region: RegionId) {
        let rewound = &mut self.state().rewound;
        if rewound.len() < MAX_REWOUND_REGIONS {
            rewound.insert(region);
        }
    }

    /// Returns the ids of the regions that were rewound since the last call.
    pub(crate) fn take_rewound(&self) -> Vec<u64> {
        std::mem::take(&mut self.state().rewound).into_iter().map(|region| region.0).collect()
    }

    pub(crate) fn set_storage_changed(&self, is_changed: bool) {
        if !std::mem::replace(&mut self.state().is_storage_changed, is_changed) && is_changed {
            tracing::warn!("metasrv knows this datanode with another storage, which may still have regions");
        }
    }

    pub(crate) fn is_storage_changed(&self) -> bool {
        self.state().is_storage_changed
    }

    /// Notes a response with `storage_checks_wanted`.
    pub(crate) fn note_checks_wanted(&self) {
        let (mut state, now) = (self.state(), Instant::now());
        if !is_within(state.wanted_at.replace(now), ALERT_TIME) {
            state.unanswered_request = Some(now);
            self.alerted.notify_one();
        }
    }

    /// Returns whether metasrv reported within `time` that another datanode of this storage cannot write.
    pub(crate) fn has_peer_failed_within(&self, time: Duration) -> bool {
        is_within(self.state().wanted_at, time)
    }

    /// Returns whether checks may run at the storage's idle interval.
    pub(crate) fn is_calm(&self) -> bool {
        let state = self.state();
        state.run.as_ref().is_some_and(|run| run.error.is_none() && run.count >= DECISIVE_CHECKS)
            && !state.progress.has_slow_writes
            && state.failing.values().all(|region| !region.has_no_success)
            && !is_within(state.wanted_at.max(state.region_failed_at), ALERT_TIME)
    }

    /// Returns whether a successful write that began at `began` may count as a passed check. No write counts
    /// twice, and none answers a request for checks that is newer than the write.
    pub(crate) fn accepts_write(&self, began: Instant) -> bool {
        let state = self.state();
        state.run.as_ref().is_none_or(|run| run.error.is_none() && run.latest_began < began)
            && !state.progress.has_slow_writes
            && state.unanswered_request.is_none_or(|at| at <= began)
    }

    pub(crate) fn snapshot(&self) -> WriteHealth {
        let state = self.state();
        let stuck_regions = state.progress.stuck.iter().map(|(region, _)| *region).collect();
        let failing_regions = state.failing.keys().copied().collect();
        let Some(run) = &state.run else {
            return WriteHealth { stuck_regions, failing_regions, ..WriteHealth::default() };
        };
        let (passed_checks, failed_checks) =
            if run.error.is_some() { (0, run.count) } else { (run.count, 0) };
        let (duration, error) = (run.first_began.elapsed(), run.error.clone());
        WriteHealth { passed_checks, failed_checks, duration, error, stuck_regions, failing_regions }
    }

    /// Returns the report for a heartbeat, or `None` if there is no storage check and nothing to report.
    pub(crate) fn report(&self, has_check: bool) -> Option<admin::WriteHealth> {
        let (is_ready, needs_keyspace) =
            (!self.awaits_readiness(), self.needs_keyspace.load(Ordering::Relaxed));
        let calls = self.calls.lock().as_ref().map(|calls| calls.report(is_ready));
        let state = self.state();
        let stuck = &state.progress.stuck;
        let checks = state.run.as_ref().map(|run| admin::StorageChecks {
            failed: run.error.is_some(),
            count: run.count,
            for_ms: elapsed_ms(run.first_began),
            latest_ms_ago: elapsed_ms(run.latest_began),
            error: run.error.clone().unwrap_or_default(),
        });
        let (failing, requests_succeed) = (&state.failing, self.requests.take_success());
        let count = |regions: usize| u64::try_from(regions).unwrap_or(u64::MAX);
        let request_failures = failing.values().next().map(|first| admin::RequestFailures {
            region_ids: failing.keys().take(MAX_LISTED_REGIONS).map(|region| region.0).collect(),
            regions: count(failing.len()),
            regions_without_success: count(failing.values().filter(|it| it.has_no_success).count()),
            for_ms: failing.values().map(|it| it.since).min().map_or(0, elapsed_ms),
            error: first.error.clone(),
        });
        (has_check || needs_keyspace || !stuck.is_empty() || !failing.is_empty() || requests_succeed).then(
            || admin::WriteHealth {
                calls,
                needs_keyspace,
                key_rules: state.sidecar.as_ref().map(|(rules, _)| rules.clone()),
                remembered_region_ids: state.sidecar.as_ref().map_or_default(|(_, regions)| regions.clone()),
                request_failures,
                requests_succeed,
                storage_checks: has_check.then(|| checks.unwrap_or_default()),
                stuck_region_ids: stuck.iter().take(MAX_LISTED_REGIONS).map(|(region, _)| region.0).collect(),
                stuck_regions: count(stuck.len()),
                stuck_ms: stuck.iter().map(|(_, since)| *since).min().map_or(0, elapsed_ms),
            },
        )
    }
}

fn is_within(at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < time)
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}
