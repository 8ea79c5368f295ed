//! Tests of a single heartbeat stream, from the handshake to its end.

use std::time::Duration;

use metasrv_fakes::replica::{
    CuttableProxy, FakeMetasrv, INSTALLATION, SilentPeer, answer, error, header, within,
};
use metasrv_proto::code;
use metasrv_proto::meta::{
    GrantedRegion, HeartbeatRequest, HeartbeatResponse, RegionLease, RegionStat, Role,
};
use tonic::Status;

use super::{client, client_with};
use crate::{ClientError, HeartbeatSender, HeartbeatStream, MetaClient};

/// Opens a stream to a fake replica that accepts it in `term`.
pub(super) async fn opened(
    client: &MetaClient,
    fake: &mut FakeMetasrv,
    term: u64,
) -> (HeartbeatSender, HeartbeatStream, metasrv_fakes::replica::FakeStream) {
    let serve = async {
        let mut stream = fake.stream().await;
        stream.welcome(term).await;
        stream
    };
    let (ours, theirs) = tokio::join!(client.heartbeat(HeartbeatRequest::default()), serve);
    let (sender, stream) = ours.expect("opened");
    (sender, stream, theirs)
}

/// Returns the client's error when the fake replica responds to the handshake with `refuse`.
async fn refused(
    client: &MetaClient,
    fake: &mut FakeMetasrv,
    refuse: impl AsyncFnOnce(metasrv_fakes::replica::FakeStream),
) -> ClientError {
    let serve = async {
        let mut stream = fake.stream().await;
        stream.request().await;
        refuse(stream).await;
    };
    let (ours, ()) = tokio::join!(client.heartbeat(HeartbeatRequest::default()), serve);
    ours.err().expect("refused")
}

/// Checks that the handshake is sent first with a complete header, that its response is yielded first, and
/// that requests are numbered from 1.
#[tokio::test]
async fn the_handshake_comes_first_and_requests_are_numbered() {
    let mut fake = FakeMetasrv::start().await;
    let client = client([fake.addr.as_str()]);
    let serve = async {
        let mut stream = fake.stream().await;
        let handshake = stream.welcome(4).await;
        let second = stream.request().await;
        stream.acknowledge(&second, 4).await;
        (handshake, second)
    };
    let own = async {
        let handshake = HeartbeatRequest { node_epoch: 42, ..Default::default() };
        let (mut sender, mut stream) = client.heartbeat(handshake).await.expect("opened");
        assert_eq!(sender.sequence(), 1);
        assert_eq!(stream.next().await.expect("the handshake's response").sequence, 1);
        assert_eq!(sender.send(HeartbeatRequest::default()).await.expect("sent"), 2);
        assert_eq!(stream.next().await.expect("the second response").sequence, 2);
        assert_eq!(stream.leader().term, 4);
    };
    let ((handshake, second), ()) = within("both sides are done", async { tokio::join!(serve, own) }).await;
    let header = handshake.header.expect("a header");
    assert_eq!((header.protocol_version, header.member_id, header.role), (1, 7, Role::Datanode as i32));
    assert_eq!((header.term, header.installation), (1, INSTALLATION), "as learned from AskLeader");
    assert_eq!((handshake.node_epoch, handshake.sequence), (42, 1));
    assert_eq!(
        (second.header.expect("a header").term, second.sequence),
        (4, 2),
        "the highest term is reported upwards"
    );
}

/// Checks that a NOT_LEADER response becomes a typed error at once, and that the next stream follows its
/// redirect.
#[tokio::test]
async fn not_leader_is_an_error_and_its_hint_is_followed() {
    let (mut old, mut new) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    let client = client([old.addr.as_str()]);
    let hint = new.addr.clone();
    let error = refused(&client, &mut old, async |stream| {
        stream.refuse(2, error(code::NOT_LEADER, 0), Some(&hint)).await
    })
    .await;
    assert!(
        matches!(&error, ClientError::NotLeader { leader: Some(leader), term: 2, .. } if *leader == hint),
        "{error}"
    );
    assert!(error.names_leader() && error.is_retryable());
    let (_, stream, _) = opened(&client, &mut new, 2).await;
    assert_eq!(stream.leader().addr, new.addr);
    assert_eq!(old.leader_queries(), 1, "the hint made asking unnecessary");
}

