//! The part `overload`: for a minute, the replicas get half of the CPU time that they have needed before.
//!
//! In a second case, the datanodes get half of theirs too. Both cases run on both kinds of storage. One datanode is
//! killed after a third of the minute, and `metactl status` runs throughout.

mod fleet;
mod quota;

use std::time::Duration;

use metasrv_core::id::RegionId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::RouteRecord;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::Store;
use tokio::time::sleep;

use super::defaults::world::{PREFIX, REGIONS, World};
use super::node::EPOCH;
use super::{Goal, Size, count, judge, routes};
use fleet::Fleet;
use metasrv_tests::figures::Figures;
use metasrv_tests::process::Process;
use metasrv_tests::wait::now;
use metasrv_tests::{metactl, space};
use quota::Quota;

/// Default number of datanodes.
pub const NODES: u64 = 3_000;

/// Length of the overload in a full run, and in a quick one.
const LENGTHS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(3));

/// Time after the overload at which a cluster counts as not recovered.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

/// Pause between two runs of `metactl status`.
const STATUS_INTERVAL: Duration = Duration::from_secs(4);

/// Time without a writer after which `status` must fail, as in `make chaos`.
const LONG_FAILURE: Duration = Duration::from_secs(15);

/// Interval between two checks for a failover, or for the recovery.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The command-line options of this part.
#[derive(clap::Args)]
#[group(skip)]
pub struct Options {
    /// The share of the needed CPU time that the part overload allows
    #[arg(long, default_value_t = 0.5)]
    share: f64,
    /// Seconds for which starved datanodes stay starved after the replicas, in the part overload
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u64).range(..60))]
    linger: u64,
    /// Only these cases of the part overload
    #[arg(long, value_delimiter = ',', value_parser = ["default", "fenced", "default-all", "fenced-all"])]
    cases: Vec<String>,
    /// Transfer the leadership after two thirds of the part overload
    #[arg(long)]
    transfer: bool,
    /// Seconds after the overload at which the part overload kills another datanode, and measures its failover at rest
    #[arg(long, value_parser = clap::value_parser!(u64).range(..3600))]
    rest: Option<u64>,
    #[arg(long, hide = true, num_args = 4)]
    run_as_fleet: Vec<String>,
}

/// Runs datanodes forever if this process was started as a fleet. Otherwise returns at once.
pub fn run_as_fleet(options: &Options) {
    if let [first, last, replicas, fences] = options.run_as_fleet.as_slice() {
        fleet::run(first, last, replicas, fences == "true");
    }
}

/// The result of one case.
#[derive(Debug)]
struct Outcome {
    /// Regions that have left a live datanode.
    false_failovers: u64,
    quarantined: u64,
    leader_changes: u64,
    expired_leases: u64,
    recovery: Duration,
    /// Time from the kill until all regions of the killed datanode have new routes.
    failover: Duration,
    /// Runs of `metactl status`: all, those that the leader answered, and those that named the overload.
    statuses: [u64; 3],
    /// Time in which a region has had no lease for [`LONG_FAILURE`], and `status` has exited with 0.
    false_healthy: Duration,
    /// The failover of a datanode that is killed `--rest` after the overload.
    failover_at_rest: Option<Duration>,
}

