//! Runs the selected follower faults with their controls, on one storage after another, and prints the figures.

use std::time::Duration;

use metasrv_tests::figures::Figures;
use metasrv_tests::wait::now;

use super::failover::{FIRST_PAIRS, grow_until_slow, kill, restart_all};
use super::trial::{Trial, VICTIM};
use super::{FollowerFault, reads};
use crate::check::Findings;
use crate::order::Order;
use crate::report::{Figure, Summary, count};
use crate::storage::StorageKind;
use crate::workload::readers::{Read, ReadLog};
use crate::world::Setup;

/// Limit on a pause with warm followers, as a multiple of that with empty regions.
const MAX_RATIO_TO_EMPTY: f64 = 2.0;

/// Limit on the pause of a warm failover, as a multiple of a cold one's.
const MAX_RATIO_TO_COLD: f64 = 0.1;

/// Limit on the loads of a region in a rolling restart. Each of its two copies loads once.
const MAX_LOADS_PER_REGION: f64 = 2.1;

/// Runs the faults and prints their figures. Returns the figures, and whether each fleet recovered and kept its limits.
pub async fn run(order: &Order<FollowerFault>) -> (Figures, bool) {
    let (mut summary, mut has_passed) = (Summary::default(), true);
    for &storage in &order.storages {
        println!("followers on {storage}");
        let (began, mut results) = (
            now(),
            Results { order, figures: Vec::new(), reads: ReadLog::default(), findings: Findings::default() },
        );
        has_passed &= results
            .collect(storage)
            .await
            .inspect_err(|why| eprintln!("error: followers on {storage}: {why}"))
            .is_ok();
        let Results { figures, findings, .. } = results;
        println!(
            "  {:.0?}, {} of {} puts lost",
            now().since(began),
            findings.not_linearizable.len(),
            findings.counts.puts
        );
        figures.iter().filter_map(Figure::miss).for_each(|miss| println!("  {miss}"));
        has_passed &= findings.violations().next().is_none() && !figures.iter().any(Figure::fails);
        figures.into_iter().for_each(|figure| summary.add(storage, figure));
    }
    let figures = summary.print();
    println!("follower {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

/// The measurements on one storage. A quick run has small regions and no controls, so it compares no failovers.
struct Results<'a> {
    order: &'a Order<FollowerFault>,
    figures: Vec<Figure>,
    reads: ReadLog,
    findings: Findings,
}

impl Results<'_> {
    async fn collect(&mut self, storage: StorageKind) -> Result<(), String> {
        let (setup, quick) = (
            Setup { storage, datanodes: self.order.scale().nodes, ..Setup::default() },
            self.order.options.quick,
        );
        let mut pairs = 0;
        // A full run needs this fleet for any fault, because the fleet determines the size of the regions.
        if !quick || self.order.faults != [FollowerFault::Reads] {
            let mut trial = Trial::start(setup.clone(), !quick).await?;
            let measured =
                if quick { self.measure_quickly(&mut trial).await } else { self.measure(&mut trial).await };
            pairs = self.finish(trial, measured).await?;
        }
        if let Some(rounds) = self.rounds(FollowerFault::Reads) {
            let mut trial = Trial::start(Setup { has_metasrv_proxy: true, ..setup }, false).await?;
            let measured = async {
                trial.grow(trial.ids(), pairs).await?;
                trial.set_followers(2).await?;
                self.figures.extend(reads::spread(&trial).await?);
                reads::under_faults(&mut trial, rounds, &mut self.reads).await
            }
            .await;
            self.finish(trial, measured).await?;
        }
        self.add_totals();
        Ok(())
    }

    /// Measures the pauses, each after its controls. Returns the number of pairs in a region.
    async fn measure(&mut self, trial: &mut Trial) -> Result<u64, String> {
        let rounds = self.order.rounds_of(FollowerFault::Failover);
        trial.settle().await?;
        let empty = kill(trial, "empty", rounds).await?;
        let mut empty_restarts = None;
        if let Some(rounds) = self.rounds(FollowerFault::RollingRestart) {
            trial.set_followers(1).await?;
            empty_restarts = Some(restart_all(trial, "empty", rounds).await?.pause);
            trial.set_followers(0).await?;
        }
        let (pairs, cold) = grow_until_slow(trial, empty.pause, rounds).await?;
        self.figures.extend([
            Figure::new("follower_region_pairs", count(pairs), "pairs"),
            Figure::millis("empty_failover_ms", empty.pause),
            Figure::millis("cold_failover_ms", cold.pause),
            Figure::new("cold_failover_vs_empty", cold.pause.div_duration_f64(empty.pause), "ratio"),
        ]);
        trial.set_followers(1).await?;
        if let Some(warm) = self.kill_warm(trial).await? {
            self.figures.extend([
                Figure::new("warm_failover_vs_empty", warm.div_duration_f64(empty.pause), "ratio")
                    .aims_at(MAX_RATIO_TO_EMPTY),
                Figure::new("warm_failover_vs_cold", warm.div_duration_f64(cold.pause), "ratio")
                    .aims_at(MAX_RATIO_TO_COLD),
            ]);
        }
        if let Some((warm, empty)) = self.restart_warm(trial).await?.zip(empty_restarts) {
            self.figures.extend([
                Figure::millis("empty_rolling_restart_pause_ms", empty),
                Figure::new("warm_rolling_restart_pause_vs_empty", warm.div_duration_f64(empty), "ratio")
                    .aims_at(MAX_RATIO_TO_EMPTY),
            ]);
        }
        self.hang(trial).await?;
        Ok(pairs)
    }

    /// Runs the same faults without controls. Only the victim's region is filled, so the size of the others is returned: 0.
    async fn measure_quickly(&mut self, trial: &mut Trial) -> Result<u64, String> {
        trial.grow(vec![VICTIM], FIRST_PAIRS).await?;
        trial.set_followers(1).await?;
        self.kill_warm(trial).await?;
        self.restart_warm(trial).await?;
        self.hang(trial).await?;
        Ok(0)
    }

    /// Returns the pause of a warm failover, if that fault is selected.
    async fn kill_warm(&mut self, trial: &mut Trial) -> Result<Option<Duration>, String> {
        let Some(rounds) = self.rounds(FollowerFault::Failover) else { return Ok(None) };
        let warm = kill(trial, "warm", rounds).await?;
        self.figures.extend([
            Figure::millis("warm_failover_ms", warm.pause),
            Figure::millis("warm_failover_exit_ms", warm.exit),
            Figure::new("warm_failover_loads", count(warm.loads), "loads").at_most(0.0),
        ]);
        Ok(Some(warm.pause))
    }

    /// Returns the longest pause of a rolling restart with warm followers, if that fault is selected.
    async fn restart_warm(&mut self, trial: &mut Trial) -> Result<Option<Duration>, String> {
        let Some(rounds) = self.rounds(FollowerFault::RollingRestart) else { return Ok(None) };
        let warm = restart_all(trial, "warm", rounds).await?;
        let loads = count(warm.loads) / count(trial.size());
        if loads < 1.0 {
            return Err(format!(
                "{} loads were counted, but a rolling restart loads every region",
                warm.loads
            ));
        }
        self.figures.extend([
            Figure::millis("warm_rolling_restart_pause_ms", warm.pause),
            Figure::new("warm_rolling_restart_failovers", count(warm.failovers), "regions").at_most(0.0),
            Figure::new("warm_rolling_restart_loads_per_region", loads, "ratio")
                .at_most(MAX_LOADS_PER_REGION),
        ]);
        Ok(Some(warm.pause))
    }

    async fn hang(&mut self, trial: &mut Trial) -> Result<(), String> {
        if let Some(rounds) = self.rounds(FollowerFault::Hang) {
            trial.set_followers(2).await?;
            self.figures.extend(reads::hang(trial, rounds, self.order.options.quick, &mut self.reads).await?);
        }
        Ok(())
    }

    /// Checks the fleet if the measurement has succeeded, and stops it.
    async fn finish<T>(&mut self, mut trial: Trial, measured: Result<T, String>) -> Result<T, String> {
        let value = trial.explain(measured).await?;
        let has_missed = self.reads.bounded.iter().chain(&self.reads.own).any(|read| !read.has_put)
            || self.figures.iter().any(|figure| figure.miss().is_some());
        self.findings.add(trial.fleet.finish(&self.order.options, has_missed).await?, "");
        Ok(value)
    }

    fn add_totals(&mut self) {
        self.figures.extend([
            Figure::new("follower_acknowledged_puts", count(self.findings.counts.puts), "puts"),
            Figure::new("follower_lost_puts", count(self.findings.not_linearizable.len()), "puts")
                .at_most(0.0),
        ]);
        let ReadLog { bounded, own } = &self.reads;
        let missed = |reads: &[Read]| count(reads.iter().filter(|read| !read.has_put).count());
        let by_followers = |reads: &[Read]| count(reads.iter().filter(|read| read.by_follower).count());
        if !bounded.is_empty() {
            self.figures.extend([
                Figure::new("follower_reads", by_followers(bounded), "reads"),
                Figure::new("follower_reads_too_stale", missed(bounded), "reads").at_most(0.0),
            ]);
        }
        if !own.is_empty() {
            self.figures.extend([
                Figure::new("follower_session_reads", by_followers(own), "reads"),
                Figure::new("follower_own_writes_missed", missed(own), "reads").at_most(0.0),
            ]);
        }
    }

    /// Returns the number of rounds of a fault, or `None` if the fault is not selected.
    fn rounds(&self, fault: FollowerFault) -> Option<usize> {
        self.order.faults.contains(&fault).then(|| self.order.rounds_of(fault))
    }
}
