//! Terms never go backwards, as seen by any node, also where the store was set back to an old backup.

use std::time::Duration;

use metasrv_core::id::Term;
use metasrv_proto::admin::TermRecord;
use metasrv_proto::meta::{AskLeaderRequest, RequestHeader};
use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::schema::keys::Keys;
use metasrv_store::schema::record;
use metasrv_store::store::{Change, MAX_CHANGES, Store as _, Txn};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::node::{FakeNode, Identity};
use metasrv_tests::wait::eventually;
use tonic::Code;

const LONG: Duration = Duration::from_secs(30);

/// A question for the leader by a node that has seen this term.
fn question(node: &FakeNode, term: u64) -> AskLeaderRequest {
    let installation = node.installation;
    let header =
        RequestHeader { protocol_version: 1, member_id: 1, term, installation, ..RequestHeader::default() };
    AskLeaderRequest { header: Some(header), ..Default::default() }
}

/// Goal: a leader that hears of a higher term than its own ends its term, and the next one leads above what was heard;
/// nodes keep their regions. Nobody but an admitted node is believed, and the next term not before it is settled.
/// Method: a node reports a term from the future on its stream, then a higher one in AskLeader, then that one on its stream
/// again and again; with two replicas, and with one.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_hears_of_a_higher_term_leads_above_it() {
    for replicas in [2, 1] {
        let cluster = Cluster::builder().replicas(replicas).timing("2s", "2s", "200ms").start().await;
        let first = cluster.leader().await;
        let mut node = FakeNode::new(Identity::datanode(1));
        node.connect(&cluster.replicas[first.replica].addr()).await.unwrap();
        cluster.create_regions(2, None).await;

        let began = tokio::time::Instant::now();
        node.term = 500;
        // Whatever becomes of this answer: the node would refuse it, because its term is too low.
        let _ = node.beat().await;
        let second = cluster.leader_after(500).await;
        assert_eq!(second.term, 501);
        let is_reported = |log: &str| log.contains("the store was rolled back");
        cluster.replicas[first.replica].process().wait_until_log("the rollback", is_reported).await;

        let replica = &cluster.replicas[second.replica];
        let answer = replica.heartbeat().ask_leader(question(&node, 700)).await.unwrap().into_inner();
        assert_eq!(answer.header.unwrap().term, 700, "it would not come for a lower one");
        let third = eventually(LONG, "a settled term ends for a higher one", async || {
            let leader = cluster.leader().await;
            if leader.term > 700 {
                return Ok(leader);
            }
            node.term = 700;
            let heard = node.connect(&cluster.replicas[leader.replica].addr()).await;
            Err(format!("{leader:?} leads, {:?}", heard.map(|answer| answer.error_code())))
        })
        .await;
        assert_eq!(third.term, 701);
        assert!(began.elapsed() >= Duration::from_secs(2), "what earlier terms granted was not over yet");

        node.disconnect();
        let addr = cluster.replicas[third.replica].addr();
        eventually(LONG, "the node is leased what it held", async || {
            let answer = node.connect(&addr).await.map_err(|status| status.to_string())?;
            if answer.granted() == [1, 2] { Ok(()) } else { Err(format!("{:?}", answer.response)) }
        })
        .await;
        assert_eq!(node.term, 701);
    }
}

/// Goal: who waits for the next leader says for how long, and no question is kept for ever. Method: a follower is asked for a
/// later leader than the present one, which there is not, with three patiences at once.
#[tokio::test(flavor = "multi_thread")]
async fn a_question_for_a_later_leader_waits_as_long_as_it_says_within_a_bound() {
    let cluster = Cluster::steady().replicas(2).start().await;
    let leader = cluster.leader().await;
    let addr = cluster.replicas[leader.replica].addr();
    let follower = &cluster.replicas[1 - leader.replica];
    eventually(LONG, "the follower knows the leader", async || {
        let answer = follower.ask_leader().await.map_err(|status| status.to_string())?;
        if answer.leader.is_some() { Ok(()) } else { Err("it names nobody".to_owned()) }
    })
    .await;
    let waited = async |wait_ms| {
        let header = RequestHeader { protocol_version: 1, member_id: 1, ..RequestHeader::default() };
        let asked = tokio::time::Instant::now();
        let question = AskLeaderRequest { header: Some(header), failed_term: leader.term, wait_ms };
        let answer = follower.heartbeat().ask_leader(question).await.unwrap().into_inner();
        assert_eq!(answer.leader.map(|leader| leader.addr).as_ref(), Some(&addr));
        asked.elapsed()
    };
    let (short, long, endless) = tokio::join!(waited(1), waited(1_500), waited(u64::MAX));
    assert!(short < long && long < endless, "{short:?}, {long:?}, {endless:?}");
    assert!(long >= Duration::from_millis(1_500) && endless >= Duration::from_secs(5));
}