/// Runs the cases, and reports the worst of each figure.
///
/// # Errors
/// A count has missed its bound.
pub async fn run(size: Size, options: &Options, figures: &mut Figures) -> Result<(), String> {
    let length = if figures.of_a_quick_run { LENGTHS.1 } else { LENGTHS.0 };
    let mut outcomes = Vec::new();
    for name in ["default", "fenced", "default-all", "fenced-all"] {
        if options.cases.is_empty() || options.cases.iter().any(|case| case == name) {
            println!("{} datanodes on the SDK, {length:?} of overload; case {name}:", size.nodes);
            let starves_all = name.ends_with("-all");
            let outcome = run_case(size, name.starts_with("fenced"), starves_all, (options, length)).await;
            println!("{outcome:.1?}");
            outcomes.push((starves_all, outcome));
        }
    }
    let worst = |with_all: bool, figure: fn(&Outcome) -> f64| {
        outcomes.iter().filter(|(all, _)| with_all || !all).map(|(_, it)| figure(it)).fold(0.0, f64::max)
    };
    let counts = [
        ("overload_false_failovers", worst(false, |it| count(it.false_failovers)), "regions", 0.0),
        ("overload_quarantined_regions", worst(true, |it| count(it.quarantined)), "regions", 0.0),
        ("overload_leader_changes", worst(true, |it| count(it.leader_changes)), "changes", 2.0),
        ("false_healthy_seconds", worst(true, |it| it.false_healthy.as_secs_f64().ceil()), "s", 0.0),
    ];
    let goals = [
        ("overload_expired_leases", worst(false, |it| count(it.expired_leases)), "leases", 0.0),
        ("overload_failover_s", worst(true, |it| it.failover.as_secs_f64()), "s", 25.0),
        ("overload_recovery_s", worst(true, |it| it.recovery.as_secs_f64()), "s", 10.0),
        (
            "overload_status_unanswered",
            worst(true, |it| count(it.statuses[0] - it.statuses[1])),
            "calls",
            2.0,
        ),
    ];
    for (name, value, unit, bound) in counts.into_iter().chain(goals) {
        judge(figures, name, value, unit, Goal::AtMost(bound));
    }
    if let Some(slowest) = outcomes.iter().filter_map(|(_, it)| it.failover_at_rest).max() {
        figures.add("overload_failover_at_rest_s", slowest.as_secs_f64(), "s");
    }
    if outcomes.iter().any(|(_, it)| it.recovery >= RECOVERY_TIMEOUT) {
        return Err(format!("some regions have no writer {RECOVERY_TIMEOUT:?} after the overload"));
    }
    let missed = counts.iter().find(|(_, value, _, bound)| value > bound);
    missed.map_or(Ok(()), |(name, value, _, bound)| {
        Err(format!("{name} is {value}, and must be at most {bound}"))
    })
}

async fn run_case(
    size: Size,
    is_fenced: bool,
    starves_all: bool,
    (&Options { share, linger, transfer, rest, .. }, length): (&Options, Duration),
) -> Outcome {
    let victim_id = size.nodes + 1;
    let world = World::start(victim_id, is_fenced).await;
    let fleet = Fleet::start("fleet", 1..=size.nodes - u64::from(rest.is_some()), &world);
    let later_victim = rest.map(|_| Fleet::start("later-victim", size.nodes..=size.nodes, &world));
    let victim = Fleet::start("victim", victim_id..=victim_id, &world);
    world.settle(size).await;
    // The leader may have shed load during the start.
    sleep(size.paced).await;
    let replicas: Vec<&Process> = world.replicas.iter().map(|replica| replica.process()).collect();
    let needs = tokio::join!(cores_used(&replicas, size.round * 2), async {
        cores_used(&[&fleet.process], size.round * 2).await
    });
    println!("the replicas need {:.2} cores, and the datanodes {:.2}", needs.0, needs.1);
    let (first_term, expired_before) = (term(&world).await, fleet.counts().1);

    let began = now();
    let replica_quota = Quota::start(&replicas, needs.0 * share);
    let fleet_quota = starves_all.then(|| Quota::start(&[&fleet.process], needs.1 * share));
    let ended = began + length;
    let kill = async {
        sleep(length / 3).await;
        victim.process.kill();
        wait_until(ended + RECOVERY_TIMEOUT, async || has_failed_over(&world, victim_id).await).await
    };
    let recover = async {
        let used = cores_used(&replicas, length).await;
        drop(replica_quota);
        if let Some(_quota) = fleet_quota {
            sleep(Duration::from_secs(linger)).await;
        }
        println!("the replicas got {used:.2} cores");
        let all = victim_id * REGIONS;
        let writable = || fleet.counts().0 + later_victim.as_ref().map_or(0, |it| it.counts().0);
        let has_recovered = async || writable() == all && world.confirmed_regions().await == all;
        wait_until(ended + RECOVERY_TIMEOUT, has_recovered).await
    };
    let change_leader = async {
        if transfer {
            sleep(length * 2 / 3).await;
            metactl::bare(&format!("--metasrv {} leader transfer", world.addrs().join(","))).await;
        }
    };
    // Until the kill, the victim's regions are not among the fleet's.
    let lacks_writers = || {
        let expected = (size.nodes + u64::from(now() > began + length / 3)) * REGIONS;
        fleet.counts().0 + later_victim.as_ref().map_or(0, |it| it.counts().0) < expected
    };
    let (failover, recovery, (statuses, false_healthy), ()) =
        tokio::join!(kill, recover, run_statuses(&world, ended, lacks_writers), change_leader);
    let logs: String = replicas.iter().map(|process| process.log()).collect();
    let mut outcome = Outcome {
        false_failovers: moved_regions(&world, victim_id).await,
        quarantined: logs.matches("is quarantined, because").count() as u64,
        leader_changes: term(&world).await - first_term,
        expired_leases: fleet.counts().1 - expired_before,
        recovery,
        failover,
        statuses,
        false_healthy,
        failover_at_rest: None,
    };
    if let Some((victim, rest)) = later_victim.zip(rest) {
        sleep((ended + Duration::from_secs(rest)).since(now())).await;
        victim.process.kill();
        let has_moved = async || has_failed_over(&world, size.nodes).await;
        outcome.failover_at_rest = Some(wait_until(now() + RECOVERY_TIMEOUT, has_moved).await);
    }
    outcome
}

