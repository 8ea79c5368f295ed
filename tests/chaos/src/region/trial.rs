//! An isolated world on the shared directory, with one writer for each region in this process.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::CreateRegionsRequest;
use metasrv_tests::cluster::Leadership;
use metasrv_tests::workload::book::Book;
use metasrv_tests::workload::intervals::Intervals;
use metasrv_tests::workload::route_watch::RouteWatch;
use metasrv_tests::workload::storage::{inspect, missing};
use metasrv_tests::workload::writer::{Transport, Writers};

use super::RegionFault;
use super::priority::Precedence;
use crate::order::Scale;
use crate::storage::directory::SHARED;
use crate::world::outage::{Outage, Target};
use crate::world::{Setup, World};

/// Time in which every datanode sends two heartbeats.
const TWO_HEARTBEATS: Duration = Duration::from_secs(2);

/// Number of frontends that watch routes, besides the writers' own.
const FRONTENDS: usize = 2;

/// The world and its workload. The world stops last.
pub struct Trial {
    /// One writer for each region.
    pub writers: Writers,
    /// The writes that the datanodes have recorded.
    pub intervals: Intervals,
    /// Frontends that see every change of a route, and when it was committed.
    pub watch: RouteWatch,
    /// Shortens the long faults.
    pub quick: bool,
    /// The term in which a running datanode was last replaced, and the time.
    pub last_replacement: Option<(u64, BootTime)>,
    world: World,
    _precedence: Option<Precedence>,
}

impl Deref for Trial {
    type Target = World;

    fn deref(&self) -> &World {
        &self.world
    }
}

impl DerefMut for Trial {
    fn deref_mut(&mut self) -> &mut World {
        &mut self.world
    }
}

impl Trial {
    /// Starts the world for a fault, and waits until every region is written to.
    pub async fn start(scale: Scale, fault: RegionFault, quick: bool) -> Result<Trial, String> {
        let is_supervised = fault.is_supervised();
        let mut world = World::start(Setup {
            is_isolated: true,
            is_supervised,
            keeps_to_leases: fault.uses_leases(),
            records_intervals: true,
            ..Setup::default()
        })
        .await?;
        // The puts of such a fault take half of the machine, and milliseconds count. A quick run measures nothing.
        let (is_busy, addrs) = (fault.empties_a_node(), world.addrs());
        // The datanodes inherit the precedence, and the servers do not.
        let precedence = (is_busy && !quick).then(Precedence::take);
        for _ in 0..scale.nodes {
            world.add_datanode().await?;
        }
        world.wait_for_datanodes().await?;
        // A failover or a drain unpins a region, and the planner's moves would then count as the gaps and moves of a later round.
        world.command("balance off --reason chaos").await?;
        let mut regions = Vec::new();
        for id in world.ids() {
            let request =
                CreateRegionsRequest { count: scale.regions, node_id: Some(id), ..Default::default() };
            let created = world.meta.admin().create_regions(request).await;
            regions.extend(
                created
                    .map_err(|error| format!("cannot create regions: {error}"))?
                    .iter()
                    .map(|it| it.region_id),
            );
        }
        let nodes = world.datanodes.iter().map(|node| (node.id, node.addr.clone())).collect();
        let transport = if is_busy { Transport::Streams } else { Transport::Calls };
        let trial = Trial {
            writers: Writers::start_by(transport, regions, &nodes, Book::open(&addrs)?),
            intervals: Intervals::default(),
            watch: RouteWatch::start(FRONTENDS, &addrs, &world.etcd.endpoints(), "/metasrv"),
            quick,
            last_replacement: None,
            world,
            _precedence: precedence,
        };
        trial.settle().await?;
        // The leader relies on a port only after it has probed it.
        tokio::time::sleep(TWO_HEARTBEATS).await;
        Ok(trial)
    }

    /// Waits until the world has recovered, and every region is written to.
    pub async fn settle(&self) -> Result<Leadership, String> {
        let leader = self.recovered().await?;
        self.writers.written(&self.writers.regions().into_iter().map(|region| (region, 0)).collect()).await?;
        Ok(leader)
    }

    /// Reads back the puts to these regions, and returns the lost ones. Also reads the datanodes' records of their writes.
    pub async fn read_back(&mut self, regions: &[u64]) -> Result<Vec<String>, String> {
        self.intervals.read(&self.world.interval_files())?;
        self.writers.check(regions).await
    }

    /// Stops the writers and the datanodes. Returns the datanodes' records of their writes, and the puts that the storage lacks.
    pub async fn finish(self) -> Result<(Intervals, Vec<String>), String> {
        let Trial { writers, mut intervals, mut world, .. } = self;
        let told = writers.stop().await;
        intervals.read(&world.interval_files())?;
        // No put may be in progress while the files are read. A failed round may have left a datanode stopped.
        for id in world.ids() {
            let _ = world.fail(Target::Datanode(id), Outage::Kill);
        }
        let lost = inspect(&world.directory().join(SHARED)).and_then(|files| missing(&files, &told));
        let lost = world.explain(lost).await?;
        if !lost.is_empty() || !intervals.overlapping().is_empty() || intervals.accepted_late().0 > 0 {
            println!("logs are kept in {}", world.keep_logs().await);
        }
        Ok((intervals, lost))
    }
}
