//! The part `defaults`: what busy datanodes cost a leader that has its default settings, with fencing mode off and on.
//!
//! Each datanode has 50 regions. Half of them get 24 reads in one second, and the other half in the next. The
//! control is an etcd with as many clients, each of which sends one keep-alive a second.

mod etcd_bytes;
mod sdk;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::{FencingRequest, SetMaintenanceRequest};
use tempfile::TempDir;
use tokio::time::sleep;

use super::crowd::Crowd;
use super::lease::{self, LeaseClient};
use super::node::Datanode;
use super::rate::{measure_paced, median};
use super::simulated::{Fleet, SETTLED};
use super::{Goal, Size, count, judge, replicas, routes, steady};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::figures::Figures;
use metasrv_tests::place::Place;
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::{eventually, now};

const PREFIX: &str = "/defaults";

/// Number of regions of each datanode.
const REGIONS: u64 = 50;

/// Time for which the fleet is observed after the leader was killed. A new leader moves regions after 10 s at the earliest.
const AFTER_KILL: Duration = Duration::from_secs(15);

/// Time limit for all datanodes to become writable.
const WRITABLE: Duration = Duration::from_secs(120);

/// Measures a fleet of `small` datanodes, and one of `size.nodes`.
pub async fn run(small: u64, size: Size, figures: &mut Figures) {
    let control_us = etcd_keepalive(size.with_nodes(small)).await;
    figures.add("default_etcd_keepalive_cpu_us", control_us, "us");
    let (mut growth, mut moved, mut expired) = (0.0_f64, 0.0, 0);
    for (mode, is_fenced, goal) in [("default", false, 0.7), ("fenced", true, 1.0)] {
        println!(
            "{small} simulated datanodes, then {small} on the SDK, then {} simulated ones; {mode}:",
            size.nodes
        );
        let (world, fleet) = World::simulated(small, is_fenced, size).await;
        let small_us = world.leader_cpu_per_node(size).await;
        drop((fleet, world));
        figures.add(&format!("{mode}_node_cpu_us"), small_us, "us");
        let name = format!("{mode}_node_cpu_vs_etcd_keepalive");
        judge(figures, &name, small_us / control_us, "ratio", Goal::AtMost(goal));

        let world = World::start(small, is_fenced).await;
        let datanodes = sdk::start(small, &world.replicas);
        world.settle(size).await;
        let difference = (small_us / world.leader_cpu_per_node(size).await - 1.0).abs();
        drop((datanodes, world));
        judge(figures, &format!("{mode}_simulated_cpu_error"), difference, "ratio", Goal::AtMost(0.2));

        let (mut world, fleet) = World::simulated(size.nodes, is_fenced, size).await;
        let large_us = world.leader_cpu_per_node(size).await;
        figures.add(&format!("{mode}_large_node_cpu_us"), large_us, "us");
        figures.add(&format!("{mode}_large_leader_cpu_percent"), large_us * count(size.nodes) / 1e4, "%");
        let memory = world.replicas[world.leader().await].process().memory_bytes();
        figures.add(&format!("{mode}_large_leader_mib"), count(memory >> 20), "MiB");
        // Scaled to exactly ten times, because the limit of open files may allow only a few datanodes less.
        growth = growth.max(10.0 * large_us / small_us);
        let term = world.kill_leader().await;
        sleep(if figures.of_a_quick_run { AFTER_KILL / 3 } else { AFTER_KILL }).await;
        moved += world.moved_regions().await;
        expired += fleet.expired_leases() + fleet.unleased_after(term);
    }
    judge(figures, "default_cpu_growth_at_10x", growth, "ratio", Goal::AtMost(6.0));
    judge(figures, "default_false_failovers", moved, "regions", Goal::AtMost(0.0));
    judge(figures, "default_expired_leases", count(expired), "leases", Goal::AtMost(0.0));
    etcd_bytes::run(figures).await;
}

/// Returns the CPU time that an etcd spends on one client in one second, in microseconds.
async fn etcd_keepalive(size: Size) -> f64 {
    println!("{} clients that keep a lease in etcd alive, once a second:", size.nodes);
    let directory = directory();
    let etcd = lease::etcd(directory.path()).await;
    let addr = etcd.addr(0);
    let clients = Crowd::connect(size.nodes, |_| LeaseClient::connect(&addr)).await;
    let mut clients = clients.unwrap_or_else(|why| panic!("not all clients can be connected: {why}"));
    measure_paced(etcd.process(0), &mut clients, Duration::from_secs(1), size).await.cpu_us
}

async fn route_changes(replica: &Replica) -> f64 {
    replica.metric("metasrv_route_changes_total").await.expect("the replica's metrics")
}

fn directory() -> TempDir {
    tempfile::Builder::new().prefix("metasrv-bench-").tempdir().expect("a directory")
}

