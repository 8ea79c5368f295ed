//! A storage that does not fence, in fencing mode, beside a replica that would apply the mode to every storage.

use std::time::Duration;

use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::metactl;
use crate::sidecar::Apps;
use crate::wait::throughout;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that no storage is exempted while an old replica campaigns, that an old replica does not lead while one is
/// exempt, and that it leads again after `fencing off`.
pub async fn run(old: &Programs, new: &Programs) {
    let mut cluster = Cluster::builder().replicas(2).programs(&[new.clone(), old.clone()]).start().await;
    assert_eq!(metactl::on(&cluster, "fencing on").await.code, 0);
    let mut apps = Apps::new(cluster.directory(), &format!("--metasrv {}", cluster.addrs().join(",")));
    let sidecar = apps.spawn("--work --regions 1");
    sidecar.process.wait_for_log("cannot lead in fencing mode beside a storage that does not fence").await;
    cluster.replicas[1].terminate(TIMEOUT).await;
    let _sidecar = sidecar.joined().await;
    cluster.all_writable(1, TIMEOUT).await;

    cluster.replicas[0].terminate(TIMEOUT).await;
    cluster.start_replica(1);
    cluster.replicas[1].process().wait_for_log("format 3").await;
    throughout(Duration::from_secs(3), "the old replica does not lead", async || {
        match cluster.replicas[1].status().await {
            Ok(status) if status.role == "leader" => Err("it does"),
            _ => Ok(()),
        }
    })
    .await;
    cluster.replicas[1].kill();
    cluster.start_replica(0);
    cluster.all_writable(1, TIMEOUT).await;
    assert_eq!(metactl::on(&cluster, "fencing off").await.code, 0);
    cluster.replicas[0].terminate(TIMEOUT).await;
    cluster.start_replica(1);
    cluster.all_writable(1, TIMEOUT).await;
}
