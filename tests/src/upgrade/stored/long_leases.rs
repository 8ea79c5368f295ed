//! Writes the records of an etcd whose terms have lease lengths: a restore has waited for leases, and a leader has lengthened its own.

use std::path::Path;
use std::time::Duration;

use metasrv_proto::admin::TermRecord;
use metasrv_store::store::Store as _;

use super::Records;
use super::nodes::Nodes;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::space::store;
use crate::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);

/// The length of the last leader's leases. Its setting is a quarter of that.
pub const LEASE_MS: u64 = 12_000;

/// Writes the records. The datanodes 1 to 4 count as a large fleet, and datanode 1 has the only region.
pub async fn write(programs: &Programs, file: &Path) {
    let builder = Cluster::builder().timing("2s", "3s", "1s").argument("--full-rate-nodes", "1");
    let mut cluster = builder.programs(std::slice::from_ref(programs)).start().await;
    let _nodes = Nodes::start(&cluster.addrs(), 1..=4);
    cluster.connected(&[1, 2, 3, 4]).await;
    cluster.create_regions(1, Some(1)).await;
    cluster.replicas[0].terminate(TIMEOUT).await;
    let endpoints = cluster.etcd.as_ref().expect("an etcd").endpoints().join(",");
    for command in ["save saved", "restore saved --replace --yes"] {
        let line = format!("metactl snapshot {command} --etcd-endpoints {endpoints}");
        programs.succeed(cluster.directory(), &line).await;
    }
    cluster.start_replica(0);
    let store = store(cluster.etcd.as_ref().expect("an etcd"));
    let records = eventually(TIMEOUT, "both lease lengths are stored", async || {
        let records = Records::of(store.list("/metasrv/").await.expect("etcd lists its keys"));
        if has_lease_lengths(&records) { Ok(records) } else { Err(format!("{:?}", terms(&records))) }
    })
    .await;
    records.write(file);
}

/// Returns whether one term record has a restore's wait, and the last one a lengthened lease.
pub fn has_lease_lengths(records: &Records) -> bool {
    let terms = terms(records);
    terms.iter().any(|term| term.restore_waited_ms > 0)
        && terms.last().is_some_and(|term| term.configured_lease_ms > 0 && term.region_lease_ms == LEASE_MS)
}

fn terms(records: &Records) -> Vec<TermRecord> {
    records.messages("term/record/").into_iter().map(|(_, record)| record).collect()
}
