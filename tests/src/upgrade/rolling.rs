//! A rolling restart, as a StatefulSet does it: the highest number first, each told to end, started again, and waited for
//! until it is ready; then the next. Nobody looks who leads.

use std::time::Duration;

use metasrv_proto::admin::{CordonNodeRequest, DrainNodeRequest, ListProceduresRequest, Node};

use super::calls::Calls;
use crate::binaries::Programs;
use crate::cluster::{Cluster, ELECTED};
use crate::wait::eventually;

/// A replica that was told to end does so within this time (docs/operate/monitoring.md), on a loaded machine too.
const ENDED: Duration = Duration::from_secs(20);

/// A drain of a few regions, and room for a loaded machine.
const DRAINED: Duration = Duration::from_secs(60);

/// Every replica, to these programs.
pub async fn replicas(cluster: &mut Cluster, to: &Programs) {
    for index in (0..cluster.replicas.len()).rev() {
        let status = cluster.replicas[index].terminate(ENDED).await;
        assert!(status.success(), "{} ended with {status}", cluster.replicas[index].name);
        cluster.replicas[index].programs = to.clone();
        cluster.start_replica(index);
        ready(cluster, index).await;
    }
}

/// Waits until a replica says that it is ready, as a probe asks it.
pub async fn ready(cluster: &Cluster, index: usize) {
    let replica = &cluster.replicas[index];
    eventually(ELECTED, &format!("{} is ready", replica.name), async || {
        let page = replica.http("/readyz?verbose").await?;
        if page.status == 200 { Ok(()) } else { Err(page.to_string()) }
    })
    .await;
}

/// Every member of etcd.
pub async fn etcd(cluster: &mut Cluster) {
    let Some(etcd) = cluster.etcd.as_mut() else { return };
    for member in (0..etcd.members()).rev() {
        etcd.terminate_member(member).await;
        etcd.start_member(member);
        etcd.ready().await;
    }
}

/// Every datanode that is a process, to these programs: drained, replaced, and let in again. Its regions move before, because an
/// operator said so, and each has a writer all the time.
pub async fn datanodes(cluster: &mut Cluster, to: &Programs, calls: &mut Calls) {
    let ids: Vec<u64> = cluster.datanodes.iter().map(|datanode| datanode.id).collect();
    for id in ids {
        drain(cluster, calls, id).await;
        let datanode = cluster.datanode(id);
        let process = datanode.process.take().unwrap_or_else(|| panic!("datanode {id} does not run"));
        process.terminate(ENDED).await;
        datanode.programs = to.clone();
        cluster.start_datanode(id);
        eventually(ELECTED, &format!("datanode {id} is back"), async || {
            let nodes = cluster.nodes(cluster.leader().await.replica).await;
            let nodes = nodes.map_err(|status| status.to_string())?;
            let is_back = |node: &Node| node.node_id == id && node.connected && node.health == "alive";
            if nodes.iter().any(is_back) { Ok(()) } else { Err(format!("{nodes:?}")) }
        })
        .await;
        cordon(calls, id, false).await;
    }
}

/// Begins to empty a node; returns when it is empty.
pub async fn drain(cluster: &Cluster, calls: &mut Calls, id: u64) {
    begin_drain(calls, id).await;
    emptied(cluster, id).await;
}

/// Begins to empty a node. A drain goes on by itself, whoever leads.
pub async fn begin_drain(calls: &mut Calls, id: u64) {
    let operations = calls.client.operations();
    let drain = DrainNodeRequest { node_id: id, reason: "an upgrade".to_owned(), ..Default::default() };
    calls.made("drain a node", operations.drain_node(drain)).await;
}

/// Waits until a node has no region, and nobody is at work on it.
pub async fn emptied(cluster: &Cluster, id: u64) {
    eventually(DRAINED, &format!("datanode {id} is empty"), async || {
        let leader = cluster.leader().await.replica;
        let regions = cluster.regions(leader).await.map_err(|status| status.to_string())?;
        let left = regions.iter().filter(|region| region.node_id == id).count();
        let procedures =
            cluster.replicas[leader].operations().list_procedures(ListProceduresRequest {}).await;
        let procedures = procedures.map_err(|status| status.to_string())?.into_inner().procedures.len();
        match (left, procedures) {
            (0, 0) => Ok(()),
            _ => Err(format!("{left} regions are left, {procedures} procedures are at work")),
        }
    })
    .await;
}

/// Cordons a node, or takes that back.
pub async fn cordon(calls: &mut Calls, id: u64, cordoned: bool) {
    let operations = calls.client.operations();
    let cordon =
        CordonNodeRequest { node_id: id, cordoned, reason: "an upgrade".to_owned(), ..Default::default() };
    calls.made("cordon", operations.cordon_node(cordon)).await;
}
