//! Records the outcomes of clients' requests, and finds the regions in which they keep failing.
//!
//! While nothing fails, a successful request takes no lock.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use metasrv_core::id::{Epoch, RegionId};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::lease::truncate_error;

/// A region is reported after this many failures, over at least this time.
const MIN_FAILURES: u32 = 3;
const MIN_DURATION: Duration = Duration::from_secs(5);

/// Time without a failure after which a success ends the report.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// Time without a failure after which the report ends even without a success, because the clients have left.
const FORGET_AFTER: Duration = Duration::from_secs(30);

/// Age from which a cancelled request counts as timed out. An earlier cancellation is the client's choice.
const MIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of runs of failures, and of damaged regions.
const MAX_RECORDS: usize = 10_000;

/// Maximum length of a reported error, in bytes.
pub(super) const MAX_ERROR_BYTES: usize = 512;

/// The kind of a client's request. Each kind is judged by itself, because a storage can fail only one of them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum RequestKind {
    /// A request that changes nothing.
    Read,
    /// A request that may change data.
    Write,
}

/// A client's request in progress, from [`track_request`](crate::RegionAliveKeeper::track_request).
///
/// Dropping it without an outcome, as a client's deadline does, counts as a timeout after half a second.
#[must_use = "a request that is dropped at once is not counted"]
pub struct TrackedRequest<'a> {
    log: &'a RequestLog,
    key: (RegionId, RequestKind),
    /// `None` once the outcome is recorded.
    began: Option<Instant>,
}

impl TrackedRequest<'_> {
    /// Records that the region has served the request.
    pub fn succeeded(mut self) {
        self.began = None;
        self.log.record_success(self.key);
    }

    /// Records that the datanode or its storage has failed the request.
    pub fn failed(mut self, error: impl Display) {
        self.began = None;
        self.log.record_failure(self.key, &error);
    }

    /// Records an outcome that says nothing about the region: a client's mistake, an outdated route, or an early
    /// refusal under overload.
    pub fn refused(mut self) {
        self.began = None;
    }

    /// Records the outcome of a gRPC call. `UNKNOWN`, `UNAVAILABLE`, `INTERNAL`, `DATA_LOSS` and `DEADLINE_EXCEEDED`
    /// are failures, and other errors are refusals.
    pub fn finish<T>(self, result: &Result<T, Status>) {
        match result.as_ref().map_err(|status| (status.code(), status)) {
            Ok(_) => self.succeeded(),
            Err((
                Code::Unknown | Code::Unavailable | Code::Internal | Code::DataLoss | Code::DeadlineExceeded,
                status,
            )) => match std::error::Error::source(status) {
                // The source has the cause that the client was not told.
                Some(cause) => self.failed(cause),
                None => self.failed(status.message()),
            },
            Err(_) => self.refused(),
        }
    }
}

impl Drop for TrackedRequest<'_> {
    fn drop(&mut self) {
        if let Some(age) = self.began.map(|began| began.elapsed()).filter(|age| *age >= MIN_TIMEOUT) {
            self.log.record_failure(self.key, &format_args!("a request timed out after {age:.1?}"));
        }
    }
}

/// A region whose requests keep failing.
#[derive(Clone, Debug)]
pub(crate) struct FailingRegion {
    pub(crate) since: Instant,
    /// Whether all its reads or all its writes fail.
    pub(crate) has_no_success: bool,
    pub(crate) error: String,
}

/// The recent failures of all regions.
#[derive(Default)]
pub(crate) struct RequestLog {
    state: Mutex<State>,
    /// Whether `state` may have a run, which a success must then update.
    has_runs: AtomicBool,
    /// Whether a request has succeeded since the last report.
    has_success: AtomicBool,
}

#[derive(Default)]
struct State {
    runs: BTreeMap<(RegionId, RequestKind), FailureRun>,
    damaged: BTreeMap<RegionId, (Epoch, FailingRegion)>,
}

/// The failures of one kind of request in one region.
struct FailureRun {
    /// The region's epoch at the first sample. A new epoch ends the run.
    epoch: Option<Epoch>,
    count: u32,
    first: Instant,
    latest: Instant,
    succeeded_at: Option<Instant>,
    error: String,
}

impl FailureRun {
    fn has_succeeded_since_failure(&self) -> bool {
        self.succeeded_at >= Some(self.latest)
    }

    fn is_over(&self, now: Instant) -> bool {
        now - self.latest >= if self.has_succeeded_since_failure() { QUIET_TIME } else { FORGET_AFTER }
    }

    fn is_reported(&self, now: Instant) -> bool {
        let end = if self.has_succeeded_since_failure() { self.latest } else { now };
        self.count >= MIN_FAILURES && end - self.first >= MIN_DURATION
    }

    /// Returns whether requests have kept failing for a while, without any success.
    fn has_no_success(&self) -> bool {
        self.latest.saturating_duration_since(self.succeeded_at.unwrap_or(self.first)) >= MIN_DURATION
    }
}

