//! Readers that check each follower read against the writers' ledger, and sessions that read their own writes.
//!
//! A read looks for the newest put that its bound obliges it to see. The read is too stale if that put is missing.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_client::{CallError, Route, Router};
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{GetRequest, PutRequest};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;
use tonic::Status;

use crate::chaos::fleet::storage::{Client, key_of, to_status};
use crate::chaos::fleet::writers::{LiveLedger, writer_name};
use crate::http;
use crate::shard::service::request;
use crate::wait::now;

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
    /// Whether another datanode led the region, both before and after the read.
    pub by_follower: bool,
    /// Whether the read saw the put that it looked for.
    pub has_put: bool,
    /// When the response arrived.
    pub ended: BootTime,
}

/// Sends reads through a router, to any copy of a region.
#[derive(Clone)]
pub struct Reader {
    /// The router that picks the copy.
    pub router: Router,
    /// The connections to the datanodes.
    pub client: Client,
}

impl Reader {
    /// Looks for put `number` of the writer `name`, with a read of this bound.
    ///
    /// # Errors
    /// No copy served the read in time.
    pub async fn read(&self, name: &str, number: usize, bound: Duration) -> Result<Read, CallError> {
        let leader = || self.router.locate(name.as_bytes()).map(|route| route.node_id);
        let leader_before = leader();
        let send = |route: Route, max_age: Duration| async move {
            let max_age_ms = u64::try_from(max_age.as_millis()).unwrap_or(u64::MAX);
            Ok((route.node_id, self.has_put(&route, name, number, max_age_ms).await?))
        };
        let (node, has_put) = self.router.read(name.as_bytes(), bound, CALL_TIMEOUT, send).await?;
        let by_follower = leader_before != Some(node) && leader() != Some(node);
        Ok(Read { node, by_follower, has_put, ended: now() })
    }

    async fn has_put(
        &self,
        route: &Route,
        name: &str,
        number: usize,
        max_age_ms: u64,
    ) -> Result<bool, Status> {
        if let Client::KeyValue(keyspace) = &self.client {
            let key = key_of(name, number).into_bytes();
            let request = GetRequest { region_id: route.region_id, key, max_age_ms: Some(max_age_ms) };
            return Ok(keyspace.datanode(route).get(request).await?.into_inner().value.is_some());
        }
        // With this header the node does not forward the read, so the router's choice is the copy that serves it.
        let client = http::Client::new(&route.node_addr).with_header("metasrv-forwarded", "0");
        let reply = client.request("GET", &format!("/accounts/{name}?max_age_ms={max_age_ms}"), "").await;
        let body = to_status(reply.map(|reply| (reply.status, reply.body)))?;
        let balance: usize =
            body.trim().parse().map_err(|_| Status::unavailable(format!("the balance is {body:?}")))?;
        Ok(balance >= number)
    }

    /// Sends put `number` of the writer `name` through this reader's router. Idempotent.
    async fn put(&self, name: &str, number: usize) -> Result<(), CallError> {
        let send = |route: Route| async move {
            if let Client::KeyValue(keyspace) = &self.client {
                let key = key_of(name, number).into_bytes();
                let request = PutRequest { region_id: route.region_id, value: key.clone(), key };
                return keyspace.datanode(&route).put(request).await.map(drop);
            }
            let path = format!("/accounts/{name}/deposits/{number}");
            to_status(request(&route.node_addr, "PUT", &path, "1").await).map(drop)
        };
        self.router.call_idempotent(name.as_bytes(), CALL_TIMEOUT, send).await
    }
}

/// The results of all readers and sessions.
#[derive(Clone, Default, Debug)]
pub struct ReadLog {
    /// The reads that were checked against their bound.
    pub bounded: Vec<Read>,
    /// The reads of sessions, each after the session's own put.
    pub own: Vec<Read>,
    /// One line for each read that missed its put.
    pub misses: Vec<String>,
}

impl ReadLog {
    /// Adds the results of other readers.
    pub fn extend(&mut self, other: ReadLog) {
        self.bounded.extend(other.bounded);
        self.own.extend(other.own);
        self.misses.extend(other.misses);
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
pub(super) struct Readers {
    reader: Reader,
    ledger: LiveLedger,
    log: Arc<Mutex<ReadLog>>,
    tasks: JoinSet<()>,
}

impl Readers {
    pub fn new(reader: Reader, ledger: LiveLedger) -> Readers {
        Readers { reader, ledger, log: Arc::default(), tasks: JoinSet::new() }
    }

    /// Starts a read of a writer's puts at each `interval`, with these bounds in turn. A slow read does not delay the next.
    pub fn add_reader(&mut self, writer: usize, interval: Duration, bounds: &'static [Duration]) {
        let (reader, ledger, log) = (self.reader.clone(), self.ledger.clone(), Arc::clone(&self.log));
        self.tasks.spawn(async move {
            let (mut ticks, mut reads) = (tokio::time::interval(interval), JoinSet::new());
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            for &bound in bounds.iter().cycle() {
                ticks.tick().await;
                while reads.try_join_next().is_some() {}
                let number = ledger.acknowledged_before(writer, now().before(bound));
                let (reader, log, name) = (reader.clone(), Arc::clone(&log), writer_name(writer));
                reads.spawn(async move {
                    let Ok(mut read) = reader.read(&name, number, bound).await else { return };
                    // Puts count from 1. Before the first one is due, any result is within the bound.
                    read.has_put |= number == 0;
                    let mut log = lock(&log);
                    log.misses.extend(
                        (!read.has_put).then(|| {
                            format!("a read within {bound:?} missed put {number} of {name}: {read:?}")
                        }),
                    );
                    log.bounded.push(read);
                });
            }
        });
    }

    /// Starts a session in a writer's region. It puts through a handle that tracks its writes, and reads each put at once.
    pub fn add_session(&mut self, writer: usize) {
        let session =
            Reader { router: self.reader.router.tracking_writes(), client: self.reader.client.clone() };
        let (name, log) = (format!("{}s", writer_name(writer)), Arc::clone(&self.log));
        self.tasks.spawn(async move {
            for number in 1.. {
                tokio::time::sleep(SESSION_PAUSE).await;
                while session.put(&name, number).await.is_err() {
                    tokio::time::sleep(SESSION_PAUSE).await;
                }
                if let Ok(read) = session.read(&name, number, LONG_BOUND).await {
                    let mut log = lock(&log);
                    log.misses.extend(
                        (!read.has_put).then(|| format!("{name} missed its own put {number}: {read:?}")),
                    );
                    log.own.push(read);
                }
            }
        });
    }

    /// Returns a copy of the results so far.
    pub fn log(&self) -> ReadLog {
        lock(&self.log).clone()
    }
}

fn lock(log: &Mutex<ReadLog>) -> MutexGuard<'_, ReadLog> {
    log.lock().unwrap_or_else(PoisonError::into_inner)
}
