//! Tests of the connection to the standby that is next to lead, which is opened in advance and used after a
//! leader failure.

use std::time::Duration;

use metasrv_fakes::replica::{CuttableProxy, FakeMetasrv, answer, error, eventually, within};
use metasrv_proto::meta::{HeartbeatConfig, HeartbeatRequest, HeartbeatResponse, Peer, Role};

use super::client;
use crate::{ClientError, HeartbeatStream, MetaClient};

fn naming(request: &HeartbeatRequest, term: u64, standby: &str) -> HeartbeatResponse {
    let standby = Some(Peer { id: 0, addr: standby.to_owned() });
    HeartbeatResponse {
        heartbeat_config: Some(HeartbeatConfig {
            heartbeat_interval_ms: 1_000,
            standby,
            ..Default::default()
        }),
        ..answer(request, term)
    }
}

/// Checks that the client connects once to a standby that the leader names, even an unconfigured one, and
/// keeps only the connections to those two. A malformed address is ignored.
#[tokio::test]
async fn a_connection_to_the_replica_that_is_next_is_there_before_it_leads() {
    let (mut leader, standby) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    let other = FakeMetasrv::start().await;
    leader.set_leader(Some((&leader.addr, 1)));
    standby.set_leader(Some((&leader.addr, 1)));
    let client = client([leader.addr.as_str()]);
    assert!(client.channels().get(&other.addr).is_ok());
    let opening = tokio::spawn({
        let client = client.clone();
        async move { client.heartbeat(HeartbeatRequest::default()).await }
    });
    let mut stream = leader.stream().await;
    let first = stream.request().await;
    stream.respond(naming(&first, 1, "nonsense")).await;
    let (mut sender, mut responses) = opening.await.unwrap().expect("a stream");
    responses.next().await.expect("the first response");
    assert_eq!(client.standby(), None);
    for _ in 0..2 {
        sender.send(HeartbeatRequest::default()).await.expect("sent");
        let request = stream.request().await;
        stream.respond(naming(&request, 1, &standby.addr)).await;
        responses.next().await.expect("a response");
    }
    assert_eq!(client.standby().as_deref(), Some(standby.addr.as_str()));
    eventually("the standby is asked", || standby.leader_queries() == 1).await;
    eventually("other connections are given up", || !client.channels().contains(&other.addr)).await;
    assert!(client.channels().contains(&standby.addr) && client.channels().contains(&leader.addr));
    assert_eq!(client.leader().map(|leader| leader.addr), Some(leader.addr.clone()), "the leader leads on");
    assert_eq!(client.config().role, Role::Datanode);
}

/// Returns a client with a stream to the leader at `addr`, and a connection to the standby that the leader
/// named.
async fn with_standby(
    leader: &mut FakeMetasrv,
    addr: &str,
    standby: &FakeMetasrv,
) -> (MetaClient, HeartbeatStream) {
    for replica in [&*leader, standby] {
        replica.set_leader(Some((addr, 1)));
    }
    let client = client([leader.addr.as_str()]);
    let serve = async {
        let mut stream = leader.stream().await;
        let first = stream.request().await;
        stream.respond(naming(&first, 1, &standby.addr)).await;
        stream
    };
    let (opened, _theirs) = tokio::join!(client.heartbeat(HeartbeatRequest::default()), serve);
    let (_, responses) = opened.expect("a stream");
    eventually("the standby is asked", || standby.leader_queries() == 1).await;
    (client, responses)
}

async fn ended(mut responses: HeartbeatStream) {
    while within("the stream ends", responses.next()).await.is_ok() {}
}

/// Checks that after the leader dies, the client skips discovery and sends its handshake, with the failed
/// term, to the standby.
#[tokio::test]
async fn the_replica_that_is_next_is_handed_the_handshake() {
    let (mut leader, mut standby) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    let addr = leader.addr.clone();
    let (client, responses) = with_standby(&mut leader, &addr, &standby).await;
    leader.kill();
    ended(responses).await;
    let serve = async {
        let mut stream = standby.stream().await;
        let handshake = stream.welcome(2).await;
        (handshake, stream)
    };
    // Retry, because the dead leader's port may still accept a connection briefly.
    let opening = async {
        loop {
            if let Ok(opened) = client.heartbeat(HeartbeatRequest::default()).await {
                return opened;
            }
        }
    };
    let (_ours, (handshake, _theirs)) = tokio::join!(opening, serve);
    assert_eq!((handshake.failed_term, standby.leader_queries()), (1, 1), "nobody was asked who leads");
    assert_eq!(client.leader().map(|leader| (leader.addr, leader.term)), Some((standby.addr.clone(), 2)));

    let (_again, next) = tokio::join!(client.heartbeat(HeartbeatRequest::default()), async {
        standby.stream().await.welcome(2).await
    });
    assert_eq!(next.failed_term, 0, "no leader was lost");
}

/// Checks that the client reconnects to the same leader, without discovery, if only the connection broke.
#[tokio::test]
async fn a_leader_that_lives_on_is_returned_to() {
    let (mut leader, mut standby) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    let wire = CuttableProxy::to(&leader.addr).await;
    let (client, responses) = with_standby(&mut leader, &wire.addr, &standby).await;
    wire.end_connections();
    ended(responses).await;
    let asked = leader.leader_queries();
    let (opened, handshake) = tokio::join!(client.heartbeat(HeartbeatRequest::default()), async {
        leader.stream().await.welcome(1).await
    });
    opened.expect("it leads on");
    assert_eq!((handshake.failed_term, leader.leader_queries()), (0, asked));
    assert!(standby.stream_within(Duration::ZERO).await.is_none());
}

/// Checks that the client follows the standby's redirect if a third replica became leader.
#[tokio::test]
async fn a_replica_that_does_not_lead_after_all_says_who_does() {
    let (mut leader, mut standby) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    let mut third = FakeMetasrv::start().await;
    let addr = leader.addr.clone();
    let (client, responses) = with_standby(&mut leader, &addr, &standby).await;
    leader.kill();
    ended(responses).await;
    let opening = async {
        loop {
            match client.heartbeat(HeartbeatRequest::default()).await.err() {
                Some(ClientError::NotLeader { leader, .. }) => return leader,
                Some(_) => {}
                None => panic!("nobody leads"),
            }
        }
    };
    let (named, ()) = tokio::join!(opening, async {
        let mut stream = standby.stream().await;
        stream.request().await;
        stream.refuse(1, error(metasrv_proto::code::NOT_LEADER, 0), Some(&third.addr)).await;
    });
    assert_eq!(named.as_ref(), Some(&third.addr));
    let (opened, _) = tokio::join!(client.heartbeat(HeartbeatRequest::default()), async {
        third.stream().await.welcome(2).await
    });
    opened.expect("the hint is followed");
}
