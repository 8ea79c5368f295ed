//! Followers in a real cluster: etcd, replicas, `metactl` and three reference datanodes on a shared directory.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_client::MetaClient;
use metasrv_proto::admin::{GetRequest, ListEventsRequest, Region};
use metasrv_store::schema::keys::Keys;
use metasrv_store::store::{Record, Store as _};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::copies::{datanode_status, probe_health, wait_until_warm};
use metasrv_tests::object::client::{Keyspace, Writers};
use metasrv_tests::wait::{eventually, throughout};
use metasrv_tests::{metactl, space};
use rustix::process::Signal;
use serde_json::Value;

const LONG: Duration = Duration::from_secs(60);

const DATANODES: [u64; 3] = [1, 2, 3];

/// One key in each region of the keyspace `orders`.
const KEYS: [&str; 3] = ["a", "i", "q"];

/// Time for which a quiet cluster is watched. It covers ten heartbeats of each datanode, and two follow intervals.
const REST: Duration = Duration::from_secs(2);

/// A cluster with the keyspace `orders` with one region on each datanode.
struct World {
    cluster: Cluster,
    meta: MetaClient,
    orders: Keyspace,
}

impl World {
    /// The lease is long, so that a loaded machine causes no failover.
    async fn start(replicas: usize, followers: usize) -> World {
        let builder = Cluster::builder().replicas(replicas).datanodes(DATANODES.len());
        let cluster = builder.timing("10s", "30s", "200ms").argument("--renewal-lane", "off").start().await;
        cluster.connected(&DATANODES).await;
        let create =
            format!("keyspace create orders --range --at h --at p --followers {followers} --wait -o json");
        metactl::on(&cluster, &create).await.json();
        let meta = MetaClient::frontend(cluster.addrs()).unwrap();
        let orders = Keyspace::connect(&cluster.addrs(), "orders", [].into()).await.unwrap();
        World { cluster, meta, orders }
    }

    async fn metactl(&self, line: &str) -> Value {
        metactl::on(&self.cluster, &format!("{line} -o json")).await.json()
    }

    async fn warm(&self, followers: usize) -> Vec<Region> {
        wait_until_warm(&self.meta, followers).await.unwrap()
    }

    fn addr(&self, id: u64) -> String {
        self.cluster.datanodes.iter().find(|datanode| datanode.id == id).unwrap().addr()
    }

    /// Returns the number of regions that these datanodes' processes have loaded.
    async fn loads(&self, ids: &[u64]) -> u64 {
        let mut loads = 0;
        for id in ids {
            loads += datanode_status(&self.addr(*id)).await.unwrap().region_loads;
        }
        loads
    }

    async fn placement_records(&self) -> Vec<Record> {
        let store = space::store(self.cluster.etcd.as_ref().unwrap());
        store.list(&Keys::new("/metasrv").placements()).await.unwrap().records
    }

    async fn failovers(&self) -> usize {
        let events = self.meta.operations().events(ListEventsRequest::default()).await.unwrap();
        events.iter().filter(|event| event.kind == "region_failed_over").count()
    }

    /// Waits until the datanodes hold this number of followers in all.
    async fn wait_for_open_followers(&self, wanted: u64) {
        eventually(LONG, &format!("{wanted} followers are open"), async || {
            let mut open = 0;
            for id in DATANODES {
                open += datanode_status(&self.addr(id)).await?.followers;
            }
            if open == wanted { Ok(()) } else { Err(format!("{open} are")) }
        })
        .await;
    }

    /// Waits until every region that the datanode led is writable at its former follower.
    async fn wait_for_promotions(&self, before: &[Region], id: u64) {
        let led: Vec<&Region> = before.iter().filter(|region| region.node_id == id).collect();
        assert!(!led.is_empty(), "datanode {id} leads nothing: {before:?}");
        for old in led {
            let new = eventually(LONG, "the region is writable elsewhere", async || {
                let regions = self.meta.admin().list_regions(None).await.unwrap().regions;
                let new = regions.into_iter().find(|region| region.region_id == old.region_id).unwrap();
                if new.writable && new.node_id != id { Ok(new) } else { Err(format!("{new:?}")) }
            })
            .await;
            assert_eq!(new.node_id, old.followers[0].node_id, "from {old:?} to {new:?}");
        }
    }