impl RequestLog {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(crate) fn begin(&self, region: RegionId, kind: RequestKind) -> TrackedRequest<'_> {
        TrackedRequest { log: self, key: (region, kind), began: Some(Instant::now()) }
    }

    fn record_success(&self, key: (RegionId, RequestKind)) {
        // Reading first keeps the cache line shared between cores.
        if !self.has_success.load(Relaxed) {
            self.has_success.store(true, Relaxed);
        }
        if self.has_runs.load(Relaxed)
            && let Some(run) = self.state().runs.get_mut(&key)
        {
            run.succeeded_at = Some(Instant::now());
        }
    }

    fn record_failure(&self, key: (RegionId, RequestKind), error: &dyn Display) {
        let (error, now) = (truncate_error(&error.to_string(), MAX_ERROR_BYTES), Instant::now());
        let runs = &mut self.state().runs;
        if let Some(run) = runs.get_mut(&key) {
            (run.count, run.latest, run.error) = (run.count.saturating_add(1), now, error);
        } else if runs.len() < MAX_RECORDS {
            runs.insert(
                key,
                FailureRun { epoch: None, count: 1, first: now, latest: now, succeeded_at: None, error },
            );
            self.has_runs.store(true, Relaxed);
        }
    }

    pub(crate) fn set_damage(&self, region: RegionId, epoch: Epoch, damage: Option<String>) {
        let damaged = &mut self.state().damaged;
        let since = damaged.remove(&region).map_or_else(Instant::now, |(_, known)| known.since);
        if let Some(error) = damage.filter(|_| damaged.len() < MAX_RECORDS) {
            let error = truncate_error(&error, MAX_ERROR_BYTES);
            damaged.insert(region, (epoch, FailingRegion { since, has_no_success: false, error }));
        }
    }

    /// Forgets the failures, because an outage of the storage has ended and explains them.
    pub(crate) fn forget_failures(&self) {
        self.state().runs.clear();
    }

    /// Returns whether a request has succeeded since the last call.
    pub(crate) fn take_success(&self) -> bool {
        self.has_success.swap(false, Relaxed)
    }

    /// Returns the regions to report. `epoch_of` returns the epoch of an open region.
    pub(crate) fn sample(
        &self,
        epoch_of: impl Fn(RegionId) -> Option<Epoch>,
        now: Instant,
    ) -> BTreeMap<RegionId, FailingRegion> {
        let State { runs, damaged } = &mut *self.state();
        runs.retain(|(region, _), run| {
            epoch_of(*region).is_some_and(|epoch| *run.epoch.get_or_insert(epoch) == epoch)
                && !run.is_over(now)
        });
        damaged.retain(|region, (epoch, _)| epoch_of(*region) == Some(*epoch));
        self.has_runs.store(!runs.is_empty(), Relaxed);
        // Damage is the region's own fault, so it never counts against the datanode.
        let mut failing: BTreeMap<RegionId, FailingRegion> =
            damaged.iter().map(|(region, (_, it))| (*region, it.clone())).collect();
        for ((region, _), run) in
            runs.iter().filter(|((region, _), run)| run.is_reported(now) && !damaged.contains_key(region))
        {
            let new = || FailingRegion { since: run.first, has_no_success: false, error: run.error.clone() };
            failing.entry(*region).or_insert_with(new).has_no_success |= run.has_no_success();
        }
        failing
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const REGION: RegionId = RegionId(7);

    /// Plays one second for each character, and returns the state after each: `-`, `f` for failing, or `F` for no
    /// success. `x` is a failed read, `o` a successful one, `b` both, `w` a failed read beside a successful write,
    /// `r` a refusal, `t` a timeout, and `c` an early cancellation.
    async fn play(seconds: &str) -> String {
        let (log, mut states) = (RequestLog::default(), String::new());
        for event in seconds.chars() {
            let read = log.begin(REGION, RequestKind::Read);
            advance(Duration::from_millis(if event == 'c' { 400 } else { 600 })).await;
            match event {
                'x' | 'b' | 'w' => read.finish::<()>(&Err(Status::unavailable("down"))),
                'o' => read.succeeded(),
                't' | 'c' => drop(read),
                _ => read.finish::<()>(&Err(Status::resource_exhausted("overloaded"))),
            }
            advance(Duration::from_millis(if event == 'c' { 600 } else { 400 })).await;
            match event {
                'b' => log.begin(REGION, RequestKind::Read).succeeded(),
                'w' => log.begin(REGION, RequestKind::Write).succeeded(),
                _ => {}
            }
            let failing = log.sample(|_| Some(Epoch(1)), Instant::now());
            states.push(failing.get(&REGION).map_or('-', |it| if it.has_no_success { 'F' } else { 'f' }));
        }
        states
    }

    #[tokio::test(start_paused = true)]
    async fn only_lasting_failures_are_reported() {
        for (seconds, states) in [
            ("xxxxxxxoooooo", "-----FFffff--"),
            ("wwwwwww", "-----FF"),
            ("ttttttt", "-----FF"),
            ("bbbbbbb", "-----ff"),
            ("xxxoooooo", "---------"),
            ("ccccccc", "-------"),
            ("rrrrrrr", "-------"),
        ] {
            assert_eq!(play(seconds).await, states, "{seconds}");
        }
        let abandoned = play(&format!("xxx{}", "r".repeat(31))).await;
        assert_eq!(abandoned, format!("-----{}--", "f".repeat(27)));
    }

    #[tokio::test(start_paused = true)]
    async fn damage_lasts_until_the_next_epoch() {
        let log = RequestLog::default();
        log.set_damage(REGION, Epoch(1), Some("a table is missing".to_owned()));
        let regions = |epoch| log.sample(|_| Some(Epoch(epoch)), Instant::now() + FORGET_AFTER * 2).len();
        assert_eq!((regions(1), regions(2)), (1, 0));
    }
}
