//! Tests of how a client chooses its cluster, and when it leaves that cluster for a copy.

use std::time::Duration;

use metasrv_fakes::replica::{FakeMetasrv, INSTALLATION, WAIT_TIMEOUT};
use metasrv_proto::meta::Role;

use super::{client, client_with};
use crate::{ClientError, Identity};

/// Starts the leader of a cluster with this lineage and term.
async fn leader_of(lineage: u64, term: u64) -> FakeMetasrv {
    let fake = FakeMetasrv::start().await;
    fake.set_leader(Some((&fake.addr, term)));
    fake.set_lineage(lineage, 1);
    fake
}

#[tokio::test]
async fn a_foreign_replica_that_answers_first_does_not_win() {
    let (own, foreign) = (leader_of(1, 1).await, leader_of(2, 9).await);
    foreign.set_installation(0xbad);
    own.set_reply_delay(Duration::from_millis(200));
    let addrs = [own.addr.as_str(), &foreign.addr];
    let client = client_with(addrs, Role::Frontend, |config| config.timeouts.ask = WAIT_TIMEOUT);
    let errors = [
        client.find_leader(WAIT_TIMEOUT).await.err(),
        client.admin().list_nodes().await.err(),
        client.admin().list_members().await.err(),
        client.keyspace("kv", WAIT_TIMEOUT).await.err(),
        client.route_cache(0).ready(WAIT_TIMEOUT).await.err(),
        client.heartbeat(Default::default()).await.err(),
    ];
    for error in errors.map(|error| error.expect("a call has chosen a cluster")) {
        assert!(matches!(error, ClientError::SeveralClusters { .. }), "{error}");
        let parts = addrs.into_iter().chain(["000000000000feed", "0000000000000bad", "--installation"]);
        parts.for_each(|part| assert!(error.to_string().contains(part), "{error}"));
    }
    assert_eq!((client.identity(), client.highest_term()), (Identity::UNKNOWN, 0));

    let pinned = client_with(addrs, Role::Frontend, |config| config.pin = "000000000000feed".parse().ok());
    assert_eq!(pinned.find_leader(WAIT_TIMEOUT).await.unwrap().addr, own.addr);
    assert_eq!((pinned.identity(), pinned.highest_term()), (Identity::new(INSTALLATION, 1), 1));
}

/// Further rounds would delay each change of leader.
#[tokio::test]
async fn a_client_that_started_before_its_installation_chooses_once() {
    let (leader, standby) = (leader_of(0, 1).await, leader_of(0, 1).await);
    for fake in [&leader, &standby] {
        fake.set_installation(0);
        fake.set_leader(None);
    }
    let client = client([leader.addr.as_str(), &standby.addr]);
    client.ask_leader().await.unwrap_err();
    leader.set_installation(INSTALLATION);
    client.check_channel(&leader.addr, client.channels().connect(&leader.addr).await.unwrap()).await.unwrap();
    let queries = standby.leader_queries();
    client.choose_cluster().await.unwrap();
    assert_eq!(standby.leader_queries(), queries);
}

#[tokio::test]
async fn a_copy_is_joined_only_after_the_own_cluster_is_gone() {
    let (own, copy) = (leader_of(1, 3).await, leader_of(2, 10_003).await);
    let client = client([own.addr.as_str(), &copy.addr]);
    client.expect_identity(Identity::new(INSTALLATION, 1));
    let leader = client.ask_leader().await.unwrap();
    let a_second_ago = tokio::time::Instant::now() - Duration::from_secs(1);
    client.record_leader_contact(leader.clone(), a_second_ago);
    client.forget_leader(&leader);
    own.set_leader(None);
    let error = client.ask_leader().await.unwrap_err();
    assert!(error.to_string().contains("belongs to a copy"), "{error}");
    assert_eq!((client.identity().lineage, client.highest_term()), (1, 3));
    own.kill();
    assert_eq!(client.find_leader(WAIT_TIMEOUT).await.unwrap().addr, copy.addr);
    assert_eq!((client.identity().lineage, client.highest_term()), (2, 10_003));
}

#[tokio::test]
async fn a_node_forgets_the_address_of_a_replica_that_has_left() {
    let client = client(["127.0.0.1:1"]);
    client.hint("127.0.0.1:3", 1);
    client.set_standby("127.0.0.1:1", Some("127.0.0.1:2"));
    assert_eq!(client.replicas(), ["127.0.0.1:1", "127.0.0.1:2"]);
    client.set_standby("127.0.0.1:1", None);
    assert_eq!(client.replicas(), ["127.0.0.1:1"]);
}
