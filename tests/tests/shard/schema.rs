//! The objects in the schema `metasrv` that services and operators use, and the work that must not stall writes.

use datanode::shard::{Error, Node, NodeOptions};
use datanode::testing::TestMetasrv;
use datanode_postgres::{Options, Postgres};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::shard::database::Database;
use metasrv_tests::shard::ledger::{Ledger, SCHEMA, deposit, join};
use metasrv_tests::shard::service::RECOVERY;
use metasrv_tests::wait::{eventually, within};

async fn start_node(metasrv: &TestMetasrv, id: u64, database: &Database) -> Node<Ledger> {
    let store = Postgres::connect(&database.url(), SCHEMA).await.unwrap();
    metasrv.unverified_node(id, &format!("node-{id}:1"), store, NodeOptions::default()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sql_function_places_keys_as_the_sdk_does() {
    let database = Database::start();
    let table =
        "CREATE TABLE names (name text, place bytea GENERATED ALWAYS AS (metasrv.place(name)) STORED)";
    Postgres::connect(&database.url(), table).await.unwrap();
    let client = database.client().await;
    let lengths = (0..=100).chain([1_000]);
    let keys: Vec<Vec<u8>> = lengths
        .flat_map(|length| [vec![255; length], (0..length).map(|_| rand::random()).collect()])
        .collect();
    for row in
        client.query("SELECT key, metasrv.place(key) FROM unnest($1::bytea[]) key", &[&keys]).await.unwrap()
    {
        assert_eq!(row.get::<_, &[u8]>(1), &*metasrv_proto::key::place(row.get(0), true));
    }
    let row = client.query_one("INSERT INTO names VALUES ('zoë') RETURNING place", &[]).await.unwrap();
    assert_eq!(row.get::<_, &[u8]>(0), &*metasrv_proto::key::place("zoë".as_bytes(), true));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_advice_after_a_loss_of_metasrv_keeps_the_kind_of_the_keyspace() {
    let (database, lost) = (Database::start(), TestMetasrv::start());
    let running = start_node(&lost, 1, &database).await;
    lost.create_keyspace("accounts", &[]).await.unwrap();
    assert_eq!(deposit(&running, "ada", "1").await, Ok(1));
    database.execute("SELECT metasrv.reset()").await;
    assert!(deposit(&running, "ada", "2").await.is_err());

    let metasrv = TestMetasrv::start();
    let node = start_node(&metasrv, 1, &database).await;
    let advice = node.forward("ada", async |_| Ok(())).await.unwrap_err();
    assert!(advice.message().ends_with("`metactl keyspace create accounts --range --wait`"), "{advice}");
    metasrv.create_keyspace("accounts", &[]).await.unwrap();
    assert_eq!(deposit(&node, "ada", "2").await, Ok(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_node_does_not_make_writes_wait_for_a_table_lock() {
    let (database, metasrv) = (Database::start(), TestMetasrv::start());
    let (node, url) = (start_node(&metasrv, 1, &database).await, database.url());
    metasrv.create_keyspace("accounts", &[]).await.unwrap();
    let other = database.client().await;
    other.batch_execute("BEGIN; INSERT INTO accounts VALUES ('open', '', 0)").await.unwrap();
    within(RECOVERY, "a known script is skipped", Postgres::connect(&url, SCHEMA)).await.unwrap();

    let changed = format!("{SCHEMA} ALTER TABLE accounts ADD COLUMN IF NOT EXISTS note text");
    let write = async {
        database.wait_for_session("query LIKE '%ADD COLUMN%' OR query = 'ROLLBACK'").await;
        for id in 1..=20 {
            assert_eq!(deposit(&node, "ada", &id.to_string()).await, Ok(id));
        }
        other.batch_execute("ROLLBACK").await.unwrap();
    };
    tokio::join!(Postgres::connect(&url, &changed), write).0.unwrap();
    assert_eq!(database.number("SELECT count(*) - count(note) FROM accounts").await, 1);

    database.execute("DROP TABLE deposits").await;
    Postgres::connect(&url, SCHEMA).await.unwrap();
    assert_eq!(database.number("SELECT count(*) FROM deposits").await, 0, "a missing table is created again");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_additions_keep_the_released_version_and_accept_later_ones() {
    let database = Database::start();
    database.execute(include_str!("../../compat/postgres-2.sql")).await;
    Postgres::connect(&database.url(), "").await.unwrap();
    let versions =
        "SELECT (storage.version * 10 + additions.version)::bigint FROM metasrv.storage, metasrv.additions";
    assert_eq!(database.number(versions).await, 22);
    database.execute("UPDATE metasrv.additions SET version = 9").await;
    Postgres::connect(&database.url(), "").await.unwrap();
    assert_eq!(database.number(versions).await, 29);
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_loads_leave_connections_to_writes_and_show_in_the_status() {
    let (database, cluster, mut options) =
        (Database::start(), Cluster::builder().replicas(1).start().await, Options::default());
    options.max_connections = 6;
    let node =
        join(&cluster, 1, Postgres::connect_with(&database.url(), SCHEMA, options).await.unwrap()).await;
    assert_eq!(metactl::on(&cluster, "keyspace create accounts --hash --regions 8 --wait").await.code, 0);
    let owner = "SELECT region FROM metasrv.serials WHERE start_place <= metasrv.place('ada') ORDER BY start_place DESC LIMIT 1";
    let locker = database.client().await;
    locker.batch_execute("BEGIN; LOCK accounts").await.unwrap();
    database
        .execute(&format!("SELECT metasrv.reload(region) FROM metasrv.serials WHERE region <> ({owner})"))
        .await;
    eventually(RECOVERY, "status reports the reloads", async || {
        match metactl::on(&cluster, "status").await {
            status if status.data.contains("UNHEALTHY") && status.data.contains("stuck writes") => Ok(()),
            status => Err(status.data),
        }
    })
    .await;
    let write = node.write("ada", async |turn| Ok((None, turn.tx.execute("SELECT", &[]).await?)));
    assert_eq!(write.await, Ok::<_, Error>(1));
    assert!(node.metrics().contains("datanode_shard_reloading_regions 7"), "{}", node.metrics());
    locker.batch_execute("ROLLBACK").await.unwrap();
    assert_eq!(metactl::on(&cluster, "wait --for healthy").await.code, 0);
}
