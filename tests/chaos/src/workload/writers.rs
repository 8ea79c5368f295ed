//! A workload of writers that put at a fixed interval, and the ledger from which pauses and downtime are computed.

use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::wait::{now, reach};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::Key;
use super::client::Client;
use crate::check::history::Destination;

/// Time limit of one call. The next call uses the current route.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause after a failed call.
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
    /// The datanode, region and epoch that stored the put.
    pub by: Destination,
}

/// The history of one writer.
#[derive(Clone, Debug)]
pub struct WriterLog {
    /// The initial interval between the writer's puts.
    pub interval: Duration,
    /// The acknowledged puts, in order. Put number `n` has index `n - 1`.
    pub puts: Vec<Put>,
}

impl WriterLog {
    /// Returns the time between `from` and `to` that lies in long gaps between acknowledgements.
    pub fn downtime(&self, from: BootTime, to: BootTime) -> Duration {
        let times = || self.puts.iter().map(|put| put.acknowledged);
        let gaps = [BootTime::ZERO].into_iter().chain(times()).zip(times().chain([to]));
        let long = gaps.filter(|(start, end)| end.since(*start) > self.interval + MAX_NORMAL_DELAY);
        long.map(|(start, end)| end.min(to).since(start.max(from))).sum()
    }

    /// Returns the longest time from a put's first attempt to its acknowledgement, among those acknowledged after `from`.
    pub fn longest_pause(&self, from: BootTime) -> Duration {
        let puts = &self.puts[self.acknowledged_before(from)..];
        puts.iter().map(|put| put.acknowledged.since(put.began)).max().unwrap_or_default()
    }

    /// Returns the longest time between two acknowledgements, of which the later one came after `from`.
    pub fn longest_gap(&self, from: BootTime) -> Duration {
        let puts = &self.puts[self.acknowledged_before(from).saturating_sub(1)..];
        puts.windows(2).map(|pair| pair[1].acknowledged.since(pair[0].acknowledged)).max().unwrap_or_default()
    }

    /// Returns the number of puts that were acknowledged before `time`.
    pub fn acknowledged_before(&self, time: BootTime) -> usize {
        self.puts.partition_point(|put| put.acknowledged < time)
    }
}

/// Returns the key of a writer's put.
pub fn key_of(writer: &str, number: usize) -> Key {
    Key::ranged(format!("{writer}-{number}"))
}

/// The running writers. Each repeats a put until it is acknowledged. They stop on drop.
pub struct Writers {
    /// The history of each writer.
    pub(super) ledger: Arc<Mutex<Vec<WriterLog>>>,
    intervals: Vec<watch::Sender<Duration>>,
    tasks: JoinSet<()>,
}

impl Writers {
    /// Starts one writer for each name and interval. Each cycles through `keys` keys. Their first puts are staggered.
    pub fn start(client: &Client, writers: Vec<(String, Duration)>, keys: usize) -> Writers {
        let logs = writers.iter().map(|&(_, interval)| WriterLog { interval, puts: Vec::new() });
        let (ledger, count) = (Arc::new(Mutex::new(logs.collect::<Vec<_>>())), writers.len());
        let (mut intervals, mut tasks) = (Vec::new(), JoinSet::new());
        for (index, (name, interval)) in writers.into_iter().enumerate() {
            let (client, ledger) = (client.with_timeout(CALL_TIMEOUT), Arc::clone(&ledger));
            intervals.push(watch::Sender::new(interval));
            let mut changes = intervals[index].subscribe();
            tasks.spawn(async move {
                tokio::time::sleep(interval.mul_f64(index as f64 / count as f64)).await;
                let mut ticks = tokio::time::interval(interval);
                for number in 1.. {
                    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
                    tokio::select! {
                        _ = ticks.tick() => {}
                        Ok(()) = changes.changed() => {
                            ticks = tokio::time::interval(*changes.borrow());
                            ticks.reset();
                        }
                    }
                    let (began, key) = (now(), key_of(&name, number % keys));
                    let by = loop {
                        match client.put_idempotent(&key).await {
                            Ok(by) => break by,
                            Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
                        }
                    };
                    ledger.lock()[index].puts.push(Put { began, acknowledged: now(), by });
                }
            });
        }
        Writers { ledger, intervals, tasks }
    }

    /// Changes the interval between a writer's puts.
    pub fn set_interval(&self, writer: usize, interval: Duration) {
        self.intervals[writer].send_replace(interval);
    }

    /// Locks the history of each writer.
    pub fn ledger(&self) -> MutexGuard<'_, Vec<WriterLog>> {
        self.ledger.lock()
    }

    /// Returns the sum of [`WriterLog::downtime`] over all writers.
    pub fn downtime(&self, from: BootTime, to: BootTime) -> Duration {
        self.ledger().iter().map(|log| log.downtime(from, to)).sum()
    }

    /// Returns the maximum of [`WriterLog::longest_pause`] over all writers.
    pub fn longest_pause(&self, from: BootTime) -> Duration {
        self.ledger().iter().map(|log| log.longest_pause(from)).max().unwrap_or_default()
    }

    /// Waits until each writer has had a put acknowledged that began after this call.
    pub async fn progress(&self) -> Result<(), String> {
        let since = now();
        reach("every writer makes progress", async || {
            match self
                .ledger()
                .iter()
                .filter(|log| log.puts.last().is_none_or(|put| put.began < since))
                .count()
            {
                0 => Ok(()),
                stuck => Err(format!("{stuck} do not")),
            }
        })
        .await
    }

    /// Waits for progress, and stops the writers. A put in flight keeps an unknown outcome.
    pub async fn stop(&mut self) -> Result<(), String> {
        self.progress().await?;
        self.tasks.shutdown().await;
        Ok(())
    }
}
