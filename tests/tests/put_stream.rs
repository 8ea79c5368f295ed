//! `KeyValueStream` of the reference datanode: many puts on one call.

use std::collections::BTreeMap;
use std::time::Duration;

use metasrv_proto::admin::key_value_client::KeyValueClient;
use metasrv_proto::admin::key_value_stream_client::KeyValueStreamClient;
use metasrv_proto::admin::{GetRequest, PutOutcome, PutRequest, StreamedPut};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::replica::channel;
use metasrv_tests::wait::{eventually, within};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Streaming};

const LONG: Duration = Duration::from_secs(30);

/// One datanode, its address, and a region that it writes to.
async fn datanode() -> (Cluster, String, u64) {
    let mut cluster = Cluster::steady().replicas(1).datanodes(1).start().await;
    cluster.connected(&[1]).await;
    let region = cluster.create_regions(1, None).await[0].region_id;
    let addr = cluster.datanode(1).addr();
    let mut calls = KeyValueClient::new(channel(&addr));
    eventually(LONG, "a put is accepted", async || calls.put(pair(region, 1, 1)).await).await;
    (cluster, addr, region)
}

fn pair(region_id: u64, key_bytes: usize, value_bytes: usize) -> PutRequest {
    PutRequest { region_id, key: vec![b'k'; key_bytes], value: vec![b'v'; value_bytes] }
}

async fn open(channel: Channel) -> (mpsc::Sender<StreamedPut>, Streaming<PutOutcome>) {
    let (puts, sent) = mpsc::channel(8);
    let outcomes = KeyValueStreamClient::new(channel).put(ReceiverStream::new(sent)).await;
    (puts, outcomes.unwrap().into_inner())
}

/// All outcomes up to the end of the stream, by their ids.
async fn all(mut outcomes: Streaming<PutOutcome>) -> BTreeMap<u64, PutOutcome> {
    let mut all = BTreeMap::new();
    while let Some(outcome) = within(LONG, "an outcome", outcomes.message()).await.unwrap() {
        assert_eq!(all.insert(outcome.id, outcome), None, "it is answered twice");
    }
    all
}

/// Goal: a put on a stream ends as a call of its own does, and one that is refused ends no other. Method: good and bad ones, both ways.
#[tokio::test(flavor = "multi_thread")]
async fn each_put_is_answered_as_a_call_would_be() {
    let (_cluster, addr, region) = datanode().await;
    let cases = [
        (None, Code::InvalidArgument),
        (Some(pair(424_242, 1, 1)), Code::FailedPrecondition),
        (Some(pair(region, 4_097, 1)), Code::ResourceExhausted),
        (Some(pair(region, 2, (1 << 20) + 1)), Code::ResourceExhausted),
        (Some(pair(region, 3, 1 << 20)), Code::Ok),
    ];
    let (puts, outcomes) = open(channel(&addr)).await;
    for (id, (put, _)) in (0..).zip(cases.clone()) {
        puts.send(StreamedPut { id, put }).await.unwrap();
    }
    drop(puts);
    let outcomes = all(outcomes).await;
    assert_eq!(outcomes.len(), cases.len());
    let mut calls = KeyValueClient::new(channel(&addr));
    for (key, bytes) in [("kk", None), ("kkk", Some(1 << 20))] {
        let found = calls.get(GetRequest { region_id: region, key: key.into(), max_age_ms: None }).await;
        assert_eq!(found.unwrap().into_inner().value.map(|value| value.len()), bytes, "{key}");
    }
    for (outcome, (put, code)) in outcomes.values().zip(cases) {
        assert_eq!(Code::from(outcome.code), code, "{outcome:?}");
        match calls.put(put.unwrap_or_default()).await {
            Ok(response) => assert_eq!(outcome.epoch, response.into_inner().epoch),
            Err(status) => assert_eq!((code, outcome.message.as_str()), (status.code(), status.message())),
        }
    }

    let (puts, mut outcomes) = open(channel(&addr)).await;
    puts.send(StreamedPut { id: 1, put: Some(pair(region, 1, 3 << 20)) }).await.unwrap();
    let ended = within(LONG, "a message above the limit", outcomes.message()).await;
    assert_eq!(ended.unwrap_err().code(), Code::OutOfRange);
}

/// Goal: a client that reads no outcomes is made to wait, keeps nobody else from the region, and misses none when it reads at last.
/// Method: it has no room for outcomes, and sends until nothing is taken any more.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_read_holds_up_only_itself() {
    let (_cluster, addr, region) = datanode().await;
    let narrow = Endpoint::from_shared(format!("http://{addr}")).unwrap().initial_stream_window_size(16);
    let (puts, outcomes) = open(narrow.connect().await.unwrap()).await;
    let mut sent = 0;
    while let Ok(room) = tokio::time::timeout(Duration::from_secs(1), puts.reserve()).await {
        room.unwrap().send(StreamedPut { id: sent, put: Some(pair(region, 1, 8 << 10)) });
        sent += 1;
        assert!(sent < 5_000, "it takes puts without end");
    }
    let mut calls = KeyValueClient::new(channel(&addr));
    within(LONG, "another client's put", calls.put(pair(region, 2, 1))).await.unwrap();
    drop(puts);
    let outcomes = all(outcomes).await;
    assert!(outcomes.keys().copied().eq(0..sent), "{} of {sent} are answered", outcomes.len());
    assert_eq!(outcomes.values().find(|outcome| outcome.code != 0), None);
}

/// Goal: a datanode that is told to end closes its streams, and does not break them off. Method: SIGTERM while a client keeps one open.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_in_good_order_with_its_datanode() {
    let (mut cluster, addr, _) = datanode().await;
    let (_puts, outcomes) = open(channel(&addr)).await;
    let status = cluster.datanode(1).process.take().unwrap().terminate(LONG).await;
    assert!(status.success(), "{status}");
    assert!(all(outcomes).await.is_empty());
}