/// Three replicas on an etcd that has the routes of a fleet.
struct World {
    replicas: Vec<Replica>,
    nodes: u64,
    is_fenced: bool,
    /// The route changes that each replica had seen when the fleet was complete.
    settled_route_changes: Vec<f64>,
    _etcd: Etcd,
    _directory: TempDir,
}

impl World {
    /// Starts the replicas. Failovers are held until [`World::settle`], because no datanode runs yet.
    async fn start(nodes: u64, is_fenced: bool) -> World {
        let directory = directory();
        let etcd = Etcd::start_at(vec![Place::here()], steady::quota(), directory.path()).await;
        routes::write(&etcd, PREFIX, nodes, REGIONS).await;
        let mut replicas: Vec<Replica> =
            ["one", "two", "three"].map(|name| replicas::replica(&etcd, name, PREFIX)).into();
        replicas[0].start(directory.path());
        replicas::leads(&replicas[0], nodes * REGIONS).await;
        replicas::hold_failovers(&replicas[0]).await;
        for replica in &mut replicas[1..] {
            replica.start(directory.path());
            replicas::mirrors(replica).await;
        }
        World {
            replicas,
            nodes,
            is_fenced,
            settled_route_changes: Vec::new(),
            _etcd: etcd,
            _directory: directory,
        }
    }

    /// Starts the replicas and a simulated fleet, and waits until it has settled.
    async fn simulated(nodes: u64, is_fenced: bool, size: Size) -> (World, Fleet) {
        let mut world = World::start(nodes, is_fenced).await;
        let node = |id| Datanode::new(id, REGIONS, &Arc::default()).on_shared_storage().busy();
        let fleet = Fleet::start((1..=nodes).map(node).collect(), &world.replicas);
        world.settle(size).await;
        fleet.forget();
        world.settled_route_changes = join_all(world.replicas.iter().map(route_changes)).await;
        (world, fleet)
    }

    /// Waits until all regions are writable and the datanodes have their connections, and then allows failovers.
    async fn settle(&self, size: Size) {
        eventually(WRITABLE, "every region is writable", async || {
            let status =
                self.replicas[self.leader().await].status().await.map_err(|status| status.to_string())?;
            let writable = status.assessment.map_or(0, |assessment| assessment.regions_confirmed);
            if writable == self.nodes * REGIONS { Ok(()) } else { Err(format!("{writable} are")) }
        })
        .await;
        if self.is_fenced {
            let request = FencingRequest { on: Some(true), reason: "for make bench".to_owned() };
            self.replicas[self.leader().await]
                .operations()
                .fencing(request)
                .await
                .expect("fencing mode begins");
        }
        sleep(SETTLED.min(size.paced)).await;
        let request = SetMaintenanceRequest { on: false, reason: "for make bench".to_owned() };
        let mut operations = self.replicas[self.leader().await].operations();
        operations.set_maintenance(request).await.expect("maintenance mode ends");
    }

    async fn leader(&self) -> usize {
        replicas::leader(&self.replicas, self.nodes * REGIONS).await
    }

    /// Returns the leader's CPU time for one datanode and one second, in microseconds, as the median of the rounds. A full round
    /// lasts ten seconds, in which each datanode's statistics are stored once.
    async fn leader_cpu_per_node(&self, size: Size) -> f64 {
        let leader = &self.replicas[self.leader().await];
        let datagrams = async || leader.metric("metasrv_lane_datagrams_total").await.unwrap_or(0.0);
        let (mut rounds, first, started) = (Vec::new(), datagrams().await, now());
        for _ in 0..size.rounds {
            let (cpu, began) = (leader.process().cpu_time(), now());
            sleep(size.round * 2).await;
            let share = (leader.process().cpu_time() - cpu).div_duration_f64(now().since(began));
            rounds.push(share * 1e6 / count(self.nodes));
        }
        let rate = (datagrams().await - first) / now().since(started).as_secs_f64();
        println!(
            "{} datanodes, {rate:.0} datagrams a second: {rounds:.0?} us of the leader's CPU time each",
            self.nodes
        );
        median(rounds)
    }

    /// Returns the number of route changes since the fleet was complete, as the running replicas have seen them.
    async fn moved_regions(&self) -> f64 {
        let mut moved = 0.0_f64;
        for (replica, before) in self.replicas.iter().zip(&self.settled_route_changes) {
            if replica.process.is_some() {
                moved = moved.max(route_changes(replica).await - before);
            }
        }
        moved
    }

    /// Kills the leader, and returns its term.
    async fn kill_leader(&mut self) -> u64 {
        let leader = self.leader().await;
        let term = self.replicas[leader].status().await.expect("the leader's status").term;
        self.replicas[leader].kill();
        term
    }
}
