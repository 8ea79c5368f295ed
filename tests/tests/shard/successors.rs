//! Transactions that wait for a connection, and that the previous commit begins in its own message.

use std::time::Duration;

use datanode::shard::{ChangeLog as _, Claim, Error, KeyRange, Result, Serial, Serials as _, Store as _};
use datanode::{Epoch, RegionId};
use datanode_postgres::{Options, Postgres, Tx};
use futures_util::future::join_all;
use metasrv_tests::shard::database::Database;
use metasrv_tests::wait::{eventually, within};

const LIMIT: Duration = Duration::from_secs(30);

fn claim(region: u64) -> Claim {
    Claim::new(7, RegionId(region), Epoch(1), 1)
}

fn range(region: u64) -> KeyRange {
    let bound = |number: u64| number.to_be_bytes().to_vec();
    KeyRange { keyspace_id: 1, start: bound(region), end: bound(region + 1), hashed: false }
}

/// Returns a store with this many connections for transactions. It owns the regions 1 to 4, whose serials are 10 to 40.
async fn start(connections: usize) -> (Database, Postgres) {
    let (database, mut options) = (Database::start(), Options::default());
    options.max_connections = connections + 2;
    let store =
        Postgres::connect_with(&database.url(), "CREATE TABLE numbers (n bigint)", options).await.unwrap();
    for region in 1..=4 {
        store.raise(claim(region)).await.unwrap();
        store.start_log(claim(region), &range(region)).await.unwrap();
        store.renew_serial(claim(region), "numbers", &range(region), 10 * region).await.unwrap();
    }
    (database, store)
}

/// Begins a transaction that inserts a row, and sets a serial.
async fn write(store: &Postgres, region: u64) -> Result<Tx> {
    let mut tx = store.begin(claim(region)).await?;
    tx.execute("INSERT INTO numbers VALUES ($1)", &[&region.cast_signed()]).await?;
    store.set_serial(&mut tx, 10 * region);
    Ok(tx)
}

/// Commits `tx` while a transaction of `next` waits for the only connection.
async fn commit_before(store: &Postgres, tx: Tx, next: Claim) -> (Result<()>, Result<(Tx, bool)>) {
    let (begun, committed) = tokio::join!(biased; store.begin_logged(next), store.commit(tx));
    (committed, begun)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_and_the_next_fence_share_a_message() {
    let (database, store) = start(1).await;
    store.tail(RegionId(3), LIMIT).await.unwrap();
    let shared = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction' AND query LIKE '%COMMIT; BEGIN%'";
    // The commit of region 3 appends to its log, and so has other statements.
    for (first, second) in [(1, 2), (2, 3), (3, 4)] {
        // A successor does not wait for a slow commit.
        eventually(LIMIT, "the commit begins its successor", async || {
            let mut tx = write(&store, first).await.unwrap();
            if first == 3 {
                store.append(&mut tx, Some(vec![1]));
            }
            let (committed, begun) = commit_before(&store, tx, claim(second)).await;
            let (next, is_tailed) = begun.unwrap();
            assert_eq!((committed, is_tailed), (Ok(()), second == 3));
            assert_eq!(store.serial_at_begin(&next), Serial::new(10 * second, false));
            let unlocked =
                "SELECT sum(id)::bigint FROM (SELECT id FROM metasrv.regions FOR UPDATE SKIP LOCKED) free";
            assert_eq!(database.number(unlocked).await, 10 - second.cast_signed());
            let is_shared = database.number(shared).await == 1;
            store.commit(next).await.unwrap();
            is_shared.then_some(()).ok_or("it has begun by itself")
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_and_its_successor_fail_independently() {
    let (database, store) = start(1).await;
    let rows = async || database.number("SELECT count(*) FROM numbers").await;

    database.execute("UPDATE metasrv.regions SET epoch = 2 WHERE id = 4").await;
    let (committed, begun) = commit_before(&store, write(&store, 1).await.unwrap(), claim(4)).await;
    assert_eq!((committed, begun.err(), rows().await), (Ok(()), Some(Error::Fenced { newest: Epoch(2) }), 1));

    let tx = write(&store, 3).await.unwrap();
    database.execute("SELECT metasrv.reload(3)").await;
    let (committed, begun) = commit_before(&store, tx, claim(1)).await;
    assert!(matches!(committed, Err(Error::Retry(_))), "{committed:?}");
    let (committed, begun) = commit_before(&store, begun.unwrap().0, claim(3)).await;
    let (stale, _) = begun.unwrap();
    assert_eq!((committed, store.serial_at_begin(&stale), rows().await), (Ok(()), Serial::new(30, true), 1));
    drop(stale);

    // An error after COMMIT belongs to the successor, which then begins without prepared statements.
    let tx = write(&store, 1).await.unwrap();
    tx.execute("DEALLOCATE metasrv_state", &[]).await.unwrap();
    let (committed, begun) = commit_before(&store, tx, claim(2)).await;
    assert_eq!((committed, rows().await), (Ok(()), 2));
    store.commit(begun.unwrap().0).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_commit_and_a_locked_region_hold_up_no_other_region() {
    let (database, store) = start(2).await;
    let operator = database.client().await;
    let (blocked, other) = (write(&store, 1).await.unwrap(), write(&store, 2).await.unwrap());
    operator.batch_execute("BEGIN; SELECT metasrv.reload(1)").await.unwrap();
    let successor = async {
        store.commit(write(&store, 3).await.unwrap()).await.unwrap();
        operator.batch_execute("ROLLBACK").await.unwrap();
    };
    let all = async { tokio::join!(biased; successor, store.commit(blocked), store.commit(other)) };
    assert_eq!(within(LIMIT, "region 3 commits", all).await, ((), Ok(()), Ok(())));

    // A lock of a statement in this form is never terminated.
    let (tx, _other) = (write(&store, 1).await.unwrap(), write(&store, 2).await.unwrap());
    let lock = "SET TRANSACTION READ WRITE; SELECT metasrv.fence(4, 1, 1); BEGIN";
    operator.batch_execute(lock).await.unwrap();
    let commit = async {
        store.commit(tx).await.unwrap();
        operator.batch_execute("ROLLBACK").await.unwrap();
    };
    let both = async { tokio::join!(biased; store.begin(claim(4)), commit).0 };
    within(LIMIT, "region 1 commits", both).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn continuous_writers_let_the_pool_grow_and_starve_no_follower() {
    let (_database, store) = start(2).await;
    let writer = async |region| {
        loop {
            store.commit(write(&store, region).await.unwrap()).await.unwrap();
        }
    };
    let follower = async {
        let is_full = async || store.pool_status().filter(|pool| pool.connections == 2).ok_or("not yet");
        eventually(LIMIT, "the pool is full", is_full).await;
        for _ in 0..20 {
            store.read_log(RegionId(1), None).await.unwrap();
        }
    };
    tokio::select! {
        () = within(LIMIT, "the follower reads", follower) => {}
        _ = join_all((1..=4).map(writer)) => unreachable!(),
    }
}
