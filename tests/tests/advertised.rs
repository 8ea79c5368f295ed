//! An advertised address that leads elsewhere, and names that are given twice.

use std::time::Duration;

use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::replica::Replica;
use metasrv_tests::wait::eventually;

const LONG: Duration = Duration::from_secs(30);

/// Starts a further replica of the cluster, with these arguments.
async fn join(cluster: &mut Cluster, name: &str, further: &[&str]) {
    let endpoints = cluster.etcd.as_ref().unwrap().endpoints().join(",");
    let timing = ["--etcd-lease-ttl", "2s", "--region-lease", "2s", "--heartbeat-interval", "200ms"];
    let arguments = ["--etcd-endpoints", &endpoints].into_iter().chain(timing).chain(further.iter().copied());
    cluster.replicas.push(Replica::new(name, arguments.map(str::to_owned).collect()));
    let joined = cluster.replicas.len() - 1;
    cluster.start_replica(joined);
    cluster.replicas[joined].answers().await;
}

async fn status_says(cluster: &Cluster, parts: &[&str]) -> i32 {
    eventually(LONG, "status says what is wrong", async || {
        let status = metactl::on(cluster, "status").await;
        let is_told = parts.iter().all(|part| status.data.contains(part));
        if is_told { Ok(status.code) } else { Err(format!("{status:?}")) }
    })
    .await
}

/// Goal: a replica that no node reaches leaves leadership to the others. Method: one that advertises the address of another; that one
/// is killed and started again, so that there was nobody else to lead meanwhile; a region has a writer again soon.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_whose_address_leads_elsewhere_does_not_lead_beside_others() {
    let mut cluster = Cluster::builder().datanodes(1).timing("2s", "2s", "200ms").start().await;
    cluster.connected(&[1]).await;
    cluster.create_regions(2, None).await;
    cluster.all_writable(2, LONG).await;
    let addr = cluster.replicas[0].addr();
    join(&mut cluster, "astray", &["--advertise-addr", &addr]).await;
    let code =
        status_says(&cluster, &["unreachable_address", "another process responds at that address", &addr])
            .await;
    assert_eq!(code, 10);
    eventually(LONG, "it leaves the queue", async || {
        let role = cluster.replicas[1].status().await.map_err(|status| status.to_string())?.role;
        if role == "candidate" { Ok(()) } else { Err(role) }
    })
    .await;
    metactl::on(&cluster, "leader transfer --to astray")
        .await
        .fails(1, &["no other replica is in the election"]);
    assert_eq!(cluster.leader().await.replica, 0);

    cluster.replicas[0].kill();
    eventually(LONG, "somebody leads, though nobody finds it", async || {
        let role = cluster.replicas[1].status().await.map_err(|status| status.to_string())?.role;
        if role == "leader" { Ok(()) } else { Err(role) }
    })
    .await;
    cluster.start_replica(0);
    eventually(LONG, "the one that nodes find leads", async || {
        let leader = cluster.leader().await;
        if leader.replica == 0 { Ok(()) } else { Err(format!("{leader:?}")) }
    })
    .await;
    cluster.all_writable(2, LONG).await;
}

/// Goal: replicas that cannot be told apart are told of, and nothing is guessed. Method: two of one name, and two of one address.
#[tokio::test(flavor = "multi_thread")]
async fn two_replicas_of_one_name_are_told_of_and_none_of_them_is_chosen() {
    let mut cluster = Cluster::builder().timing("10s", "2s", "200ms").start().await;
    join(&mut cluster, "metasrv-0", &[]).await;
    let second = cluster.replicas[1].addr();
    status_says(&cluster, &["duplicate_replica_name", "two replicas have this name", &second]).await;
    let members = metactl::on(&cluster, "member list -o json").await.rows();
    let roles: Vec<_> = members.iter().map(|member| member["role"].as_str().unwrap()).collect();
    assert_eq!(roles, ["leader", "follower"]);
    let before = cluster.leader().await;
    metactl::on(&cluster, "leader transfer --to metasrv-0").await.fails(5, &["several replicas", &second]);
    assert_eq!(cluster.leader().await, before);
}
