//! The change log on PostgreSQL: its schema, limits and locks, and followers on top of it. The contract test in
//! `store.rs` covers the rules that every log must follow.

use std::time::Duration;

use datanode::shard::{
    ChangeLog as _, Claim, Error, KeyRange, LogEntry, LogHead, LogPosition, Node, Store as _,
};
use datanode::testing::TestMetasrv;
use datanode::{Epoch, RegionId};
use datanode_postgres::{Options, Postgres};
use futures_util::FutureExt as _;
use metasrv_tests::shard::database::Database;
use metasrv_tests::shard::ledger::{Ledger, SCHEMA, deposit};
use metasrv_tests::wait::within;

const REGION: RegionId = RegionId(1);
const LIMIT: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_secs(3_600);

fn claim(epoch: u64, process: u64) -> Claim {
    Claim::new(7, REGION, Epoch(epoch), process)
}

/// The range of region 1 in the fixtures.
fn range() -> KeyRange {
    KeyRange { keyspace_id: 5, start: Vec::new(), end: b"m\xff".to_vec(), hashed: false }
}

/// Returns a store that owns region 1, with a log that is not tailed.
async fn start(options: Options) -> (Database, Postgres) {
    let database = Database::start();
    let store = Postgres::connect_with(&database.url(), "", options).await.unwrap();
    assert_eq!(store.raise_and_inherit(claim(1, 1), &range()).await, Ok(false));
    store.start_log(claim(1, 1), &range()).await.unwrap();
    (database, store)
}

