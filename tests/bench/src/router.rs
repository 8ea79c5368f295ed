//! The part `router`: what it costs a frontend to go by keys. How many of them a `Router` finds in a second, and how many puts go through it beside puts
//! to an address that is known.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use metasrv_client::{MetaClient, MetaClientConfig, Role, Router};
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{CreateKeyspaceRequest, PutRequest};
use rustix::time::{ClockId, clock_gettime};
use tonic::transport::Channel;

use super::rate::median;
use super::{Goal, Size, count, judge, replicas, routes};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::figures::Figures;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::now;

/// A call to metasrv, and a put.
const LIMIT: Duration = Duration::from_secs(30);

/// Regions among which keys are found, and in a quick run.
const MANY: (u64, u64) = (100_000, 1_000);

/// Keys that are found in a round.
const KEYS: u64 = 1_000_000;

/// Rounds of lookups, of which the one in the middle counts.
const ROUNDS: u64 = 5;

/// Writers that put at the same time.
const WRITERS: u64 = 32;

/// Regions that they put to.
const REGIONS: u32 = 16;

/// Each round of the other parts is so many pairs of short ones here: the machine is busier at one moment than at the next.
const PAIRS: u32 = 10;

/// All of it.
pub async fn run(size: Size, figures: &mut Figures) {
    let cluster = Cluster::builder().datanodes(1).start().await;
    cluster.connected(&[1]).await;
    lookups(&cluster, figures).await;
    puts(size, &cluster, figures).await;
}

async fn router(addr: String, keyspace: &str) -> Router {
    let client = MetaClient::try_new(MetaClientConfig::new([addr], Role::Frontend, 0));
    let client = client.unwrap_or_else(|error| panic!("no client: {error}"));
    match client.keyspace(keyspace, LIMIT).await {
        Ok(router) => router,
        Err(error) => panic!("keyspace {keyspace} cannot be used: {error}"),
    }
}

/// Random keys among many regions, on one thread.
async fn lookups(cluster: &Cluster, figures: &mut Figures) {
    const PREFIX: &str = "/lookups";
    let Some(etcd) = &cluster.etcd else { panic!("the cluster has no etcd") };
    let regions = if figures.of_a_quick_run { MANY.1 } else { MANY.0 };
    println!(
        "keys at random in a keyspace of {regions} regions, by the processor time of the thread that looks for them:"
    );
    routes::write_keyspace(etcd, PREFIX, "lookups", 1, regions).await;
    let mut replica = replicas::replica(etcd, "lookups", PREFIX);
    replica.start(cluster.directory());
    replicas::leads(&replica, regions).await;
    let router = router(replica.addr(), "lookups").await;
    // It has nothing more to do, and would look for the datanode of these regions.
    drop(replica);
    let rates = (0..ROUNDS).map(|round| {
        let keys: Vec<String> = (0..KEYS).map(|_| format!("user-{}", rand::random::<u32>())).collect();
        let began = processor_time();
        let found = keys.iter().filter(|key| router.locate(key.as_bytes()).is_some()).count();
        let took = processor_time() - began;
        assert_eq!(found, keys.len(), "each key has a region");
        let rate = count(KEYS) / took.as_secs_f64();
        println!("round {}: {rate:.0} a second", round + 1);
        rate
    });
    let rate = tokio::task::block_in_place(|| median(rates));
    judge(figures, "router_lookups_per_s", rate.round(), "1/s", Goal::AtLeast(1e6));
}

/// Of this thread: what else the machine does meanwhile does not count.
fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_else(|_| panic!("a thread has used {time:?}"))
}

/// A key, and where it is put without a router.
struct Known {
    key: Vec<u8>,
    region_id: u64,
}

