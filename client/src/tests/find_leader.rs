//! Tests of leader discovery.

use std::time::Duration;

use metasrv_fakes::replica::{FakeMetasrv, INSTALLATION, SilentPeer, eventually, reserved_addr, within};
use metasrv_proto::meta::Role;

use super::{client, client_with};
use crate::{ClientError, Identity, Leader, MetaClient, MetaClientConfig};

fn leader(addr: &str, term: u64) -> Leader {
    Leader { addr: addr.to_owned(), term }
}

/// Tests that count requests rely on this: no other test can get the port of an absent or killed replica.
#[tokio::test]
async fn the_port_of_an_absent_or_killed_replica_stays_reserved() {
    let fake = FakeMetasrv::start().await;
    let killed = fake.addr.clone();
    fake.kill();
    for addr in [reserved_addr(), killed] {
        eventually("connections are refused", || std::net::TcpStream::connect(&addr).is_err()).await;
        let bound = tokio::net::TcpSocket::new_v4().unwrap().bind(addr.parse().unwrap());
        assert_eq!(bound.expect_err("the port is reserved").kind(), std::io::ErrorKind::AddrInUse);
    }
}

#[tokio::test]
async fn a_peer_that_does_not_parse_is_an_error_that_names_the_field() {
    let config = MetaClientConfig::new(["127.0.0.1:3002", "nonsense"], Role::Datanode, 1);
    let error = MetaClient::try_new(config).err().expect("refused").to_string();
    assert!(error.contains("peers: \"nonsense\" is not host:port"), "{error}");
}

/// Checks that a discovered leader is cached, and not queried again.
#[tokio::test]
async fn the_leader_is_asked_for_once_and_remembered() {
    let fake = FakeMetasrv::start().await;
    let client = client([fake.addr.as_str()]);
    assert_eq!(client.leader(), None);
    assert_eq!(client.ask_leader().await.expect("a leader"), leader(&fake.addr, 1));
    assert_eq!(client.leader(), Some(leader(&fake.addr, 1)));
    assert_eq!(client.find_leader(Duration::from_secs(20)).await.expect("a leader"), leader(&fake.addr, 1));
    assert_eq!((fake.leader_queries(), client.highest_term()), (1, 1));
}

/// Checks that discovery does not wait for the timeout of a dead or silent replica.
#[tokio::test]
async fn dead_and_silent_peers_delay_the_race_by_a_stagger_only() {
    let fake = FakeMetasrv::start().await;
    let (silent, dead) = (SilentPeer::start(), reserved_addr());
    for _ in 0..5 {
        let client = client_with([silent.addr.as_str(), &dead, &fake.addr], Role::Datanode, |config| {
            config.timeouts.ask = Duration::from_secs(15);
        });
        let asked = tokio::time::timeout(Duration::from_secs(5), client.ask_leader()).await;
        assert_eq!(asked.expect("no waiting for the silent one").expect("a leader"), leader(&fake.addr, 1));
    }
}

#[tokio::test]
async fn peers_are_asked_in_shuffled_order() {
    let (a, b) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    for fake in [&a, &b] {
        fake.set_leader(Some((&a.addr, 3)));
    }
    for round in 0.. {
        assert!(round < 200, "one of two peers was never asked first");
        client([a.addr.as_str(), &b.addr]).ask_leader().await.expect("a leader");
        if a.leader_queries() > 0 && b.leader_queries() > 0 {
            return;
        }
    }
}

/// Checks that a lagging replica cannot redirect the client to an old leader.
#[tokio::test]
async fn an_answer_of_a_lower_term_is_refused() {
    let (old, new) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    new.set_leader(Some((&new.addr, 5)));
    let client = client([old.addr.as_str(), &new.addr]);
    while client.highest_term() < 5 {
        client.ask_leader().await.expect("a leader");
    }
    client.forget_leader(&client.leader().expect("known"));
    assert_eq!(client.ask_leader().await.expect("a leader"), leader(&new.addr, 5));
    let new_addr = new.addr.clone();
    new.kill();
    client.forget_leader(&leader(&new_addr, 5));
    let error = client.ask_leader().await.expect_err("only term 1 is named");
    assert!(matches!(error, ClientError::NoLeader { .. }), "{error}");
    assert!(client.lower_terms_refused() > 0);
}

