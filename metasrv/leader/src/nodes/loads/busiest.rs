//! Tracks the smoothed request rates of a datanode's busiest regions, inside and outside keyspaces.
//!
//! The rates are for display. A single heartbeat is too noisy for that: it may be sent early, and at a low
//! rate it may cover no request.

use std::time::Duration;

use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;

use crate::nodes::sparse::Empty;

/// Number of regions tracked per datanode, at 40 bytes each. Equals the longest list of hot regions.
const MAX_REGIONS: usize = 20;

/// Time constant of the smoothing. A heartbeat that covers this period gets half the weight.
const SMOOTHING_PERIOD: Duration = Duration::from_secs(1);

/// Time without requests after which a region's rates are zero.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The reads and writes per second of one region, in the datanode's capacity units.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RequestRates {
    /// Read units per second.
    pub reads: u64,
    /// Write units per second.
    pub writes: u64,
}

impl RequestRates {
    /// Returns the sum of reads and writes.
    pub fn total(self) -> u64 {
        self.reads.saturating_add(self.writes)
    }
}

/// The busiest regions of one datanode.
#[derive(Default)]
pub struct BusiestRegions {
    regions: Vec<BusyRegion>,
    recorded_at: BootTime,
    /// Revision of the datanode's routes at which all regions here were routed to it. `None` after an addition.
    checked_revision: Option<u64>,
}

struct BusyRegion {
    id: RegionId,
    /// Read and write units in the last heartbeat that listed the region. A datanode lists a region again
    /// when they change.
    listed: [f32; 2],
    /// Smoothed read and write units per second.
    rates: [f32; 2],
    active_at: BootTime,
}

impl Empty for BusiestRegions {
    const EMPTY: &'static BusiestRegions =
        &BusiestRegions { regions: Vec::new(), recorded_at: BootTime::ZERO, checked_revision: None };
}

impl BusyRegion {
    fn rates(&self) -> RequestRates {
        let [reads, writes] = self.rates.map(|rate| rate.round() as u64);
        RequestRates { reads, writes }
    }

    fn total(&self) -> f32 {
        self.rates[0] + self.rates[1]
    }
}

impl BusiestRegions {
    /// Returns whether no region has had requests recently.
    pub fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    /// Returns the tracked regions, in no particular order. Some may have moved away in the last seconds.
    pub fn iter(&self) -> impl Iterator<Item = (RegionId, RequestRates)> {
        self.regions.iter().map(|region| (region.id, region.rates()))
    }

    /// Returns the rates of a region, if it is among the busiest.
    pub fn get(&self, id: RegionId) -> Option<RequestRates> {
        self.regions.iter().find(|region| region.id == id).map(BusyRegion::rates)
    }

    /// Records one heartbeat: the `total` units of all regions, and the read and write units of the listed ones.
    pub(crate) fn record(
        &mut self,
        total: u64,
        listed: impl Iterator<Item = (RegionId, [u64; 2])>,
        interval: Duration,
        now: BootTime,
    ) {
        let elapsed = if self.is_empty() { interval } else { now.since(self.recorded_at) };
        self.recorded_at = now;
        let period = elapsed.max(interval).max(Duration::from_millis(1)).as_secs_f32();
        let mut added = Vec::new();
        for (id, units) in listed {
            let listed = units.map(|units| units as f32);
            match self.regions.iter_mut().find(|region| region.id == id) {
                Some(known) => known.listed = listed,
                None if units == [0, 0] => {}
                None => {
                    let rates = listed.map(|units| units / period);
                    added.push(BusyRegion { id, listed, rates, active_at: now });
                }
            }
        }
        let smoothing = SMOOTHING_PERIOD.as_secs_f32();
        for region in &mut self.regions {
            // The last listed units may be outdated, but no region has more than the datanode's total.
            let units = region.listed.map(|units| units.min(total as f32));
            for (rate, units) in region.rates.iter_mut().zip(units) {
                *rate = (*rate * smoothing + units) / (smoothing + elapsed.as_secs_f32());
            }
            if units[0] + units[1] > 0.0 {
                region.active_at = now;
            }
        }
        self.regions.retain(|region| now.since(region.active_at) < IDLE_TIMEOUT);
        self.checked_revision.take_if(|_| !added.is_empty());
        keep_busiest(&mut added);
        self.regions.append(&mut added);
        keep_busiest(&mut self.regions);
    }

    /// Forgets the regions for which `is_held` returns `false`. That depends only on the routes of `revision`.
    pub(crate) fn retain(&mut self, revision: u64, is_held: impl Fn(&RegionId) -> bool) {
        if self.checked_revision.replace(revision) != Some(revision) {
            self.regions.retain(|region| is_held(&region.id));
        }
    }
}

fn keep_busiest(regions: &mut Vec<BusyRegion>) {
    if regions.len() > MAX_REGIONS {
        regions.select_nth_unstable_by(MAX_REGIONS, |a, b| b.total().total_cmp(&a.total()));
        regions.truncate(MAX_REGIONS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const REGION: RegionId = RegionId(7);

    fn record(busiest: &mut BusiestRegions, at_ms: u64, total: u64, listed: Option<[u64; 2]>) -> Option<u64> {
        let listed = listed.map(|units| (REGION, units));
        busiest.record(total, listed.into_iter(), SECOND, BootTime::from_millis(at_ms));
        busiest.get(REGION).map(RequestRates::total)
    }

    #[test]
    fn an_early_heartbeat_does_not_change_the_rate() {
        let mut busiest = BusiestRegions::default();
        record(&mut busiest, 1_000, 100, Some([70, 30]));
        assert_eq!(busiest.get(REGION), Some(RequestRates { reads: 70, writes: 30 }));
        assert_eq!(record(&mut busiest, 2_000, 100, None), Some(100));
        assert_eq!(record(&mut busiest, 2_001, 0, Some([0, 0])), Some(100));
        assert_eq!(record(&mut busiest, 3_000, 100, Some([70, 30])), Some(100));
    }

    #[test]
    fn an_idle_region_is_dropped_even_if_it_is_not_listed_again() {
        let mut busiest = BusiestRegions::default();
        record(&mut busiest, 1_000, 8, Some([8, 0]));
        let rates = [2_000, 3_000, 4_000].map(|at_ms| record(&mut busiest, at_ms, 0, None));
        assert_eq!(rates, [Some(4), Some(2), None]);
    }

    #[test]
    fn only_the_busiest_regions_are_kept() {
        let mut busiest = BusiestRegions::default();
        busiest.record(500_500, (1..=1_000).map(|id| (RegionId(id), [id, 0])), SECOND, BootTime::ZERO);
        assert_eq!(busiest.iter().count(), MAX_REGIONS);
        assert!(busiest.iter().all(|(id, _)| id.0 > 980));
    }
}
