//! The read and write load of a datanode, for people: 40 bytes for each datanode, and two additions for each heartbeat.

use metasrv_core::stats::NodeStat;

/// Heartbeats are added up for at least this long. One alone says little, because it may come early.
const WINDOW_MS: u64 = 2_500;

/// The same for the first rate, so that a change of leader leaves no gap in a curve.
const FIRST_WINDOW_MS: u64 = 500;

/// See the module.
#[derive(Clone, Copy, Default, Debug)]
pub struct Throughput {
    /// Wall clock at which the window began. 0: nothing was heard.
    since_ms: u64,
    /// Read and write units since then.
    units: [f32; 2],
    /// The same a second, in the window before.
    rates: Option<[f32; 2]>,
    bytes: u64,
}

impl Throughput {
    /// Takes the sums of a heartbeat, which count from the heartbeat before.
    pub fn hear(&mut self, stat: &NodeStat) {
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

    /// Read units a second, write units a second, and bytes; each as far as it is known.
    pub fn figures(&self) -> [Option<u64>; 3] {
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
            throughput.hear(&NodeStat { timestamp_ms, wcus, approximate_bytes: 7, ..NodeStat::default() });
            assert_eq!(throughput.figures(), [rate.map(|_| 0), rate, Some(7)], "at {timestamp_ms}");
        }
        assert_eq!(size_of::<Throughput>(), 40);
    }
}
