//! A fleet of datanodes on the renewal lane.

use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::lossy::LossyNode;
use crate::wait::eventually;

const LIMIT: Duration = Duration::from_secs(60);

/// The largest fleet that uses the lane on a storage with leases.
pub const SMALL_FLEET: u32 = 250;

/// Starts one replica with default timing, and `size` datanodes that have ten regions each and send UDP renewals. A fleet above
/// [`SMALL_FLEET`] fences.
pub async fn fleet(size: u32) -> (Cluster, Vec<LossyNode>) {
    let fences = size > SMALL_FLEET;
    let cluster = Cluster::builder().start().await;
    let mut nodes = Vec::new();
    for id in 1..=size {
        nodes.push(LossyNode::start(&cluster.addrs(), id.into(), fences));
        sleep(Duration::from_millis(2)).await;
    }
    cluster.connected(&Vec::from_iter(1..=size.into())).await;
    cluster.create_regions(size * 10, None).await;
    cluster.all_writable(nodes.len() * 10, LIMIT).await;
    on_lane(&cluster, size).await;
    (cluster, nodes)
}

/// Waits until exactly so many datanodes use the lane.
pub async fn on_lane(cluster: &Cluster, nodes: u32) {
    eventually(LIMIT, &format!("{nodes} datanodes use the lane"), async || {
        match metric(cluster, "nodes").await {
            found if found == f64::from(nodes) => Ok(()),
            found => Err(found),
        }
    })
    .await;
}

/// The first replica's `metasrv_lane_…`.
pub async fn metric(cluster: &Cluster, name: &str) -> f64 {
    cluster.replicas[0].metric(&format!("metasrv_lane_{name}")).await.expect("a metric of the lane")
}