/// Goal: a term that no backup explains, and one that another installation's node has seen, change nothing.
/// Method: the largest number, and a node of another installation.
#[tokio::test(flavor = "multi_thread")]
async fn a_term_that_cannot_be_is_refused_and_anothers_is_not_heard() {
    let cluster = Cluster::steady().start().await;
    let first = cluster.leader().await;
    let replica = &cluster.replicas[first.replica];
    let mut node = FakeNode::new(Identity::datanode(1));
    node.connect(&replica.addr()).await.unwrap();

    let refused = replica.heartbeat().ask_leader(question(&node, u64::MAX)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(refused.message().starts_with("header.term"), "{refused}");
    node.term = u64::MAX;
    let refused = node.beat().await.unwrap_err();
    assert!(
        refused.code() == Code::InvalidArgument && refused.message().starts_with("header.term"),
        "{refused}"
    );

    let mut stranger = FakeNode::new(Identity::datanode(2));
    stranger.installation = node.installation ^ 1;
    replica.heartbeat().ask_leader(question(&stranger, 500)).await.unwrap();
    let mut unaffiliated = FakeNode::new(Identity::datanode(3));
    unaffiliated.term = 500;
    unaffiliated.connect(&replica.addr()).await.unwrap();
    assert_eq!(cluster.leader().await, first);
    assert_eq!(replica.metric("metasrv_term").await.unwrap(), 1.0);
}

/// Goal: the same without etcd: the replica says what to do, and leads above the term after it was started again.
/// Method: embedded mode, a term from the future, a start.
#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_replica_leads_above_it_after_a_start() {
    let mut cluster = Cluster::builder().etcd(0).start().await;
    let mut node = FakeNode::new(Identity::datanode(1));
    node.connect(&cluster.replicas[0].addr()).await.unwrap();
    node.term = 500;
    let _ = node.beat().await;
    let mut process = cluster.replicas[0].process.take().unwrap();
    let status = process.ended(LONG).await;
    assert_eq!(status.code(), Some(1));
    let log = process.log();
    assert!(log.contains("Restart the replica"), "{log}");
    cluster.start_replica(0);
    assert_eq!(cluster.leader_after(500).await.term, 501);
}

/// Goal: a store that has the records of many terms, as older versions left them, is led as soon as another one, and gets rid of them.
/// Method: records of terms in a store that a replica then begins with. `TERMS=300000` shows what so many cost.
#[tokio::test(flavor = "multi_thread")]
async fn records_of_many_terms_hold_no_takeover_up_and_go() {
    let terms: u64 = std::env::var("TERMS").map_or(5_000, |terms| terms.parse().unwrap());
    let mut cluster = Cluster::builder().timing("2s", "2s", "200ms").start().await;
    let lead_again = async |cluster: &mut Cluster, after: u64| {
        cluster.replicas[0].terminate(LONG).await;
        let began = tokio::time::Instant::now();
        cluster.start_replica(0);
        (cluster.leader_after(after).await.term, began.elapsed())
    };
    let (first, without) = lead_again(&mut cluster, 1).await;
    let store = EtcdStore::new(&cluster.etcd.as_ref().unwrap().endpoints()).unwrap();
    let keys = Keys::new("/metasrv");
    let older: Vec<u64> = (first + 1..first + 1 + terms).collect();
    for some in older.chunks(MAX_CHANGES) {
        let put = |term: &u64| {
            let record = TermRecord {
                term: *term,
                election_ttl_ms: 2_000,
                region_lease_ms: 2_000,
                ..Default::default()
            };
            Change::Put { key: keys.term_record(Term(*term)), value: record::encode(&record) }
        };
        store.commit(Txn { compares: Vec::new(), changes: some.iter().map(put).collect() }).await.unwrap();
    }
    let (next, with) = lead_again(&mut cluster, first).await;
    println!("leads after {without:?} without them, after {with:?} with {terms}");
    assert_eq!(next, first + terms + 1);
    eventually(Duration::from_secs(30 + terms / 4_000), "only the last term has a record", async || {
        let left = store.list(&keys.term_records()).await.map_err(|error| error.to_string())?.records.len();
        if left == 1 { Ok(()) } else { Err(format!("{left} have")) }
    })
    .await;
}