/// Checks that the client does not stick to a lagging replica just because it has a connection to it.
#[tokio::test]
async fn a_replica_that_was_asked_before_is_not_always_asked_first() {
    let (old, new) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    new.set_leader(Some((&new.addr, 5)));
    let client = client([old.addr.as_str(), &new.addr]);
    client.channels().get(&old.addr).expect("a connection");
    for _ in 0..64 {
        client.ask_leader().await.expect("a leader");
    }
    assert_eq!(client.highest_term(), 5);
}

/// Checks that a failed leader is not chosen if any replica names another leader, regardless of response
/// order.
#[tokio::test]
async fn a_leader_that_failed_wins_only_if_nobody_names_another_one() {
    let (old, stale, new) = (reserved_addr(), FakeMetasrv::start().await, FakeMetasrv::start().await);
    for fake in [&stale, &new] {
        fake.set_leader(Some((&old, 1)));
    }
    let client = client([stale.addr.as_str(), &new.addr]);
    assert_eq!(client.ask_leader().await.expect("the only one"), leader(&old, 1));
    assert_eq!((stale.failed_term(), new.failed_term()), (0, 0));
    client.forget_leader(&leader(&old, 1));
    assert_eq!(client.ask_leader().await.expect("still the only one"), leader(&old, 1));
    assert_eq!((stale.failed_term(), new.failed_term()), (1, 1), "a replica may wait for a later term");
    client.forget_leader(&leader(&old, 1));
    new.set_leader(Some((&new.addr, 2)));
    new.set_reply_delay(Duration::from_millis(100));
    assert_eq!(client.ask_leader().await.expect("the new one"), leader(&new.addr, 2));
}

/// Checks that the client does not return to a former leader that denies leading, even if a lagging replica
/// still names it.
#[tokio::test]
async fn a_leader_that_says_itself_that_it_does_not_lead_is_not_followed() {
    let (ended, behind) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    ended.set_leader(None);
    behind.set_leader(Some((&ended.addr, 1)));
    let client = client([ended.addr.as_str(), &behind.addr]);
    client.forget_leader(&leader(&ended.addr, 1));
    let error = client.ask_leader().await.expect_err("nobody leads");
    assert!(matches!(error, ClientError::NoLeader { .. }), "{error}");
    behind.set_leader(Some((&behind.addr, 2)));
    assert_eq!(client.ask_leader().await.expect("the next one"), leader(&behind.addr, 2));
}

/// Checks that after a round without a leader, the client sends one long poll at a time instead of querying
/// all replicas.
#[tokio::test]
async fn where_nobody_leads_one_question_at_a_time_waits_for_that_to_change() {
    let fakes = [FakeMetasrv::start().await, FakeMetasrv::start().await, FakeMetasrv::start().await];
    for fake in &fakes {
        fake.set_leader(None);
    }
    let asked = || fakes.iter().map(FakeMetasrv::leader_queries).sum::<usize>();
    let client = client_with(fakes.each_ref().map(|fake| fake.addr.as_str()), Role::Datanode, |config| {
        config.timeouts.ask = Duration::from_secs(15);
    });
    client.expect_identity(Identity::new(INSTALLATION, 1));
    client.ask_leader().await.expect_err("nobody leads");
    assert_eq!(asked(), 3);
    for fake in &fakes {
        assert_eq!(fake.wait_ms(), 12_000, "of the 15 s that an answer may take");
        fake.set_reply_delay(Duration::from_millis(500));
        fake.set_leader(Some((&fakes[0].addr, 1)));
    }
    client.ask_leader().await.expect("the first one knows");
    assert_eq!(asked(), 4);
}

/// Checks that a live leader is found again at once after a broken connection, without waiting for another
/// replica's long poll.
#[tokio::test]
async fn a_leader_that_answers_for_itself_is_believed_at_once() {
    let (leading, following) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    leading.set_leader(Some((&leading.addr, 3)));
    following.set_leader(Some((&leading.addr, 3)));
    following.set_reply_delay(Duration::from_secs(3_600));
    let client = client([leading.addr.as_str(), &following.addr]);
    client.expect_identity(Identity::new(INSTALLATION, 1));
    client.forget_leader(&leader(&leading.addr, 3));
    let found = within("it is found", client.ask_leader()).await;
    assert_eq!(found.expect("the same one"), leader(&leading.addr, 3));
    assert_eq!(leading.leader_queries(), 1);
}

