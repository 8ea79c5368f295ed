//! Simulated datanodes that share their connections, so that their number can exceed the limit of open files.
//!
//! Each datanode has its own stream and its own phase. When the leader is gone, a datanode comes to the next one when its
//! heartbeat is due. It keeps no idle connection to a standby, and sends no datagrams.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_tests::wait::now;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::node::{Datanode, Failure, METHOD};
use crate::simulated::fleet_runtime;
use crate::wire::SharedConnection;
use crate::{count, yield_to_servers};

/// Number of datanodes on one connection.
pub const PER_CONNECTION: usize = 10;

/// Number of datanodes that start in one second.
const STARTS_PER_SECOND: f64 = 2_000.0;

/// Delay before a connection or a stream is opened again. Equals the retry interval that metasrv sends.
const RETRY: Duration = Duration::from_millis(100);

/// The latest lease of one datanode.
#[derive(Default)]
struct Lease {
    term: AtomicU64,
    /// Expiry time of the lease, in nanoseconds of [`BootTime`].
    until: AtomicU64,
}

#[derive(Default)]
struct Progress {
    leases: Vec<Lease>,
    /// Number of leases that had expired when they were renewed.
    late_renewals: AtomicU64,
    last_error: Mutex<String>,
}

/// The running datanodes. They end when this is dropped.
pub struct Fleet {
    progress: Arc<Progress>,
    connections: Vec<JoinHandle<()>>,
    runtime: Option<Runtime>,
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Fleet {
    /// Starts the datanodes one after another.
    pub fn start(nodes: Vec<Datanode>, replicas: Vec<String>) -> Fleet {
        let runtime = fleet_runtime().on_thread_start(yield_to_servers).build().expect("a runtime");
        let leases = nodes.iter().map(|_| Lease::default()).collect();
        let progress = Arc::new(Progress { leases, ..Progress::default() });
        let connections = nodes.len().div_ceil(PER_CONNECTION);
        let ramp = Duration::from_secs_f64(count(nodes.len() as u64) / STARTS_PER_SECOND);
        let (began, mut nodes) = (now(), nodes.into_iter().enumerate());
        let connections = (0..connections).map(|_| {
            // The datanodes of a connection have unrelated phases, so that the server reads one heartbeat at a time.
            let member = |(index, node)| Member {
                index,
                node,
                stream: None,
                due: began + ramp.mul_f64(rand::random()),
                is_waiting: false,
            };
            let members = nodes.by_ref().take(PER_CONNECTION).map(member).collect();
            runtime.spawn(run_connection(members, replicas.clone(), Arc::clone(&progress)))
        });
        Fleet { connections: connections.collect(), progress, runtime: Some(runtime) }
    }

    fn live(&self) -> impl Iterator<Item = &Lease> {
        self.progress.leases.iter().take(self.connections.len() * PER_CONNECTION)
    }

    /// Ends the datanodes of the last `connections` connections at once.
    pub fn kill(&mut self, connections: usize) {
        self.connections.drain(self.connections.len() - connections..).for_each(|task| task.abort());
    }

    /// Returns the number of live datanodes that have had no lease in a term above `term`.
    pub fn unleased_after(&self, term: u64) -> u64 {
        self.live().filter(|lease| lease.term.load(Ordering::Relaxed) <= term).count() as u64
    }

    /// Returns the number of leases that have expired since the last call, or are expired now.
    pub fn take_expired(&self) -> u64 {
        let now = now().as_nanos();
        let expired = self.live().filter(|lease| lease.until.load(Ordering::Relaxed) < now).count();
        self.progress.late_renewals.swap(0, Ordering::Relaxed) + expired as u64
    }

    /// Returns the latest reason for which a stream or a connection has ended.
    pub fn last_error(&self) -> String {
        self.progress.last_error.lock().clone()
    }
}

struct Member {
    index: usize,
    node: Datanode,
    stream: Option<u32>,
    /// When the next heartbeat is due. While the member waits for a response, when the last one was.
    due: BootTime,
    is_waiting: bool,
}

async fn run_connection(mut members: Vec<Member>, replicas: Vec<String>, progress: Arc<Progress>) {
    let (mut turns, mut next) = (replicas.iter().cycle(), None);
    loop {
        sleep(next_due(&members).since(now())).await;
        let target = next.or_else(|| turns.next().cloned()).unwrap_or_default();
        let why = match SharedConnection::connect(&target).await {
            Ok(connection) => serve(connection, &mut members, &progress).await,
            Err(error) => Failure::Ended(error.to_string()),
        };
        *progress.last_error.lock() = why.to_string();
        let mut standby = None;
        for member in &mut members {
            (member.stream, member.is_waiting) = (None, false);
            standby = member.node.standby.take().or(standby);
        }
        next = match why {
            Failure::NotLeader(leader) => leader,
            _ => standby,
        };
        sleep(RETRY.mul_f64(rand::random_range(0.2..1.0))).await;
    }
}

fn next_due(members: &[Member]) -> BootTime {
    members.iter().filter(|member| !member.is_waiting).map(|member| member.due).min().unwrap_or(BootTime::MAX)
}

/// Sends the heartbeats of all members, until the connection ends or its replica does not lead.
async fn serve(mut connection: SharedConnection, members: &mut [Member], progress: &Progress) -> Failure {
    loop {
        let at = now();
        for member in members.iter_mut().filter(|member| !member.is_waiting && member.due <= at) {
            let is_handshake = member.stream.is_none();
            let stream = *member.stream.get_or_insert_with(|| connection.open(METHOD));
            connection.send(stream, member.node.next_request(is_handshake));
            member.is_waiting = true;
        }
        match timeout(next_due(members).since(at), connection.exchange()).await {
            Err(_) => continue,
            Ok(Err(error)) => return Failure::Ended(error.to_string()),
            Ok(Ok(())) => {}
        }
        for member in members.iter_mut() {
            match member.read(&mut connection, progress) {
                Ok(()) => {}
                Err(why @ Failure::NotLeader(_)) => return why,
                Err(why) => {
                    *progress.last_error.lock() = why.to_string();
                    member.stream.take().into_iter().for_each(|stream| connection.close(stream));
                    (member.due, member.is_waiting) = (now() + RETRY, false);
                }
            }
        }
    }
}

impl Member {
    /// Applies all messages that the member's stream has received.
    fn read(&mut self, connection: &mut SharedConnection, progress: &Progress) -> Result<(), Failure> {
        let Some(stream) = self.stream else { return Ok(()) };
        while let Some(message) = connection.receive(stream).map_err(|it| Failure::Ended(it.to_string()))? {
            let (before, is_leased) = (self.node.leased_until, self.node.receive(&message)?);
            let now = now();
            if is_leased.is_some() {
                // Like the SDK, the node keeps its phase and does not make up for missed heartbeats.
                let missed = now.since(self.due).div_duration_f64(self.node.interval).floor();
                (self.due, self.is_waiting) = (self.due + self.node.interval.mul_f64(missed + 1.0), false);
            }
            if let (Some(true), Some(until), Some(lease)) =
                (is_leased, self.node.leased_until, progress.leases.get(self.index))
            {
                lease.term.store(self.node.leased_by, Ordering::Relaxed);
                lease.until.store(until.as_nanos(), Ordering::Relaxed);
                progress
                    .late_renewals
                    .fetch_add(u64::from(before.is_some_and(|it| it < now)), Ordering::Relaxed);
            }
            if self.node.is_heartbeat_wanted && !self.is_waiting {
                self.due = now;
            }
        }
        Ok(())
    }
}
