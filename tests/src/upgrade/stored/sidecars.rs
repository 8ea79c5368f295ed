//! Writes the records of an etcd with sidecars: automatic node ids and a quarantined region.

use std::path::Path;
use std::time::Duration;

use metasrv_proto::admin::NodeLeaseRecord;
use metasrv_store::store::Store as _;

use super::Records;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::sidecar::Apps;
use crate::space::store;
use crate::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Writes the records. Of the two regions, region 2 has crashed the applications.
pub async fn write(programs: &Programs, file: &Path) {
    let builder = Cluster::builder().timing("2s", "5s", "500ms");
    let cluster = builder.programs(std::slice::from_ref(programs)).start().await;
    let mut apps = Apps::new(cluster.directory(), &format!("--metasrv {} --work", cluster.addrs()[0]));
    apps.programs = programs.clone();
    let mut sidecars = [apps.start("--regions 2").await, apps.start("").await];
    cluster.all_writable(2, TIMEOUT).await;
    apps.set(serde_json::json!({ "crash": ["work", 2], "again_ms": 200 }));
    let store = store(cluster.etcd.as_ref().expect("an etcd"));
    let records = eventually(TIMEOUT, "the quarantine is stored for a running sidecar", async || {
        for sidecar in &mut sidecars {
            if !sidecar.process.is_running() {
                *sidecar = apps.start("").await;
            }
        }
        let records = Records::of(store.list("/metasrv/").await.expect("etcd lists its keys"));
        let leases = records.messages::<NodeLeaseRecord>("lease/");
        let mut holders =
            leases.iter().filter(|(_, lease)| lease.quarantined.iter().any(|it| it.region_id == 2));
        let is_stored = holders
            .any(|(_, lease)| sidecars.iter_mut().any(|it| it.addr == lease.addr && it.process.is_running()));
        if is_stored { Ok(records) } else { Err(format!("{leases:?}")) }
    })
    .await;
    records.write(file);
}
