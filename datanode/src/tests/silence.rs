//! Tests of how a datanode reacts when the metasrv leader stops responding or dies.

use std::sync::Arc;
use std::time::Duration;

use metasrv_client::{MetaClient, MetaClientConfig};
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::time::BootTime;
use metasrv_fakes::replica::{CuttableProxy, FakeMetasrv, FakeStream, eventually, within};
use metasrv_proto::meta::{HeartbeatRequest, Role};
use parking_lot::Mutex;

use super::{LONG_INTERVAL, MemoryRegionServer, renewal};
use crate::heartbeat::task::{HeartbeatTask, HeartbeatTaskOptions};
use crate::region_server::{RegionEventSender, RegionServerEvent};
use crate::response_handler::{HandleControl, HandlerError, HeartbeatResponseHandler, ResponseContext};

/// The term of a response and the send time of its request, as a response handler sees them.
type ResponseRecord = (u64, Option<BootTime>);

#[derive(Clone, Default)]
struct ResponseRecorder(Arc<Mutex<Vec<ResponseRecord>>>);

impl HeartbeatResponseHandler for ResponseRecorder {
    fn name(&self) -> &'static str {
        "Heard"
    }

    fn handle(&self, context: &mut ResponseContext<'_>) -> Result<HandleControl, HandlerError> {
        self.0.lock().push((context.term(), context.sent_at));
        Ok(HandleControl::Continue)
    }
}

/// A datanode with one region and two fake replicas. It sends no scheduled heartbeat, so silence
/// alone never ends a stream.
struct TwoReplicaFixture {
    old: FakeMetasrv,
    new: FakeMetasrv,
    task: HeartbeatTask,
    client: MetaClient,
    events: RegionEventSender,
    responses: ResponseRecorder,
}

impl TwoReplicaFixture {
    /// Starts the fixture. Also returns the stream to the old replica, in term 1, and an unanswered request
    /// on that stream.
    async fn start() -> (TwoReplicaFixture, FakeStream, HeartbeatRequest) {
        let (mut old, new) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
        new.set_leader(Some((&old.addr, 1)));
        let peers = [old.addr.clone(), new.addr.clone()];
        let mut config = MetaClientConfig::new(peers, Role::Datanode, 7);
        config.timeouts.response = Duration::from_millis(50);
        config.timeouts.handshake = Duration::from_secs(10);
        let client = MetaClient::try_new(config).unwrap();
        let mut options = HeartbeatTaskOptions::new(
            client.clone(),
            "127.0.0.1:4007",
            Arc::new(MemoryRegionServer::default()),
        );
        options.interval = LONG_INTERVAL;
        let events = options.events.0.clone();
        let heard = ResponseRecorder::default();
        options.handlers.push(Arc::new(heard.clone()));
        let task = HeartbeatTask::try_new(options).unwrap();
        task.start();
        let mut stream = old.stream().await;
        stream.welcome(1).await;
        eventually("the handshake's answer is heard", || task.responses() == 1).await;
        events.send(RegionServerEvent::Registered(RegionId(5), Epoch(2))).await.unwrap();
        let request = stream.request().await;
        assert_eq!(request.region_stats.len(), 1, "the change is reported");
        (TwoReplicaFixture { old, new, task, client, events, responses: heard }, stream, request)
    }

    fn writable(&self) -> bool {
        self.task.keeper().write_guard(RegionId(5)).is_ok()
    }
}

/// Checks that the datanode moves from a silent leader to one with a higher term. The old stream stays open
/// until the new handshake completes, but its late responses are ignored.
#[tokio::test]
async fn a_silent_leader_is_left_for_a_successor_and_not_heard_any_more() {
    let (mut node, mut old, request) = TwoReplicaFixture::start().await;
    // Make the old replica name no leader, so that only its stream adds to the count of rejected lower terms.
    node.old.set_leader(None);
    node.new.set_leader(Some((&node.new.addr, 2)));
    let mut new = node.new.stream().await;
    let handshake = new.request().await;
    let ends = tokio::time::timeout(Duration::from_millis(300), old.requests.message()).await;
    assert!(ends.is_err(), "the old stream was dropped before there was a new one: {ends:?}");
    old.respond(renewal(&request, 1)).await;
    eventually("the late answer is refused", || node.client.lower_terms_refused() == 1).await;
    assert!(!node.writable());
    new.respond(renewal(&handshake, 2)).await;
    old.ended().await;
    eventually("the new leader's lease counts", || node.writable()).await;
    assert_eq!((node.task.streams(), node.client.suspicions()), (2, 1));
    let heard = node.responses.0.lock().clone();
    assert_eq!(heard.iter().map(|(term, _)| *term).collect::<Vec<_>>(), [1, 2]);
    assert!(heard[1].1.is_some(), "the send time of what was leased is known");
}