/// The same puts, in turns: to the datanode that is known to have the key, and through the router.
async fn puts(size: Size, cluster: &Cluster, figures: &mut Figures) {
    println!("{WRITERS} writers to one datanode, in turns: to its address, and through a router:");
    let router = {
        let request = CreateKeyspaceRequest {
            name: "puts".to_owned(),
            hashed: true,
            regions: REGIONS,
            ..Default::default()
        };
        let addr = cluster.addrs().remove(0);
        let client = MetaClient::try_new(MetaClientConfig::new([addr.clone()], Role::Frontend, 0));
        let client = client.unwrap_or_else(|error| panic!("no client: {error}"));
        if let Err(error) = client.keyspaces().create(request).await {
            panic!("the keyspace cannot be created: {error}");
        }
        cluster.all_writable(usize::try_from(REGIONS).unwrap_or(usize::MAX), LIMIT).await;
        router(addr, "puts").await
    };
    let keys: Vec<Vec<u8>> = (0..1_000).map(|number| format!("user-{number}").into_bytes()).collect();
    let known = keys.into_iter().map(|key| match router.locate(&key) {
        Some(route) => Known { region_id: route.region_id, key },
        None => panic!("a key has no region"),
    });
    let known: Arc<Vec<Known>> = Arc::new(known.collect());
    let addr: Arc<str> = Arc::from(cluster.datanodes[0].addr());
    let datanode = KeyValueClient::new(channel(&addr));
    // As a frontend has them: by address.
    let datanodes = Arc::new(HashMap::from([(addr, datanode.clone())]));

    let direct = async |known: &Known| put(datanode.clone(), known.region_id, &known.key).await;
    let routed = async |known: &Known| {
        let put = async |route: metasrv_client::Route| {
            let Some(datanode) = datanodes.get(&route.node_addr) else {
                return Err(tonic::Status::internal(format!("there is no datanode {}", route.node_addr)));
            };
            put(datanode.clone(), route.region_id, &known.key).await
        };
        router.call(&known.key, LIMIT, put).await.map_err(|error| tonic::Status::internal(error.to_string()))
    };
    let length = size.round / PAIRS;
    let rounds = size.rounds * usize::try_from(PAIRS).unwrap_or(1);
    let (mut rates, mut ratios) = ((Vec::new(), Vec::new()), Vec::new());
    // What happens at the first puts only belongs to neither.
    rate(&known, length, &direct).await;
    for round in 0..rounds {
        // Each of them is the first one every second time.
        let (one, other) = if round % 2 == 0 {
            let one = rate(&known, length, &direct).await;
            (one, rate(&known, length, &routed).await)
        } else {
            let other = rate(&known, length, &routed).await;
            (rate(&known, length, &direct).await, other)
        };
        rates.0.push(one);
        rates.1.push(other);
        ratios.push(other / one);
    }
    println!("medians of {rounds}: {:.0} and {:.0} puts a second", median(rates.0), median(rates.1));
    judge(figures, "router_overhead_ratio", median(ratios), "ratio", Goal::AtLeast(0.95));
}

async fn put(mut datanode: KeyValueClient<Channel>, region_id: u64, key: &[u8]) -> Result<(), tonic::Status> {
    let request = PutRequest { region_id, key: key.to_vec(), value: vec![0; 100] };
    datanode.put(request).await.map(drop)
}

/// Puts a second of all writers.
async fn rate(
    known: &[Known],
    length: Duration,
    put: &impl AsyncFn(&Known) -> Result<(), tonic::Status>,
) -> f64 {
    let (began, done) = (now(), AtomicU64::new(0));
    let writers = (0..WRITERS).map(async |writer| {
        let mut keys = known.iter().cycle().skip(usize::try_from(writer * 31).unwrap_or(0));
        while now().since(began) < length {
            let Some(key) = keys.next() else { return };
            if let Err(status) = put(key).await {
                panic!("a put failed: {status}");
            }
            done.fetch_add(1, Ordering::Relaxed);
        }
    });
    join_all(writers).await;
    count(done.into_inner()) / now().since(began).as_secs_f64()
}
