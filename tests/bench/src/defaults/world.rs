//! Three replicas with default settings, on an etcd that has the routes of a fleet.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_proto::admin::SetMaintenanceRequest;
use tempfile::TempDir;
use tokio::time::sleep;

use crate::node::Datanode;
use crate::rate::median;
use crate::simulated::{Fleet, SETTLED};
use crate::{Size, count, replicas, routes, steady};
use metasrv_tests::etcd::Etcd;
use metasrv_tests::place::Place;
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::{eventually, now};

pub const PREFIX: &str = "/defaults";

/// Number of regions of each datanode.
pub const REGIONS: u64 = 50;

/// Time limit for all datanodes to become writable.
pub const WRITABLE: Duration = Duration::from_secs(120);

/// Returns the term that a replica leads. Panics if it does not lead.
async fn led_term(replica: &Replica) -> u64 {
    let metric = async |name| replica.metric(name).await.expect("the replica's metrics");
    assert_eq!(metric("metasrv_leader").await, 1.0, "{} has stopped leading", replica.name);
    metric("metasrv_term").await as u64
}

async fn route_changes(replica: &Replica) -> f64 {
    replica.metric("metasrv_route_changes_total").await.expect("the replica's metrics")
}

pub fn directory() -> TempDir {
    tempfile::Builder::new().prefix("metasrv-bench-").tempdir().expect("a directory")
}

/// Three replicas on an etcd that has the routes of a fleet.
pub struct World {
    pub replicas: Vec<Replica>,
    nodes: u64,
    /// Number of regions of all datanodes together.
    regions: u64,
    /// Whether the datanodes declare that their storage fences.
    pub is_fenced: bool,
    /// The route changes that each replica had seen when the fleet was complete.
    settled_route_changes: Vec<f64>,
    pub etcd: Etcd,
    pub directory: TempDir,
}

impl World {
    /// Starts the replicas. Failovers are held until [`World::settle`], because no datanode runs yet.
    pub async fn start(nodes: u64, is_fenced: bool) -> World {
        World::start_with(nodes, REGIONS, is_fenced).await
    }

    /// Like [`World::start`], with `each` regions for each datanode.
    pub async fn start_with(nodes: u64, each: u64, is_fenced: bool) -> World {
        let regions = nodes * each;
        let directory = directory();
        let etcd = Etcd::start_at(vec![Place::here()], steady::quota(), directory.path()).await;
        routes::write(&etcd, PREFIX, nodes, each).await;
        let mut replicas: Vec<Replica> =
            ["one", "two", "three"].map(|name| replicas::replica(&etcd, name, PREFIX)).into();
        replicas[0].start(directory.path());
        replicas::leads(&replicas[0], regions).await;
        replicas::hold_failovers(&replicas[0]).await;
        for replica in &mut replicas[1..] {
            replica.start(directory.path());
            replicas::mirrors(replica).await;
        }
        World { replicas, nodes, regions, is_fenced, settled_route_changes: Vec::new(), etcd, directory }
    }

    /// Starts the replicas and a simulated fleet, and waits until it has settled.
    pub async fn simulated(nodes: u64, is_fenced: bool, size: Size) -> (World, Fleet) {
        let mut world = World::start(nodes, is_fenced).await;
        let node =
            |id| Datanode::new(id, REGIONS, &Arc::default()).on_shared_storage().fencing(is_fenced).busy();
        let fleet = Fleet::start((1..=nodes).map(node).collect(), &world.replicas);
        world.settle(size).await;
        fleet.forget();
        world.forget_moves().await;
        (world, fleet)
    }

    /// Waits until all regions are writable and the datanodes have their connections, and then allows failovers.
    pub async fn settle(&self, size: Size) {
        eventually(WRITABLE, "every region is writable", async || {
            let status =
                self.replicas[self.leader().await].status().await.map_err(|status| status.to_string())?;
            let writable = status.assessment.map_or(0, |assessment| assessment.regions_confirmed);
            if writable == self.regions { Ok(()) } else { Err(format!("{writable} are")) }
        })
        .await;
        sleep(SETTLED.min(size.paced)).await;
        let request = SetMaintenanceRequest { on: false, reason: "for make bench".to_owned() };
        let mut operations = self.replicas[self.leader().await].operations();
        operations.set_maintenance(request).await.expect("maintenance mode ends");
    }

    pub fn addrs(&self) -> Vec<String> {
        self.replicas.iter().map(Replica::addr).collect()
    }

    pub async fn leader(&self) -> usize {
        replicas::leader(&self.replicas, self.regions).await
    }

    /// Returns the leader's CPU time for one datanode and one second, in microseconds, as the median of the rounds. A full round
    /// lasts ten seconds, in which each datanode's statistics are stored once. Panics if the leader changes.
    pub async fn leader_cpu_per_node(&self, size: Size) -> f64 {
        let leader = &self.replicas[self.leader().await];
        let term = led_term(leader).await;
        let datagrams = async || leader.metric("metasrv_lane_datagrams_total").await.unwrap_or(0.0);
        let (mut rounds, first, started) = (Vec::new(), datagrams().await, now());
        for _ in 0..size.rounds {
            let (cpu, began) = (leader.process().cpu_time(), now());
            sleep(size.round * 2).await;
            let share = (leader.process().cpu_time() - cpu).div_duration_f64(now().since(began));
            assert_eq!(led_term(leader).await, term, "the leader has changed during the measurement");
            rounds.push(share * 1e6 / count(self.nodes));
        }
        let rate = (datagrams().await - first) / now().since(started).as_secs_f64();
        println!(
            "{} datanodes, {rate:.0} datagrams a second: {rounds:.0?} us of the leader's CPU time each",
            self.nodes
        );
        median(rounds)
    }

    /// Returns the number of regions whose writers the leader confirms.
    pub async fn confirmed_regions(&self) -> u64 {
        let mut confirmed = 0;
        for replica in self.replicas.iter().filter(|replica| replica.process.is_some()) {
            let assessment = replica.status().await.ok().and_then(|status| status.assessment);
            confirmed = confirmed.max(assessment.map_or(0, |it| it.regions_confirmed));
        }
        confirmed
    }

    /// Makes [`World::moved_regions`] count from now on.
    pub async fn forget_moves(&mut self) {
        self.settled_route_changes = join_all(self.replicas.iter().map(route_changes)).await;
    }

    /// Returns the number of route changes since the fleet was complete, as the running replicas have seen them.
    pub async fn moved_regions(&self) -> f64 {
        let mut moved = 0.0_f64;
        for (replica, before) in self.replicas.iter().zip(&self.settled_route_changes) {
            if replica.process.is_some() {
                moved = moved.max(route_changes(replica).await - before);
            }
        }
        moved
    }

    /// Kills the leader, and returns its term.
    pub async fn kill_leader(&mut self) -> u64 {
        let leader = self.leader().await;
        let term = self.replicas[leader].status().await.expect("the leader's status").term;
        self.replicas[leader].kill();
        term
    }
}