    /// Reads a key strictly at the follower of its region. The first result counts: only refusals are retried.
    async fn read_at_follower(&self, key: &str) -> Option<Vec<u8>> {
        eventually(LONG, "the follower serves a read", async || {
            let mut route = self.orders.locate(key);
            let follower = route.followers.first().ok_or("the route lists no follower")?.clone();
            (route.node_id, route.node_addr) = (follower.node_id, follower.node_addr);
            let request = GetRequest { region_id: route.region_id, key: key.into(), max_age_ms: Some(0) };
            let response =
                self.orders.datanode(&route).get(request).await.map_err(|status| status.to_string())?;
            Ok::<_, String>(response.into_inner().value)
        })
        .await
    }
}

/// Returns the datanodes that hold a copy of a region, including its leader.
fn copies(region: &Region) -> BTreeSet<u64> {
    region.followers.iter().map(|follower| follower.node_id).chain([region.node_id]).collect()
}

fn others(id: u64) -> Vec<u64> {
    DATANODES.into_iter().filter(|other| *other != id).collect()
}

async fn assert_nothing_lost(writers: Writers) {
    writers.progress().await.unwrap();
    let (acknowledged, lost) = writers.finish().await.unwrap();
    assert!(acknowledged > 0 && lost.is_empty(), "of {acknowledged} puts, these are lost: {lost:?}");
}

/// Goal: followers load once, cost no write at rest, survive a change of leader, and leave nothing behind. Method: `metactl` sets
/// them on a keyspace and on plain regions, and later sets 0; the loads and the records in etcd are compared at each step.
#[tokio::test(flavor = "multi_thread")]
async fn followers_are_set_kept_across_leaders_and_removed() {
    let world = World::start(2, 0).await;
    world.metactl("region create --count 2 --group logs --wait").await;
    world.warm(0).await;
    assert_eq!(world.placement_records().await, []);
    let leader_loads = world.loads(&DATANODES).await;

    world.metactl("keyspace set orders --followers 1").await;
    assert_eq!(world.metactl("region set --group logs --followers 1").await["changed"], 2);
    let regions = world.warm(1).await;
    assert!(regions.iter().all(|region| copies(region).len() == 2), "{regions:?}");
    eventually(LONG, "metactl shows five warm followers", async || {
        let (status, rows) = (world.metactl("status").await, world.metactl("region list").await);
        let is_warm = |row: &&Value| row["wanted_followers"] == 1 && row["followers"][0]["state"] == "warm";
        let is_shown = rows.as_array().unwrap().iter().filter(is_warm).count() == 5
            && status["followers_wanted"] == 5
            && status["followers_warm"] == 5;
        if is_shown { Ok(()) } else { Err(format!("{status} {rows}")) }
    })
    .await;
    let (records, loads) = (world.placement_records().await, world.loads(&DATANODES).await);
    assert_eq!((records.len(), loads - leader_loads), (5, 5));

    // A record includes the revision of its last write.
    let is_unchanged = async || match (world.placement_records().await, world.loads(&DATANODES).await) {
        (now, loaded) if now == records && loaded == loads => Ok(()),
        changed => Err(format!("from {records:?} and {loads} loads to {changed:?}")),
    };
    throughout(REST, "nothing is written or loaded at rest", is_unchanged).await;
    let term = world.cluster.leader().await.term;
    world.meta.admin().transfer_leadership("", "a test").await.unwrap();
    world.cluster.leader_after(term).await;
    world.warm(1).await;
    throughout(REST, "the next leader keeps the copies", is_unchanged).await;

    world.metactl("keyspace set orders --followers 0").await;
    world.metactl("region set --group logs --followers 0").await;
    world.warm(0).await;
    world.wait_for_open_followers(0).await;
    eventually(LONG, "the records are deleted", async || match world.placement_records().await {
        records if records.is_empty() => Ok(()),
        records => Err(format!("{records:?}")),
    })
    .await;
    assert_eq!(world.loads(&DATANODES).await, loads);
    world.metactl("fsck").await;
}

