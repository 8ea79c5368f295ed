//! The pause of writes in a failover and in a rolling restart, and the size at which a cold failover is slow enough to compare.

use std::time::Duration;

use metasrv_tests::wait::now;

use super::trial::{Trial, VICTIM};
use crate::report::percentile;
use crate::world::outage::{BETWEEN_KILLS, Outage, Target};

/// The least cold pause, as a multiple of an empty region's, with which the figures count.
pub const MIN_COLD_RATIO: f64 = 20.0;

/// The ratio that growth aims at. The margin keeps the median of later rounds above the minimum.
const GROWTH_RATIO: f64 = 25.0;

/// Number of pairs with which growth begins, and the size of the victim's region in a quick run.
pub const FIRST_PAIRS: u64 = 20_000;

/// Limit on the pairs of a region. Four regions with three copies each then take about 8 GB of memory.
const MAX_PAIRS: u64 = 5_000_000;

/// The measurements of several kills of the victim.
pub struct Kills {
    /// The median pause of writes to the victim's region.
    pub pause: Duration,
    /// The median time from the signal to the process's exit. Its port refuses connections only after its memory is freed.
    pub exit: Duration,
    /// Number of regions that the other datanodes loaded during all failovers.
    pub loads: u64,
}

/// The measurements of several rolling restarts.
pub struct Restarts {
    /// The median over the rounds of the longest pause of any writer.
    pub pause: Duration,
    /// Number of regions that failed over in all rounds.
    pub failovers: usize,
    /// The most loads in one round, on all datanodes together.
    pub loads: u64,
}

/// Kills the victim `rounds` times, and restores the fleet after each. `arm` names the case in the printed line.
pub async fn kill(trial: &mut Trial, arm: &str, rounds: usize) -> Result<Kills, String> {
    let (mut pauses, mut exits, mut loads) = (Vec::new(), Vec::new(), 0);
    let survivors: Vec<u64> = trial.ids().into_iter().filter(|id| *id != VICTIM).collect();
    for _ in 0..rounds {
        tokio::time::sleep(BETWEEN_KILLS).await;
        let loads_before = trial.loads(&survivors).await?;
        let killed_at = now();
        trial.fail(Target::Datanode(VICTIM), Outage::Kill)?;
        exits.push(now().since(killed_at));
        trial.writers.progress().await?;
        pauses.push(trial.watched_pause(killed_at));
        loads += trial.loads(&survivors).await? - loads_before;
        trial.heal(Target::Datanode(VICTIM), Outage::Kill).await?;
        trial.settle().await?;
    }
    println!(
        "  kill, {arm}: writes paused for {pauses:.1?}, of which the exit took {exits:.1?}; {loads} loads"
    );
    Ok(Kills { pause: percentile(&pauses, 50), exit: percentile(&exits, 50), loads })
}

/// Grows the regions until the median cold failover takes [`MIN_COLD_RATIO`] times as long as `empty`. Returns the number of
/// pairs in each region, and the kills at that size.
pub async fn grow_until_slow(
    trial: &mut Trial,
    empty: Duration,
    rounds: usize,
) -> Result<(u64, Kills), String> {
    let mut pairs = FIRST_PAIRS;
    loop {
        trial.grow(vec![VICTIM], pairs).await?;
        let arm = format!("cold with {pairs} pairs");
        let mut ratio = kill(trial, &arm, 1).await?.pause.div_duration_f64(empty);
        if ratio >= MIN_COLD_RATIO {
            trial.grow(trial.ids(), pairs).await?;
            let cold = kill(trial, &arm, rounds).await?;
            ratio = cold.pause.div_duration_f64(empty);
            if ratio >= MIN_COLD_RATIO {
                return Ok((pairs, cold));
            }
        }
        if pairs == MAX_PAIRS {
            return Err(format!(
                "with {pairs} pairs, a cold failover takes only {ratio:.1} times as long as an empty one ({empty:.1?}), \
                 and {MIN_COLD_RATIO} are needed; repeat the run on an idle machine"
            ));
        }
        pairs = MAX_PAIRS.min((pairs as f64 * (GROWTH_RATIO / ratio).min(8.0)) as u64);
    }
}

/// Restarts all datanodes in turn, `rounds` times. As in a StatefulSet, only the readiness probe delays the next stop.
pub async fn restart_all(trial: &mut Trial, arm: &str, rounds: usize) -> Result<Restarts, String> {
    let (mut pauses, mut loads, mut failovers) = (Vec::new(), Vec::new(), 0);
    for _ in 0..rounds {
        let mark = trial.mark().await?;
        let loads_before = trial.loads(&trial.ids()).await?;
        let mut loads_of_stopped = 0;
        for id in trial.ids() {
            loads_of_stopped += trial.loads(&[id]).await?;
            trial.bounce(Target::Datanode(id), Outage::Terminate).await?;
            trial.wait_until_ready(id).await?;
        }
        trial.writers.progress().await?;
        pauses.push(trial.writers.longest_pause(mark.at));
        trial.wait_until_warm().await?;
        loads.push(trial.loads(&trial.ids()).await? + loads_of_stopped - loads_before);
        failovers +=
            trial.moves_since(&mark).await?.iter().filter(|event| event.kind == "region_failed_over").count();
        trial.settle().await?;
    }
    println!(
        "  rolling restart, {arm}: writes paused for {pauses:.1?}; {loads:?} loads, {failovers} failovers"
    );
    Ok(Restarts { pause: percentile(&pauses, 50), failovers, loads: loads.into_iter().max().unwrap_or(0) })
}
