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
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(5);

/// A put that succeeds later than this may have waited for a failover, during which its region had no writer.
const SLOW_PUT: Duration = Duration::from_millis(500);

/// A lasting outcome of client puts, which `metactl status` must not contradict.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finding {
    /// Every put of one key has failed for over 15 s.
    KeyFails,
    /// All puts have succeeded promptly for over 60 s.
    AllWork,
}

/// A series of equal outcomes.
#[derive(Clone, Copy)]
struct Series {
    first: BootTime,
    /// The latest start of a put.
    last_began: BootTime,
    last_ended: BootTime,
}

impl Series {
    fn extended(series: Option<Series>, began: BootTime, now: BootTime) -> Series {
        match series.filter(|it| now.since(it.last_ended) <= MAX_PAUSE) {
            Some(it) => Series { first: it.first, last_began: it.last_began.max(began), last_ended: now },
            None => Series { first: began, last_began: began, last_ended: now },
        }
    }

    fn exceeds(self, length: Duration, now: BootTime) -> bool {
        self.last_ended.since(self.first) > length && now.since(self.last_ended) <= MAX_PAUSE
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
            let unbroken = self.successes.filter(|_| now.since(began) <= SLOW_PUT);
            self.successes = Some(Series::extended(unbroken, now, now));
        } else {
            self.successes = None;
            self.failures.insert(key.clone(), Series::extended(failures, began, now));
        }
    }

    /// Returns the finding that applies now, if any.
    pub fn finding(&self, now: BootTime) -> Option<Finding> {
        self.finding_since(BootTime::ZERO, now)
    }

    /// Returns the finding that applies now, if its series has gone on after `since`. An older series says nothing about
    /// that time: the key may have recovered without a put, or the round may have stopped its clients.
    pub fn finding_since(&self, since: BootTime, now: BootTime) -> Option<Finding> {
        let applies = |series: &Series, length| series.exceeds(length, now) && series.last_began >= since;
        if self.failures.values().any(|series| applies(series, LONG_FAILURE)) {
            return Some(Finding::KeyFails);
        }
        self.successes.filter(|series| applies(series, LONG_SUCCESS)).map(|_| Finding::AllWork)
    }
}
