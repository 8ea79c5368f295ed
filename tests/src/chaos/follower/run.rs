//! Runs the selected follower faults with their controls, on one storage after another, and prints the figures.

use std::time::Duration;

use super::failover::{FIRST_PAIRS, grow_until_slow, kill, restart_all};
use super::fault::FollowerFault;
use super::readers::{Read, ReadLog};
use super::reads;
use super::world::{VICTIM, World};
use crate::chaos::fleet::storage::StorageKind;
use crate::chaos::fleet::summary::{Figure, Summary};
use crate::chaos::fleet::world::ReadBack;
use crate::chaos::order::Order;
use crate::chaos::summary::count;
use crate::figures::Figures;
use crate::wait::now;

/// The storages that the faults run on.
pub const STORAGES: [StorageKind; 2] = [StorageKind::Directory, StorageKind::Postgres];

/// Limit on a pause with warm followers, as a multiple of that with empty regions.
const MAX_RATIO_TO_EMPTY: f64 = 2.0;

/// Limit on the pause of a warm failover, as a multiple of a cold one's.
const MAX_RATIO_TO_COLD: f64 = 0.1;

/// Limit on the loads of a region in a rolling restart. Each of its two copies loads once.
const MAX_LOADS_PER_REGION: f64 = 2.1;

/// Number of stale reads that are printed.
const PRINTED_MISSES: usize = 10;

/// The faults and storages that the command line selects.
pub struct Options {
    /// The faults and their rounds. A quick run has small regions and no controls, so it compares no failovers.
    pub order: Order<FollowerFault>,
    /// The storages to run the faults on.
    pub storages: Vec<StorageKind>,
    /// Whether the logs of a passing run are kept too.
    pub keep: bool,
}

/// Runs the faults and prints their figures. Returns the figures, and whether each fleet recovered and kept its limits.
pub async fn run(options: &Options) -> (Figures, bool) {
    let (mut summary, mut has_passed) = (Summary::default(), true);
    for &storage in &options.storages {
        println!("followers on {storage}");
        let Outcome { figures, failure } = run_on(storage, &options.order, options.keep).await;
        if let Some(why) = &failure {
            eprintln!("error: followers on {storage}: {why}");
        }
        figures.iter().filter_map(Figure::miss).for_each(|miss| println!("  {miss}"));
        has_passed &= failure.is_none() && !figures.iter().any(Figure::fails);
        figures.into_iter().for_each(|figure| summary.add(storage, figure));
    }
    let figures = summary.print();
    println!("follower {}", if has_passed { "passed" } else { "FAILED" });
    (figures, has_passed)
}

/// The result of the faults on one storage.
#[derive(Debug)]
pub struct Outcome {
    /// The figures. After a failure, only those that were complete before it.
    pub figures: Vec<Figure>,
    /// The reason why the run ended early.
    pub failure: Option<String>,
}

/// Runs the faults on one storage. Keeps the logs after a miss or a failure, and if `keep` is set.
pub async fn run_on(storage: StorageKind, order: &Order<FollowerFault>, keep: bool) -> Outcome {
    let (began, puts) = (now(), ReadBack { acknowledged: 0, lost: 0 });
    let mut trial = Trial { storage, order, keep, figures: Vec::new(), reads: ReadLog::default(), puts };
    let failure = trial.run().await.err();
    trial.reads.misses.iter().take(PRINTED_MISSES).for_each(|miss| println!("  {miss}"));
    println!("  {:.0?}, {} of {} puts lost", now().since(began), trial.puts.lost, trial.puts.acknowledged);
    Outcome { figures: trial.figures, failure }
}

/// The measurements on one storage.
struct Trial<'a> {
    storage: StorageKind,
    order: &'a Order<FollowerFault>,
    keep: bool,
    figures: Vec<Figure>,
    reads: ReadLog,
    puts: ReadBack,
}