async fn append(store: &Postgres, claim: Claim, change: &[u8]) {
    let (mut tx, is_tailed) = store.begin_logged(claim).await.unwrap();
    assert!(is_tailed);
    store.append(&mut tx, Some(change.to_vec()));
    store.commit(tx).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_version_1_keeps_writing_through_the_migration_and_is_noticed() {
    let database = Database::start();
    database.execute(include_str!("../../compat/postgres-1.sql")).await;
    let old_node = database.client().await;
    let prepare = "PREPARE metasrv_fence (bigint, bigint, bigint) AS SELECT metasrv.fence($1, $2, $3)";
    old_node.batch_execute(&format!("{prepare}; BEGIN; EXECUTE metasrv_fence(1, 3, 1)")).await.unwrap();
    let store =
        within(LIMIT, "the migration passes a write", Postgres::connect(&database.url(), "")).await.unwrap();
    old_node.batch_execute("COMMIT; BEGIN; EXECUTE metasrv_fence(1, 3, 1); COMMIT").await.unwrap();
    assert_eq!(database.number("SELECT version::bigint FROM metasrv.storage").await, 2);
    store.tail(REGION, HOUR).await.unwrap();
    let page = store.read_log(REGION, Some(0)).await.unwrap();
    assert_eq!((page.epoch, page.head), (Epoch(3), None));

    assert_eq!(store.raise_and_inherit(claim(4, 9), &range()).await, Ok(false));
    store.start_log(claim(4, 9), &range()).await.unwrap();
    store.tail(REGION, HOUR).await.unwrap();
    append(&store, claim(4, 9), b"change").await;
    old_node
        .batch_execute("SELECT metasrv.raise_epoch('postgres-fixture', 7, false, 1, 5, 1)")
        .await
        .unwrap();
    assert_eq!(store.read_log(REGION, None).await.unwrap().head, None);
    assert_eq!(store.raise_and_inherit(claim(6, 9), &range()).await, Ok(false));
    store.sweep().await.unwrap();
    let rows = "SELECT (SELECT count(*) FROM metasrv.logs) + (SELECT count(*) FROM metasrv.changes)";
    assert_eq!(database.number(rows).await, 0);
}

/// The fixture is frozen. When a version is added, this test checks its migration.
#[tokio::test(flavor = "multi_thread")]
async fn a_database_of_version_2_opens_with_its_log() {
    let database = Database::start();
    database.execute(include_str!("../../compat/postgres-2.sql")).await;
    let store = Postgres::connect(&database.url(), "").await.unwrap();
    let [start, middle, end] =
        [(6, 10), (7, 11), (8, u64::MAX - 1)].map(|(index, stamp)| LogPosition::new(index, stamp));
    let page = store.read_log(REGION, Some(6)).await.unwrap();
    assert_eq!(page.head, Some(LogHead::new(range(), Some(end), Some((Epoch(2), middle)))));
    assert_eq!(
        page.entries,
        [LogEntry::new(start, middle, vec![0, 255]), LogEntry::new(middle, end, vec![42])]
    );
    assert_eq!(store.raise_and_inherit(claim(4, 9), &range()).await, Ok(true));
    append(&store, claim(4, 9), b"").await;
    assert_eq!(store.read_log(REGION, Some(8)).await.unwrap().entries[0].previous, end);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_and_its_pages_are_bounded() {
    let mut options = Options::default();
    (options.max_log_entries, options.max_log_bytes) = (10, 2_000_000);
    let (database, store) = start(options.clone()).await;
    store.tail(REGION, HOUR).await.unwrap();
    for (size, kept, paged) in [(1, 10, 10), (250_000, 8, 5), (2, 10, 10)] {
        for _ in 0..12 {
            append(&store, claim(1, 1), &vec![7; size]).await;
        }
        assert_eq!(database.number("SELECT count(*) FROM metasrv.changes").await, kept);
        assert_eq!(database.number("SELECT bytes FROM metasrv.logs").await, kept * size as i64);
        assert_eq!(store.read_log(REGION, Some(0)).await.unwrap().entries.len(), paged);
    }
    database.execute("UPDATE metasrv.logs SET tailed_until = now()").await;
    store.sweep().await.unwrap();
    assert_eq!(database.number("SELECT count(*) FROM metasrv.changes").await, 0);

    options.max_log_entries = 0;
    let refused = Postgres::connect_with(&database.url(), "", options).await.unwrap_err();
    assert!(refused.to_string().contains("max_log_entries"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_queues_behind_the_start_of_tailing_is_logged() {
    let (database, store) = start(Options::default()).await;
    let follower = database.client().await;
    follower.batch_execute("BEGIN; SELECT metasrv.tail(1, '1 hour')").await.unwrap();
    // Poll the write only until it waits, so that it does not evict the follower on a slow machine.
    let mut write = store.begin_logged(claim(1, 1));
    tokio::select! {
        begun = &mut write => panic!("the write passed the lock: {:?}", begun.map(|(_, is_tailed)| is_tailed)),
        () = database.wait_for_session("wait_event_type = 'Lock'") => {}
    }
    follower.batch_execute("COMMIT").await.unwrap();
    assert!(write.await.unwrap().1);
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_neither_abort_a_write_nor_take_its_connections() {
    let mut options = Options::default();
    options.max_connections = 6;
    let (_database, store) = start(options).await;
    let held = store.begin(claim(1, 1)).await.unwrap();
    assert!(matches!(store.tail(REGION, HOUR).await, Err(Error::Retry(_))));
    store.commit(held).await.unwrap();

    store.tail(REGION, HOUR).await.unwrap();
    let (snapshot, _) = store.begin_snapshot(REGION).await.unwrap();
    let mut queued: Vec<_> = (0..20).map(|_| store.begin_snapshot(REGION)).collect();
    assert!(queued.iter_mut().all(|snapshot| snapshot.now_or_never().is_none()));
    within(LIMIT, "a write passes the snapshots", append(&store, claim(1, 1), b"change")).await;
    assert_eq!(
        within(LIMIT, "so does a read", store.read_log(REGION, Some(0))).await.unwrap().entries.len(),
        1
    );
    assert!(snapshot.execute("DELETE FROM metasrv.changes", &[]).await.is_err(), "a snapshot is read-only");
    drop(snapshot);
    within(LIMIT, "the next snapshot begins", queued.remove(0)).await.unwrap();
}

/// A row that bypasses the nodes shows whether a node has loaded the region since.
#[tokio::test(start_paused = true)]
async fn a_follower_takes_over_without_loading() {
    let (database, metasrv) = (Database::start(), TestMetasrv::start());
    let join = async |id: u64| -> Node<Ledger> {
        let store = Postgres::connect(&database.url(), SCHEMA).await.unwrap();
        metasrv.unverified_node(id, &format!("node-{id}:1"), store, Default::default()).await.unwrap()
    };
    let read = async |node: &Node<Ledger>| {
        node.read_within("ada", Duration::ZERO, |state| (state.balance("ada"), state.balance("marker"))).await
    };
    let first = join(1).await;
    let region = metasrv.create_keyspace("accounts", &[]).await.unwrap()[0];
    let second = join(2).await;
    deposit(&first, "ada", "1").await.unwrap();
    assert_eq!(database.number("SELECT count(*) FROM metasrv.changes").await, 0);
    metasrv.add_follower(region, 2).await.unwrap();
    database.execute("INSERT INTO accounts VALUES ('marker', 'marker', 1)").await;
    deposit(&first, "ada", "2").await.unwrap();
    assert_eq!(read(&second).await, Ok((2, 0)));

    metasrv.move_region(region, 2).await.unwrap();
    assert_eq!(deposit(&second, "ada", "3").await, Ok(3));
    metasrv.warm(region, 1).await.unwrap();
    assert_eq!(read(&first).await, Ok((3, 0)));

    deposit(&second, "ada", "4").await.unwrap();
    drop(second);
    metasrv.advance(Duration::from_secs(10)).await;
    assert_eq!((deposit(&first, "ada", "5").await, read(&first).await), (Ok(5), Ok((5, 0))));
    metasrv.split(region, b"x").await.unwrap();
    assert_eq!(read(&first).await, Ok((5, 1)));
}
