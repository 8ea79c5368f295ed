//! [`CallLog`]: the results of a process's calls of its application, by which metasrv judges it.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_core::backoff::Backoff;
use metasrv_core::id::RegionId;
use metasrv_proto::admin::{HookCalls, StorageChecks};
use tokio::time::Instant;

/// Time without a call after which failures are forgotten, so that a process that has lost its regions gets another
/// trial. Each failed trial interrupts one region, so the time grows.
const RETRY: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(30 * 60));

/// The results of the calls of one process.
#[derive(Default)]
pub(crate) struct CallLog {
    /// Whether the process needs a successful call to become ready.
    needs_trial: bool,
    /// The regions whose last call has succeeded.
    working: BTreeSet<RegionId>,
    run: Option<CallRun>,
    /// The latest results of the application's health check, which concerns all regions.
    checks: Option<CallRun>,
    has_succeeded: bool,
    /// Number of times that failures were forgotten since the last success.
    retries: u32,
}

/// A period in which some region works, or none does.
struct CallRun {
    first_began: Instant,
    latest_began: Instant,
    /// The latest error, if no region works.
    error: Option<String>,
}

impl CallRun {
    /// Adds a call to `run`, or replaces that. Returns whether a new run has begun.
    fn extend(run: &mut Option<CallRun>, began: Instant, error: Option<String>) -> bool {
        let continued = run.take().filter(|run| run.error.is_some() == error.is_some());
        let first_began = continued.as_ref().map_or(began, |run| run.first_began);
        *run = Some(CallRun { first_began, latest_began: began, error });
        continued.is_none()
    }
}

impl CallLog {
    pub fn new(needs_trial: bool) -> CallLog {
        CallLog { needs_trial, ..CallLog::default() }
    }

    /// Records the result of a call. Returns whether a new run has begun.
    pub fn record(&mut self, region: RegionId, began: Instant, error: Option<String>) -> bool {
        if error.is_none() {
            self.working.insert(region);
            (self.has_succeeded, self.retries) = (true, 0);
        } else {
            self.working.remove(&region);
            if !self.working.is_empty() {
                return false;
            }
        }
        CallRun::extend(&mut self.run, began, error)
    }

    /// Records the result of a health check. Unless it `is_proof`, a success only ends the failures. Returns whether
    /// the report has changed.
    pub fn record_check(&mut self, began: Instant, error: Option<String>, is_proof: bool) -> bool {
        if error.is_none() && !is_proof {
            return self.checks.take().is_some();
        }
        self.has_succeeded |= error.is_none();
        CallRun::extend(&mut self.checks, began, error)
    }

    /// Forgets the regions that are closed, and failures that are too old.
    pub fn expire(&mut self, is_open: impl Fn(RegionId) -> bool) {
        self.working.retain(|region| is_open(*region));
        let limit = RETRY.delay(self.retries);
        if self.run.take_if(|run| run.error.is_some() && run.latest_began.elapsed() >= limit).is_some() {
            self.retries = self.retries.saturating_add(1);
        }
    }

    pub fn report(&self, is_ready: bool) -> HookCalls {
        let elapsed_ms = |since: Instant| u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let runs = || self.checks.iter().chain(&self.run);
        let run = runs().find(|run| run.error.is_some()).or_else(|| runs().next()).map(|run| StorageChecks {
            failed: run.error.is_some(),
            count: u32::try_from(run.first_began.elapsed().as_secs()).unwrap_or(u32::MAX).max(1),
            for_ms: elapsed_ms(run.first_began),
            latest_ms_ago: elapsed_ms(run.latest_began),
            error: run.error.clone().unwrap_or_default(),
        });
        let wants_trial = run.is_none() && !is_ready && (self.needs_trial || self.retries > 0);
        HookCalls { run, wants_trial, has_succeeded: self.has_succeeded }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(log: &mut CallLog, region: u64, fails: bool) -> bool {
        log.record(RegionId(region), Instant::now(), fails.then(String::new));
        log.report(true).run.unwrap().failed
    }

    #[test]
    fn a_process_fails_only_while_no_open_region_works() {
        let mut log = CallLog::new(false);
        let results = [(1, true), (2, false), (1, true), (2, true), (1, false)];
        assert_eq!(
            results.map(|(region, fails)| call(&mut log, region, fails)),
            [true, false, false, true, false]
        );
        log.expire(|region| region != RegionId(1));
        assert!(call(&mut log, 2, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_process_that_has_failed_asks_for_trials_at_growing_intervals() {
        let mut log = CallLog::new(false);
        assert!(!log.report(false).wants_trial);
        for seconds in [60, 120, 240] {
            call(&mut log, 1, true);
            let failed_at = Instant::now();
            while !log.report(false).wants_trial {
                tokio::time::advance(Duration::from_secs(1)).await;
                log.expire(|_| false);
            }
            assert_eq!(failed_at.elapsed().as_secs(), seconds);
        }
    }
}
