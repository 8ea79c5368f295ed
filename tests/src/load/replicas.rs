//! metasrv for these nodes, on a real etcd: one replica, or several that elect one.

use std::time::Duration;

use metasrv_proto::admin::SetMaintenanceRequest;

use crate::etcd::Etcd;
use crate::replica::Replica;
use crate::wait::{eventually, now};

/// A start with ten million routes that are made up first.
const LEADS: Duration = Duration::from_secs(240);

/// What `metasrv serve` is told beside its ports.
pub fn arguments(etcd: &Etcd, prefix: &str) -> Vec<String> {
    let endpoints = etcd.endpoints().join(",");
    ["--etcd-endpoints", &endpoints, "--prefix", prefix, "--log-level", "warn"].map(str::to_owned).to_vec()
}

/// A replica under a name of its own on this prefix, which does not run yet.
pub fn replica(etcd: &Etcd, name: &str, prefix: &str) -> Replica {
    Replica::new(name, arguments(etcd, prefix))
}

/// Waits until a replica leads and knows of so many regions; says how long that took.
pub async fn leads(replica: &Replica, regions: u64) -> Duration {
    let began = now();
    let what = format!("{} leads with {regions} regions", replica.name);
    eventually(LEADS, &what, async || {
        let status = replica.status().await.map_err(|status| status.to_string())?;
        let known = replica.metric("metasrv_regions").await?;
        if status.role == "leader" && known as u64 == regions {
            return Ok(());
        }
        Err(format!("{}, with {known} regions", status.role))
    })
    .await;
    now().since(began)
}

/// Nodes that are silent while another server is measured stay where they are.
pub async fn hold_failovers(replica: &Replica) {
    let request = SetMaintenanceRequest { on: true, reason: "for make bench".to_owned() };
    if let Err(status) = replica.operations().set_maintenance(request).await {
        panic!("maintenance mode cannot be switched on: {status}");
    }
}

/// Waits until a replica holds the state in its mirror.
pub async fn mirrors(replica: &Replica) {
    eventually(LEADS, &format!("{} holds the state", replica.name), async || {
        match replica.metric("metasrv_mirror_revision").await? {
            0.0 => Err("it holds nothing".to_owned()),
            _ => Ok(()),
        }
    })
    .await;
}

/// Which replica leads, with all routes.
pub async fn leader(replicas: &[Replica], all: u64) -> usize {
    eventually(LEADS, "a replica leads with all routes", async || {
        for (index, replica) in replicas.iter().enumerate() {
            let leads = replica.status().await.is_ok_and(|status| status.role == "leader");
            if leads && replica.metric("metasrv_regions").await.is_ok_and(|known| known as u64 == all) {
                return Ok(index);
            }
        }
        Err("none does".to_owned())
    })
    .await
}
