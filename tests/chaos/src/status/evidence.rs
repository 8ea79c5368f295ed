//! Derives from the outcomes of puts what `status` must say.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_core::time::BootTime;

use crate::workload::Key;

/// Time after which a key that keeps failing must show in `status`.
const LONG_FAILURE: Duration = Duration::from_secs(15);

/// Time without a failed put after which `status` must find a writer for every region.
const LONG_SUCCESS: Duration = Duration::from_secs(60);

/// The longest time between two outcomes of one series. After a longer pause, nobody knows what a put would have met.
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// A lasting outcome of client puts, which `metactl status` must not contradict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// Every put of one key has failed for over 15 s.
    KeyFails,
    /// All puts have succeeded for over 60 s.
    AllWork,
}

/// The first and the latest time of a series of equal outcomes.
#[derive(Clone, Copy)]
struct Series(BootTime, BootTime);

impl Series {
    fn extended(series: Option<Series>, began: BootTime, now: BootTime) -> Series {
        Series(series.filter(|it| now.since(it.1) <= MAX_PAUSE).map_or(began, |it| it.0), now)
    }

    fn exceeds(self, length: Duration, now: BootTime) -> bool {
        self.1.since(self.0) > length && now.since(self.1) <= MAX_PAUSE
    }
}

/// The current series of one world.
#[derive(Default)]
pub struct Evidence {
    failures: BTreeMap<Key, Series>,
    successes: Option<Series>,
}

impl Evidence {
    /// Records a put that ends now.
    pub fn record(&mut self, key: &Key, began: BootTime, has_succeeded: bool, now: BootTime) {
        let failures = self.failures.remove(key);
        if has_succeeded {
            self.successes = Some(Series::extended(self.successes, now, now));
        } else {
            self.successes = None;
            self.failures.insert(key.clone(), Series::extended(failures, began, now));
        }
    }

    /// Returns the finding that applies now, if any.
    pub fn finding(&self, now: BootTime) -> Option<Finding> {
        if self.failures.values().any(|series| series.exceeds(LONG_FAILURE, now)) {
            return Some(Finding::KeyFails);
        }
        self.successes.filter(|series| series.exceeds(LONG_SUCCESS, now)).map(|_| Finding::AllWork)
    }

    /// Returns whether a finding from before `answered_at` still applies. A success must be newer than that, because a
    /// round may stop its clients and then restart the datanodes.
    pub fn confirms(&self, finding: Finding, answered_at: BootTime, now: BootTime) -> bool {
        let is_current = finding == Finding::KeyFails || self.successes.is_some_and(|it| it.1 >= answered_at);
        is_current && self.finding(now) == Some(finding)
    }
}
