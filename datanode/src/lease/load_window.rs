//! Averages the load of regions over several heartbeats, for a leader that wants changed statistics less often.

use std::collections::HashMap;

use metasrv_core::id::RegionId;

use crate::region_server::RegionStat;

/// The reads and writes of each region since changed statistics were last listed.
#[derive(Default)]
pub(crate) struct LoadWindow {
    /// Minimum length of a window in milliseconds. With 0, each heartbeat is a window.
    length_ms: u64,
    /// Time that the collected heartbeats cover, in milliseconds.
    covered_ms: u64,
    units: HashMap<RegionId, [i64; 2]>,
}

impl LoadWindow {
    /// Sets the length of the windows, and starts a new one.
    pub(crate) fn set_length(&mut self, length_ms: u64) {
        *self = LoadWindow { length_ms, ..LoadWindow::default() };
    }

    /// Adds the statistics of a heartbeat that covers `period_ms`. Returns whether that ends the window. If so,
    /// replaces the units in `stats` with their mean for that period.
    pub(crate) fn add(&mut self, stats: &mut [RegionStat], period_ms: u64) -> bool {
        if self.length_ms == 0 {
            return true;
        }
        for stat in stats.iter().filter(|stat| stat.rcus > 0 || stat.wcus > 0) {
            let [reads, writes] = self.units.entry(stat.region).or_default();
            (*reads, *writes) =
                (reads.saturating_add(stat.rcus.max(0)), writes.saturating_add(stat.wcus.max(0)));
        }
        self.covered_ms = self.covered_ms.saturating_add(period_ms);
        // Heartbeats jitter, so the one that is nearest to the end of the window ends it.
        if self.covered_ms.saturating_add(period_ms / 2) < self.length_ms {
            return false;
        }
        let share = period_ms as f64 / self.covered_ms as f64;
        for stat in stats {
            let units = self.units.get(&stat.region).copied().unwrap_or_default();
            [stat.rcus, stat.wcus] = units.map(|units| (units as f64 * share).ceil() as i64);
        }
        self.set_length(self.length_ms);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_ends_with_the_mean_of_its_heartbeats() {
        let mut window = LoadWindow::default();
        let add = |window: &mut LoadWindow, rcus, period_ms| {
            let mut stats = [RegionStat { region: RegionId(1), rcus, ..RegionStat::default() }];
            window.add(&mut stats, period_ms).then_some(stats[0].rcus)
        };
        assert_eq!(add(&mut window, 7, 1_000), Some(7));
        window.set_length(4_000);
        let listed = [(400, 999), (0, 1_000), (400, 1_000), (0, 999), (8, 1_000)]
            .map(|(rcus, ms)| add(&mut window, rcus, ms));
        assert_eq!(listed, [None, None, None, Some(200), None]);
    }
}
