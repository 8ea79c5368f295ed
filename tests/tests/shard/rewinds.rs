//! Memory and database stay equal through failovers of PostgreSQL, restores and manual repairs. Where commits are lost, the nodes
//! adopt rewinds. `copies.rs` tests the hold.

use std::time::Duration;

use datanode::shard::{Claim, Error, KeyRange, Node, NodeOptions, Result, Serials as _, Store as _};
use datanode::testing::TestMetasrv;
use datanode::{Epoch, RegionId};
use datanode_postgres::Postgres;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::proxy::Proxy;
use metasrv_tests::shard::database::{Database, url_at};
use metasrv_tests::shard::ledger::{Ledger, SCHEMA, deposit, join};
use metasrv_tests::shard::replication::{Replicated, Standby};
use metasrv_tests::shard::service::RECOVERY;
use metasrv_tests::wait::eventually;

/// Two nodes that reach the primary through one name. Node 1 owns the only region, and has deposited once for "ada".
struct World {
    nodes: [Node<Ledger>; 2],
    region: RegionId,
    metasrv: TestMetasrv,
    name: Proxy,
    servers: Replicated,
}

impl World {
    /// Without `probes`, only a request can notice a rewind.
    async fn start(mode: Standby, probes: bool) -> World {
        let (servers, metasrv) = (Replicated::start(mode, "").await, TestMetasrv::start());
        let name = Proxy::start(servers.primary.addr()).await;
        let url = url_at(name.port());
        let (nodes, region) =
            start_nodes(&metasrv, &if mode == Standby::Async { adopting(&url) } else { url }, probes).await;
        World { nodes, region, metasrv, name, servers }
    }

    async fn fail_over(&mut self) {
        self.servers.fail_over().await;
        self.name.retarget(self.servers.primary.addr());
    }
}

fn adopting(url: &str) -> String {
    format!("{url}?adopt_rewinds=true")
}

async fn start_nodes(metasrv: &TestMetasrv, url: &str, probes: bool) -> ([Node<Ledger>; 2], RegionId) {
    let mut options = NodeOptions::default();
    options.probe_interval = options.probe_interval.filter(|_| probes);
    let start = async |id| {
        let store = Postgres::connect(url, SCHEMA).await.unwrap();
        metasrv.unverified_node(id, &format!("node-{id}:1"), store, options.clone()).await.unwrap()
    };
    let first = start(1).await;
    let region = metasrv.create_keyspace("accounts", &[]).await.unwrap()[0];
    assert_eq!(deposit(&first, "ada", "1").await, Ok(1));
    ([first, start(2).await], region)
}

/// Repeats a request until it has a result, as a client would.
async fn retried<T>(request: impl AsyncFn() -> Result<T>) -> T {
    eventually(RECOVERY, "the request succeeds", async || match request().await {
        Err(error @ (Error::Rejected(_) | Error::Failed(_))) => panic!("{error}"),
        result => result,
    })
    .await
}

async fn strict(node: &Node<Ledger>, name: &str) -> Result<i64> {
    node.read(name, |state| state.balance(name)).await
}

/// Reads with an age of zero, which a follower can serve.
async fn current(node: &Node<Ledger>, name: &str) -> Result<i64> {
    node.read_within(name, Duration::ZERO, |state| state.balance(name)).await
}

