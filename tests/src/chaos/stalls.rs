//! For how long a processor was not there: the host of a virtual machine takes one away at times, and whatever ran on it waits.
//!
//! The kernel's count of stolen time does not show it: a stall of 100 ms is less than 1 % of a round.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::setpriority_process;
use rustix::thread::{CpuSet, gettid, sched_getaffinity, sched_setaffinity};

/// Between two looks at the clock. A stall is seen shorter by up to this.
const TICK: Duration = Duration::from_millis(2);

/// The nice that goes before all others. It needs root; without it a wait behind other threads looks like a stall.
const FIRST: i32 = -20;

/// A thread on each processor that sleeps, and notes how late it wakes. They end when this is dropped.
pub struct Stalls {
    watchers: Vec<(Sender<()>, JoinHandle<Duration>)>,
}

impl Stalls {
    /// From now on.
    pub fn watch() -> Stalls {
        let allowed = sched_getaffinity(None).unwrap_or_default();
        let start = |processor| {
            let (alive, ended) = mpsc::channel();
            let watcher = std::thread::spawn(move || {
                go_first_on(processor);
                longest_delay(|| ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout))
            });
            (alive, watcher)
        };
        Stalls { watchers: (0..CpuSet::MAX_CPU).filter(|id| allowed.is_set(*id)).map(start).collect() }
    }

    /// The longest one of any processor until now.
    pub fn longest(self) -> Duration {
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

/// By how much a sleep was longer than [`TICK`] at most. `sleep` says whether there is to be another one.
fn longest_delay(mut sleep: impl FnMut() -> bool) -> Duration {
    let (mut longest, mut last) = (Duration::ZERO, Instant::now());
    loop {
        let goes_on = sleep();
        let now = Instant::now();
        longest = longest.max((now - last).saturating_sub(TICK));
        last = now;
        if !goes_on {
            return longest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_sleep_counts_wherever_it_is() {
        for late in 0..3 {
            let mut number = 0;
            let longest = longest_delay(|| {
                std::thread::sleep(if number == late { TICK * 21 } else { TICK });
                number += 1;
                number < 3
            });
            assert!(longest >= TICK * 20, "sleep {late}: {longest:?}");
        }
    }

    #[test]
    fn every_processor_is_watched_until_the_result_is_asked_for() {
        let (began, stalls) = (Instant::now(), Stalls::watch());
        assert_eq!(stalls.watchers.len(), sched_getaffinity(None).unwrap().count() as usize);
        assert!(stalls.longest() <= began.elapsed());
    }
}
