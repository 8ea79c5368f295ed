//! Followers under [`TestMetasrv`].

use super::*;
use crate::HeartbeatTask;
use crate::testing::TestMetasrv;

/// Starts three datanodes. The first leads the only region of a keyspace, and the third follows it.
async fn cluster() -> (TestMetasrv, [HeartbeatTask; 3], [Arc<CopyServer>; 3]) {
    let (metasrv, servers) = (TestMetasrv::start(), [(); 3].map(|()| Arc::new(CopyServer::default())));
    let first = metasrv.datanode(1, servers[0].clone()).await.unwrap();
    assert_eq!(metasrv.create_keyspace("orders", &[]).await.unwrap(), [REGION]);
    let second = metasrv.datanode(2, servers[1].clone()).await.unwrap();
    let third = metasrv.datanode(3, servers[2].clone()).await.unwrap();
    assert!(third.warmed_up(SECOND).await);
    metasrv.add_follower(REGION, 3).await.unwrap();
    (metasrv, [first, second, third], servers)
}

#[tokio::test(start_paused = true)]
async fn a_failover_promotes_the_follower_and_the_old_leader_follows() {
    let (metasrv, _tasks, servers) = cluster().await;
    metasrv.disconnect(1);
    metasrv.advance(7 * SECOND).await;
    assert_eq!(metasrv.route(REGION), Some((3, Epoch(2))));
    metasrv.reconnect(1);
    metasrv.warm(REGION, 1).await.unwrap();
    assert_eq!(servers[0].take_changes(), ["open 1@1", "load 1@2"]);
    assert_eq!(servers[2].take_changes(), ["load 1@1", "upgrade 1@2"]);
}

#[tokio::test(start_paused = true)]
async fn a_migration_swaps_leader_and_follower() {
    let (metasrv, tasks, servers) = cluster().await;
    metasrv.move_region(REGION, 3).await.unwrap();
    metasrv.warm(REGION, 1).await.unwrap();
    assert_eq!(servers[0].take_changes(), ["open 1@1", "load 1@2"]);
    assert_eq!(servers[2].take_changes(), ["load 1@1", "catch up 1", "upgrade 1@2"]);
    metasrv.remove_follower(REGION, 1).await.unwrap();
    assert!(!tasks[0].keeper().is_follower(REGION));
}

#[tokio::test(start_paused = true)]
async fn followers_go_through_splits_and_merges() {
    let (metasrv, tasks, _) = cluster().await;
    let keeper = tasks[2].keeper();
    let right = metasrv.split(REGION, b"m").await.unwrap();
    for region in [REGION, right] {
        metasrv.warm(region, 3).await.unwrap();
        assert_eq!(keeper.follower_guard(region, Some(b"z"), SECOND).await.is_ok(), region == right);
    }
    metasrv.merge(REGION, right).await.unwrap();
    metasrv.warm(REGION, 3).await.unwrap();
    assert!(keeper.follower_guard(REGION, Some(b"z"), SECOND).await.is_ok() && !keeper.is_follower(right));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_datanode_warms_up_with_its_copies() {
    let (metasrv, [_first, _second, third], servers) = cluster().await;
    drop(third);
    servers[2].script().load_time = 20 * SECOND;
    let third = metasrv.datanode(3, servers[2].clone()).await.unwrap();
    assert!(!third.warmed_up(19 * SECOND).await);
    assert!(third.warmed_up(2 * SECOND).await);
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_cannot_be_added_names_the_reason() {
    let (metasrv, _tasks, servers) = cluster().await;
    servers[1].script().load_result = Err(RegionError::new("no space"));
    for (node, reason) in [(1, "is the writer of region 1"), (2, "no space"), (4, "start datanode 4")] {
        let error = metasrv.add_follower(REGION, node).await.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}
