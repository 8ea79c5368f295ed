//! Runs the embedder's [`StorageCheck`], samples the writes in flight, and triggers a heartbeat when the
//! evidence changes. `lease/write_health.rs` holds the results.
//!
//! | seconds since a check began to hang | 2 | 3 | 4 | 5 | 6 |
//! | --- | --- | --- | --- | --- | --- |
//! | failures counted | 1 | 2 | 3, and a new check replaces it | 4 | 5 |

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::abilities::StorageCheck;
use crate::instructions::region_work::catch_panic;
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::lease::write_progress::{ProgressSampler, SAMPLE_INTERVAL};
use crate::region_server::RegionError;

/// Time between the starts of two checks, unless the storage is idle and asks for longer.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Upper limit of [`StorageCheck::idle_interval`].
const MAX_IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Run time at which a check counts as failed. Also the age up to which a write counts as a check.
const LATE_AFTER: Duration = Duration::from_secs(2);

/// Run time at which a check is dropped. Its connection may be dead although the storage is back.
const ABANDON_AFTER: Duration = Duration::from_secs(4);

/// Minimum time between two unscheduled heartbeats for changed evidence.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Samples the writes in flight and the failed requests, forever.
pub(crate) async fn sample_writes(keeper: Arc<RegionAliveKeeper>) {
    let mut sampler = ProgressSampler::default();
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let mut progress = sampler.sample(&keeper.active_regions, Instant::now());
        // A hung write can outlive the closing of its region, which another datanode then serves.
        progress.stuck.retain(|(region, _)| keeper.open_regions().get(*region).is_some());
        keeper.health.record_progress(progress);
        let epoch_of = |region| keeper.region(region).map(|open| open.epoch());
        keeper.health.record_failing(keeper.health.requests.sample(epoch_of, Instant::now()));
        if let Some(calls) = &mut *keeper.health.calls.lock() {
            calls.expire(|region| epoch_of(region).is_some());
        }
    }
}

/// Triggers a heartbeat for each change of the evidence, forever. Changes in quick succession share one.
pub(crate) async fn report_changes(keeper: Arc<RegionAliveKeeper>) {
    loop {
        keeper.health.changed.notified().await;
        keeper.report_now();
        sleep(MIN_REPORT_INTERVAL).await;
    }
}

/// Checks the storage, forever.
pub(crate) async fn check_storage(keeper: Arc<RegionAliveKeeper>) {
    let mut checker = Checker { keeper, task: JoinSet::new(), is_hanging: false };
    // Start of the latest check, or of the write that counted as one.
    let mut latest: Option<Instant> = None;
    loop {
        let now = Instant::now();
        if let Some(began) = checker.recent_write(now) {
            checker.keeper.health.record_check(began, Ok(()));
            latest = Some(began);
        } else if latest.is_none_or(|latest| now >= latest + checker.interval()) {
            checker.run_check(now).await;
            latest = Some(now);
        } else {
            let _ = timeout_at(now + CHECK_INTERVAL, checker.keeper.health.alerted.notified()).await;
            continue;
        }
        sleep_until(now + CHECK_INTERVAL).await;
    }
}

struct Checker {
    keeper: Arc<RegionAliveKeeper>,
    /// The running check. A check that blocks its thread cannot be aborted, and stays here until it returns.
    /// No other check starts meanwhile, so checks cannot use up the runtime's threads.
    task: JoinSet<Result<(), RegionError>>,
    /// Whether the previous check was abandoned.
    is_hanging: bool,
}

impl Checker {
    /// Calls a synchronous method of the embedder's check. Returns `None` if it panics.
    fn query<T>(&self, method: impl FnOnce(&dyn StorageCheck) -> T) -> Option<T> {
        let call = || self.keeper.server.abilities().storage_check.map(method);
        catch_unwind(AssertUnwindSafe(call)).ok().flatten()
    }

    /// Returns the time that must currently pass between two checks.
    fn interval(&self) -> Duration {
        let idle = self.keeper.health.is_calm().then(|| self.query(|check| check.idle_interval()));
        idle.flatten().map_or(CHECK_INTERVAL, |idle| idle.clamp(CHECK_INTERVAL, MAX_IDLE_INTERVAL))
    }

    /// Returns the start of a successful write that can replace a check.
    fn recent_write(&self, now: Instant) -> Option<Instant> {
        let age = self.query(|check| check.last_write_age())?.filter(|age| *age < LATE_AFTER)?;
        // `now` was read before the age, so the result errs on the early side.
        now.checked_sub(age).filter(|began| self.keeper.health.accepts_write(*began))
    }

    /// Runs one check until it ends or is abandoned, and records its result.
    async fn run_check(&mut self, began: Instant) {
        let late = || format!("the storage check did not finish within {LATE_AFTER:?}");
        // The successor of an abandoned check continues its count of one failure each second.
        let mut next_failure = began + if self.is_hanging { CHECK_INTERVAL } else { LATE_AFTER };
        let mut is_counted = false;
        let keeper = Arc::clone(&self.keeper);
        let check = async {
            self.task.shutdown().await;
            let server = Arc::clone(&keeper.server);
            self.task.spawn(catch_panic(async move {
                match server.abilities().storage_check {
                    Some(check) => check.check_storage().await,
                    None => {
                        Err(RegionError::new("RegionServer::abilities no longer offers the storage check"))
                    }
                }
            }));
            let joined = self.task.join_next().await.and_then(Result::ok);
            joined.unwrap_or_else(|| Err(RegionError::new("the storage check was cancelled")))
        };
        let result = {
            let mut check = std::pin::pin!(check);
            loop {
                if let Ok(result) = timeout_at(next_failure, &mut check).await {
                    break Some(result);
                }
                keeper.health.record_check(began, Err(late()));
                is_counted = true;
                if began.elapsed() >= ABANDON_AFTER {
                    break None;
                }
                // Counted from now, so that a pause of this process adds only one failure.
                next_failure = Instant::now() + CHECK_INTERVAL;
            }
        };
        self.is_hanging = result.is_none();
        match result {
            Some(Ok(())) if began.elapsed() < LATE_AFTER => keeper.health.record_check(began, Ok(())),
            Some(Ok(())) if !is_counted => keeper.health.record_check(began, Err(late())),
            Some(Err(error)) if is_counted => keeper.health.replace_error(&error.into_message()),
            Some(Err(error)) => keeper.health.record_check(began, Err(error.into_message())),
            Some(Ok(())) | None => {}
        }
    }
}

#[cfg(test)]
mod tests;
