//! A fleet of simulated datanodes that follows the leader as the SDK does.
//!
//! A node keeps a connection to the replica that is next to lead. When its stream ends, it reconnects there when its next
//! heartbeat is due, and follows redirects. It obeys the leader's intervals for heartbeats and datagrams, and counts its lease
//! from the send time of the heartbeat that renewed it.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::udp_renewal::{BYTES, Datagram, Key, Kind};
use parking_lot::{Mutex, MutexGuard};
use tokio::net::UdpSocket;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::node::{Datanode, Failure};
use super::wire::GrpcStream;
use super::{count, yield_to_servers};
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::{eventually, now};

/// Time after its first lease by which each node is connected to the replica that is next to lead.
pub const SETTLED: Duration = Duration::from_secs(8);

/// Delay before a node reconnects after a rejection or a failed connection. Equals the retry interval that metasrv sends.
const RETRY: Duration = Duration::from_millis(100);

/// Time limit for all nodes to get a lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(120);

/// A node connects to the replica that is next to lead at a random moment of this time after it was named, in seconds.
const MOMENTS: Range<f64> = 1.0..4.0;

/// Number of tasks between two polls of the sockets. With tokio's default, new tasks starve those in its global queue.
const TASKS_PER_POLL: u32 = 4_096;

/// Returns the builder of a runtime that serves many datanodes in turn, also when it is short of CPU time.
pub(crate) fn fleet_runtime() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.event_interval(TASKS_PER_POLL).enable_all();
    builder
}

/// The progress of the fleet in getting leases from the newest leader.
#[derive(Default)]
struct LeaseProgress {
    /// The newest term that has granted a lease. `nodes`, `first` and `last` describe the first leases of this term.
    term: u64,
    nodes: u64,
    first: BootTime,
    last: BootTime,
    error: String,
}

/// The running nodes. They end when this is dropped.
pub struct Fleet {
    progress: Arc<Mutex<LeaseProgress>>,
    /// Leases that had ended before they were renewed.
    read_only: Arc<AtomicU64>,
    nodes: u64,
    /// Runs only the nodes, so that the benchmark's own requests never wait behind them.
    runtime: Option<Runtime>,
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn lock_progress(progress: &Mutex<LeaseProgress>) -> MutexGuard<'_, LeaseProgress> {
    progress.lock()
}

impl Fleet {
    /// Starts the nodes, spread over one heartbeat interval.
    pub fn start(nodes: Vec<Datanode>, replicas: &[Replica]) -> Fleet {
        Fleet::start_with(nodes, replicas, true)
    }

    /// Starts nodes that send no datagrams, even if the leader offers the lane.
    pub fn without_datagrams(nodes: Vec<Datanode>, replicas: &[Replica]) -> Fleet {
        Fleet::start_with(nodes, replicas, false)
    }

    fn start_with(nodes: Vec<Datanode>, replicas: &[Replica], sends_datagrams: bool) -> Fleet {
        let addrs: Arc<[String]> = replicas.iter().map(Replica::addr).collect();
        let runtime = fleet_runtime().on_thread_start(yield_to_servers).build().expect("a runtime");
        let handle = runtime.handle().clone();
        let fleet = Fleet {
            progress: Arc::default(),
            read_only: Arc::default(),
            nodes: nodes.len() as u64,
            runtime: Some(runtime),
        };
        for (index, node) in (0..).zip(nodes) {
            let phase = node.interval.mul_f64(count(index) / count(fleet.nodes));
            let (progress, read_only) = (Arc::clone(&fleet.progress), Arc::clone(&fleet.read_only));
            let wanderer = Wanderer {
                node,
                addrs: Arc::clone(&addrs),
                at: 0,
                near: None,
                sends_datagrams,
                progress,
                read_only,
            };
            handle.spawn(wanderer.live(phase));
        }
        fleet
    }

    /// Resets the count of expired leases.
    pub fn forget(&self) {
        self.read_only.store(0, Ordering::Relaxed);
    }

    /// Returns the number of times that a node's lease was renewed only after it had expired.
    pub fn expired_leases(&self) -> u64 {
        self.read_only.load(Ordering::Relaxed)
    }

    /// Returns the number of nodes that have had no lease in a term above `term`.
    pub fn unleased_after(&self, term: u64) -> u64 {
        let progress = lock_progress(&self.progress);
        self.nodes - if progress.term > term { progress.nodes } else { 0 }
    }

    /// Waits until every node was leased under a term from this one on, above the other; says when the first was and the last.
    pub async fn leased_after(&self, below: u64, term: u64) -> (BootTime, BootTime) {
        let what = format!("every node is leased under term {term} or a later one, after {below}");
        eventually(LEASE_TIMEOUT, &what, async || {
            let progress = lock_progress(&self.progress);
            if progress.term >= term && progress.nodes == self.nodes {
                return Ok((progress.first, progress.last));
            }
            Err(format!("{} are, under term {}; {}", progress.nodes, progress.term, progress.error))
        })
        .await
    }
}

struct Wanderer {
    node: Datanode,
    addrs: Arc<[String]>,
    at: usize,
    /// Who is next to lead, and when to connect there.
    near: Option<(String, Instant)>,
    sends_datagrams: bool,
    progress: Arc<Mutex<LeaseProgress>>,
    read_only: Arc<AtomicU64>,
}

/// A connection and where it leads to.
type Near = (String, GrpcStream);

