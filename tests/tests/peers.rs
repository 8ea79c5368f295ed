//! Peers as they come: silent, too many, numbered from 0, with a wrong clock. None of them hurts another one.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use metasrv_proto::admin::ListRegionsRequest;
use metasrv_tests::binaries::{Programs, binary};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::node::{FakeNode, Identity};
use metasrv_tests::wait::{eventually, within};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tonic::Code;

const LONG: Duration = Duration::from_secs(30);

/// Goal: whoever opens all the connections that there are takes nothing from probes, is named, and has to go. Method: a replica with few
/// file descriptors, more connections that say nothing than it has, and a node that was there before and one that comes later.
#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_end_and_probes_are_answered_meanwhile() {
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("metasrv");
    let script = format!("#!/bin/sh\nulimit -n 128\nexec {} \"$@\"\n", binary("metasrv").display());
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let cluster = Cluster::builder().etcd(0).programs(&[Programs::at(directory.path())]).start().await;
    let replica = &cluster.replicas[0];
    let mut node = FakeNode::new(Identity::datanode(1));
    node.connect(&replica.addr()).await.unwrap();

    let connecting = (0..180).map(|_| TcpStream::connect(replica.addr()));
    let silent: Vec<TcpStream> = futures_util::future::try_join_all(connecting).await.unwrap();
    eventually(LONG, "it is said what is wrong", async || {
        let status = replica.status().await.map_err(|status| status.to_string())?;
        let is_said = status.conditions.iter().any(|condition| condition.name == "connections_exhausted");
        if is_said { Ok(()) } else { Err(format!("{:?}", status.conditions)) }
    })
    .await;
    let ready = replica.http("/readyz").await.unwrap();
    assert_eq!(ready.status, 200, "{ready}");
    // The probe was answered while silent connections were still open.
    assert!(replica.metric("metasrv_connections_ended_total").await.unwrap_or_default() < 180.0);
    assert_eq!(node.beat().await.unwrap().error_code(), 0);
    within(LONG * 2, "they are sent away", async {
        for mut connection in silent {
            // HTTP/2 begins with a word of the server's. How it ends makes no difference.
            let _ = connection.read_to_end(&mut Vec::new()).await;
        }
    })
    .await;
    FakeNode::new(Identity::datanode(2)).connect(&replica.addr()).await.unwrap();
    eventually(LONG, "each ended connection is counted", async || {
        let ended = replica.metric("metasrv_connections_ended_total").await?;
        if ended >= 180.0 { Ok(()) } else { Err(format!("{ended} are")) }
    })
    .await;
    let lines = replica
        .process()
        .wait_for_log("descriptor")
        .await
        .lines()
        .filter(|line| line.contains("descriptor"))
        .count();
    assert!(lines <= 20, "{lines} lines name the cause");
}

/// Goal: a client of GreptimeDB's schema with the id 0 is a node as any other. Method: a public peer with that id is given a region; one
/// of ours is told what to do.
#[tokio::test(flavor = "multi_thread")]
async fn a_public_datanode_may_have_the_id_0() {
    let cluster = Cluster::steady().start().await;
    let addr = cluster.replicas[0].addr();
    let refused = FakeNode::new(Identity::datanode(0)).connect(&addr).await.expect_err("0 is no id");
    assert!(refused.message().contains("--node-id"), "{refused}");

    let mut zero = FakeNode::new(Identity::public_datanode(0));
    zero.connect(&addr).await.unwrap();
    let listed = cluster.nodes(0).await.unwrap()[0].node_id;
    assert_eq!(listed, u64::from(u32::MAX));
    let region = cluster.create_regions(1, Some(listed)).await[0].region_id;
    eventually(LONG, "it is granted its region", async || {
        zero.regions.insert(region, 0);
        let granted = zero.beat().await.map_err(|status| status.to_string())?.granted();
        if granted == [region] { Ok(()) } else { Err(format!("{granted:?}")) }
    })
    .await;
}

/// Goal: no process keeps its node's later ones out, whatever its clock shows. Method: the highest epoch that is accepted, and then
/// the real datanode.
#[tokio::test(flavor = "multi_thread")]
async fn the_highest_epoch_is_followed_by_the_real_datanode() {
    let mut cluster = Cluster::steady().start().await;
    let addr = cluster.replicas[0].addr();
    let beyond = Identity { node_epoch: (1 << 48) + 1, ..Identity::datanode(9) };
    let refused = FakeNode::new(beyond).connect(&addr).await.expect_err("no clock shows it");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().starts_with("node_epoch"), "{refused}");
    let mut highest = FakeNode::new(Identity { node_epoch: 1 << 48, ..Identity::datanode(9) });
    highest.connect(&addr).await.unwrap();
    highest.disconnect();
    cluster.start_datanode(9);
    let datanode = cluster.datanode(9).addr();
    eventually(LONG, "the real one is known", async || {
        let nodes = cluster.nodes(0).await.map_err(|status| status.to_string())?;
        let real = nodes.iter().any(|node| node.connected && node.addr == datanode);
        if real { Ok(()) } else { Err(format!("{nodes:?}")) }
    })
    .await;
}

/// Goal: whoever lists the regions of a follower, and does not read, costs it little; and there is an end to how many may. Method: lists
/// that nobody reads; the next one is refused, and is not when they are gone.
#[tokio::test(flavor = "multi_thread")]
async fn lists_from_a_follower_are_bounded() {
    let cluster = Cluster::steady().replicas(2).start().await;
    let leader = cluster.leader().await;
    let mut node = FakeNode::new(Identity::datanode(1));
    node.connect(&cluster.replicas[leader.replica].addr()).await.unwrap();
    let created = cluster.create_regions(5_000, Some(1)).await.len();
    let follower = &cluster.replicas[1 - leader.replica];
    let request = ListRegionsRequest { allow_follower: true, ..ListRegionsRequest::default() };
    let list = async || {
        let mut parts = follower.admin().list_regions(request).await?.into_inner();
        let mut regions = 0;
        while let Some(part) = parts.message().await? {
            assert!(part.follower.is_some());
            regions += part.regions.len();
        }
        Ok::<_, tonic::Status>(regions)
    };
    eventually(LONG, "the follower has seen them all", async || match list().await {
        Ok(listed) if listed == created => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    let mut unread = Vec::new();
    let refused = loop {
        match follower.admin().list_regions(request).await {
            Ok(list) => unread.push(list),
            Err(status) => break status,
        }
        assert!(unread.len() <= 1_000, "there is no end to it");
    };
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    drop(unread);
    eventually(LONG, "there is room again", async || match list().await {
        Ok(listed) if listed == created => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}
