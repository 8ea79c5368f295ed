//! Tests of a leader that stops responding while its connection stays open.

use std::pin::pin;
use std::time::Duration;

use metasrv_fakes::replica::{FakeMetasrv, eventually, reserved_addr, within};
use metasrv_proto::meta::{HeartbeatRequest, Role};
use tokio::time::Instant;

use super::client_with;
use super::heartbeat::opened;
use crate::silent_leader::{Suspicion, UnansweredRequests};
use crate::{ClientError, Leader, MetaClient};

/// A heartbeat interval long enough that no stream reaches the silence limit during a test.
const LONG_INTERVAL: Duration = Duration::from_secs(300);

/// Returns a client that suspects a leader after 50 ms without a response.
fn client<'a>(peers: impl IntoIterator<Item = &'a str>) -> MetaClient {
    client_with(peers, Role::Datanode, |config| config.timeouts.response = Duration::from_millis(50))
}

/// Checks that the client leaves a silent leader as soon as a replica names one with a higher term, and
/// rejects late responses on the old stream.
#[tokio::test]
async fn a_silent_leader_is_left_for_one_of_a_higher_term() {
    let (mut old, new) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    new.set_leader(Some((&old.addr, 1)));
    let client = client([old.addr.as_str(), &new.addr]);
    let (mut sender, mut stream, mut theirs) = opened(&client, &mut old, 1).await;
    stream.next().await.expect("the handshake's response");
    let suspicion = stream.suspicion();
    let mut left = pin!(suspicion.confirmed(LONG_INTERVAL));
    sender.send(HeartbeatRequest::default()).await.expect("sent");
    let request = theirs.request().await;
    let asked = new.leader_queries();
    let successor = async {
        eventually("the other replica is asked", || new.leader_queries() > asked + 1).await;
        new.set_leader(Some((&new.addr, 2)));
    };
    let (error, ()) = within("it is left", async { tokio::join!(&mut left, successor) }).await;
    assert!(matches!(&error, ClientError::LeaderChanged { addr, term: 2 } if *addr == new.addr), "{error}");
    assert_eq!(client.leader(), Some(Leader { addr: new.addr.clone(), term: 2 }));
    assert_eq!(client.suspicions(), 1);
    theirs.acknowledge(&request, 1).await;
    let error = within("the late answer comes", stream.next()).await.expect_err("refused");
    assert!(matches!(error, ClientError::LowerTerm { term: 1, highest: 2, .. }), "{error}");
    assert_eq!(client.lower_terms_refused(), 1);
    assert_eq!(client.leader(), Some(Leader { addr: new.addr.clone(), term: 2 }), "it is followed on");
}

/// Checks that the late responses of a leader that was cut off do not lengthen the timeouts for its successor.
#[tokio::test]
async fn only_the_lag_of_a_busy_cluster_outlasts_its_term() {
    for (leaders_deadline_ms, is_kept) in [(0, false), (1_000, true)] {
        let client = client(["127.0.0.1:1"]);
        client.hint("127.0.0.1:1", 1);
        client.lag().set_deadline(leaders_deadline_ms);
        client.lag().record_response(Duration::from_secs(3));
        client.hint("127.0.0.1:1", 1);
        assert_eq!(client.lag().allowance(), Duration::from_secs(6));
        client.hint("127.0.0.1:2", 2);
        assert_eq!(!client.lag().allowance().is_zero(), is_kept);
    }
}

/// Checks that a late response ends the suspicion, and that the client then stops polling the other replicas.
#[tokio::test]
async fn a_late_answer_ends_the_suspicion() {
    let (mut old, other) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    other.set_leader(Some((&old.addr, 1)));
    let client = client([old.addr.as_str(), &other.addr]);
    let (mut sender, mut stream, mut theirs) = opened(&client, &mut old, 1).await;
    stream.next().await.expect("the handshake's response");
    let suspicion = stream.suspicion();
    let mut left = pin!(suspicion.confirmed(LONG_INTERVAL));
    sender.send(HeartbeatRequest::default()).await.expect("sent");
    let request = theirs.request().await;
    let answered = async {
        eventually("it is suspected", || client.suspicions() == 1).await;
        theirs.acknowledge(&request, 1).await;
        stream.next().await.expect("the late answer is heard");
    };
    tokio::select! {
        error = &mut left => panic!("left: {error}"),
        () = within("it answers", answered) => {}
    }
    other.set_leader(Some((&other.addr, 2)));
    let asked = other.leader_queries();
    let trusted = tokio::time::timeout(Duration::from_secs(1), &mut left).await;
    assert!(trusted.is_err(), "it was left though it owed nothing: {trusted:?}");
    assert!(other.leader_queries() <= asked + 1, "a question that was under way is the last one");
    assert_eq!((client.suspicions(), client.highest_term()), (1, 1));
    sender.send(HeartbeatRequest::default()).await.expect("sent");
    let error = within("it is left", left).await;
    assert!(matches!(error, ClientError::LeaderChanged { term: 2, .. }), "{error}");
}

