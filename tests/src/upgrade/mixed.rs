//! What a cluster of two versions has to be able to do, under constant writes: a leader of one, followers of the other, and
//! datanodes of both. Then the leader dies, and one of the other version goes on where it stood.
//!
//! What stands in the store afterwards was written by both, and has to fit together in the eyes of both.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metasrv_proto::admin::{CreateRegionsRequest, MigrateRegionRequest};

use super::calls::Calls;
use super::rolling::{begin_drain, cordon, drain, emptied, ready};
use super::user::User;
use crate::binaries::Programs;
use crate::cluster::{Cluster, Leadership};
use crate::wait::eventually;
use crate::workload::book::Book;
use crate::workload::writer::Writers;

/// Datanodes: those with odd ids are of the leader's version.
const NODES: u64 = 4;

/// Regions on each of them.
const REGIONS: u32 = 3;

/// A failover, a migration, and room for a loaded machine.
const LONG: Duration = Duration::from_secs(60);

/// What an operator looks at first.
const LOOKS: [&str; 6] = ["status", "node list", "region list", "member list", "events", "fsck"];

/// Runs it all; the leader is of the first version, the others are of the second. Panics where something does not work;
/// returns the calls that were made.
pub async fn run(of_leader: &Programs, of_others: &Programs) -> Calls {
    let turns = [of_leader, of_others, of_others].map(Programs::clone);
    let mut cluster = Cluster::builder().etcd(3).replicas(3).programs(&turns).start().await;
    cluster.programs = vec![of_others.clone(), of_leader.clone()];
    for id in 1..=NODES {
        cluster.start_datanode(id);
    }
    let ids: Vec<u64> = (1..=NODES).collect();
    cluster.connected(&ids).await;
    let mut calls = Calls::to(&cluster);
    lead(&cluster, &mut calls).await;
    let mut world = World::begin(&cluster, calls).await;
    world.move_a_region(&cluster, 1, 2).await;
    world.move_a_region(&cluster, 2, 1).await;
    drain(&cluster, &mut world.calls, 3).await;
    cordon(&mut world.calls, 3, false).await;
    world.written().await;
    world.lose_a_datanode(&mut cluster, 4).await;
    world.lose_the_leader_while_it_drains(&mut cluster, 2).await;
    // Back to the version that led before: it reads what the other one has written meanwhile.
    lead(&cluster, &mut world.calls).await;
    world.written().await;
    // Regions are written to by what their nodes were granted before; the new leader knows it when it has heard of them.
    cluster.connected(&ids).await;
    world.look(&cluster, [of_leader, of_others]).await;
    let World { writers, calls } = world;
    let lost = writers.check(&writers.regions()).await.unwrap_or_else(|why| panic!("{why}"));
    assert!(lost.is_empty(), "acknowledged puts are gone: {lost:?}");
    calls
}

/// Makes the first replica lead.
async fn lead(cluster: &Cluster, calls: &mut Calls) {
    let wanted = cluster.replicas[0].name.clone();
    eventually(LONG, "every replica stands in the queue", async || {
        let members = calls.client.admin().list_members().await.map_err(|error| error.to_string())?;
        if members.len() == cluster.replicas.len() { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
    let Leadership { replica, term } = cluster.leader().await;
    if replica == 0 {
        return;
    }
    let admin = calls.client.admin();
    calls.made("transfer leadership", admin.transfer_leadership(&wanted, "an upgrade")).await;
    let next = cluster.leader_after(term).await;
    assert_eq!(next.replica, 0, "{next:?} leads, and not {wanted}");
}

struct World {
    writers: Writers,
    calls: Calls,
}

impl World {
    async fn begin(cluster: &Cluster, mut calls: Calls) -> World {
        let admin = calls.client.admin();
        let mut regions = BTreeSet::new();
        for id in 1..=NODES {
            let request = CreateRegionsRequest { count: REGIONS, node_id: Some(id), ..Default::default() };
            let created = calls.made("create regions", admin.create_regions(request)).await;
            regions.extend(created.into_iter().flatten().map(|region| region.region_id));
        }
        let nodes: BTreeMap<u64, String> = cluster.datanodes.iter().map(|it| (it.id, it.addr())).collect();
        let writers = Writers::start(regions, &nodes, Book::open(&cluster.addrs()).expect("addresses"));
        let world = World { writers, calls };
        world.written().await;
        world
    }

    /// Waits until every region is written to.
    async fn written(&self) {
        let all = self.writers.regions().into_iter().map(|region| (region, 0)).collect();
        self.writers.written(&all).await.unwrap_or_else(|why| panic!("{why}"));
    }

    /// The regions of a node, with their epochs.
    async fn regions(&self, cluster: &Cluster, node: u64) -> BTreeMap<u64, u64> {
        let regions = cluster.regions(cluster.leader().await.replica).await;
        let regions = regions.unwrap_or_else(|status| panic!("regions are not listed: {status}"));
        let of_node = regions.iter().filter(|region| region.node_id == node);
        of_node.map(|region| (region.region_id, region.epoch)).collect()
    }

    async fn move_a_region(&mut self, cluster: &Cluster, from: u64, to: u64) {
        let regions = self.regions(cluster, from).await;
        let (region_id, epoch) = regions.first_key_value().expect("a region to move");
        let request = MigrateRegionRequest {
            region_id: *region_id,
            to_node: Some(to),
            reason: "an upgrade".to_owned(),
        };
        let operations = self.calls.client.operations();
        self.calls.made("migrate a region", operations.migrate_region(request)).await;
        self.writers.written(&[(*region_id, *epoch)].into()).await.unwrap_or_else(|why| panic!("{why}"));
        assert_eq!(self.writers.last(*region_id).map(|put| put.node), Some(to), "region {region_id}");
    }

    /// Its regions go elsewhere when its lease is over; it comes back empty.
    async fn lose_a_datanode(&mut self, cluster: &mut Cluster, id: u64) {
        let regions = self.regions(cluster, id).await;
        assert!(!regions.is_empty(), "datanode {id} has no region to lose");
        let process = cluster.datanode(id).process.take();
        process.unwrap_or_else(|| panic!("datanode {id} does not run")).kill();
        self.writers.written(&regions).await.unwrap_or_else(|why| panic!("{why}"));
        cluster.start_datanode(id);
        let ids: Vec<u64> = (1..=NODES).collect();
        cluster.connected(&ids).await;
    }

    /// One version began a procedure and wrote down where it stands; the other goes on with it.
    async fn lose_the_leader_while_it_drains(&mut self, cluster: &mut Cluster, id: u64) {
        let before = cluster.leader().await;
        begin_drain(&mut self.calls, id).await;
        cluster.replicas[before.replica].kill();
        let next = cluster.leader_after(before.term).await;
        assert_ne!(next.replica, before.replica);
        emptied(cluster, id).await;
        cordon(&mut self.calls, id, false).await;
        cluster.start_replica(before.replica);
        ready(cluster, before.replica).await;
        self.written().await;
    }

    /// The tools of both versions understand whoever leads, and find nothing wrong in the store.
    async fn look(&self, cluster: &Cluster, versions: [&Programs; 2]) {
        for programs in versions {
            for line in LOOKS {
                let said = User::new(programs, &cluster.addrs()).attempt(line).await;
                assert_eq!(said.code, 0, "{}: {line}: {said:?}", programs.path("metactl").display());
            }
        }
    }
}