async fn assert_consistent(database: &Database) {
    let wrong = "SELECT count(*) FROM accounts WHERE balance <> (SELECT count(*) FROM deposits WHERE name = accounts.name)";
    assert_eq!(database.number(wrong).await, 0, "a balance is not the sum of its deposits");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_the_synchronous_standby_lacks_is_never_served() {
    let mut world = World::start(Standby::Sync, true).await;
    world.metasrv.add_follower(world.region, 2).await.unwrap();
    world.servers.stall().await;
    let [owner, follower] = world.nodes.clone();
    assert!(matches!(deposit(&owner, "ada", "2").await, Err(Error::Unknown(_))));
    eventually(RECOVERY, "the abandoned commit becomes visible", async || {
        world
            .servers
            .primary
            .number("SELECT balance FROM accounts")
            .await
            .eq(&2)
            .then_some(())
            .ok_or("it waits")
    })
    .await;
    for read in <[_; 2]>::from(tokio::join!(strict(&owner, "ada"), current(&follower, "ada"))) {
        assert!(matches!(read, Err(Error::Retry(_))), "{read:?}");
    }
    assert_ne!(follower.read_within("ada", RECOVERY, |state| state.balance("ada")).await, Ok(2));

    world.fail_over().await;
    assert_eq!(retried(async || strict(&owner, "ada").await).await, 1);
    assert_eq!(retried(async || deposit(&owner, "ada", "2").await).await, 2);
    assert_eq!(retried(async || current(&follower, "ada").await).await, 2);
    assert_consistent(&world.servers.primary).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_wait_for_the_standby_is_no_acknowledgement() {
    let world = World::start(Standby::Sync, false).await;
    world.servers.stall().await;
    let cancel = async {
        world.servers.primary.wait_for_session("wait_event = 'SyncRep'").await;
        world
            .servers
            .primary
            .execute("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
            .await;
    };
    let (written, ()) = tokio::join!(deposit(&world.nodes[0], "ada", "2"), cancel);
    assert!(matches!(written, Err(Error::Unknown(_))), "{written:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_a_read_and_a_move_each_notice_a_rewind() {
    let mut world = World::start(Standby::Async, false).await;
    world.metasrv.add_follower(world.region, 2).await.unwrap();
    let [owner, follower] = world.nodes.clone();
    for (first, balance) in [("write", 1), ("read", 2), ("move", 3)] {
        let id = (balance + 1).to_string();
        world.servers.stall().await;
        assert_eq!(deposit(&owner, "ada", &id).await, Ok(balance + 1));
        assert_eq!(retried(async || current(&follower, "ada").await).await, balance + 1);
        world.fail_over().await;
        if first == "move" {
            // The former owner continues as the follower, and must not keep its state.
            world.metasrv.move_region(world.region, 2).await.unwrap();
            assert_eq!(retried(async || current(&owner, "ada").await).await, balance);
            world.metasrv.move_region(world.region, 1).await.unwrap();
        } else if first == "read" {
            assert_eq!(retried(async || strict(&owner, "ada").await).await, balance);
        }
        assert_eq!(retried(async || deposit(&owner, "ada", &id).await).await, balance + 1, "{first}");
        assert_eq!(retried(async || current(&follower, "ada").await).await, balance + 1, "{first}");
        assert_consistent(&world.servers.primary).await;
    }
    assert!(
        owner.metrics().contains("datanode_shard_reloads_total{cause=\"rewind\"} 2"),
        "{}",
        owner.metrics()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_regions_recover_from_a_rewind_that_takes_back_a_move_and_a_split() {
    let mut world = World::start(Standby::Async, true).await;
    world.metasrv.add_follower(world.region, 2).await.unwrap();
    world.servers.stall().await;
    let right = world.metasrv.split(world.region, b"m").await.unwrap();
    world.metasrv.move_region(right, 2).await.unwrap();
    let [first, second] = world.nodes.clone();
    assert_eq!((deposit(&first, "ada", "2").await, deposit(&second, "zoe", "1").await), (Ok(2), Ok(1)));
    let routes = [world.region, right].map(|region| world.metasrv.route(region));
    world.fail_over().await;

    // No request reaches an owner before the followers are back.
    assert_eq!(retried(async || current(&second, "ada").await).await, 1);
    assert_eq!(retried(async || current(&first, "zoe").await).await, 0);
    assert_eq!(retried(async || deposit(&first, "ada", "2").await).await, 2);
    assert_eq!(retried(async || deposit(&second, "zoe", "1").await).await, 1);
    assert_eq!(
        [world.region, right].map(|region| world.metasrv.route(region)),
        routes,
        "no failover is needed"
    );
    assert_eq!(world.servers.primary.number("SELECT count(DISTINCT region) FROM metasrv.ranges").await, 2);
    assert_consistent(&world.servers.primary).await;
}

/// After a rewind to before a split, the store still has the old owner of the whole range, which may only be paused.
#[tokio::test(flavor = "multi_thread")]
async fn a_claim_displaces_exactly_the_claims_that_overlap_it() {
    let database = Database::start();
    let store = Postgres::connect(&database.url(), "").await.unwrap();
    let claim = |region| Claim::new(7, RegionId(region), Epoch(1), region);
    let renew = async |region, keyspace, start: &str, end: &str| {
        store.raise(claim(region)).await.unwrap();
        let range = KeyRange { start: start.into(), end: end.into(), ..KeyRange::default() };
        store.renew_serial(claim(region), keyspace, &range, 1).await.unwrap();
    };
    for (region, (start, end)) in (1..).zip([("", "c"), ("c", "f"), ("f", "k"), ("k", "p"), ("p", "")]) {
        renew(region, "names", start, end).await;
    }
    renew(6, "other", "", "").await;
    let live = async || {
        let sql = "SELECT string_agg(region::text, '' ORDER BY region)::bigint FROM metasrv.serials WHERE start_place IS NOT NULL";
        database.number(sql).await
    };
    assert_eq!(live().await, 123_456);
    renew(7, "names", "d", "k").await;
    assert_eq!(live().await, 14_567);
    renew(8, "names", "k", "").await;
    assert_eq!(live().await, 1_678);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_is_recorded_as_an_event() {
    let (mut servers, cluster) =
        (Replicated::start(Standby::Async, "").await, Cluster::builder().replicas(1).start().await);
    let hosts = format!("postgres://postgres@{},{}/postgres", servers.primary.addr(), servers.standby.addr());
    let node = join(&cluster, 1, Postgres::connect(&adopting(&hosts), SCHEMA).await.unwrap()).await;
    assert_eq!(metactl::on(&cluster, "keyspace create accounts --range --wait").await.code, 0);
    servers.stall().await;
    retried(async || deposit(&node, "ada", "1").await).await;
    servers.fail_over().await;
    let events = eventually(RECOVERY, "the event is recorded", async || {
        let events = metactl::on(&cluster, "events --kind storage_rewound -o json").await.rows();
        if events.is_empty() { Err("there is none") } else { Ok(events) }
    })
    .await;
    assert_eq!((events.len(), &events[0]["node_id"], &events[0]["region_id"]), (1, &1.into(), &1.into()));
    assert_eq!(retried(async || strict(&node, "ada").await).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_from_before_the_upgrade_needs_no_restart() {
    let (database, metasrv) = (Database::start(), TestMetasrv::start());
    // The script outlasts the time limit of a probe.
    let store = Postgres::connect(&adopting(&database.url()), &format!("SELECT pg_sleep(3); {SCHEMA}"))
        .await
        .unwrap();
    let node = metasrv.unverified_node(1, "node-1:1", store, NodeOptions::default()).await.unwrap();
    metasrv.create_keyspace("accounts", &[]).await.unwrap();
    assert_eq!(deposit(&node, "ada", "1").await, Ok(1));
    let released = [
        include_str!("../../../datanode/postgres/src/schema/1.sql"),
        include_str!("../../../datanode/postgres/src/schema/2.sql"),
    ];
    let restore = format!(
        "CREATE TEMP TABLE kept AS SELECT id FROM metasrv.storage; DROP SCHEMA metasrv CASCADE; {}
         UPDATE metasrv.storage SET id = (SELECT id FROM kept); DROP TABLE accounts, deposits",
        released.concat()
    );
    database.execute(&restore).await;
    assert_eq!(eventually(RECOVERY, "the node writes", async || deposit(&node, "ada", "1").await).await, 1);
    assert_eq!(database.number("SELECT balance FROM accounts").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_keeps_no_repair_that_a_rewind_takes_back() {
    let mut world = World::start(Standby::Async, false).await;
    let (owner, route) = (world.nodes[0].clone(), world.metasrv.route(world.region));
    let repair = world.servers.primary.client().await;
    repair.batch_execute("SELECT metasrv.reload('accounts')").await.unwrap();
    assert!(strict(&owner, "ada").await.is_err());
    repair.batch_execute("BEGIN; LOCK accounts").await.unwrap();
    // The load continues without the read, which would notice the second repair.
    tokio::select! {
        () = world.servers.primary.wait_for_session("wait_event = 'relation'") => {}
        () = async { while strict(&owner, "ada").await.is_err() {} } => panic!("the load did not wait"),
    }
    world.servers.stall().await;
    repair
        .batch_execute("UPDATE accounts SET balance = 500; SELECT metasrv.reload('accounts'); COMMIT")
        .await
        .unwrap();
    eventually(RECOVERY, "the load ends", async || {
        owner.metrics().contains("_count{operation=\"load\"} 2").then_some(()).ok_or("it runs")
    })
    .await;
    world.fail_over().await;
    assert_eq!(retried(async || strict(&owner, "ada").await).await, 1);
    assert_eq!(world.metasrv.route(world.region), route, "the region is reloaded in place");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_does_not_take_a_rewritten_table_for_an_empty_one() {
    let (database, metasrv) = (Database::start(), TestMetasrv::start());
    let ([_owner, follower], region) = start_nodes(&metasrv, &database.url(), false).await;
    let migration = database.client().await;
    migration
        .batch_execute("BEGIN; ALTER TABLE accounts ADD COLUMN noise float DEFAULT random()")
        .await
        .unwrap();
    let commit = async {
        database.wait_for_session("wait_event = 'relation'").await;
        migration.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(metasrv.add_follower(region, 2), commit).0.unwrap();
    assert_eq!(retried(async || current(&follower, "ada").await).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_command_reloads_owners_and_followers() {
    let (database, metasrv) = (Database::start(), TestMetasrv::start());
    let ([first, second], region) = start_nodes(&metasrv, &database.url(), false).await;
    metasrv.add_follower(region, 2).await.unwrap();
    let repair = async |balance: i64, target: &str| {
        database
            .execute(&format!("UPDATE accounts SET balance = {balance}; SELECT metasrv.reload({target})"))
            .await;
    };
    repair(500, "'accounts'").await;
    assert_eq!(retried(async || current(&second, "ada").await).await, 500);
    assert_eq!(retried(async || strict(&first, "ada").await).await, 500);
    repair(600, &region.0.to_string()).await;
    assert_eq!(retried(async || deposit(&first, "ada", "2").await).await, 601);

    // The owner moves before it has noticed the repair.
    repair(700, "'accounts'").await;
    metasrv.move_region(region, 2).await.unwrap();
    assert_eq!(retried(async || strict(&second, "ada").await).await, 700);
    assert_eq!(retried(async || current(&first, "ada").await).await, 700);

    // A write that has computed its result before the repair must not overwrite the repair.
    let overtaken = second.write("ada", async |turn| {
        repair(800, "'accounts'").await;
        metasrv_tests::shard::ledger::add_one(&turn, "ada", "3").await
    });
    assert!(matches!(overtaken.await, Err(Error::Retry(_))));
    assert_eq!(retried(async || deposit(&second, "ada", "3").await).await, 801);

    for (target, cause) in [("'acounts'", "The keyspaces are: accounts"), ("99", "no region 99")] {
        let error = database
            .client()
            .await
            .batch_execute(&format!("SELECT metasrv.reload({target})"))
            .await
            .unwrap_err();
        assert!(format!("{error:?}").contains(cause), "{error:?}");
    }
}