/// Checks that the client does not switch from a suspected leader to one with an equal or lower term.
#[tokio::test]
async fn equal_and_lower_terms_are_not_followed() {
    for named in [4, 5] {
        let (mut old, other) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
        old.set_leader(Some((&old.addr, 5)));
        other.set_leader(Some((&other.addr, named)));
        let client = client([old.addr.as_str(), &other.addr]);
        client.hint(&old.addr, 5);
        let (mut sender, mut stream, mut theirs) = opened(&client, &mut old, 5).await;
        stream.next().await.expect("the handshake's response");
        let suspicion = stream.suspicion();
        let mut left = pin!(suspicion.confirmed(LONG_INTERVAL));
        sender.send(HeartbeatRequest::default()).await.expect("sent");
        let request = theirs.request().await;
        tokio::select! {
            error = &mut left => panic!("left for term {named}: {error}"),
            () = eventually("it was asked three times", || other.leader_queries() >= 3) => {}
        }
        assert_eq!(client.leader(), Some(Leader { addr: old.addr.clone(), term: 5 }));
        theirs.acknowledge(&request, 5).await;
        within("the answer comes", stream.next()).await.expect("it is heard");
    }
}

/// Checks that the response deadline and the silence limit both count from the oldest unanswered request,
/// even if more requests follow.
#[tokio::test(start_paused = true)]
async fn deadline_and_limit_count_from_the_oldest_unanswered_request() {
    let client = client_with([reserved_addr().as_str()], Role::Datanode, |_| {});
    let unanswered = UnansweredRequests::new();
    let leader = Leader { addr: "127.0.0.1:9".to_owned(), term: 3 };
    client.hint(&leader.addr, 3);
    let suspicion = Suspicion::new(client.clone(), leader, unanswered.clone());
    let second = Duration::from_secs(1);
    let task = tokio::spawn(async move { suspicion.confirmed(second).await });
    let requests = async {
        unanswered.record_sent(1);
        let sent = Instant::now();
        let deadline = client.config().timeouts.response;
        tokio::time::sleep(deadline - Duration::from_millis(2)).await;
        assert_eq!(client.suspicions(), 0);
        unanswered.record_sent(2);
        tokio::time::sleep(Duration::from_millis(4)).await;
        assert_eq!(client.suspicions(), 1);
        sent
    };
    let sent = requests.await;
    let error = task.await.expect("no panic");
    assert!(matches!(error, ClientError::Transport { .. }), "{error}");
    let after = sent.elapsed();
    assert!(after >= 2 * second && after < 2 * second + Duration::from_millis(10), "{after:?}");
    assert_eq!((client.suspicions(), client.leader()), (1, None), "who leads is asked anew");
}

/// Checks that the next stream opens on a new connection to the same leader, although the standby is silent too.
#[tokio::test]
async fn a_silent_leader_gets_a_new_connection_beside_the_standby() {
    let (mut leader, mut standby) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    standby.set_leader(Some((&leader.addr, 1)));
    let client = client([leader.addr.as_str(), &standby.addr]);
    let (mut sender, stream, _theirs) = opened(&client, &mut leader, 1).await;
    client.set_standby(&client.peers()[0], Some(&standby.addr));
    client.warm_connection(&standby.addr).await;
    client.channels().reopen(&leader.addr).await.expect("a second connection");
    sender.send(HeartbeatRequest::default()).await.expect("sent");
    within("the stream is closed", stream.suspicion().confirmed(Duration::from_millis(100))).await;
    assert!(!client.channels().contains(&leader.addr), "the second connection may be dead too");

    let serve = async {
        let (unanswered, mut theirs) = (standby.stream().await, leader.stream().await);
        let request = theirs.request().await;
        theirs.acknowledge(&request, 1).await;
        (unanswered, theirs)
    };
    let (opened, _streams) = tokio::join!(client.heartbeat(HeartbeatRequest::default()), serve);
    assert_eq!(opened.expect("the leader accepts").1.leader().addr, leader.addr);
    assert!(!client.channels().contains(&standby.addr));
}

/// Checks that a node in a large fleet retries a silent leader without discovery, and still finds its successor.
#[tokio::test]
async fn a_node_in_a_large_fleet_stays_with_a_silent_leader_until_it_has_a_successor() {
    let (mut old, new) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    new.set_leader(Some((&old.addr, 1)));
    let client = client([old.addr.as_str(), &new.addr]);
    let (mut sender, stream, _theirs) = opened(&client, &mut old, 1).await;
    client.lag().set_deadline(50);
    sender.send(HeartbeatRequest::default()).await.expect("sent");
    let error =
        within("the stream is closed", stream.suspicion().confirmed(Duration::from_millis(100))).await;
    assert!(matches!(error, ClientError::Transport { .. }), "{error}");
    assert_eq!(client.leader(), Some(Leader { addr: old.addr.clone(), term: 1 }));
    let asked = old.leader_queries();
    let depose = async {
        let unanswered = old.stream().await;
        new.set_leader(Some((&new.addr, 2)));
        unanswered
    };
    let (opened, _theirs) = tokio::join!(client.heartbeat(HeartbeatRequest::default()), depose);
    assert!(matches!(opened.err(), Some(ClientError::LeaderChanged { term: 2, .. })));
    assert_eq!(old.leader_queries(), asked);
}
