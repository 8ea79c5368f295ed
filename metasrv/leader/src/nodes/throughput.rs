//! The read and write rates of a datanode, for display. Costs 40 bytes per datanode and two additions per
//! heartbeat.

use metasrv_core::stats::NodeStat;

/// Minimum period over which heartbeats are summed to compute a rate. A single heartbeat is unreliable,
/// because it may be sent early.
const WINDOW_MS: u64 = 2_500;

/// Minimum period for the first rate. Shorter than `WINDOW_MS`, so that a leader change leaves no gap in
/// graphs.
const FIRST_WINDOW_MS: u64 = 500;

/// Computes a datanode's read and write rates from its heartbeats, and keeps its latest size.
#[derive(Clone, Copy, Default, Debug)]
pub struct Throughput {
    /// Wall-clock start of the current window, in milliseconds. 0 before the first heartbeat.
    since_ms: u64,
    /// Read and write units accumulated in the current window.
    units: [f32; 2],
    /// Read and write units per second in the previous window.
    rates: Option<[f32; 2]>,
    bytes: u64,
}

impl Throughput {
    /// Adds a heartbeat's totals, which cover the time since the previous heartbeat.
    pub fn record(&mut self, stat: &NodeStat) {
        self.bytes = u64::try_from(stat.approximate_bytes).unwrap_or(0);
        if let Some(elapsed_ms) = stat.timestamp_ms.checked_sub(self.since_ms).filter(|_| self.since_ms > 0) {
            self.units[0] += stat.rcus.max(0) as f32;
            self.units[1] += stat.wcus.max(0) as f32;
            if elapsed_ms < if self.rates.is_some() { WINDOW_MS } else { FIRST_WINDOW_MS } {
                return;
            }
            self.rates = Some(self.units.map(|units| units * 1e3 / elapsed_ms as f32));
        }
        (self.since_ms, self.units) = (stat.timestamp_ms, [0.0; 2]);
    }

    /// Returns whether the datanode has reported no reads and no writes for at least one window.
    pub fn is_idle(&self) -> bool {
        self.rates.is_some_and(|rates| rates.iter().chain(&self.units).all(|units| *units <= 0.0))
    }

    /// Returns read units per second, write units per second, and size in bytes. Each is `None` until it is
    /// known.
    pub fn rates_and_size(&self) -> [Option<u64>; 3] {
        let rate = |which: usize| self.rates.map(|rates| rates[which].round() as u64);
        [rate(0), rate(1), (self.since_ms > 0).then_some(self.bytes)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_an_early_heartbeat_nor_a_clock_that_steps_back_bends_the_rate() {
        let mut throughput = Throughput::default();
        for (timestamp_ms, wcus, rate) in [
            (10_000, 9_999, None),
            (11_000, 100, Some(100)),
            (11_001, 50, Some(100)),
            (14_000, 550, Some(200)),
            (5_000, 9_999, Some(200)),
            (8_000, -1, Some(0)),
        ] {
            throughput.record(&NodeStat { timestamp_ms, wcus, approximate_bytes: 7, ..NodeStat::default() });
            assert_eq!(throughput.rates_and_size(), [rate.map(|_| 0), rate, Some(7)], "at {timestamp_ms}");
        }
        assert_eq!(size_of::<Throughput>(), 40);
    }
}
