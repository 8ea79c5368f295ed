//! Tracks the load of keyspace regions, as input for load-based sharding.
//!
//! Each heartbeat reports a datanode's total reads and writes since the previous one, and per-region figures
//! only where they changed. A region's last reported load therefore stays valid until the next report.
//! Nothing is tracked if there are no keyspaces, and regions outside keyspaces are tracked only as a total.

pub(super) mod busiest;
pub(super) mod hot_key_cache;

use std::time::Duration;

use metasrv_base::clock::millis;
use metasrv_core::id::RegionId;
use metasrv_core::region_map::RegionMap;
use metasrv_core::time::BootTime;

use busiest::RequestRates;

/// Time constant for smoothing the load of regions outside keyspaces, because a single heartbeat is noisy. A
/// sample that covers this period gets half the weight.
const SMOOTHING_PERIOD: Duration = Duration::from_secs(30);

/// The load and size of one region.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RegionLoadSample {
    /// Reads and writes per second, in the datanode's capacity units.
    pub units: u64,
    /// The part of `units` that is reads.
    pub reads: u64,
    /// Size of the region in bytes.
    pub bytes: u64,
}

impl RegionLoadSample {
    /// Returns the load as reads and writes.
    pub fn rates(self) -> RequestRates {
        RequestRates { reads: self.reads, writes: self.units.saturating_sub(self.reads) }
    }
}

/// The load of one datanode's regions.
#[derive(Default)]
pub struct NodeLoads {
    /// Keyspace regions that have a non-zero load or size.
    regions: RegionMap<RegionLoadSample>,
    /// Total units per second of `regions`.
    sum: u64,
    /// Smoothed units per second of all regions outside keyspaces.
    others: u64,
    reported_at: Option<BootTime>,
}

impl NodeLoads {
    /// Returns the last reported load of a keyspace region, or zero if there is none.
    pub fn get(&self, region: RegionId) -> RegionLoadSample {
        self.regions.get(&region).copied().unwrap_or_default()
    }

    /// Returns the keyspace regions whose last reported load is above zero.
    pub fn active_regions(&self) -> impl Iterator<Item = RegionId> {
        self.regions.iter().filter(|(_, load)| load.units > 0).map(|(region, _)| *region)
    }

    /// Returns the smoothed units per second of the regions outside keyspaces.
    pub fn others(&self) -> u64 {
        self.others
    }

    /// Returns the number of regions with a recorded load.
    pub fn len(&self) -> usize {
        self.regions.len()
    }

    /// Keeps only the regions for which the predicate returns `true`.
    pub fn retain(&mut self, is_there: impl Fn(&RegionId) -> bool) {
        let gone: Vec<RegionId> = self.regions.keys().filter(|region| !is_there(region)).copied().collect();
        gone.into_iter().for_each(|region| self.set(region, RegionLoadSample::default()));
    }

    fn set(&mut self, region: RegionId, load: RegionLoadSample) {
        let before = match load == RegionLoadSample::default() {
            true => self.regions.remove(&region),
            false => self.regions.insert(region, load),
        };
        self.sum = self.sum.saturating_sub(before.unwrap_or_default().units).saturating_add(load.units);
    }

    /// Records one heartbeat: the total `units` of all regions, and the units and bytes of the given keyspace
    /// regions.
    pub(crate) fn record(
        &mut self,
        units: u64,
        regions: impl Iterator<Item = (RegionId, RegionLoadSample)>,
        interval: Duration,
        now: BootTime,
    ) {
        let elapsed = self.reported_at.replace(now).map_or(interval, |last| now.since(last));
        // A heartbeat that was sent early covers almost no time. Clamp the period so that the rate does not
        // spike.
        let elapsed = millis(elapsed.max(interval / 2)).max(1);
        let a_second = |units: u64| units.saturating_mul(1_000) / elapsed;
        for (region, load) in regions {
            self.set(
                region,
                RegionLoadSample { units: a_second(load.units), reads: a_second(load.reads), ..load },
            );
        }
        let others = a_second(units).saturating_sub(self.sum);
        let (steady, whole) = (millis(SMOOTHING_PERIOD), millis(SMOOTHING_PERIOD).saturating_add(elapsed));
        let both = self.others.saturating_mul(steady).saturating_add(others.saturating_mul(elapsed));
        self.others = both.checked_div(whole).unwrap_or(others);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn load(units: u64) -> RegionLoadSample {
        RegionLoadSample { units, reads: 0, bytes: 5 }
    }

    #[test]
    fn what_was_said_of_a_region_holds_until_something_else_is_said() {
        let (mut loads, begin) = (NodeLoads::default(), BootTime::from_millis(10_000));
        let at = |seconds| begin + Duration::from_secs(seconds);
        loads.record(100, [(RegionId(7), load(100))].into_iter(), SECOND, begin);
        loads.record(100, std::iter::empty(), SECOND, at(1));
        assert_eq!(loads.get(RegionId(7)), load(100));
        loads.record(100, [(RegionId(7), load(100))].into_iter(), SECOND, at(5));
        assert_eq!(loads.get(RegionId(7)), load(25), "in four seconds");
        loads.record(1, [(RegionId(7), load(1))].into_iter(), SECOND, at(5));
        assert_eq!(
            loads.get(RegionId(7)),
            load(2),
            "a heartbeat at once after another one is no load of millions"
        );
        loads.retain(|_| false);
        assert_eq!((loads.get(RegionId(7)), loads.len(), loads.sum), (RegionLoadSample::default(), 0, 0));
    }

    #[test]
    fn what_other_regions_have_to_do_is_no_matter_of_a_moment() {
        let mut loads = NodeLoads::default();
        let mut now = BootTime::from_millis(10_000);
        for _ in 0..300 {
            now = now + SECOND;
            loads.record(1_000, [(RegionId(7), load(400))].into_iter(), SECOND, now);
        }
        assert!((550..=600).contains(&loads.others()), "{}", loads.others());
        loads.record(100_400, std::iter::empty(), SECOND, now + SECOND);
        assert!(loads.others() < 4_000, "{}", loads.others());
    }
}