#[tokio::test]
async fn nobody_reachable_and_no_leader_are_told_apart() {
    let (dead, silent) = (reserved_addr(), SilentPeer::start());
    let error = client([dead.as_str(), &silent.addr]).ask_leader().await.expect_err("nobody");
    assert!(matches!(&error, ClientError::NobodyReachable { why } if why.contains(&dead)), "{error}");
    let fake = FakeMetasrv::start().await;
    fake.set_leader(None);
    let error = client([dead.as_str(), &fake.addr]).ask_leader().await.expect_err("no leader");
    assert!(matches!(error, ClientError::NoLeader { .. }), "{error}");
}

/// Checks that a leader is found if it is elected during the search.
#[tokio::test]
async fn searching_goes_on_until_there_is_a_leader() {
    let fake = FakeMetasrv::start().await;
    fake.set_leader(None);
    let client = client([fake.addr.as_str()]);
    let search = client.find_leader(Duration::from_secs(20));
    let election = async {
        metasrv_fakes::replica::eventually("asked three times", || fake.leader_queries() >= 3).await;
        fake.set_leader(Some((&fake.addr, 9)));
    };
    let (found, ()) = within("the search ends", async { tokio::join!(search, election) }).await;
    assert_eq!(found.expect("a leader"), leader(&fake.addr, 9));
}

#[tokio::test]
async fn hints_are_followed_unless_their_term_is_lower() {
    let client = client(["127.0.0.1:1"]);
    assert!(client.hint("10.0.0.1:3002", 4));
    assert_eq!(client.leader(), Some(leader("10.0.0.1:3002", 4)));
    assert!(!client.hint("10.0.0.2:3002", 3), "a lower term");
    assert!(!client.hint("nonsense", 9), "no address");
    assert_eq!(client.leader(), Some(leader("10.0.0.1:3002", 4)));
}

/// Checks that all clones of a client reject replicas of another installation.
#[tokio::test]
async fn another_installation_is_refused_by_all_clones() {
    let (ours, theirs) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    theirs.set_installation(0xbad);
    theirs.set_leader(Some((&theirs.addr, 99)));
    let client = client_with([theirs.addr.as_str()], Role::Datanode, |config| config.installation = 1);
    let error = client.clone().ask_leader().await.expect_err("refused");
    assert!(error.to_string().contains("another metasrv installation"), "{error}");
    assert_eq!(client.highest_term(), 0, "nothing was learned from it");
    let client = super::client([ours.addr.as_str(), &theirs.addr]);
    client.ask_leader().await.expect_err("the replicas disagree");
    assert_eq!(client.clone().installation(), 0);
}

/// Returns a client that has learned of a leader from its only configured replica, which is now gone.
async fn with_replaced_replica() -> (MetaClient, FakeMetasrv) {
    let (old, new) = (FakeMetasrv::start().await, FakeMetasrv::start().await);
    for replica in [&old, &new] {
        replica.set_installation(7);
        replica.set_leader(Some((&new.addr, 2)));
    }
    let client = client([old.addr.as_str()]);
    assert_eq!(client.ask_leader().await.expect("a leader"), leader(&new.addr, 2));
    old.kill();
    client.forget_leader(&leader(&new.addr, 2));
    (client, new)
}

#[tokio::test]
async fn a_leader_and_its_successor_are_found_after_the_configured_replicas_are_gone() {
    let (client, new) = with_replaced_replica().await;
    assert_eq!(client.ask_leader().await.expect("a leader"), leader(&new.addr, 2));

    let next = FakeMetasrv::start().await;
    next.set_installation(7);
    next.set_leader(Some((&next.addr, 3)));
    client.set_standby(&new.addr, Some(&next.addr));
    client.forget_leader(&leader(&new.addr, 2));
    new.kill();
    assert_eq!(client.find_leader(Duration::from_secs(20)).await.expect("a leader"), leader(&next.addr, 3));
    assert_eq!(client.peers().len(), 1, "the configured addresses stay as they are");
}

#[tokio::test]
async fn a_learned_address_that_another_installation_has_taken_is_refused() {
    let (client, new) = with_replaced_replica().await;
    new.set_installation(8);
    new.set_leader(Some((&new.addr, 9)));
    let error = client.ask_leader().await.expect_err("no leader of this installation");
    assert!(error.to_string().contains("another metasrv installation"), "{error}");
    assert_eq!((client.leader(), client.installation(), client.highest_term()), (None, 7, 2));
}