impl Wanderer {
    async fn live(mut self, phase: Duration) {
        let mut due = Instant::now() + phase;
        let mut standby: Option<Near> = None;
        let mut target = self.addrs[self.at].clone();
        loop {
            tokio::time::sleep_until(due).await;
            due = Instant::now();
            let connection = match standby.take().filter(|near| near.0 == target) {
                Some((_, connection)) => Ok(connection),
                None => GrpcStream::connect(&target).await.map_err(|error| Failure::Ended(error.to_string())),
            };
            let why = match connection {
                Ok(connection) => self.stay(&target, connection, &mut due, &mut standby).await,
                Err(why) => why,
            };
            lock_progress(&self.progress).error = why.to_string();
            target = match (why, self.node.standby.take()) {
                (Failure::NotLeader(Some(leader)), _) => leader,
                // Its leader has ended: it comes to the next one when it has something to say.
                (Failure::Ended(_), Some(next)) => next,
                _ => {
                    self.at = (self.at + 1) % self.addrs.len();
                    self.addrs[self.at].clone()
                }
            };
            due = due.max(Instant::now() + RETRY.mul_f64(rand::random_range(0.2..1.0)));
        }
    }

    /// On one stream, for as long as it goes.
    async fn stay(
        &mut self,
        target: &str,
        mut connection: GrpcStream,
        due: &mut Instant,
        standby: &mut Option<Near>,
    ) -> Failure {
        let (mut is_first, mut is_due) = (true, true);
        let (mut lane, mut lane_interval, unanswered) =
            (JoinSet::new(), Duration::ZERO, Arc::new(Notify::new()));
        loop {
            let before = self.node.leased_until;
            let beat = if std::mem::take(&mut is_first) {
                self.node.begin(&mut connection).await
            } else {
                self.node.beat(&mut connection).await
            };
            match beat {
                Ok(leased) => self.note(leased, before),
                Err(why) => {
                    return why;
                }
            }
            if std::mem::take(&mut is_due) {
                // Like the SDK, the node keeps its phase and does not make up for missed heartbeats.
                let missed = due.elapsed().div_duration_f64(self.node.interval).floor();
                *due += self.node.interval.mul_f64(missed + 1.0);
            }
            if std::mem::replace(&mut lane_interval, self.node.lane_interval) != lane_interval {
                lane.shutdown().await;
                if let Some(session) =
                    self.node.lane.filter(|_| self.sends_datagrams && !lane_interval.is_zero())
                {
                    lane.spawn(send_datagrams(
                        target.to_owned(),
                        session,
                        lane_interval,
                        Arc::clone(&unanswered),
                    ));
                }
            }
            self.keep_near(target, standby).await;
            while !is_due && !self.node.is_heartbeat_wanted {
                let near = async {
                    match standby.as_mut() {
                        // Nothing is said there but pings.
                        Some((_, near)) => drop(near.rest().await),
                        None => std::future::pending().await,
                    }
                };
                let near_has_ended = tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(*due) => {
                        is_due = true;
                        false
                    }
                    () = unanswered.notified() => break,
                    heard = self.node.listen(&mut connection) => match heard {
                        Ok(()) => false,
                        Err(why) => return why,
                    },
                    () = near => true,
                };
                if near_has_ended {
                    *standby = None;
                }
            }
        }
    }

    async fn keep_near(&mut self, target: &str, standby: &mut Option<Near>) {
        let Some(next) = self.node.standby.as_ref().filter(|next| *next != target) else { return };
        let moment = match &self.near {
            Some((named, moment)) if named == next => *moment,
            _ => {
                let moment = Instant::now() + Duration::from_secs_f64(rand::random_range(MOMENTS));
                self.near = Some((next.clone(), moment));
                moment
            }
        };
        if moment <= Instant::now() && standby.as_ref().is_none_or(|near| near.0 != *next) {
            // Without it, the connection is made when it is needed.
            *standby = GrpcStream::connect(next).await.ok().map(|connection| (next.clone(), connection));
        }
    }

    fn note(&mut self, leased: bool, before: Option<BootTime>) {
        if !leased {
            return;
        }
        let now = now();
        if before.is_some_and(|before| before < now) {
            self.read_only.fetch_add(1, Ordering::Relaxed);
        }
        let mut progress = lock_progress(&self.progress);
        let term = self.node.leased_by;
        if term > progress.term {
            *progress = LeaseProgress { term, first: now, ..LeaseProgress::default() };
        }
        if term == progress.term && self.node.noted != term {
            self.node.noted = term;
            progress.nodes += 1;
            progress.last = now;
        }
    }
}

/// Sends datagrams from a socket of their own. Notifies `unanswered` after two in a row got no answer, at most once in 50 intervals.
async fn send_datagrams(
    leader: String,
    (mut request, key): (Datagram, Key),
    interval: Duration,
    unanswered: Arc<Notify>,
) -> std::io::Result<()> {
    sleep(interval.mul_f64(rand::random_range(1.0..5.0))).await;
    let socket = UdpSocket::bind("127.0.0.1:0").await?;
    socket.connect(leader).await?;
    let (mut missed, mut buffer, mut may_notify_at) = (0, [0; BYTES], Instant::now());
    loop {
        let next = Instant::now() + interval;
        // The time also rises across the tasks that one session has at different intervals.
        request.sequence = now().as_nanos();
        socket.send(&request.sign(&key)).await?;
        missed += 1;
        while let Ok(length) = timeout_at(next, socket.recv(&mut buffer)).await {
            if length? == BYTES && key.verify(&buffer) {
                (missed, request.kind) = (0, Kind::Renewal);
            }
        }
        if missed == 2 && request.kind == Kind::Renewal && next >= may_notify_at {
            may_notify_at = next + interval * 50;
            unanswered.notify_one();
        }
    }
}
