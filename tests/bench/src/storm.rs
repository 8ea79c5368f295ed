//! The part `storm`: a replica that starts where a million routes stand in etcd, and the end of a leader under ten thousand nodes
//! which all come to the next one.
//!
//! A node here does what the SDK does. It keeps a connection to the replica that is next to lead; when its stream ends, it comes
//! there when its next heartbeat is due, and goes on to where it is sent. It counts its lease from the send time of the
//! heartbeat that renewed it.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use metasrv_core::time::BootTime;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::node::{Datanode, Failure};
use super::wire::GrpcStream;
use super::{Goal, Size, count, judge, millis, replicas, routes};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::{eventually, now};

/// How often a node heartbeats, by default.
const INTERVAL: Duration = Duration::from_secs(1);

/// A node that is sent away, or finds nobody, tries again after so long: the retry interval that metasrv dictates.
const RETRY: Duration = Duration::from_millis(100);

/// Whatever takes longer than this does not come any more.
const PATIENCE: Duration = Duration::from_secs(120);

/// Time between two looks at a replica that starts.
const LOOK: Duration = Duration::from_millis(20);

/// Each node was told by then who is next to lead, and is connected there.
const INTERVALS: u32 = 8;

/// A node connects to the replica that is next to lead at a random moment of this time after it was named, in seconds.
const MOMENTS: Range<f64> = 1.0..4.0;

/// All of it.
pub async fn run(size: Size, figures: &mut Figures) {
    let directory = tempfile::Builder::new().prefix("metasrv-bench-").tempdir();
    let directory = directory.unwrap_or_else(|error| panic!("no directory: {error}"));
    let directory = directory.path();
    let all = size.nodes * size.some;
    let etcd = Etcd::start(1, directory).await;
    let prefix = "/storm";
    routes::write(&etcd, prefix, size.nodes, size.some).await;

    println!(
        "one replica starts, {all} routes stand in etcd: from its start until it leads with all of them:"
    );
    let mut replicas: Vec<Replica> =
        ["one", "two", "three"].map(|name| replicas::replica(&etcd, name, prefix)).into();
    let began = now();
    replicas[0].start(directory);
    serves(&replicas[0], all).await;
    judge(figures, "cold_start_1m_routes_ms", millis(now().since(began)), "ms", Goal::AtMost(10_000.0));

    for replica in &mut replicas[1..] {
        replica.start(directory);
    }
    for replica in &replicas[1..] {
        mirrors(replica).await;
    }
    println!(
        "{} nodes with {} regions each, three replicas; the leader is killed, as a power failure would do it:",
        size.nodes, size.some
    );
    let fleet = Fleet::start(size, &replicas);
    fleet.leased_after(0, replicas[0].status().await.map_or(1, |status| status.term)).await;
    tokio::time::sleep(INTERVAL * INTERVALS).await;
    // Leadership may have changed under the first load.
    let leading = leader(&replicas, all).await;
    for (_, replica) in replicas.iter().enumerate().filter(|(index, _)| *index != leading) {
        mirrors(replica).await;
    }
    let term = replicas[leading].status().await.map_or(0, |status| status.term);
    fleet.forget();
    let killed_at = now();
    let mut killed = replicas.remove(leading);
    killed.kill();
    let (first, last) = fleet.leased_after(term, term + 1).await;
    let next = &replicas[leader(&replicas, all).await];
    judge(figures, "storm_all_leased_ms", millis(last.since(killed_at)), "ms", Goal::AtMost(3_000.0));
    figures.add("storm_first_lease_ms", millis(first.since(killed_at)), "ms");
    let read_only = fleet.read_only.load(Ordering::Relaxed) * size.some;
    judge(figures, "storm_read_only_regions", count(read_only), "regions", Goal::AtMost(0.0));
    let mirrored = next.metric("metasrv_takeovers_total").await.unwrap_or(0.0);
    let took =
        next.metric("metasrv_takeover_duration_seconds_sum").await.unwrap_or(f64::MAX) / mirrored.max(1.0);
    println!("the next leader knows of all {all} routes; from its win, read back, until it leads:");
    judge(figures, "takeover_1m_routes_ms", (took * 1e4).round() / 10.0, "ms", Goal::AtMost(100.0));
    let listed = next.metrics().await.unwrap_or_default();
    if listed.contains("metasrv_takeovers_total{state=\"list\"}") {
        println!("its state was listed: its mirror was not current");
    }
}

