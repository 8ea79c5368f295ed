//! Nodes inside the test: faults in the user's code, and virtual time with a real database.

use std::cell::Cell;
use std::task::Poll;
use std::time::Duration;

use datanode::shard::{Error, Node, Result};
use datanode::testing::TestMetasrv;
use datanode_postgres::Postgres;
use futures_util::FutureExt as _;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::shard::database::Database;
use metasrv_tests::shard::ledger::{Ledger, PANICS_IN_APPLY, PANICS_IN_LOAD, SCHEMA, add_one, deposit, join};
use metasrv_tests::shard::service::RECOVERY;
use metasrv_tests::wait::eventually;

async fn connect(database: &Database) -> Postgres {
    Postgres::connect(&database.url(), SCHEMA).await.unwrap()
}

async fn start() -> (Database, TestMetasrv, Node<Ledger>) {
    let (database, metasrv) = (Database::start(), TestMetasrv::start());
    let node = metasrv.node(1, connect(&database).await).await.unwrap();
    metasrv.create_hash_keyspace("accounts", 2).await.unwrap();
    (database, metasrv, node)
}

#[tokio::test(start_paused = true)]
async fn panics_in_work_and_apply_lose_no_deposit() {
    let (database, _metasrv, node) = start().await;
    let write = node.write("ada", async |turn| -> Result<(_, ())> {
        add_one(&turn, "ada", "1").await?;
        panic!("planted");
    });
    assert!(matches!(write.await, Err(Error::Failed(_))));
    assert_eq!(database.number("SELECT count(*) FROM deposits").await, 0);
    for expected in 1..=3 {
        assert_eq!(deposit(&node, "ada", &expected.to_string()).await, Ok(expected));
        assert_eq!(deposit(&node, PANICS_IN_APPLY, &expected.to_string()).await, Ok(expected));
    }
}

/// Drops a deposit after one poll, then after two, and so on until its commit has begun. Each deposit is then repeated.
#[tokio::test(start_paused = true)]
async fn a_future_dropped_at_any_point_doubles_no_deposit() {
    let (database, _metasrv, node) = start().await;
    for polls in 1_i64.. {
        let (id, has_worked, mut left) = (polls.to_string(), Cell::new(false), polls);
        let mut write =
            Box::pin(node.write("ada", async |turn| {
                add_one(&turn, "ada", &id).await.inspect(|_| has_worked.set(true))
            }));
        std::future::poll_fn(|context| {
            assert!(write.poll_unpin(context).is_pending());
            left -= 1;
            if left == 0 || has_worked.get() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        drop(write);
        let repeated = node.write("ada", async |turn| {
            let (change, balance) = add_one(&turn, "ada", &id).await?;
            Ok((change.clone(), (balance, change.is_none())))
        });
        assert_eq!(repeated.await, Ok((polls, has_worked.get())));
        if has_worked.get() {
            assert!(polls > 2, "earlier writes were dropped inside their transactions");
            assert_eq!(database.number("SELECT balance FROM accounts").await, polls);
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "differs from the store")]
async fn a_change_that_disagrees_with_its_sql_fails() {
    let (_database, _metasrv, node) = start().await;
    let _ = node.write("ada", async |turn| Ok((None, add_one(&turn, "ada", "1").await?.1))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_load_is_unhealthy_and_a_panic_in_load_moves_the_region() {
    let (database, cluster) =
        (Database::start(), Cluster::builder().replicas(1).timing("10s", "2s", "200ms").start().await);
    let first = join(&cluster, 1, connect(&database).await).await;
    let locker = database.client().await;
    locker.batch_execute("BEGIN; LOCK accounts").await.unwrap();
    assert_eq!(metactl::on(&cluster, "keyspace create accounts --hash --regions 2").await.code, 0);
    eventually(RECOVERY, "status reports the load", async || match metactl::on(&cluster, "status").await {
        status if status.data.contains("UNHEALTHY") => Ok(()),
        status => Err(status.data),
    })
    .await;
    locker.batch_execute("ROLLBACK").await.unwrap();
    eventually(RECOVERY, "the first node writes", async || deposit(&first, "ada", "1").await).await;

    let url = format!("{}?application_name={PANICS_IN_LOAD}", database.url());
    let _broken = join(&cluster, 2, Postgres::connect(&url, SCHEMA).await.unwrap()).await;
    drop(first);
    eventually(RECOVERY, "the regions go to the broken node", async || {
        let regions = cluster.regions(0).await.unwrap();
        if regions.iter().all(|region| region.node_id == 2) { Ok(()) } else { Err(format!("{regions:?}")) }
    })
    .await;
    let third = join(&cluster, 3, connect(&database).await).await;
    assert_eq!(
        eventually(RECOVERY, "the third node writes", async || deposit(&third, "ada", "2").await).await,
        2
    );
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_statement_does_not_block_the_region() {
    let (_database, metasrv, node) = start().await;
    let write =
        node.write("ada", async |turn| Ok((None, turn.tx.execute("SELECT pg_sleep(600)", &[]).await?)));
    assert!(tokio::time::timeout(Duration::from_millis(50), write).await.is_err());
    metasrv.advance(Duration::from_millis(900)).await;
    assert_eq!(deposit(&node, "ada", "1").await, Ok(1));
}
