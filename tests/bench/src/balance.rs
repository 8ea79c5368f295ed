//! The part `balance`: what the planner costs the leader and etcd while a fleet is even.
//!
//! One leader serves steady heartbeats, in rounds that alternate between `balance on` and `balance off`. The datanodes name one
//! storage and report passed storage checks, so the planner considers all of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use metasrv_proto::admin::{GetBalanceRequest, SetBalanceRequest, SetMaintenanceRequest};
use metasrv_store::etcd::watch::EtcdSource;
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::reflector::{Event, ReflectorSource as _, WatchEnd};
use tokio::task::JoinSet;

use super::crowd::{Crowd, Tempo};
use super::node::{Datanode, NodeClient};
use super::rate::median;
use super::{Goal, Size, count, judge, replicas, routes, steady};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::place::Place;
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::{eventually, now};

const PREFIX: &str = "/balance";

const REASON: &str = "for make bench";

/// The default heartbeat interval.
const INTERVAL: Duration = Duration::from_secs(1);

/// The default length of the planner's round.
const ROUND: Duration = Duration::from_secs(30);

/// The length of the planner's round in a quick run.
const QUICK_ROUND: Duration = Duration::from_millis(400);

/// Number of the planner's rounds in one measurement. It equals the default balance delay.
const ROUNDS_PER_MEASUREMENT: u32 = 2;

/// Time limit for the planner to start. A new leader waits for four rounds.
const PLANNER_TIMEOUT: Duration = Duration::from_secs(600);

/// Measures both modes in turns, and prints `balance_cpu_vs_off` and `balance_extra_etcd_writes`.
pub async fn run(size: Size, figures: &mut Figures) {
    let directory = tempfile::Builder::new().prefix("metasrv-bench-").tempdir().expect("a directory");
    let etcd = Etcd::start_at(vec![Place::here()], steady::quota(), directory.path()).await;
    let round = if figures.of_a_quick_run { QUICK_ROUND } else { ROUND };
    let length = round * ROUNDS_PER_MEASUREMENT;
    println!(
        "{} nodes on one storage with {} regions each, a heartbeat a second; balancing on and off in turns, {length:?} each:",
        size.nodes, size.some
    );
    routes::write(&etcd, PREFIX, size.nodes, size.some).await;
    let mut arguments = replicas::arguments(&etcd, PREFIX);
    arguments.extend(["--sharding-round".to_owned(), humantime::format_duration(round).to_string()]);
    let mut replica = Replica::new("balance", arguments);
    replica.start(directory.path());
    replicas::leads(&replica, size.nodes * size.some).await;
    let mut nodes = connect(size, &replica).await;
    set_mode(&replica, "on").await;
    wait_for_planner(&replica, length).await;

    let writes = WriteCounter::start(&etcd).await;
    let mut pairs = Vec::new();
    for number in 1..=size.rounds {
        let mut measure = async |mode| measure(&replica, &mut nodes, &writes, mode, length).await;
        // The order alternates, so that a drift of the host favours neither mode.
        let (on, off) = if number % 2 == 1 {
            (measure("on").await, measure("off").await)
        } else {
            let off = measure("off").await;
            (measure("on").await, off)
        };
        println!(
            "round {number}: {:.2} % of a core with balancing on, {:.2} % with it off",
            on.cpu_percent, off.cpu_percent
        );
        pairs.push((on, off));
    }
    writes.assert_complete();

    let of = |value: fn(&(Cost, Cost)) -> f64| median(pairs.iter().map(value));
    figures.add("balance_on_cpu_percent", of(|(on, _)| on.cpu_percent), "%");
    figures.add("balance_off_cpu_percent", of(|(_, off)| off.cpu_percent), "%");
    judge(
        figures,
        "balance_cpu_vs_off",
        of(|(on, off)| on.cpu_percent / off.cpu_percent),
        "ratio",
        Goal::AtMost(1.05),
    );
    figures.add("balance_on_periodic_writes_per_s", of(|(on, _)| on.periodic_writes_per_s), "1/s");
    figures.add("balance_off_periodic_writes_per_s", of(|(_, off)| off.periodic_writes_per_s), "1/s");
    let extra: u64 = pairs.iter().map(|(on, off)| on.other_writes.saturating_sub(off.other_writes)).sum();
    judge(figures, "balance_extra_etcd_writes", count(extra), "writes", Goal::AtMost(0.0));
}

/// Connects the nodes, and lets each send a heartbeat a second.
async fn connect(size: Size, replica: &Replica) -> Crowd {
    // The first nodes are silent until the last ones have connected.
    replicas::hold_failovers(replica).await;
    let addr = replica.addr();
    let node = |index| Datanode::new(index + 1, size.some, &Arc::default()).on_shared_storage();
    let nodes = Crowd::connect(size.nodes, |index| NodeClient::connect(&addr, node(index))).await;
    let mut nodes = nodes.unwrap_or_else(|why| panic!("not all nodes can be connected: {why}"));
    nodes.set(Tempo::Every(INTERVAL));
    nodes.all_answered().await;
    // Maintenance would also pause the planner.
    let request = SetMaintenanceRequest { on: false, reason: REASON.to_owned() };
    replica.operations().set_maintenance(request).await.expect("maintenance mode ends");
    nodes
}

