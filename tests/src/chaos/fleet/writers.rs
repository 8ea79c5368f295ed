//! One writer for each region, and the ledger of its acknowledged puts. Downtime is computed from this ledger alone.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_core::time::BootTime;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::storage::Client;
use crate::chaos::servers::reach;
use crate::wait::now;

/// Time limit of one attempt. The next attempt uses the current route.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause after a failed attempt.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A gap between two acknowledgements that exceeds the writer's interval by more than this is downtime, in its full length.
const MAX_NORMAL_DELAY: Duration = Duration::from_secs(2);

/// An acknowledged put.
#[derive(Clone, Copy, Debug)]
pub struct Put {
    /// When the first attempt began.
    pub began: BootTime,
    /// When the acknowledgement arrived.
    pub acknowledged: BootTime,
}

/// The history of one writer.
#[derive(Clone, Debug)]
pub struct WriterLog {
    /// Interval between the writer's puts.
    pub interval: Duration,
    /// The acknowledged puts, in order. Put number `n` has index `n - 1`.
    pub puts: Vec<Put>,
}

/// The history of each writer.
#[derive(Clone, Debug)]
pub struct Ledger(pub Vec<WriterLog>);

impl Ledger {
    /// Returns the region-seconds without an acknowledged put between `from` and `to`.
    pub fn downtime(&self, from: BootTime, to: BootTime) -> Duration {
        let of_writer = |WriterLog { interval, puts }: &WriterLog| -> Duration {
            let times = || puts.iter().map(|put| put.acknowledged);
            let gaps = [BootTime::ZERO].into_iter().chain(times()).zip(times().chain([to]));
            let long = gaps.filter(|(start, end)| end.since(*start) > *interval + MAX_NORMAL_DELAY);
            long.map(|(start, end)| end.min(to).since(start.max(from))).sum()
        };
        self.0.iter().map(of_writer).sum()
    }

    /// Returns the longest time from a put's first attempt to its acknowledgement, among those acknowledged after `from`.
    pub fn longest_pause(&self, from: BootTime) -> Duration {
        let puts = self.0.iter().flat_map(|log| &log.puts).filter(|put| put.acknowledged > from);
        puts.map(|put| put.acknowledged.since(put.began)).max().unwrap_or_default()
    }
}

/// A view of the ledger of running writers.
#[derive(Clone)]
pub struct LiveLedger(Arc<Mutex<Ledger>>);

impl LiveLedger {
    /// Returns the number of a writer's puts that were acknowledged before `time`.
    pub fn acknowledged_before(&self, writer: usize, time: BootTime) -> usize {
        lock(&self.0).0[writer].puts.partition_point(|put| put.acknowledged < time)
    }
}

/// Returns the name of a writer, which is also the first key of its region.
pub fn writer_name(index: usize) -> String {
    format!("k{index:03}")
}

/// The running writers. Each repeats a put until it is acknowledged. They stop on drop.
pub struct Writers {
    ledger: Arc<Mutex<Ledger>>,
    tasks: JoinSet<()>,
}

impl Writers {
    /// Starts one writer for each interval. Their first puts are staggered.
    pub fn start(client: &Client, intervals: &[Duration]) -> Writers {
        let logs = intervals.iter().map(|&interval| WriterLog { interval, puts: Vec::new() });
        let (ledger, count) = (Arc::new(Mutex::new(Ledger(logs.collect()))), intervals.len());
        let mut tasks = JoinSet::new();
        for (index, &interval) in intervals.iter().enumerate() {
            let (client, ledger, name) = (client.clone(), Arc::clone(&ledger), writer_name(index));
            tasks.spawn(async move {
                tokio::time::sleep(interval.mul_f64(index as f64 / count as f64)).await;
                let mut ticks = tokio::time::interval(interval);
                ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
                for number in 1.. {
                    ticks.tick().await;
                    let began = now();
                    while !client.put(&name, number, ATTEMPT_TIMEOUT).await {
                        tokio::time::sleep(RETRY_PAUSE).await;
                    }
                    lock(&ledger).0[index].puts.push(Put { began, acknowledged: now() });
                }
            });
        }
        Writers { ledger, tasks }
    }

    /// Returns a copy of the ledger.
    pub fn ledger(&self) -> Ledger {
        lock(&self.ledger).clone()
    }

    /// Returns a view of the ledger for other tasks.
    pub fn live_ledger(&self) -> LiveLedger {
        LiveLedger(Arc::clone(&self.ledger))
    }

    /// Waits until each writer has had a put acknowledged that began after this call.
    ///
    /// # Errors
    /// A writer makes no progress.
    pub async fn progress(&self) -> Result<(), String> {
        let since = now();
        reach("every writer makes progress", async || {
            let is_stuck = |log: &&WriterLog| log.puts.last().is_none_or(|put| put.began < since);
            match lock(&self.ledger).0.iter().filter(is_stuck).count() {
                0 => Ok(()),
                stuck => Err(format!("{stuck} do not")),
            }
        })
        .await
    }

    /// Stops the writers. A put in flight stays unacknowledged.
    pub async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }
}

fn lock(ledger: &Mutex<Ledger>) -> MutexGuard<'_, Ledger> {
    ledger.lock().unwrap_or_else(PoisonError::into_inner)
}