/// Checks that a redirect to a dead address costs one attempt, after which the client discovers the leader
/// again.
#[tokio::test]
async fn a_hint_that_fails_leads_to_asking_again() {
    let mut fake = FakeMetasrv::start().await;
    let client = client([fake.addr.as_str()]);
    let dead = metasrv_fakes::replica::reserved_addr();
    refused(&client, &mut fake, async |stream| {
        stream.refuse(1, error(code::NOT_LEADER, 0), Some(&dead)).await
    })
    .await;
    assert!(client.heartbeat(HeartbeatRequest::default()).await.is_err(), "nobody is there");
    opened(&client, &mut fake, 1).await;
    assert_eq!(fake.leader_queries(), 2);
}

#[tokio::test]
async fn errors_about_incarnations_and_installations_are_typed() {
    let mut fake = FakeMetasrv::start().await;
    let client = client([fake.addr.as_str()]);
    let stale = refused(&client, &mut fake, async |stream| {
        stream.refuse(1, error(code::STALE_INCARNATION, 77), None).await
    })
    .await;
    assert!(matches!(stale, ClientError::StaleIncarnation { known: 77, .. }), "{stale}");
    let superseded =
        refused(&client, &mut fake, async |stream| stream.refuse(1, error(code::SUPERSEDED, 0), None).await)
            .await;
    assert!(matches!(superseded, ClientError::Superseded { .. }), "{superseded}");
    let other = refused(&client, &mut fake, async |stream| {
        stream.refuse(1, error(code::OTHER_INSTALLATION, 0), None).await
    })
    .await;
    assert!(matches!(other, ClientError::OtherInstallation { .. }), "{other}");
    let foreign = refused(&client, &mut fake, async |stream| {
        let mut response = HeartbeatResponse { header: Some(header(1)), ..Default::default() };
        response.header.as_mut().expect("set").installation = 5;
        stream.respond(response).await;
    })
    .await;
    assert!(matches!(foreign, ClientError::OtherInstallation { theirs: 5, .. }), "{foreign}");
}

/// Checks that a clean close yields `Ended` and any error status yields `Transport`, and that both trigger a
/// new discovery.
#[tokio::test]
async fn every_end_of_a_stream_is_reported_and_leads_to_asking_again() {
    let mut fake = FakeMetasrv::start().await;
    let client = client([fake.addr.as_str()]);
    for round in 1..=4_usize {
        let (_sender, mut stream, theirs) = opened(&client, &mut fake, 1).await;
        assert_eq!(fake.leader_queries(), round);
        stream.next().await.expect("the handshake's response");
        match round {
            1 => drop(theirs),
            2 => theirs.fail(Status::ok("")).await,
            3 => theirs.fail(Status::internal("broken")).await,
            _ => theirs.fail(Status::cancelled("cancelled")).await,
        }
        let error = within("the end is seen", stream.next()).await.expect_err("it ended");
        match round {
            1 | 2 => assert!(matches!(error, ClientError::Ended { .. }), "{error}"),
            _ => assert!(matches!(error, ClientError::Transport { .. }), "{error}"),
        }
        assert_eq!(client.leader(), None, "after {error}");
        assert!(matches!(stream.next().await, Err(ClientError::Ended { .. })), "given up for good");
    }
}

/// Checks that a response with a lower term is rejected and counted.
#[tokio::test]
async fn a_response_of_a_lower_term_ends_the_stream() {
    let mut fake = FakeMetasrv::start().await;
    let client = client([fake.addr.as_str()]);
    let (_sender, mut stream, theirs) = opened(&client, &mut fake, 6).await;
    stream.next().await.expect("the handshake's response");
    theirs.acknowledge(&HeartbeatRequest::default(), 5).await;
    let error = within("the response comes", stream.next()).await.expect_err("refused");
    assert!(matches!(error, ClientError::LowerTerm { term: 5, highest: 6, .. }), "{error}");
    assert_eq!((client.lower_terms_refused(), client.leader()), (1, None));
    // The replica still reports itself as leader in term 1, so the client opens no new stream to it.
    let error = client.heartbeat(HeartbeatRequest::default()).await.err().expect("refused");
    assert!(matches!(error, ClientError::NoLeader { .. }), "{error}");
}

/// Checks that the handshake times out if the leader accepts connections but never responds.
#[tokio::test]
async fn a_silent_leader_fails_by_the_deadline() {
    let silent = SilentPeer::start();
    let client = client(["127.0.0.1:1"]);
    client.hint(&silent.addr, 1);
    let error = within("the deadline passes", client.heartbeat(HeartbeatRequest::default()))
        .await
        .err()
        .expect("no answer");
    assert!(matches!(error, ClientError::Transport { .. }), "{error}");
    assert_eq!(client.leader(), None);
}

