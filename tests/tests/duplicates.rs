//! Two processes with one node id, and how little one of them can prove.

// A test fails by panicking.
use std::time::Duration;

use metasrv_proto::admin::DirectoryLock;
use metasrv_proto::code;
use metasrv_proto::meta::{HeartbeatRequest, HeartbeatResponse};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::node::{FakeNode, HeartbeatStream, Identity, error_code};
use metasrv_tests::wait::{eventually, now, within};

/// Time limit for anything that must happen.
const LONG: Duration = Duration::from_secs(30);

/// Beats until exactly these regions are granted by one heartbeat.
async fn granted(node: &mut FakeNode, regions: &[u64]) {
    eventually(LONG, "the regions are granted", async || {
        let mut granted = node.beat().await.map_err(|status| status.to_string())?.granted();
        granted.sort_unstable();
        if granted == regions { Ok(()) } else { Err(format!("granted {granted:?}")) }
    })
    .await;
}

fn known_epoch(response: &HeartbeatResponse) -> u64 {
    let error = response.header.as_ref().and_then(|header| header.error.as_ref());
    error.expect("an error in the header").known_node_epoch
}

/// Goal: of two live processes with one id, the one that serves goes on. Once it is silent the newer one takes its place; it is told
/// why, is granted nothing any more, and cannot come back. Method: both knock while one beats; then that one pauses.
#[tokio::test(flavor = "multi_thread")]
async fn of_two_processes_with_one_id_the_one_that_serves_goes_on() {
    let cluster = Cluster::builder().timing("10s", "1s", "200ms").start().await;
    let addr = cluster.replicas[0].addr();
    let mut older = FakeNode::new(Identity::datanode(4));
    older.connect(&addr).await.unwrap();
    let region = cluster.create_regions(1, Some(4)).await[0].region_id;
    granted(&mut older, &[region]).await;
    let old_epoch = older.regions[&region];

    let mut newer = FakeNode::new(Identity::datanode(4));
    newer.identity.node_epoch = older.identity.node_epoch + 10;
    let refused = tokio::select! {
        refused = newer.connect(&addr) => refused.expect_err("the older one serves"),
        () = async { while older.beat().await.unwrap().granted() == [region] {} } => panic!("it was disturbed"),
    };
    assert_eq!(refused.code(), tonic::Code::Aborted, "{refused}");
    assert!(refused.message().contains(&older.identity.addr), "{refused}");
    let granted_at = now();
    assert_eq!(older.beat().await.unwrap().granted(), [region]);
    eventually(LONG, "the newer one is accepted", async || {
        newer.connect(&addr).await.map(|_| ()).map_err(|status| status.to_string())
    })
    .await;
    let told = within(LONG, "the older process is told", async {
        loop {
            match older.beat().await {
                Ok(answer) if answer.error_code() != 0 => break answer.response,
                Ok(answer) => assert_eq!(answer.granted(), [0; 0], "the older process was granted a lease"),
                Err(status) => panic!("the stream ended without a reason: {status}"),
            }
        }
    })
    .await;
    assert_eq!(error_code(&told), code::SUPERSEDED);
    assert_eq!(known_epoch(&told), newer.identity.node_epoch);
    assert!(older.pushed().await.unwrap().is_none(), "then the stream ends");

    // The newer one is an incarnation of its own: it waits for the lease of the older one, and gets a raised epoch.
    granted(&mut newer, &[region]).await;
    assert!(
        now().since(granted_at) >= Duration::from_millis(900),
        "granted while the older one still had its lease"
    );
    assert!(newer.regions[&region] > old_epoch, "the region changed hands under the same epoch");

    let answer = older.connect(&addr).await.unwrap();
    assert_eq!(answer.error_code(), code::STALE_INCARNATION, "the older one has no way back");
    assert_eq!(known_epoch(&answer.response), newer.identity.node_epoch);
    granted(&mut newer, &[region]).await;
}

/// A heartbeat that reports this region as the leader lists it; says what was granted.
async fn beat(cluster: &Cluster, peer: &Identity, stream: &mut HeartbeatStream, region: u64) -> Vec<u64> {
    let listed = cluster.regions(0).await.unwrap();
    let epoch = listed.iter().find(|listed| listed.region_id == region).map_or(0, |listed| listed.epoch);
    stream.send(peer.heartbeat([(&region, &epoch)])).await.unwrap();
    loop {
        let response = stream.next().await.unwrap().expect("an answer");
        assert_eq!(error_code(&response), 0, "{response:?}");
        if response.mailbox_message.is_none() {
            let granted = response.region_lease.unwrap_or_default().regions;
            return granted.into_iter().map(|region| region.region_id).collect();
        }
    }
}

/// Goal: the lock of a data directory proves the end of the process before only where that is not heard any more: a clone of a running
/// virtual machine has the same lock. A restart is as quick as it can be all the same. Method: a process with a lock beats, and a newer one
/// comes with the same; then the first one's stream ends, and the newer one is granted its region, under a lease that outlasts the test.
#[tokio::test(flavor = "multi_thread")]
async fn the_lock_of_a_clone_proves_nothing_while_the_original_is_heard() {
    let cluster = Cluster::builder().timing("10s", "120s", "200ms").start().await;
    let addr = cluster.replicas[0].addr();
    let lock = DirectoryLock { directory_id: 7, device: 1, inode: 2, boot_id: "of both".to_owned() };
    let [original, clone] = [1_000, 2_000].map(|node_epoch| Identity { node_epoch, ..Identity::datanode(4) });
    let knock = async |peer: &Identity| {
        let request = HeartbeatRequest { directory_lock: Some(Box::new(lock.clone())), ..peer.request() };
        let mut stream = HeartbeatStream::open(&addr, request).await?;
        stream.next().await.map(|_| stream)
    };
    let mut serving = knock(&original).await.unwrap();
    let region = cluster.create_regions(1, Some(4)).await[0].region_id;
    within(LONG, "the original is granted its region", async {
        while beat(&cluster, &original, &mut serving, region).await != [region] {}
    })
    .await;
    let refused = tokio::select! {
        refused = knock(&clone) => refused.err().expect("the original serves"),
        () = async { while beat(&cluster, &original, &mut serving, region).await == [region] {} } => {
            panic!("the original was disturbed")
        }
    };
    assert_eq!(refused.code(), tonic::Code::Aborted, "{refused}");
    assert_eq!(beat(&cluster, &original, &mut serving, region).await, [region]);

    drop(serving);

    let mut restarted = knock(&clone).await.unwrap();
    within(LONG, "the next one is granted it", async {
        while beat(&cluster, &clone, &mut restarted, region).await != [region] {}
    })
    .await;
}
