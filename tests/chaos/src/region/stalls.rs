//! For how long a processor was not there: the host of a virtual machine takes one away at times, and whatever ran on it waits.
//!
//! The kernel's count of stolen time does not show it: a stall of 100 ms is less than 1 % of a round. A host that only slows a
//! processor down shows in neither.

use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::wait::now;
use rustix::process::setpriority_process;
use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};

/// Between two looks at the clock. A stall is seen shorter by up to this.
const TICK: Duration = Duration::from_millis(2);

/// The nice that goes before all others. It needs root; without it a wait behind other threads looks like a stall.
const FIRST: i32 = -20;

/// A thread on each processor that sleeps, and notes how late it wakes. They end when this is dropped.
pub struct Stalls {
    watchers: Vec<(SyncSender<()>, JoinHandle<Duration>)>,
}

impl Stalls {
    /// From now on.
    pub fn watch() -> Stalls {
        let allowed = sched_getaffinity(None).unwrap_or_default();
        let start = |processor| {
            let (alive, ended) = mpsc::sync_channel(0);
            let watcher = std::thread::spawn(move || {
                go_first_on(processor);
                let sleep = || (ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout)).then(now);
                longest_delay(now(), std::iter::from_fn(sleep).chain(std::iter::once_with(now)))
            });
            (alive, watcher)
        };
        Stalls { watchers: (0..CpuSet::MAX_CPU).filter(|id| allowed.is_set(*id)).map(start).collect() }
    }

    /// The longest one of any processor until now.
    pub fn longest(self) -> Duration {
        // Drops every sender before the first join: a thread that went on meanwhile would watch for longer than was asked.
        let ending: Vec<_> = self.watchers.into_iter().map(|(_, watcher)| watcher).collect();
        ending.into_iter().filter_map(|watcher| watcher.join().ok()).max().unwrap_or_default()
    }
}

fn go_first_on(processor: usize) {
    let mut only = CpuSet::new();
    only.set(processor);
    // What is not allowed stays as it is.
    let _ = setpriority_process(Some(gettid()), FIRST);
    let _ = sched_setaffinity(None, &only);
}

/// By how much a sleep was longer than [`TICK`] at most, of those that ended at these instants.
fn longest_delay(began: BootTime, woke: impl Iterator<Item = BootTime>) -> Duration {
    let sleeps = woke.scan(began, |last, at| Some(at.since(std::mem::replace(last, at))));
    sleeps.max().unwrap_or_default().saturating_sub(TICK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_sleep_counts_wherever_it_is() {
        for (woke, late) in [([2, 4, 5], 0), ([42, 44, 46], 40), ([2, 34, 40], 30), ([2, 4, 26], 20)] {
            let longest = longest_delay(BootTime::ZERO, woke.into_iter().map(BootTime::from_millis));
            assert_eq!(longest, Duration::from_millis(late), "{woke:?}");
        }
    }

    #[test]
    fn every_processor_is_watched_until_the_result_is_asked_for() {
        let (began, stalls) = (now(), Stalls::watch());
        assert_eq!(u32::try_from(stalls.watchers.len()), Ok(sched_getaffinity(None).unwrap().count()));
        assert!(stalls.longest() <= now().since(began));
    }
}