impl Trial<'_> {
    async fn run(&mut self) -> Result<(), String> {
        let (scale, quick) = (self.order.scale(), self.order.quick);
        let mut pairs = 0;
        // A full run needs this fleet for any fault, because the fleet determines the size of the regions.
        if !quick || self.order.faults != [FollowerFault::Reads] {
            let mut world = World::start(self.storage, scale, quick).await?;
            let measured =
                if quick { self.measure_quickly(&mut world).await } else { self.measure(&mut world).await };
            pairs = self.finish(world, measured).await?;
        }
        if let Some(rounds) = self.rounds(FollowerFault::Reads) {
            let (mut world, gate) = World::start_behind_gate(self.storage, scale).await?;
            let measured = async {
                world.grow_all(pairs).await?;
                world.set_followers(2).await?;
                self.figures.extend(reads::spread(&world).await?);
                reads::under_faults(&mut world, &gate, rounds, &mut self.reads).await
            }
            .await;
            self.finish(world, measured).await?;
        }
        self.add_totals();
        Ok(())
    }

    /// Measures the pauses, each after its controls. Returns the number of pairs in a region.
    async fn measure(&mut self, world: &mut World) -> Result<u64, String> {
        let rounds = self.order.rounds_of(FollowerFault::Failover);
        world.settle().await?;
        let empty = kill(world, "empty", rounds).await?;
        let mut empty_restarts = None;
        if let Some(rounds) = self.rounds(FollowerFault::RollingRestart) {
            world.set_followers(1).await?;
            empty_restarts = Some(restart_all(world, "empty", rounds).await?.pause);
            world.set_followers(0).await?;
        }
        let (pairs, cold) = grow_until_slow(world, empty.pause, rounds).await?;
        self.figures.extend([
            Figure::new("follower_region_pairs", count(pairs), "pairs"),
            Figure::millis("empty_failover_ms", empty.pause),
            Figure::millis("cold_failover_ms", cold.pause),
            Figure::new("cold_failover_vs_empty", cold.pause.div_duration_f64(empty.pause), "ratio"),
        ]);
        if let Some(rounds) = self.rounds(FollowerFault::Failover) {
            world.set_fencing("off").await?;
            let by_lease = kill(world, "cold, fencing mode off", rounds).await?;
            self.figures.push(Figure::millis("cold_lease_failover_ms", by_lease.pause));
            world.set_fencing("on").await?;
            world.settle().await?;
        }
        world.set_followers(1).await?;
        if let Some(warm) = self.kill_warm(world).await? {
            self.figures.extend([
                Figure::new("warm_failover_vs_empty", warm.div_duration_f64(empty.pause), "ratio")
                    .aims_at(MAX_RATIO_TO_EMPTY),
                Figure::new("warm_failover_vs_cold", warm.div_duration_f64(cold.pause), "ratio")
                    .aims_at(MAX_RATIO_TO_COLD),
            ]);
        }
        if let Some((warm, empty)) = self.restart_warm(world).await?.zip(empty_restarts) {
            self.figures.extend([
                Figure::millis("empty_rolling_restart_pause_ms", empty),
                Figure::new("warm_rolling_restart_pause_vs_empty", warm.div_duration_f64(empty), "ratio")
                    .aims_at(MAX_RATIO_TO_EMPTY),
            ]);
        }
        self.hang(world).await?;
        Ok(pairs)
    }

    /// Runs the same faults without controls. Only the victim's region is filled, so the size of the others is returned: 0.
    async fn measure_quickly(&mut self, world: &mut World) -> Result<u64, String> {
        world.grow(VICTIM, FIRST_PAIRS).await?;
        world.set_followers(1).await?;
        self.kill_warm(world).await?;
        self.restart_warm(world).await?;
        self.hang(world).await?;
        Ok(0)
    }

    /// Returns the pause of a warm failover, if that fault is selected.
    async fn kill_warm(&mut self, world: &mut World) -> Result<Option<Duration>, String> {
        let Some(rounds) = self.rounds(FollowerFault::Failover) else { return Ok(None) };
        let warm = kill(world, "warm", rounds).await?;
        self.figures.extend([
            Figure::millis("warm_failover_ms", warm.pause),
            Figure::millis("warm_failover_exit_ms", warm.exit),
            Figure::new("warm_failover_loads", count(warm.loads), "loads").at_most(0.0),
        ]);
        Ok(Some(warm.pause))
    }

    /// Returns the longest pause of a rolling restart with warm followers, if that fault is selected.
    async fn restart_warm(&mut self, world: &mut World) -> Result<Option<Duration>, String> {
        let Some(rounds) = self.rounds(FollowerFault::RollingRestart) else { return Ok(None) };
        let warm = restart_all(world, "warm", rounds).await?;
        let loads = count(warm.loads) / count(world.size());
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

    async fn hang(&mut self, world: &mut World) -> Result<(), String> {
        if let Some(rounds) = self.rounds(FollowerFault::Hang) {
            world.set_followers(2).await?;
            self.figures.extend(reads::hang(world, rounds, self.order.quick, &mut self.reads).await?);
        }
        Ok(())
    }

    /// Reads all puts back if the measurement has succeeded, and stops the fleet.
    async fn finish<T>(&mut self, mut world: World, measured: Result<T, String>) -> Result<T, String> {
        let result = async {
            let value = measured?;
            let ReadBack { acknowledged, lost } = world.fleet.read_back().await?;
            self.puts =
                ReadBack { acknowledged: self.puts.acknowledged + acknowledged, lost: self.puts.lost + lost };
            Ok(value)
        }
        .await;
        let has_missed = self.puts.lost > 0
            || !self.reads.misses.is_empty()
            || self.figures.iter().any(|figure| figure.miss().is_some());
        if self.keep || has_missed || result.is_err() {
            println!("  logs are kept in {}", world.fleet.keep_logs().await);
        }
        result
    }

    fn add_totals(&mut self) {
        self.figures.extend([
            Figure::new("follower_acknowledged_puts", count(self.puts.acknowledged), "puts"),
            Figure::new("follower_lost_puts", count(self.puts.lost), "puts").at_most(0.0),
        ]);
        let ReadLog { bounded, own, .. } = &self.reads;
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