/// Waits until a replica leads with all routes, as closely as can be looked.
async fn serves(replica: &Replica, all: u64) {
    let began = now();
    loop {
        let status = replica.status().await;
        if status.as_ref().is_ok_and(|status| status.role == "leader")
            && replica.metric("metasrv_regions").await.is_ok_and(|known| known as u64 == all)
        {
            return;
        }
        let waited = now().since(began);
        assert!(waited < PATIENCE, "after {waited:?} it does not lead with {all} routes: {status:?}");
        tokio::time::sleep(LOOK).await;
    }
}

/// Waits until a replica holds the state in its mirror.
async fn mirrors(replica: &Replica) {
    eventually(PATIENCE, &format!("{} holds the state", replica.name), async || {
        match replica.metric("metasrv_mirror_revision").await? {
            0.0 => Err("it holds nothing".to_owned()),
            _ => Ok(()),
        }
    })
    .await;
}

/// Which replica leads, with all routes.
async fn leader(replicas: &[Replica], all: u64) -> usize {
    eventually(PATIENCE, "a replica leads with all routes", async || {
        for (index, replica) in replicas.iter().enumerate() {
            let leads = replica.status().await.is_ok_and(|status| status.role == "leader");
            if leads && replica.metric("metasrv_regions").await.is_ok_and(|known| known as u64 == all) {
                return Ok(index);
            }
        }
        Err("none does".to_owned())
    })
    .await
}

/// What nodes tell of their leases.
#[derive(Default)]
struct Heard {
    /// By term: how many nodes were leased under it, when the first was and when the last.
    term: u64,
    nodes: u64,
    first: BootTime,
    last: BootTime,
    error: String,
}

struct Fleet {
    heard: Arc<Mutex<Heard>>,
    /// Leases that had ended before they were renewed.
    read_only: Arc<AtomicU64>,
    nodes: u64,
    tasks: JoinSet<()>,
}

fn look(heard: &Mutex<Heard>) -> MutexGuard<'_, Heard> {
    heard.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Fleet {
    fn start(size: Size, replicas: &[Replica]) -> Fleet {
        let addrs: Arc<[String]> = replicas.iter().map(Replica::addr).collect();
        let mut fleet = Fleet {
            heard: Arc::default(),
            read_only: Arc::default(),
            nodes: size.nodes,
            tasks: JoinSet::new(),
        };
        for id in 1..=size.nodes {
            let node = Datanode::new(id, size.some, &Arc::default());
            let place = count(id - 1) / count(size.nodes);
            let (heard, read_only) = (Arc::clone(&fleet.heard), Arc::clone(&fleet.read_only));
            let wanderer = Wanderer { node, addrs: Arc::clone(&addrs), at: 0, near: None, heard, read_only };
            fleet.tasks.spawn(wanderer.live(INTERVAL.mul_f64(place)));
        }
        fleet
    }

    fn forget(&self) {
        self.read_only.store(0, Ordering::Relaxed);
    }

    /// Waits until every node was leased under a term from this one on, above the other; says when the first was and the last.
    async fn leased_after(&self, below: u64, term: u64) -> (BootTime, BootTime) {
        let what = format!("every node is leased under term {term} or a later one, after {below}");
        eventually(PATIENCE, &what, async || {
            let heard = look(&self.heard);
            if heard.term >= term && heard.nodes == self.nodes {
                return Ok((heard.first, heard.last));
            }
            Err(format!("{} are, under term {}; {}", heard.nodes, heard.term, heard.error))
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
    heard: Arc<Mutex<Heard>>,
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
            look(&self.heard).error = why.to_string();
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
        let mut is_first = true;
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
            *due += INTERVAL;
            self.keep_near(target, standby).await;
            let mut is_over = false;
            while !is_over {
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
                        is_over = true;
                        false
                    }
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
        let mut heard = look(&self.heard);
        let term = self.node.leased_by;
        if term > heard.term {
            *heard = Heard { term, first: now, ..Heard::default() };
        }
        if term == heard.term && self.node.noted != term {
            self.node.noted = term;
            heard.nodes += 1;
            heard.last = now;
        }
    }
}