/// Checks that the client finds a newer leader while its handshake hangs. The handshake timeout is longer
/// than the test may take.
#[tokio::test]
async fn a_hung_leader_is_left_as_soon_as_there_is_another_one() {
    let (silent, fake) = (SilentPeer::start(), FakeMetasrv::start().await);
    let client = client_with([fake.addr.as_str()], Role::Datanode, |config| {
        config.timeouts.handshake = Duration::from_secs(60);
    });
    client.hint(&silent.addr, 1);
    fake.set_leader(Some((&fake.addr, 2)));
    let error = within("the new leader is found", client.heartbeat(HeartbeatRequest::default()))
        .await
        .err()
        .expect("changed");
    assert!(matches!(&error, ClientError::LeaderChanged { addr, term: 2 } if *addr == fake.addr), "{error}");
    assert_eq!(client.leader().map(|leader| leader.addr), Some(fake.addr.clone()));
}

/// Checks that HTTP/2 keep-alive detects a peer that vanished without a reset, while the stream is idle.
#[tokio::test]
async fn a_peer_that_falls_silent_is_found_by_keep_alive() {
    let mut fake = FakeMetasrv::start().await;
    let wire = CuttableProxy::to(&fake.addr).await;
    fake.set_leader(Some((&wire.addr, 1)));
    let client = client_with([fake.addr.as_str()], Role::Datanode, |config| {
        config.keep_alive.interval = Duration::from_millis(100);
        config.keep_alive.timeout = Duration::from_millis(200);
    });
    let (_sender, mut stream, _theirs) = opened(&client, &mut fake, 1).await;
    stream.next().await.expect("the handshake's response");
    wire.cut();
    let error = within("silence is found", stream.next()).await.expect_err("cut");
    assert!(matches!(error, ClientError::Transport { .. }), "{error}");
    assert!(
        crate::KeepAlive::default().interval + crate::KeepAlive::default().timeout < Duration::from_secs(5)
    );
}

/// Checks that sending times out if the peer does not read. The requests are large enough to fill all
/// flow-control windows.
#[tokio::test]
async fn sending_to_a_peer_that_does_not_read_fails_by_the_deadline() {
    let mut fake = FakeMetasrv::start().await;
    let client = client_with([fake.addr.as_str()], Role::Datanode, |config| {
        config.timeouts.send = Duration::from_millis(100);
    });
    let (mut sender, _stream, _theirs) = opened(&client, &mut fake, 1).await;
    let large = HeartbeatRequest { region_stats: vec![RegionStat::default(); 100_000], ..Default::default() };
    let error = within("the queue is full", async {
        loop {
            if let Err(error) = sender.send(large.clone()).await {
                return error;
            }
        }
    })
    .await;
    assert!(error.to_string().contains("stopped reading the stream"), "{error}");
}

/// Checks that messages above 4 MiB pass in both directions.
// Decoding takes seconds in a debug build on a slow host. Multiple threads keep the connection responding to
// pings meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn large_messages_pass() {
    let mut fake = FakeMetasrv::start().await;
    let client = client([fake.addr.as_str()]);
    let (mut sender, mut stream, mut theirs) = opened(&client, &mut fake, 1).await;
    stream.next().await.expect("the handshake's response");
    let stats =
        (0..70_000).map(|id| RegionStat { region_id: id, engine: "x".repeat(64), ..Default::default() });
    let request = HeartbeatRequest { region_stats: stats.collect(), ..Default::default() };
    let reply = async {
        let request = theirs.request().await;
        let regions = request.region_stats.iter().map(|stat| GrantedRegion {
            region_id: stat.region_id,
            extensions: [("x".repeat(64), Vec::new())].into(),
            ..Default::default()
        });
        let lease = RegionLease { regions: regions.collect(), ..Default::default() };
        theirs.respond(HeartbeatResponse { region_lease: Some(lease), ..answer(&request, 1) }).await;
    };
    let (sent, (), received) =
        within("both pass", async { tokio::join!(sender.send(request), reply, stream.next()) }).await;
    sent.expect("sent");
    assert_eq!(received.expect("received").region_lease.expect("a lease").regions.len(), 70_000);
}
