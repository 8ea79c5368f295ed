//! Synthetic workloads: the load on each cell of the keyspace over time.

use super::random::Random;

/// Number of cells in the keyspace. A cell is the smallest range of keys that a split can separate.
pub const CELLS: usize = 65_536;

/// The total load on all keys, in requests per second.
pub const TOTAL: f64 = 120_000.0;

/// Number of keys in [`Load::Zipf`], chosen so that the hottest key has 13 % of the load.
const KEYS: usize = 200_000;

/// Number of hottest keys in [`Load::Zipf`] that move to new positions every half hour.
const CHANGING: usize = 2_000;

/// A distribution of load over the keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// All keys have the same load.
    Even,
    /// A Zipf distribution with exponent 1.1 over keys at random positions. The 2,000 hottest move every half hour.
    Zipf,
    /// 60 % of the load is on 1 % of the keyspace. The hot range moves every hour.
    HotRange,
    /// 96 tenants in four time zones. Each tenant's load peaks during its daytime.
    TimeZones,
    /// All load is on the newest keys, which ascend through the whole keyspace in six hours.
    Ascending,
    /// The keyspace has this many equal parts, and 60 % of the load is always on the first.
    HotPart(usize),
    /// All load is on one key.
    OneKey,
}

impl Load {
    /// Returns each cell's load in requests per second from the time `seconds` on, or `None` if it is the same as
    /// `step` seconds earlier.
    pub fn at(self, seconds: u64, step: u64, seed: u64) -> Option<Vec<f64>> {
        let begins = |period: u64| seconds.is_multiple_of(period);
        let cell = TOTAL / CELLS as f64;
        let hot = |first: usize, cells: usize| {
            let mut load = vec![0.4 * cell; CELLS];
            load[first..first + cells].iter_mut().for_each(|it| *it += 0.6 * TOTAL / cells as f64);
            load
        };
        match self {
            Load::Even => (seconds == 0).then(|| vec![cell; CELLS]),
            Load::Zipf => begins(1800).then(|| zipf(seconds / 1800, seed)),
            Load::HotRange => begins(3600).then(|| {
                let cells = CELLS / 100;
                let mut random = Random::new(seed ^ (seconds / 3600) << 32);
                hot(random.below(CELLS - cells), cells)
            }),
            Load::TimeZones => begins(60).then(|| tenants(seconds as f64 / 86_400.0, seed)),
            Load::Ascending => Some({
                let cells = step as usize * CELLS / (6 * 3600);
                let first = seconds as usize * CELLS / (6 * 3600);
                let mut load = vec![0.0; CELLS];
                (first..first + cells).for_each(|at| load[at % CELLS] = TOTAL / cells as f64);
                load
            }),
            Load::HotPart(parts) => (seconds == 0).then(|| hot(0, CELLS / parts)),
            Load::OneKey => (seconds == 0).then(|| {
                let mut load = vec![0.0; CELLS];
                load[CELLS / 3] = TOTAL;
                load
            }),
        }
    }
}

fn zipf(period: u64, seed: u64) -> Vec<f64> {
    let mut stays = Random::new(seed);
    let mut changes = Random::new(seed ^ (period + 1) << 32);
    let weight = |rank: usize| ((rank + 1) as f64).powf(-1.1);
    let total: f64 = (0..KEYS).map(weight).sum();
    let mut load = vec![0.0; CELLS];
    for rank in 0..KEYS {
        let random = if rank < CHANGING { &mut changes } else { &mut stays };
        load[random.below(CELLS)] += TOTAL * weight(rank) / total;
    }
    load
}

/// Returns each cell's load at the time `day`, measured in days. Tenants differ in size by up to 16 times, and a
/// tenant's daytime peak is nine times its low at night.
fn tenants(day: f64, seed: u64) -> Vec<f64> {
    const TENANTS: usize = 96;
    let mut random = Random::new(seed);
    let loads: Vec<f64> = (0..TENANTS)
        .map(|tenant| {
            let size = 0.2 + 3.0 * random.share().powi(3);
            let phase = day + (tenant % 4) as f64 / 4.0;
            size * (1.0 + 0.8 * (phase * std::f64::consts::TAU).sin())
        })
        .collect();
    let total: f64 = loads.iter().sum();
    let tenant = |cell: usize| cell * TENANTS / CELLS;
    (0..CELLS).map(|cell| loads[tenant(cell)] / total * TOTAL * TENANTS as f64 / CELLS as f64).collect()
}
