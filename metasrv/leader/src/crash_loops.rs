//! [`CrashLoops`]: finds the keyspaces whose application keeps exiting. Each restart has a new node id, so no node shows that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metasrv_base::conditions::Kind;
use metasrv_base::format::format_duration;
use metasrv_base::metrics::Metrics;
use metasrv_core::time::BootTime;
use parking_lot::Mutex;

/// Number of exits in a row that make a loop.
const LOOP_LENGTH: u32 = 3;

/// Longest time between two exits of a loop. Kubernetes delays a restart by up to five minutes.
const MAX_GAP: Duration = Duration::from_secs(6 * 60);

/// Shortest time without an exit after which a loop is over.
const MIN_CALM: Duration = Duration::from_secs(60);

/// An exit of a sidecar's application that nobody has requested, or the loss of a sidecar.
pub struct Crash {
    /// The nonce of the sidecar's process, which may repeat its report.
    pub nonce: u64,
    /// Time since the application started.
    pub age: Duration,
    /// The exit code, as a shell reports it. `None` if the sidecar was lost without a report.
    pub code: Option<u32>,
    /// The sidecar's description of the exit. May be empty.
    pub why: String,
}

/// Exits of which each process started after the previous exit. Processes that die together therefore count once.
struct Series {
    length: u32,
    first_at: BootTime,
    latest_at: BootTime,
    longest_gap: Duration,
    latest: Crash,
}

impl Series {
    fn new(crash: Crash, now: BootTime) -> Series {
        Series { length: 1, first_at: now, latest_at: now, longest_gap: Duration::ZERO, latest: crash }
    }

    fn add(&mut self, crash: Crash, now: BootTime) {
        let gap = now.since(self.latest_at);
        if gap > MAX_GAP {
            *self = Series::new(crash, now);
        } else if crash.age <= gap && crash.nonce != self.latest.nonce {
            self.length = self.length.saturating_add(1);
            (self.latest_at, self.longest_gap, self.latest) = (now, self.longest_gap.max(gap), crash);
        }
    }

    fn is_loop(&self, now: BootTime) -> bool {
        let calm = self.longest_gap.saturating_mul(2).clamp(MIN_CALM, MAX_GAP);
        self.length >= LOOP_LENGTH && now.since(self.latest_at) < calm
    }
}

/// The recent exits of each keyspace's application.
pub struct CrashLoops {
    metrics: Arc<Metrics>,
    by_keyspace: Mutex<BTreeMap<String, Series>>,
}

impl CrashLoops {
    pub(crate) fn new(metrics: &Arc<Metrics>) -> CrashLoops {
        CrashLoops { metrics: Arc::clone(metrics), by_keyspace: Mutex::default() }
    }

    /// Records an exit. The next review forgets it if the keyspace does not exist.
    pub fn record(&self, keyspace: &str, crash: Crash, now: BootTime) {
        let by_keyspace = &mut *self.by_keyspace.lock();
        match by_keyspace.get_mut(keyspace) {
            Some(series) => series.add(crash, now),
            None => drop(by_keyspace.insert(keyspace.to_owned(), Series::new(crash, now))),
        }
        self.publish(by_keyspace, |_| true, now);
    }

    /// Keeps the conditions and the gauge current, and forgets old exits and dropped keyspaces.
    pub fn review(&self, exists: impl Fn(&str) -> bool, now: BootTime) {
        self.publish(&mut self.by_keyspace.lock(), exists, now);
    }

    fn publish(
        &self,
        by_keyspace: &mut BTreeMap<String, Series>,
        exists: impl Fn(&str) -> bool,
        now: BootTime,
    ) {
        let Metrics { found, crash_loops, .. } = &*self.metrics;
        crash_loops.reset();
        by_keyspace.retain(|name, series| {
            let (subject, exists) = (format!("keyspace {name}"), exists(name));
            if exists && series.is_loop(now) {
                let Crash { code, why, .. } = &series.latest;
                let code = code.map_or_else(|| "unknown".to_owned(), |code| code.to_string());
                let what = format!(
                    "its application has exited {} times in {}, last with exit code {code}{}{why}",
                    series.length,
                    format_duration(series.latest_at.since(series.first_at)),
                    if why.is_empty() { "" } else { ": " },
                );
                found.raise(Kind::CrashLoop, &subject, &what, now);
                crash_loops.with_label_values(&[name, &code]).set(series.length.into());
            } else {
                found.clear(Kind::CrashLoop, &subject);
            }
            exists && now.since(series.latest_at) <= MAX_GAP
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which a loop is over, after exits at these seconds of processes of these ages.
    fn over_at(exits: &[(u64, u64)]) -> Option<u64> {
        let at = |second: u64| BootTime::from_millis(second * 1_000);
        let crash =
            |(nonce, age)| Crash { nonce, age: Duration::from_secs(age), code: Some(1), why: String::new() };
        let mut series = Series::new(crash(exits[0]), at(exits[0].0));
        exits[1..].iter().for_each(|exit| series.add(crash(*exit), at(exit.0)));
        let last = exits.last()?.0;
        (last..).find(|second| !series.is_loop(at(*second))).filter(|second| *second > last)
    }

    #[test]
    fn a_loop_is_three_exits_in_a_row_and_outlasts_its_pauses() {
        assert_eq!(over_at(&[(4, 4), (9, 4)]), None);
        assert_eq!(over_at(&[(4, 4), (9, 4), (14, 4)]), Some(74));
        assert_eq!(over_at(&[(4, 4), (310, 4), (311, 0)]), Some(671), "Kubernetes backs off");
        assert_eq!(over_at(&[(90, 90), (91, 90), (92, 90), (93, 90)]), None, "they die together");
        assert_eq!(over_at(&[(4, 4), (9, 4), (1_000, 4)]), None);
    }
}
