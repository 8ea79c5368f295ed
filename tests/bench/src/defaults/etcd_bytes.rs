//! Measures the bytes that one busy `datanode` process makes the leader put into etcd.

use std::time::Duration;

use futures_util::future::try_join_all;
use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::{GetRequest, PutRequest};

use super::world::{REGIONS, WRITABLE};
use crate::{Goal, judge};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::figures::Figures;
use metasrv_tests::load::node::BUSY_READS;
use metasrv_tests::replica::channel;
use metasrv_tests::space::{PUT_BYTES, etcd_metric};

/// Seconds of load before the measurement, and of the measurement. Both are whole batches of statistics.
const SECONDS: (u64, u64) = (10, 30);

/// Prints `etcd_bytes_per_busy_node_s`.
pub async fn run(figures: &mut Figures) {
    let (warm_up, length) = if figures.of_a_quick_run { (0, 2) } else { SECONDS };
    println!("one datanode with {REGIONS} regions under the same load, for {length} s; by etcd's own count:");
    let cluster = Cluster::builder().datanodes(1).start().await;
    cluster.connected(&[1]).await;
    let regions = cluster.create_regions(REGIONS as u32, None).await;
    cluster.all_writable(regions.len(), WRITABLE).await;
    let client = KeyValueClient::new(channel(&cluster.datanodes[0].addr()));
    for region in &regions {
        let put = PutRequest { region_id: region.region_id, key: "key".into(), value: vec![7; 1_000] };
        client.clone().put(put).await.expect("a put to a writable region");
    }
    let etcd = cluster.etcd.as_ref().expect("an etcd");
    let (mut seconds, mut before) = (tokio::time::interval(Duration::from_secs(1)), 0.0);
    for second in 0..warm_up + length {
        seconds.tick().await;
        if second == warm_up {
            before = etcd_metric(etcd, PUT_BYTES).await;
        }
        let busy = regions.iter().filter(|region| (region.region_id + second).is_multiple_of(2));
        let reads =
            busy.flat_map(|region| (0..BUSY_READS).map(|_| region.region_id)).map(async |region_id| {
                client.clone().get(GetRequest { region_id, key: "key".into(), ..Default::default() }).await
            });
        try_join_all(reads).await.expect("reads of writable regions");
    }
    seconds.tick().await;
    let bytes = (etcd_metric(etcd, PUT_BYTES).await - before) / length as f64;
    judge(figures, "etcd_bytes_per_busy_node_s", bytes.round(), "bytes", Goal::AtMost(250.0));
}
