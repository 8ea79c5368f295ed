//! The part `fleet`: one leader with default settings under very many datanodes of five regions each.
//!
//! Each size is measured at rest, through the kill of its leader, and through the death of up to 1,000 datanodes.

mod shared;

use std::sync::Arc;
use std::time::Duration;

use metasrv_tests::console::Http;
use metasrv_tests::figures::Figures;
use metasrv_tests::metactl;
use metasrv_tests::wait::now;
use tokio::time::sleep;

use crate::defaults::world::World;
use crate::node::Datanode;
use crate::rate::median;
use crate::{Goal, Size, count, judge, limits};
use shared::{Fleet, PER_CONNECTION};

/// The numbers of datanodes in a full run.
pub const SIZES: [u64; 3] = [10_000, 30_000, 100_000];

/// The same in a quick run.
pub const QUICK_SIZES: [u64; 1] = [60];

/// Number of regions of each datanode.
const REGIONS: u64 = 5;

/// Number of datanodes that die together. In a small fleet it is a tenth, which does not engage the brake.
const DYING: u64 = 1_000;

/// Memory of one gRPC connection on a server, as the part `steady` measures it.
const CONNECTION_KIB: u64 = 25;

/// Time limit for each wait.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Interval between two checks during a wait.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The results at one size.
#[derive(Debug)]
struct Outcome {
    nodes: u64,
    cores: f64,
    memory_bytes: u64,
    /// Number of checks at rest that found the leader overloaded.
    shedding_checks: u64,
    /// Duration of `metactl status`.
    status: Duration,
    /// Time until the console shows all datanodes.
    console: Duration,
    /// Time from the leader's kill until each datanode has a lease of its successor.
    takeover: Duration,
    /// Time from the death of the datanodes until all their regions are writable again.
    failover: Duration,
    /// Expired leases of live datanodes: at rest, through the leader's kill, and through the deaths.
    expired: [u64; 3],
    /// Regions that have left a live datanode.
    false_failovers: f64,
}

/// Measures each size, and reports the last one.
///
/// # Errors
/// A count has missed its bound, or the limit of open files is too low.
pub async fn run(sizes: &[u64], size: Size, figures: &mut Figures) -> Result<(), String> {
    println!("a connection for each datanode would add about {CONNECTION_KIB} KiB to its memory");
    let mut outcomes = Vec::new();
    for nodes in sizes.iter().map(|nodes| nodes.max(&20).next_multiple_of(PER_CONNECTION as u64)) {
        let connections = nodes / PER_CONNECTION as u64;
        if limits::make_room(connections) < connections {
            return Err(format!("{nodes} datanodes need {connections} open files. Raise `ulimit -n`"));
        }
        println!(
            "{nodes} simulated datanodes with {REGIONS} regions each, {PER_CONNECTION} on a connection:"
        );
        let outcome = measure(nodes, size).await?;
        println!("{outcome:.2?}");
        outcomes.push(outcome);
    }
    let (Some(first), Some(last)) = (outcomes.first(), outcomes.last()) else { return Ok(()) };
    let growth = |of: fn(&Outcome) -> f64| of(last) / count(last.nodes) / (of(first) / count(first.nodes));
    let expired = count(outcomes.iter().flat_map(|it| it.expired).sum());
    let false_failovers = outcomes.iter().map(|it| it.false_failovers).sum();
    judge(figures, "fleet_datanodes", count(last.nodes), "datanodes", Goal::AtLeast(100_000.0));
    for (name, value, unit, bound) in [
        ("fleet_expired_leases", expired, "leases", 0.0),
        ("fleet_false_failovers", false_failovers, "regions", 0.0),
        ("fleet_leader_cores", last.cores, "cores", 1.0),
        ("fleet_cpu_growth", growth(|it| it.cores), "ratio", 1.2),
        ("fleet_memory_growth", growth(|it| count(it.memory_bytes)), "ratio", 1.2),
        ("fleet_shedding_at_rest", count(last.shedding_checks), "checks", 0.0),
        ("fleet_status_s", last.status.as_secs_f64(), "s", 2.0),
    ] {
        judge(figures, name, value, unit, Goal::AtMost(bound));
    }
    figures.add("fleet_leader_mib", count(last.memory_bytes >> 20), "MiB");
    figures.add("fleet_console_s", last.console.as_secs_f64(), "s");
    figures.add("fleet_takeover_s", last.takeover.as_secs_f64(), "s");
    figures.add("fleet_failover_s", last.failover.as_secs_f64(), "s");
    if expired > 0.0 || false_failovers > 0.0 {
        return Err(format!(
            "{expired} leases have expired, and {false_failovers} regions have left a live datanode"
        ));
    }
    Ok(())
}

