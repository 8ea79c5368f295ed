//! Summary statistics of a sharding run.

use metasrv_core_proof::sharding::{SplitKeyResult, Step};
use metasrv_core_proof::time::BootTime;

use super::Instant;

/// The start of measurement. The first half hour is excluded, because every run begins with a new leader and randomly
/// placed regions.
const BEGIN: BootTime = BootTime::from_millis(30 * 60 * 1000);

/// The statistics of one run, or their means over several runs. Each load is that of the hottest datanode, divided by
/// the mean load of all datanodes.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Report {
    /// The hottest datanode's relative load, averaged over time.
    pub average: f64,
    /// The 95th percentile of the hottest datanode's relative load.
    pub p95: f64,
    /// The maximum of the hottest datanode's relative load.
    pub worst: f64,
    /// Moves per hour.
    pub moves: f64,
    /// Splits per hour.
    pub splits: f64,
    /// Merges per hour.
    pub merges: f64,
    /// Number of regions at the end of the run.
    pub regions: f64,
}

impl Report {
    /// Summarizes one run, which must be longer than half an hour.
    pub fn of(run: &[Instant]) -> Report {
        let counted: Vec<&Instant> = run.iter().filter(|instant| instant.at >= BEGIN).collect();
        let mut loads: Vec<f64> = counted.iter().map(|instant| instant.hottest).collect();
        loads.sort_by(f64::total_cmp);
        let hours = counted.len() as f64 / 360.0;
        let steps = || counted.iter().filter_map(|it| it.advice.as_ref()).flat_map(|advice| &advice.steps);
        let an_hour = |is_one: fn(&Step) -> bool| {
            steps().filter(|planned| is_one(&planned.step)).count() as f64 / hours
        };
        let found = counted.iter().flat_map(|instant| &instant.found);
        let splits = found.filter(|found| matches!(found, SplitKeyResult::Bound { .. })).count();
        Report {
            average: loads.iter().sum::<f64>() / loads.len() as f64,
            p95: loads.get(loads.len() * 95 / 100).copied().unwrap_or_default(),
            worst: loads.last().copied().unwrap_or_default(),
            moves: an_hour(|step| matches!(step, Step::Move { .. })),
            splits: splits as f64 / hours,
            merges: an_hour(|step| matches!(step, Step::Merge { .. })),
            regions: run.last().map_or(0.0, |instant| instant.regions as f64),
        }
    }

    /// Returns the mean of each statistic over `reports`.
    pub fn mean(reports: &[Report]) -> Report {
        let mean =
            |figure: fn(&Report) -> f64| reports.iter().map(figure).sum::<f64>() / reports.len() as f64;
        Report {
            average: mean(|it| it.average),
            p95: mean(|it| it.p95),
            worst: mean(|it| it.worst),
            moves: mean(|it| it.moves),
            splits: mean(|it| it.splits),
            merges: mean(|it| it.merges),
            regions: mean(|it| it.regions),
        }
    }
}
