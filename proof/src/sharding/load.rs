//! Loads: what each cell of the keys is asked for, and how that changes.

use super::random::Random;

/// Cells of keys: the smallest thing that a split can separate.
pub const CELLS: usize = 65_536;

/// Units a second, over all keys.
pub const TOTAL: f64 = 120_000.0;

/// Keys of [`Load::Zipf`]: so many that the hottest has 13 % of the load.
const KEYS: usize = 200_000;

/// So many of them are others after half an hour.
const CHANGING: usize = 2_000;

/// A way in which keys are asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Load {
    /// All alike.
    Even,
    /// By their rank to the power of 1.1, at random places; the 2,000 hottest are others each half hour.
    Zipf,
    /// 60 % of the load is on 1 % of the range, elsewhere each hour.
    HotRange,
    /// 96 tenants, each awake while it is day in its zone, of which there are four.
    TimeZones,
    /// Only the newest key, and each is above the one before. They pass the whole range in six hours.
    Ascending,
    /// 60 % of the load is on the first of so many equal parts of the range, from the begin on.
    HotPart(usize),
    /// One key has all.
    OneKey,
}

impl Load {
    /// What is asked of each cell from this time on, in units a second, if it differs from what it was `step` seconds before.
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

/// The day as a share. A tenant has up to 16 times the load of another, and by day nine times that of its night.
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
