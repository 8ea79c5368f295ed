//! A workload of readers that follow the [`Writers`] through any copy of a region, and of sessions that read their own writes.
//!
//! A read looks for the newest put that its bound obliges it to see. The read is too stale if that put is missing.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

use metasrv_client::CallError;
use metasrv_core::time::BootTime;
use metasrv_tests::wait::now;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::client::{Client, Got};
use super::writers::{WriterLog, Writers, key_of};

/// The bound of the reads whose pause and spread are measured, and of a session's reads.
pub const LONG_BOUND: Duration = Duration::from_secs(5);

/// Time limit of a read or put, including the router's retries. A reader has at most this limit divided by its interval in flight.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause between two puts of a session.
const SESSION_PAUSE: Duration = Duration::from_millis(50);

/// A read that returned a result.
#[derive(Clone, Copy, Debug)]
pub struct Read {
    /// The datanode that served the read.
    pub node: u64,
    /// Whether another datanode owned the region, both before and after the read.
    pub by_follower: bool,
    /// Whether the read saw the put that it looked for.
    pub has_put: bool,
    /// When the response arrived.
    pub ended: BootTime,
}

/// Looks for put `number` of the writer `name`, with a read of this bound.
pub async fn read(client: &Client, name: &str, number: usize, bound: Duration) -> Result<Read, CallError> {
    let Got { value, node, by_follower } = client.get(&key_of(name, number), Some(bound), None).await?;
    Ok(Read { node, by_follower, has_put: value.is_some(), ended: now() })
}

/// The results of all readers and sessions.
#[derive(Clone, Default, Debug)]
pub struct ReadLog {
    /// The reads that were checked against their bound.
    pub bounded: Vec<Read>,
    /// The reads of sessions, each after the session's own put.
    pub own: Vec<Read>,
}

impl ReadLog {
    /// Adds the results of other readers.
    pub fn extend(&mut self, other: ReadLog) {
        self.bounded.extend(other.bounded);
        self.own.extend(other.own);
    }

    /// Returns the longest time between `from` and `to` in which no datanode other than `except` served a bounded read.
    pub fn longest_gap(&self, except: u64, from: BootTime, to: BootTime) -> Duration {
        let served = self.bounded.iter().filter(|read| read.node != except).map(|read| read.ended);
        let mut times: Vec<BootTime> =
            served.filter(|time| (from..to).contains(time)).chain([from, to]).collect();
        times.sort_unstable();
        times.windows(2).map(|pair| pair[1].since(pair[0])).max().unwrap_or_default()
    }
}

/// The running readers and sessions. They stop on drop.
pub struct Readers {
    client: Client,
    ledger: Arc<Mutex<Vec<WriterLog>>>,
    log: Arc<Mutex<ReadLog>>,
    tasks: JoinSet<()>,
}

impl Readers {
    /// Returns an empty set of readers. The writers must put a new key each time.
    pub fn new(client: &Client, writers: &Writers) -> Readers {
        let (client, ledger) = (client.with_timeout(CALL_TIMEOUT), Arc::clone(&writers.ledger));
        Readers { client, ledger, log: Arc::default(), tasks: JoinSet::new() }
    }

    /// Starts a read of a writer's puts at each `interval`, with these bounds in turn. A slow read does not delay the next.
    pub fn add_reader(
        &mut self,
        writer: usize,
        name: String,
        interval: Duration,
        bounds: &'static [Duration],
    ) {
        let (client, ledger, log) = (self.client.clone(), Arc::clone(&self.ledger), Arc::clone(&self.log));
        self.tasks.spawn(async move {
            let (mut ticks, mut reads) = (tokio::time::interval(interval), JoinSet::new());
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            for &bound in bounds.iter().cycle() {
                ticks.tick().await;
                while reads.try_join_next().is_some() {}
                let number = ledger.lock()[writer].acknowledged_before(now().before(bound));
                let (client, log, name) = (client.clone(), Arc::clone(&log), name.clone());
                reads.spawn(async move {
                    let Ok(read) = read(&client, &name, number, bound).await else { return };
                    // Puts count from 1. Before the first one is due, any result is within the bound.
                    log.lock().bounded.push(Read { has_put: read.has_put || number == 0, ..read });
                });
            }
        });
    }

    /// Starts a session that puts keys with this prefix, and reads each put at once.
    pub fn add_session(&mut self, name: String) {
        let (session, log) = (self.client.session(), Arc::clone(&self.log));
        self.tasks.spawn(async move {
            for number in 1..=usize::MAX {
                tokio::time::sleep(SESSION_PAUSE).await;
                while session.put_idempotent(&key_of(&name, number)).await.is_err() {
                    tokio::time::sleep(SESSION_PAUSE).await;
                }
                if let Ok(read) = read(&session, &name, number, LONG_BOUND).await {
                    if !read.has_put {
                        println!("  {name} missed its own put {number}: {read:?}");
                    }
                    log.lock().own.push(read);
                }
            }
        });
    }

    /// Returns a copy of the results so far.
    pub fn log(&self) -> ReadLog {
        self.log.lock().clone()
    }
}
