//! Writes the archive of an installation that `metactl recover` has brought back, and in which a region has moved between sidecars.
//!
//! | In the archive | Since 6167c3c |
//! | --- | --- |
//! | `records.txt` | The installation's record names the installation that it replaced, and events name sidecars |
//! | `regions/` | The folder `catalog` exists and is empty, because the directory's only region belongs to no keyspace |

use std::path::Path;
use std::time::Duration;

use metasrv_proto::admin::{EventsRecord, InstallationRecord, StoredEvent};
use metasrv_store::store::Store as _;

use super::Records;
use super::disk::{Put, pack, put};
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::sidecar::{Apps, KEYSPACE};
use crate::space::store;
use crate::upgrade::user::User;
use crate::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Writes the archive. The sidecars and their keyspace are gone by then, so only the events have their names.
pub async fn write(programs: &Programs, archive: &Path) {
    let builder =
        Cluster::steady().argument("--region-lease", "5s").argument("--heartbeat-interval", "500ms");
    let mut cluster = builder.datanodes(1).programs(std::slice::from_ref(programs)).start().await;
    let user = User::new(programs, &cluster.addrs());
    cluster.connected(&[1]).await;
    let region = cluster.create_regions(1, Some(1)).await[0].region_id;
    let acknowledged = Put { region, key: "ada".to_owned(), value: "lovelace".to_owned() };
    put(&cluster.datanode(1).addr(), &acknowledged).await;

    // The restarted replica creates another installation in the empty etcd. The paused datanode cannot dispute that.
    cluster.datanode(1).process().signal(rustix::process::Signal::STOP);
    cluster.replicas[0].kill();
    cluster.etcd.as_mut().expect("an etcd").erase().await;
    cluster.start_replica(0);
    cluster.leader().await;
    let interim = installation(&read(&cluster).await).installation;
    cluster.datanode(1).process().signal(rustix::process::Signal::CONT);
    user.metactl("recover --yes --timeout 90s").await;
    cluster.all_writable(1, TIMEOUT).await;
    user.metactl("balance advise").await;

    let mut apps = Apps::new(cluster.directory(), &format!("--metasrv {} --key host", cluster.addrs()[0]));
    apps.programs = programs.clone();
    let first = apps.start("--host web-1 --regions 1").await;
    cluster.all_writable(2, TIMEOUT).await;
    let second = apps.start("--host web-2").await;
    let moved = user.metactl(&format!("keyspace show {KEYSPACE}")).await[0]["region_id"].clone();
    user.metactl(&format!("region migrate {moved} --to {} --wait", second.id)).await;
    user.metactl(&format!("keyspace drop {KEYSPACE} --yes")).await;
    for sidecar in [first, second] {
        sidecar.process.terminate(TIMEOUT).await;
    }
    eventually(TIMEOUT, "the sidecars have left", async || match user.metactl("node list").await {
        nodes if nodes.as_array().is_some_and(|nodes| nodes.len() == 1) => Ok(()),
        nodes => Err(nodes),
    })
    .await;

    cluster.replicas[0].kill();
    cluster.datanodes.clear();
    let (records, directory) = (read(&cluster).await, cluster.directory());
    assert_eq!(installation(&records).replaces, interim);
    assert!(
        events(&records).iter().any(|event| !event.from_node_name.is_empty()),
        "no event names a sidecar"
    );
    records.write(&directory.join("records.txt"));
    let Put { region, key, value } = acknowledged;
    std::fs::write(directory.join("puts.txt"), format!("{region} {key} {value}\n")).expect("a file");
    pack(archive, directory, &["records.txt", "regions", "datanode-1", "puts.txt"]).await;
}

/// Returns the record of the installation.
pub fn installation(records: &Records) -> InstallationRecord {
    records.messages("installation").pop().expect("the store has an installation").1
}

/// Returns all stored events.
pub fn events(records: &Records) -> Vec<StoredEvent> {
    records.messages::<EventsRecord>("timeline/").into_iter().flat_map(|(_, record)| record.events).collect()
}

async fn read(cluster: &Cluster) -> Records {
    let store = store(cluster.etcd.as_ref().expect("an etcd"));
    Records::of(store.list("/metasrv/").await.expect("etcd lists its keys"))
}