/// Returns the number of cores that the processes use together in the next `length`.
async fn cores_used(processes: &[&Process], length: Duration) -> f64 {
    let used = || processes.iter().map(|process| process.cpu_time()).sum::<Duration>();
    let (before, began) = (used(), now());
    sleep(length).await;
    (used() - before).div_duration_f64(now().since(began))
}

/// Waits for a condition until `deadline`. Returns the time waited.
async fn wait_until(deadline: BootTime, condition: impl AsyncFn() -> bool) -> Duration {
    let began = now();
    while !condition().await {
        if now() >= deadline {
            return now().since(began).max(RECOVERY_TIMEOUT);
        }
        sleep(POLL_INTERVAL).await;
    }
    now().since(began)
}

/// Runs `metactl status` repeatedly until `end`. See [`Outcome::statuses`] and [`Outcome::false_healthy`].
async fn run_statuses(
    world: &World,
    end: BootTime,
    lacks_writers: impl Fn() -> bool,
) -> ([u64; 3], Duration) {
    let (mut counts, mut false_healthy, mut whole_at) = ([0; 3], Duration::ZERO, now());
    while now() + STATUS_INTERVAL < end {
        sleep(STATUS_INTERVAL).await;
        let mut command = metactl::command(&format!("--metasrv {} status -o json", world.addrs().join(",")));
        let output = command.output().await.expect("metactl runs");
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if !lacks_writers() {
            whole_at = now();
        } else if output.status.success() && now().since(whole_at) > LONG_FAILURE {
            false_healthy += STATUS_INTERVAL;
        }
        counts[0] += 1;
        counts[1] += u64::from(status["heartbeats"].is_number());
        counts[2] += u64::from(status["warnings"].to_string().contains("leader_overloaded"));
    }
    (counts, false_healthy)
}

async fn term(world: &World) -> u64 {
    let mut highest = 0.0_f64;
    for replica in &world.replicas {
        highest = highest.max(replica.metric("metasrv_term").await.expect("the replica's metrics"));
    }
    highest as u64
}

async fn has_failed_over(world: &World, node: u64) -> bool {
    let (store, keys) = (space::store(&world.etcd), Keys::new(PREFIX));
    for region in routes::of_node(node, REGIONS) {
        let stored = store.get(&keys.region(RegionId(region))).await.ok().flatten();
        if stored.and_then(|it| record::decode::<RouteRecord>(&it).ok()).is_none_or(|it| it.node_id == node) {
            return false;
        }
    }
    true
}

/// Returns the number of routes that have changed, apart from those of the datanode `killed`.
async fn moved_regions(world: &World, killed: u64) -> u64 {
    let (store, keys) = (space::store(&world.etcd), Keys::new(PREFIX));
    let excepted: Vec<String> =
        routes::of_node(killed, REGIONS).map(|id| keys.region(RegionId(id))).collect();
    let routes = store.list(&keys.regions()).await.expect("the routes").records;
    let has_moved = |it| record::decode::<RouteRecord>(it).expect("a route").epoch > EPOCH;
    routes.iter().filter(|it| has_moved(it) && !excepted.contains(&it.key)).count() as u64
}
