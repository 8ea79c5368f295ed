//! Sidecars, whose storage does not fence, beside the old version.

use std::time::Duration;

use super::user::User;
use crate::binaries::Programs;
use crate::cluster::Cluster;
use crate::http;
use crate::sidecar::{Apps, late_work};
use crate::wait::eventually;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that sidecars of both versions forward requests and hand regions over to each other, under a leader of each version.
pub async fn run(old: &Programs, new: &Programs) {
    let mut cluster = Cluster::builder().replicas(2).programs(&[new.clone(), old.clone()]).start().await;
    let mut apps = Apps::new(cluster.directory(), &format!("--metasrv {}", cluster.addrs().join(",")));
    let versions = [old, new];
    let (user, mut sidecars) = (User::new(new, &cluster.addrs()), Vec::new());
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
