//! Sidecars, whose storage does not fence, in fencing mode beside the old version.

use std::time::Duration;

use super::user::{SINCE_EC2F32E, User};
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::sidecar::{Apps, late_work};
use crate::wait::{eventually, throughout};
use crate::{http, metactl};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the check that fits the old version.
pub async fn run(old: &Programs, new: &Programs) {
    let cluster = Cluster::builder().replicas(2).programs(&[new.clone(), old.clone()]).start().await;
    assert_eq!(metactl::on(&cluster, "fencing on").await.code, 0);
    let apps = Apps::new(cluster.directory(), &format!("--metasrv {}", cluster.addrs().join(",")));
    if User::new(old, &cluster.addrs()).has(SINCE_EC2F32E).await {
        serve_together(cluster, apps, [old, new]).await;
    } else {
        bar_the_old_replica(cluster, apps).await;
    }
}

/// Checks that sidecars of both versions forward requests and hand regions over to each other, under a leader of each version.
async fn serve_together(mut cluster: Cluster, mut apps: Apps, versions: [&Programs; 2]) {
    let (user, mut sidecars) = (User::new(versions[1], &cluster.addrs()), Vec::new());
    for programs in versions {
        apps.programs = programs.clone();
        sidecars.push(apps.start("--work --route /rooms/{key} --regions 1").await);
        cluster.all_writable(1, TIMEOUT).await;
    }
    for _ in versions {
        let leader = cluster.leader().await;
        cluster.queue(leader).await;
        cluster.replicas[leader.replica].terminate(TIMEOUT).await;
        cluster.leader_after(leader.term).await;
        cluster.start_replica(leader.replica);
        for (owner, other) in [(&sidecars[1], &sidecars[0]), (&sidecars[0], &sidecars[1])] {
            user.metactl(&format!("region migrate 1 --to {} --wait", owner.id)).await;
            let echo = eventually(TIMEOUT, "a request is forwarded", async || {
                let reply = http::get(&other.addr, "/rooms/lobby").await?;
                if reply.status == 503 { Err(reply.body) } else { Ok(reply) }
            })
            .await;
            assert!(echo.body.contains(&format!("\"pid\": {},", owner.app)), "{echo}");
        }
    }
    let work = apps.calls("work");
    assert!(!work.is_empty() && late_work(&work).is_empty(), "{:?}", late_work(&work));
}

/// Checks that no storage is exempted while an old replica campaigns, that an old replica does not lead while one is
/// exempt, and that it leads again after `fencing off`.
async fn bar_the_old_replica(mut cluster: Cluster, mut apps: Apps) {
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