async fn set_mode(replica: &Replica, mode: &str) {
    let request = SetBalanceRequest { mode: mode.to_owned(), reason: REASON.to_owned() };
    if let Err(status) = replica.operations().set_balance(request).await {
        panic!("balancing cannot be set to {mode}: {status}");
    }
}

/// Waits until the planner runs, considers each datanode, and has no move. Otherwise both modes would cost the same.
async fn wait_for_planner(replica: &Replica, balance_delay: Duration) {
    tokio::time::sleep(balance_delay).await;
    eventually(PLANNER_TIMEOUT, "the planner runs, and finds the fleet even", async || {
        tokio::time::sleep(INTERVAL.min(balance_delay)).await;
        let plan = replica.operations().get_balance(GetBalanceRequest::default()).await;
        let plan = plan.map_err(|status| status.to_string())?.into_inner();
        if plan.paused.is_empty() && plan.moves.is_empty() && plan.left_out.is_empty() {
            return Ok(());
        }
        Err(format!(
            "paused: {:?}; next move: {:?}; left out: {:?}",
            plan.paused,
            plan.moves.first(),
            plan.left_out.first()
        ))
    })
    .await;
}

/// The cost of one measurement.
struct Cost {
    /// The leader's processor time, in percent of one core.
    cpu_percent: f64,
    periodic_writes_per_s: f64,
    other_writes: u64,
}

async fn measure(
    replica: &Replica,
    nodes: &mut Crowd,
    writes: &WriteCounter,
    mode: &str,
    length: Duration,
) -> Cost {
    set_mode(replica, mode).await;
    // The watch delivers the switch's own writes meanwhile.
    tokio::time::sleep(INTERVAL).await;
    let (cpu, (periodic, other), began) = (replica.process().cpu_time(), writes.counts(), now());
    tokio::time::sleep(length).await;
    let (cpu, after, took) = (replica.process().cpu_time() - cpu, writes.counts(), now().since(began));
    // Panics if a node has lost a lease, or has received an instruction.
    nodes.done();
    // The kernel counts in ticks of 10 ms, and a quick run may use less than one.
    let cpu = cpu.max(Duration::from_millis(10));
    Cost {
        cpu_percent: cpu.div_duration_f64(took) * 100.0,
        periodic_writes_per_s: count(after.0 - periodic) / took.as_secs_f64(),
        other_writes: after.1 - other,
    }
}

/// Counts the changes of all keys in etcd with a watch.
///
/// Heartbeats rewrite the keys below `lease/` and `stats/` periodically. Their number in one measurement depends on its phase,
/// so they are counted apart.
struct WriteCounter {
    periodic: Arc<AtomicU64>,
    other: Arc<AtomicU64>,
    task: JoinSet<WatchEnd>,
}

impl WriteCounter {
    async fn start(etcd: &Etcd) -> WriteCounter {
        // `0` is the character after `/`.
        let range = (format!("{PREFIX}/"), format!("{PREFIX}0"));
        let source = EtcdSource::with_range(&etcd.endpoints(), range).expect("valid endpoints");
        let revision = source.revision().await.expect("etcd responds");
        let mut watch = source.watch(revision).await.expect("etcd opens a watch");
        let mut counter =
            WriteCounter { periodic: Arc::default(), other: Arc::default(), task: JoinSet::new() };
        let (periodic, other, keys) =
            (Arc::clone(&counter.periodic), Arc::clone(&counter.other), Keys::new(PREFIX));
        let periodic_prefixes = [keys.leases(), keys.all_stats()];
        counter.task.spawn(async move {
            loop {
                let batch = match watch.next().await {
                    Ok(batch) => batch,
                    Err(end) => return end,
                };
                for event in batch.events {
                    let is_periodic =
                        matches!(event, Event::Put(put) if periodic_prefixes.iter().any(|it| put.key.starts_with(it)));
                    (if is_periodic { &periodic } else { &other }).fetch_add(1, Relaxed);
                }
            }
        });
        counter
    }

    /// Returns the numbers of periodic writes and of all others.
    fn counts(&self) -> (u64, u64) {
        (self.periodic.load(Relaxed), self.other.load(Relaxed))
    }

    /// Panics if the watch has ended, because writes may then be missing from the counts.
    fn assert_complete(mut self) {
        let end = self.task.try_join_next();
        assert!(end.is_none(), "the watch on etcd has ended: {end:?}");
    }
}