/// Checks that the datanode keeps its stream to a suspected leader that responds before a successor appears.
#[tokio::test]
async fn a_leader_that_answers_late_is_kept() {
    let (mut node, mut old, request) = TwoReplicaFixture::start().await;
    eventually("it is suspected", || node.client.suspicions() == 1).await;
    old.respond(renewal(&request, 1)).await;
    eventually("the late answer counts", || node.writable()).await;
    let leased = old.request().await;
    old.respond(renewal(&leased, 1)).await;
    node.events.send(RegionServerEvent::Deregistered(RegionId(5))).await.unwrap();
    let report = old.request().await;
    assert!(report.region_stats.is_empty(), "the same stream goes on");
    old.acknowledge(&report, 1).await;
    eventually("all answers are heard", || node.task.responses() == 4).await;
    assert!(node.new.stream_within(Duration::from_millis(300)).await.is_none());
    assert_eq!(node.task.streams(), 1);
}

/// Checks that the datanode does not leave a silent leader for a replica that claims the same term.
#[tokio::test]
async fn a_silent_leader_is_not_left_for_an_equal_term() {
    let (mut node, old, request) = TwoReplicaFixture::start().await;
    node.new.set_leader(Some((&node.new.addr, 1)));
    let asked = node.new.leader_queries();
    eventually("it is asked", || node.new.leader_queries() >= asked + 3).await;
    assert!(node.new.stream_within(Duration::from_millis(100)).await.is_none());
    assert!(node.old.stream_within(Duration::from_millis(100)).await.is_none());
    old.respond(renewal(&request, 1)).await;
    eventually("the old one is heard", || node.writable()).await;
    assert_eq!(node.task.streams(), 1);
}

/// Checks that the datanode abandons a connection that died without a reset, and reconnects to the same
/// leader on a new one. The handshake and keep-alive timeouts are too long to cause the reconnect.
#[tokio::test]
async fn an_unchanged_leader_is_reached_on_a_fresh_connection() {
    let mut fake = FakeMetasrv::start().await;
    let wire = CuttableProxy::to(&fake.addr).await;
    fake.set_leader(Some((&wire.addr, 1)));
    let mut config = MetaClientConfig::new([fake.addr.clone()], Role::Datanode, 7);
    config.timeouts.handshake = Duration::from_secs(60);
    config.keep_alive.interval = Duration::from_secs(60);
    let client = MetaClient::try_new(config).unwrap();
    let mut options =
        HeartbeatTaskOptions::new(client.clone(), "127.0.0.1:4007", Arc::new(MemoryRegionServer::default()));
    options.interval = Duration::from_millis(200);
    let task = HeartbeatTask::try_new(options).unwrap();
    task.start();
    let mut dead = fake.stream().await;
    dead.welcome(1).await;
    eventually("the handshake's answer is heard", || task.responses() == 1).await;
    wire.cut();
    eventually("the silence is noticed", || client.suspicions() > 0).await;
    wire.heal();
    let mut stream = fake.stream().await;
    stream.welcome(1).await;
    within("heartbeats go on", async { while stream.request().await.sequence < 2 {} }).await;
}

/// Checks that the datanode connects to the new leader immediately after a stream reset, without waiting for
/// a scheduled heartbeat.
#[tokio::test]
async fn a_node_comes_back_after_a_reset() {
    let (mut node, old, _) = TwoReplicaFixture::start().await;
    node.new.set_leader(Some((&node.new.addr, 2)));
    drop(old);
    node.old.kill();
    let mut new = node.new.stream().await;
    let handshake = new.welcome(2).await;
    assert_eq!(handshake.region_set.unwrap().count, 1);
    eventually("it is followed", || node.task.streams() == 2).await;
}