async fn measure(nodes: u64, size: Size) -> Result<Outcome, String> {
    let mut world = World::start_with(nodes, REGIONS, false).await;
    let node = |id| Datanode::new(id, REGIONS, &Arc::default()).on_shared_storage().takes_regions();
    let mut fleet = Fleet::start((1..=nodes).map(node).collect(), world.addrs());
    let start = wait_for(&fleet, "a lease", async || fleet.unleased_after(0)).await?;
    println!("all have a lease after {start:.1?}");
    world.settle(size).await;
    // The leader may have shed load during the start.
    let is_shedding = async |world: &World| {
        let status = world.replicas[world.leader().await].status().await;
        status
            .ok()
            .is_none_or(|it| it.conditions.iter().any(|condition| condition.name == "leader_overloaded"))
    };
    wait_for(&fleet, "a leader that keeps up", async || u64::from(is_shedding(&world).await) * nodes).await?;
    fleet.take_expired();
    world.forget_moves().await;

    // A leader sheds for at least 10 s, so a check in each round cannot miss it.
    let count_shedding = async {
        let mut rounds = 0;
        for _ in 0..size.rounds {
            sleep(size.round).await;
            rounds += u64::from(is_shedding(&world).await);
        }
        rounds
    };
    let (node_us, shedding_checks) =
        tokio::join!(world.leader_cpu_per_node(Size { round: size.round / 2, ..size }), count_shedding);
    let cores = node_us * count(nodes) / 1e6;
    let leader = &world.replicas[world.leader().await];
    let memory_bytes = leader.process().memory_bytes();
    let mut statuses = Vec::new();
    for _ in 0..size.rounds {
        let began = now();
        let output =
            metactl::command(&format!("--metasrv {} status", world.addrs().join(","))).output().await;
        let output = output.map_err(|error| format!("metactl does not start: {error}"))?;
        if !output.status.success() {
            return Err(format!("status fails at rest: {}", String::from_utf8_lossy(&output.stdout)));
        }
        statuses.push(now().since(began).as_secs_f64());
    }
    let http = Http::at(&leader.http_addr());
    let unlisted = async || nodes - http.get("/overview").await.1["datanodes"].as_u64().unwrap_or(0);
    let console = wait_for(&fleet, "a place in the console", unlisted).await?;
    let shedding_checks = shedding_checks + u64::from(is_shedding(&world).await);
    let at_rest = fleet.take_expired();
    println!("at rest: {cores:.2} cores, {} MiB, {at_rest} expired leases", memory_bytes >> 20);
    for replica in &world.replicas {
        let page = replica.metrics().await?;
        let relists = page.lines().filter(|line| line.contains("_restarts_total{") && !line.ends_with(" 0"));
        relists.for_each(|line| println!("replica {} has listed the store again: {line}", replica.name));
    }

    let term = world.kill_leader().await;
    let takeover = wait_for(&fleet, "a lease of the new leader", async || fleet.unleased_after(term)).await?;
    // A new leader moves no region before the leases of its predecessor have expired.
    sleep(size.paced * 2).await;
    let (in_takeover, moved) = (fleet.take_expired(), world.moved_regions().await);
    println!("the leader was killed: {takeover:.1?}, {in_takeover} expired leases, {moved} moved regions");

    let connections = (DYING.min(nodes / 10) as usize).div_ceil(PER_CONNECTION);
    let orphans = (connections * PER_CONNECTION) as u64 * REGIONS;
    fleet.kill(connections);
    let unserved = async || match orphans.saturating_sub((world.moved_regions().await - moved) as u64) {
        0 => nodes * REGIONS - world.confirmed_regions().await,
        unmoved => unmoved,
    };
    let failover = wait_for(&fleet, "a writer", unserved).await?;
    Ok(Outcome {
        nodes,
        cores,
        memory_bytes,
        shedding_checks,
        status: Duration::from_secs_f64(median(statuses)),
        console,
        takeover,
        failover,
        expired: [at_rest, in_takeover, fleet.take_expired()],
        false_failovers: world.moved_regions().await - count(orphans),
    })
}

/// Waits until `missing` returns 0, and returns the time waited.
async fn wait_for(fleet: &Fleet, what: &str, missing: impl AsyncFn() -> u64) -> Result<Duration, String> {
    let began = now();
    loop {
        match missing().await {
            0 => return Ok(now().since(began)),
            left if now().since(began) > TIMEOUT => {
                return Err(format!(
                    "{left} lack {what} after {TIMEOUT:?}. The last error: {}",
                    fleet.last_error()
                ));
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}
