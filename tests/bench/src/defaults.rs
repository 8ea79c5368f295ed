//! The part `defaults`: what busy datanodes cost a leader that has its default settings, on both kinds of storage.
//!
//! Each datanode has 50 regions. Half of them get 24 reads in one second, and the other half in the next. The
//! control is an etcd with as many clients, each of which sends one keep-alive a second.

mod etcd_bytes;
pub(crate) mod sdk;
pub(crate) mod world;

use std::time::Duration;

use tokio::time::sleep;

use super::crowd::Crowd;
use super::lease::{self, LeaseClient};
use super::rate::measure_paced;
use super::{Goal, Size, count, judge};
use metasrv_tests::figures::Figures;
use world::{World, directory};

/// Time for which the fleet is observed after the leader was killed. A new leader moves regions after 10 s at the earliest.
const AFTER_KILL: Duration = Duration::from_secs(15);

/// Measures a fleet of `small` datanodes, and one of `size.nodes`.
pub async fn run(small: u64, size: Size, figures: &mut Figures) {
    let control_us = etcd_keepalive(size.with_nodes(small)).await;
    figures.add("default_etcd_keepalive_cpu_us", control_us, "us");
    let (mut growth, mut moved, mut expired) = (0.0_f64, 0.0, 0);
    for (mode, is_fenced, goal) in [("default", false, 0.5), ("fenced", true, 0.8)] {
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
        let datanodes = sdk::start(
            1..=small,
            &world.addrs(),
            &sdk::Roles { fences: is_fenced, ..Default::default() }.into(),
        );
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
    // The kernel reports CPU time in steps of 10 ms, so the few clients of a quick run can seem to cost nothing.
    let mut cpu_us = 0.0;
    for _ in 0..10 {
        cpu_us = measure_paced(etcd.process(0), &mut clients, Duration::from_secs(1), size).await.cpu_us;
        if cpu_us > 0.0 {
            break;
        }
    }
    cpu_us
}
