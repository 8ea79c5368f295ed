//! Decides from samples of etcd's size when to warn about its growth, and when to compact it. This module does
//! no I/O and reads no clock.
//!
//! Both rules are stated in shares of the free space, so they fit any quota and any rate of writes.

use std::time::Duration;

use metasrv_core::time::BootTime;

/// The warning begins when the growth since the last compaction has taken the then free space divided by this.
const WARNING_DIVISOR: u64 = 4;

/// Number of samples after which the start of the period for the growth rate moves on.
const SAMPLES_PER_WINDOW: u32 = 60;

/// Age at which history is compacted. A list of the store must finish within this time.
const RETENTION: Duration = Duration::from_secs(300);

/// Younger history is compacted when the writes since then have taken the free space divided by this.
const PRESSURE_DIVISOR: u64 = 16;

/// The space of one etcd member, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Space {
    /// Size of the database, without its free pages.
    pub used: u64,
    pub quota: u64,
}

impl Space {
    fn free(self) -> u64 {
        self.quota.saturating_sub(self.used)
    }
}

/// Tracks the growth of etcd since its last compaction.
#[derive(Default)]
pub(super) struct Growth {
    /// A revision that is readable until the next compaction. 0 stands for the first one.
    witness: i64,
    /// The lowest size since the last compaction. 0 if etcd was never compacted.
    baseline: u64,
    /// The first samples of the previous and of the current window.
    windows: Option<[(BootTime, u64); 2]>,
    samples: u32,
}

impl Growth {
    /// Returns the revision whose loss shows a compaction.
    pub fn witness(&self) -> i64 {
        self.witness.max(1)
    }

    /// Records that the witness is gone, and that etcd is at `revision` now.
    pub fn record_compaction(&mut self, revision: i64) {
        *self = Growth { witness: revision, baseline: u64::MAX, ..Growth::default() };
    }

    /// Records a sample. Returns the time until etcd is full, if that deserves a warning.
    pub fn observe(&mut self, space: Space, now: BootTime) -> Option<Duration> {
        self.baseline = self.baseline.min(space.used);
        let sample = (now, space.used);
        let [older, newer] = self.windows.get_or_insert([sample; 2]);
        self.samples += 1;
        if self.samples >= SAMPLES_PER_WINDOW {
            (*older, *newer, self.samples) = (*newer, sample, 0);
        }
        let is_large =
            space.used - self.baseline >= space.quota.saturating_sub(self.baseline) / WARNING_DIVISOR;
        let (elapsed, grown) = (now.since(older.0), space.used.saturating_sub(older.1));
        let left = elapsed.as_secs_f64() * space.free() as f64 / grown as f64;
        Duration::try_from_secs_f64(left).ok().filter(|_| is_large && space.free() > 0)
    }
}

/// Chooses the revisions up to which the leader compacts etcd.
#[derive(Default)]
pub(super) struct CompactionSchedule {
    /// The next revision to compact, and the time at which it was current.
    mark: Option<(i64, BootTime)>,
    /// Growth in bytes since the mark was set. A compaction that frees space does not lower it.
    written: u64,
    last_used: Option<u64>,
}

impl CompactionSchedule {
    /// Records that etcd is at `revision`. Returns a revision to compact, if that is due. Without `space`, only
    /// the age of the history counts.
    pub fn observe(&mut self, revision: i64, space: Option<Space>, now: BootTime) -> Option<i64> {
        if let Some(Space { used, .. }) = space {
            self.written += used.saturating_sub(self.last_used.replace(used).unwrap_or(used));
        }
        let (marked, marked_at) = *self.mark.get_or_insert((revision, now));
        let is_pressed = space.is_some_and(|space| self.written > space.free() / PRESSURE_DIVISOR);
        if !is_pressed && now.since(marked_at) < RETENTION {
            return None;
        }
        (self.mark, self.written) = (Some((revision, now)), 0);
        // A lower revision means that etcd was restored from a backup.
        (marked <= revision).then_some(marked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: u64 = 1_000_000;

    fn at(second: u64) -> BootTime {
        BootTime::from_millis(second * 1_000)
    }

    fn space(used: u64) -> Space {
        Space { used, quota: QUOTA }
    }

    /// Grows etcd by 1,000 bytes a second. Returns the size and the estimate at the first warning.
    fn first_warning(growth: &mut Growth, initial: u64) -> Option<(u64, u64)> {
        (0..1_000).find_map(|second| {
            let used = initial + second * 1_000;
            Some((used, growth.observe(space(used), at(second))?.as_secs()))
        })
    }

    #[test]
    fn an_etcd_that_was_never_compacted_is_reported_at_a_quarter() {
        assert_eq!(first_warning(&mut Growth::default(), 10_000), Some((250_000, 750)));
        assert_eq!(first_warning(&mut Growth::default(), 400_000), Some((401_000, 599)), "after a restart");
    }

    #[test]
    fn data_that_survived_a_compaction_is_no_growth() {
        let mut growth = Growth::default();
        growth.record_compaction(7);
        assert_eq!((growth.witness(), first_warning(&mut growth, 600_000)), (7, Some((700_000, 300))));
    }

    #[test]
    fn an_idle_or_a_full_etcd_has_no_estimate() {
        let mut growth = Growth::default();
        assert!((0..200).all(|second| growth.observe(space(900_000), at(second)).is_none()));
        assert_eq!(growth.observe(space(QUOTA), at(200)), None);
    }

    #[test]
    fn history_is_kept_for_five_minutes() {
        let mut schedule = CompactionSchedule::default();
        let compacted = (1..=700).filter_map(|second| schedule.observe(second, None, at(second as u64)));
        assert_eq!(compacted.collect::<Vec<_>>(), [1, 301]);
        assert_eq!(schedule.observe(5, None, at(1_000)), None, "etcd was restored");
    }

    /// Each revision adds history of a fixed size, which a compaction frees.
    #[test]
    fn a_small_quota_shortens_the_history_and_needs_no_warning() {
        for bytes in [100, 1_000, 10_000, 50_000] {
            let (mut schedule, mut growth, mut oldest) =
                (CompactionSchedule::default(), Growth::default(), 0);
            for revision in 1..2_000 {
                let space = space((revision - oldest) as u64 * bytes);
                if oldest > growth.witness() {
                    growth.record_compaction(revision);
                }
                assert!(space.used <= QUOTA / 3, "{space:?}");
                assert_eq!(growth.observe(space, at(revision as u64)).filter(|_| bytes < 50_000), None);
                oldest = schedule.observe(revision, Some(space), at(revision as u64)).unwrap_or(oldest);
            }
        }
    }
}
