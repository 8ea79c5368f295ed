//! Measures the bytes that a busy and an idle `datanode` process make the leader put into etcd.

use std::time::Duration;

use futures_util::future::try_join_all;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};

use super::world::{REGIONS, WRITABLE};
use crate::{Goal, count, judge};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::figures::Figures;
use metasrv_tests::load::node::BUSY_READS;
use metasrv_tests::replica::channel;
use metasrv_tests::space::{PUT_BYTES, etcd_metric};

/// Seconds before the measurement, and of the measurement. Both are whole batches of statistics.
const SECONDS: (u64, u64) = (10, 30);

/// The same for idle datanodes. Both are whole cycles of their lease records.
const IDLE_SECONDS: (u64, u64) = (20, 40);

/// Number of idle datanodes. A lone datanode would write more, because some record is written in each lease period.
const IDLE_NODES: u64 = 4;

/// Prints `etcd_bytes_per_busy_node_s` and `etcd_bytes_per_idle_node_s`.
pub async fn run(figures: &mut Figures) {
    let [busy, idle] = if figures.of_a_quick_run { [(0, 2); 2] } else { [SECONDS, IDLE_SECONDS] };
    println!(
        "one datanode with {REGIONS} regions under the same load, and {IDLE_NODES} idle ones; by etcd's own count:"
    );
    let (busy, idle) = tokio::join!(measure(1, BUSY_READS, busy), measure(IDLE_NODES, 0, idle));
    judge(figures, "etcd_bytes_per_busy_node_s", busy.round(), "bytes", Goal::AtMost(250.0));
    judge(figures, "etcd_bytes_per_idle_node_s", idle.round(), "bytes", Goal::AtMost(42.0));
}

/// Returns the bytes for one datanode and one second. Each second, half of the regions get `reads` reads each.
async fn measure(nodes: u64, reads: i64, (warm_up, length): (u64, u64)) -> f64 {
    let cluster = Cluster::builder().datanodes(nodes as usize).start().await;
    cluster.connected(&Vec::from_iter(1..=nodes)).await;
    let regions = cluster.create_regions((REGIONS * nodes) as u32, None).await;
    cluster.all_writable(regions.len(), WRITABLE).await;
    let clients = Vec::from_iter(cluster.datanodes.iter().map(|it| KeyValueClient::new(channel(&it.addr()))));
    let client = |node_id: u64| clients[node_id as usize - 1].clone();
    for region in &regions {
        let put = PutRequest { region_id: region.region_id, key: "key".into(), value: vec![7; 1_000] };
        client(region.node_id).put(put).await.expect("a put to a writable region");
    }
    let etcd = cluster.etcd.as_ref().expect("an etcd");
    let (mut seconds, mut before) = (tokio::time::interval(Duration::from_secs(1)), 0.0);
    for second in 0..warm_up + length {
        seconds.tick().await;
        if second == warm_up {
            before = etcd_metric(etcd, PUT_BYTES).await;
        }
        let busy = regions.iter().filter(|region| (region.region_id + second).is_multiple_of(2));
        let reads = busy.flat_map(|region| (0..reads).map(move |_| region)).map(async |region| {
            let get = GetRequest { region_id: region.region_id, key: "key".into(), ..Default::default() };
            client(region.node_id).get(get).await
        });
        try_join_all(reads).await.expect("reads of writable regions");
    }
    seconds.tick().await;
    (etcd_metric(etcd, PUT_BYTES).await - before) / count(length * nodes)
}