/// Goal: a failover promotes the follower without a load, and the returning datanode is ready only once its copies are warm.
/// Method: a datanode is killed under writers, and restarted while metasrv is paused.
#[tokio::test(flavor = "multi_thread")]
async fn a_kill_promotes_the_follower_and_readiness_waits_for_the_copies() {
    let mut world = World::start(1, 1).await;
    let writers = Writers::start(&world.orders, KEYS);
    writers.progress().await.unwrap();
    let (before, loads) = (world.warm(1).await, world.loads(&others(1)).await);

    world.cluster.datanode(1).process.take().unwrap().kill();
    world.wait_for_promotions(&before, 1).await;
    writers.progress().await.unwrap();
    assert_eq!(world.loads(&others(1)).await, loads);

    world.cluster.replicas[0].process().signal(Signal::STOP);
    world.cluster.start_datanode(1);
    let addr = world.addr(1);
    let passes = async |flags: &[&str]| match probe_health(&addr, flags).await {
        probe if probe.code == 0 => Ok(()),
        probe => Err(probe.said),
    };
    eventually(LONG, "the datanode is healthy", async || passes(&[]).await).await;
    let not_ready = passes(&["--ready"]).await;
    assert!(not_ready.as_ref().is_err_and(|why| why.contains("warming up")), "{not_ready:?}");
    world.cluster.replicas[0].process().signal(Signal::CONT);
    eventually(LONG, "the datanode is ready", async || passes(&["--ready"]).await).await;
    let held = before.iter().filter(|region| copies(region).contains(&1)).count() as u64;
    let status = datanode_status(&addr).await.unwrap();
    assert_eq!((status.followers, status.region_loads), (held, held), "{status:?}");

    let after = world.warm(1).await;
    assert!(before.iter().map(copies).eq(after.iter().map(copies)), "from {before:?} to {after:?}");
    assert_eq!(world.loads(&others(1)).await, loads);
    assert_nothing_lost(writers).await;
}

/// Goal: an orderly stop and a drain move regions to their followers. The stopped datanode keeps its copies, and the drained one
/// loses them. Method: both under writers, with the loads of the other datanodes counted.
#[tokio::test(flavor = "multi_thread")]
async fn a_stop_keeps_the_copies_and_a_drain_replaces_them() {
    let mut world = World::start(1, 1).await;
    let writers = Writers::start(&world.orders, KEYS);
    writers.progress().await.unwrap();
    let (before, loads) = (world.warm(1).await, world.loads(&others(1)).await);

    assert!(world.cluster.datanode(1).process.take().unwrap().terminate(LONG).await.success());
    world.wait_for_promotions(&before, 1).await;
    world.cluster.start_datanode(1);
    let restarted = world.warm(1).await;
    assert!(before.iter().map(copies).eq(restarted.iter().map(copies)), "from {before:?} to {restarted:?}");
    assert_eq!(world.loads(&others(1)).await, loads);

    let loads = world.loads(&others(2)).await;
    world.metactl("node drain 2 --reason test --wait").await;
    let drained = world.warm(1).await;
    assert!(drained.iter().all(|region| copies(region) == [1, 3].into()), "{drained:?}");
    let replaced = restarted.iter().filter(|region| copies(region).contains(&2)).count() as u64;
    assert_eq!(world.loads(&others(2)).await - loads, replaced, "one load for each replaced copy");
    world.wait_for_open_followers(3).await;
    assert_eq!(world.failovers().await, 0);
    assert_nothing_lost(writers).await;
}

/// Goal: both halves of a split have followers with their keys, and a merge leaves one follower with all keys. Method: strict reads
/// at the followers of values that were put before and after each change.
#[tokio::test(flavor = "multi_thread")]
async fn followers_serve_the_new_ranges_after_a_split_and_a_merge() {
    let world = World::start(1, 1).await;
    let copies_of = |regions: &[Region], key: &str| {
        copies(regions.iter().find(|region| region.region_id == world.orders.locate(key).region_id).unwrap())
    };
    let assert_read = async |key: &str, value: &str| {
        assert_eq!(world.read_at_follower(key).await.as_deref(), Some(value.as_bytes()), "{key}");
    };
    for key in ["a", "e", "i"] {
        world.orders.put(key, b"first").await.unwrap();
    }
    let parent = copies_of(&world.warm(1).await, "a");

    world.metactl("keyspace split orders --at d --wait").await;
    assert_read("e", "first").await;
    world.orders.put("e", b"second").await.unwrap();
    assert_read("e", "second").await;
    assert_read("a", "first").await;
    let split = world.warm(1).await;
    assert_eq!((split.len(), world.placement_records().await.len()), (4, 4));
    assert_eq!([copies_of(&split, "a"), copies_of(&split, "e")], [parent.clone(), parent]);

    // These two regions have different leaders, so the merge begins with a migration.
    world.metactl("keyspace merge orders --at h --wait").await;
    assert_read("i", "first").await;
    world.orders.put("i", b"second").await.unwrap();
    assert_read("i", "second").await;
    assert_read("e", "second").await;
    assert_eq!(world.warm(1).await.len(), 3);
    // The leader deletes the record of the merged region only after two passes have found no route for it.
    eventually(LONG, "each region has one placement record", async || {
        match world.placement_records().await {
            records if records.len() == 3 => Ok(()),
            records => Err(format!("{records:?}")),
        }
    })
    .await;
    world.wait_for_open_followers(3).await;
    world.metactl("fsck").await;
}
