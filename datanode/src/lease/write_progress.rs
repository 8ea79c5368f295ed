//! Detects stuck writes, by sampling the counters of the regions that have write guards.
//!
//! A write reads no clock for this. The first guard of a region adds the region to [`ActiveRegions`], and
//! the sampler drops the region when it finds no guard. Idle regions therefore cost nothing.

use std::sync::{Arc, Weak};
use std::time::Duration;

use metasrv_core::id::RegionId;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::lease::write_guard::InFlightWrites;

/// Interval between two samples.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Number of intervals without an ended write after which a region is stuck. Counting samples instead of
/// time keeps a pause of the whole process from looking like stuck writes.
const STUCK_INTERVALS: u32 = 5;

/// The regions that became active since the last sample. A region is listed at most once.
#[derive(Default, Debug)]
pub(crate) struct ActiveRegions(Mutex<Vec<Weak<InFlightWrites>>>);

impl ActiveRegions {
    pub(super) fn add(&self, writes: &Arc<InFlightWrites>) {
        self.0.lock().push(Arc::downgrade(writes));
    }

    fn take(&self) -> Vec<Weak<InFlightWrites>> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Tracks the regions that had guards at the last sample.
#[derive(Default)]
pub(crate) struct ProgressSampler {
    watched: Vec<WatchedRegion>,
}

struct WatchedRegion {
    writes: Weak<InFlightWrites>,
    /// The region's count of ended writes at the last sample. `None` before the first.
    ended: Option<u64>,
    /// Time of the first sample with that count.
    since: Instant,
    /// Number of samples since then.
    intervals: u32,
}

/// The result of one sample.
#[derive(Default, Debug)]
pub(crate) struct WriteProgress {
    /// Whether some region has had guards for a whole interval, and no write of it has ended.
    pub(crate) has_slow_writes: bool,
    /// The stuck regions in ascending order, each with the time since which no write has ended.
    pub(crate) stuck: Vec<(RegionId, Instant)>,
}

impl ProgressSampler {
    /// Takes a sample. Call it once per [`SAMPLE_INTERVAL`].
    pub(crate) fn sample(&mut self, active: &ActiveRegions, now: Instant) -> WriteProgress {
        let watch = |writes| WatchedRegion { writes, ended: None, since: now, intervals: 0 };
        self.watched.extend(active.take().into_iter().map(watch));
        let mut progress = WriteProgress::default();
        self.watched.retain_mut(|watched| {
            let Some(writes) = watched.writes.upgrade().filter(|writes| writes.stays_active()) else {
                return false;
            };
            let ended = Some(writes.ended());
            if watched.ended != ended {
                (watched.ended, watched.since, watched.intervals) = (ended, now, 0);
                return true;
            }
            watched.intervals = watched.intervals.saturating_add(1);
            progress.has_slow_writes = true;
            if watched.intervals >= STUCK_INTERVALS {
                progress.stuck.push((writes.region(), watched.since));
            }
            true
        });
        progress.stuck.sort_unstable();
        progress.stuck.dedup_by_key(|(region, _)| *region);
        progress
    }
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::Epoch;
    use metasrv_core::time::BootTime;

    use super::*;
    use crate::WriteGuard;
    use crate::clock::ManualClock;

    fn guard(writes: &Arc<InFlightWrites>) -> WriteGuard {
        WriteGuard::new(writes.region(), Epoch(1), BootTime::MAX, Arc::new(ManualClock::default()), writes)
    }

    #[test]
    fn only_regions_with_guards_are_sampled() {
        let (active, mut sampler) = (Arc::new(ActiveRegions::default()), ProgressSampler::default());
        let region = |id| Arc::new(InFlightWrites::new(RegionId(id), Arc::clone(&active)));
        let regions: Vec<_> = (0..100_000).map(region).collect();
        for _ in 0..3 {
            regions.iter().take(10).for_each(|writes| drop(guard(writes)));
        }
        assert_eq!(active.0.lock().len(), 10);
        let _held = guard(&regions[3]);
        sampler.sample(&active, Instant::now());
        assert_eq!(sampler.watched.len(), 1);
        let _again = guard(&regions[4]);
        sampler.sample(&active, Instant::now());
        assert_eq!(sampler.watched.len(), 2, "a dropped region becomes active again");
    }

    #[test]
    fn an_ended_write_is_progress_and_a_dropped_clone_is_not() {
        let (active, mut sampler) = (Arc::new(ActiveRegions::default()), ProgressSampler::default());
        let [busy, stuck] = [1, 2].map(|id| Arc::new(InFlightWrites::new(RegionId(id), Arc::clone(&active))));
        let (_long, held, began) = (guard(&busy), guard(&stuck), Instant::now());
        for second in 0..8 {
            drop((guard(&busy), held.clone()));
            let progress = sampler.sample(&active, began + SAMPLE_INTERVAL * second);
            assert_eq!(progress.has_slow_writes, second >= 1);
            assert_eq!(progress.stuck, Vec::from_iter((second >= 5).then_some((RegionId(2), began))));
        }
    }

    #[cfg(feature = "internal")]
    #[test]
    fn a_blocked_call_is_stuck_although_its_guard_is_renewed() {
        let (active, mut sampler) = (Arc::new(ActiveRegions::default()), ProgressSampler::default());
        let writes = Arc::new(InFlightWrites::new(RegionId(1), Arc::clone(&active)));
        let (mut call, began) = (guard(&writes), Instant::now());
        for second in 0..8 {
            call.extend(guard(&writes));
            let progress = sampler.sample(&active, began + SAMPLE_INTERVAL * second);
            assert_eq!(progress.stuck.len(), usize::from(second >= STUCK_INTERVALS));
        }
    }
}
