//! `examples/accounts` serves neither a copy nor an older state of its database, until an operator recovers.

use std::collections::BTreeMap;

use datanode::shard::{Claim, Error, KeyRange, Serials as _, Store as _};
use datanode::{DurableState, Epoch, Recovery as _, RegionId, StorageCheck as _};
use datanode_postgres::Postgres;
use metasrv_tests::binaries::Programs;
use metasrv_tests::cluster::Cluster;
use metasrv_tests::metactl;
use metasrv_tests::process::Process;
use metasrv_tests::shard::database::{Database, url_at};
use metasrv_tests::shard::replication::{Replicated, Standby};
use metasrv_tests::shard::service::{RECOVERY, request, start_node};
use metasrv_tests::wait::{eventually, within};
use tokio::task::block_in_place;

/// The example's nodes by id, with their addresses.
struct Site {
    nodes: BTreeMap<u64, (Process, String)>,
    cluster: Cluster,
}

impl Site {
    /// Starts node 1 with the only region, and deposits 100.
    async fn start(url: &str) -> Site {
        let cluster = Cluster::builder().replicas(1).timing("2s", "2s", "200ms").start().await;
        let mut site = Site { nodes: BTreeMap::new(), cluster };
        site.start_node(1, url).await;
        site.run("keyspace create accounts --range --wait").await;
        assert_eq!(site.deposit(1, "first", "100").await, "100");
        site
    }

    /// Starts or restarts a node, and waits until it has joined.
    async fn start_node(&mut self, id: u64, url: &str) {
        self.kill(id);
        let metasrv = self.cluster.addrs().join(",");
        let node = start_node(&Programs::default(), id, &metasrv, url, self.cluster.directory());
        eventually(RECOVERY, "the node joins", async || request(&node.1, "GET", "/metrics", "").await).await;
        self.nodes.insert(id, node);
    }

    fn kill(&mut self, id: u64) {
        self.nodes.remove(&id).into_iter().for_each(|(process, _)| process.kill());
    }

    async fn run(&self, line: &str) {
        eventually(RECOVERY, line, async || match metactl::on(&self.cluster, line).await {
            run if run.code == 0 => Ok(()),
            run => Err(format!("{run:?}")),
        })
        .await;
    }

    async fn wait_for_status(&self, words: &[&str]) {
        eventually(RECOVERY, &words.join(", "), async || match metactl::on(&self.cluster, "status").await {
            status if words.iter().all(|word| status.data.contains(word)) => Ok(()),
            status => Err(status.data),
        })
        .await;
    }

    /// Repeats a request until it succeeds, and returns the balance.
    async fn send(&self, id: u64, method: &str, path: &str, body: &str) -> String {
        eventually(RECOVERY, path, async || match request(&self.nodes[&id].1, method, path, body).await? {
            (200, balance) => Ok(balance),
            refusal => Err(format!("{refusal:?}")),
        })
        .await
    }

    async fn deposit(&self, id: u64, name: &str, amount: &str) -> String {
        self.send(id, "PUT", &format!("/accounts/ada/deposits/{name}"), amount).await
    }

    async fn balance(&self, id: u64) -> String {
        self.send(id, "GET", "/accounts/ada", "").await
    }

    /// Checks that `status` names the cure, that the node serves nothing, and that the cure works.
    async fn recover_from_hold(&self, id: u64) {
        self.wait_for_status(&["UNHEALTHY", "metactl recover"]).await;
        let reply = request(&self.nodes[&id].1, "GET", "/accounts/ada", "").await;
        assert!(!matches!(reply, Ok((200, _))), "{reply:?}");
        self.run("recover --yes").await;
        assert_eq!(self.balance(id).await, "100");
        self.run("wait --for healthy").await;
    }

    /// Checks that the region stays on node 1, although the database of node 2 lacks no write yet. Then deposits 50.
    async fn assert_no_move_to_node_2(&self) {
        let moved = metactl::on(&self.cluster, "region migrate 1 --to 2 --wait").await;
        assert!(moved.code != 0 && moved.said.contains("does not have the region's data"), "{moved:?}");
        assert_eq!(self.deposit(2, "second", "50").await, "150");
    }
}

fn url_of(database: &Database, name: &str) -> String {
    format!("postgres://postgres@{}/{name}", database.addr())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_region_moves_to_a_copy_from_a_template() {
    let database = Database::start();
    database.execute("CREATE DATABASE bank").await;
    let mut site = Site::start(&url_of(&database, "bank")).await;
    site.kill(1);
    database.execute("CREATE DATABASE staging TEMPLATE bank").await;
    database.execute("ALTER DATABASE bank RENAME TO renamed").await;
    site.start_node(1, &url_of(&database, "renamed")).await;
    assert_eq!(site.balance(1).await, "100");
    site.start_node(2, &url_of(&database, "staging")).await;
    site.assert_no_move_to_node_2().await;
    site.kill(1);
    site.recover_from_hold(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_region_moves_to_a_standby_that_was_promoted_beside_its_primary() {
    let servers = Replicated::start(Standby::Async, "").await;
    let mut site = Site::start(&url_at(servers.primary.port)).await;
    servers.stall().await;
    servers.standby.execute("SELECT pg_promote()").await;
    site.start_node(2, &url_at(servers.standby.port)).await;
    site.wait_for_status(&["storage_copied"]).await;
    site.assert_no_move_to_node_2().await;
    assert_eq!(servers.standby.number("SELECT balance FROM accounts").await, 100);
    site.kill(1);
    site.recover_from_hold(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_that_loses_a_deposit_is_held_through_a_restart() {
    let mut servers = Replicated::start(Standby::Async, "").await;
    let url = format!("postgres://postgres@{},{}/postgres", servers.primary.addr(), servers.standby.addr());
    let mut site = Site::start(&url).await;
    site.start_node(2, &url).await;
    servers.stall().await;
    assert_eq!(site.deposit(1, "second", "50").await, "150");
    servers.fail_over().await;
    site.wait_for_status(&["UNHEALTHY", "metactl recover"]).await;
    site.start_node(1, &url).await;
    site.start_node(2, &url).await;
    site.recover_from_hold(1).await;
}

/// Node 1 follows the first failover through its list of hosts. No node has the host of the second one.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_start_after_a_synchronous_failover_share_the_storage() {
    let mut servers = Replicated::start(Standby::Sync, "").await;
    let url = format!("postgres://postgres@{},{}/postgres", servers.primary.addr(), servers.standby.addr());
    let mut site = Site::start(&url).await;
    servers.fail_over().await;
    site.start_node(2, &url).await;
    site.run("region migrate 1 --to 2 --wait").await;
    assert_eq!(site.deposit(2, "second", "50").await, "150");

    servers.stall().await;
    block_in_place(|| servers.primary.server.crash());
    servers.standby.execute("ALTER SYSTEM SET synchronous_standby_names = ''").await;
    servers.standby.execute("SELECT pg_reload_conf(), pg_promote()").await;
    for id in [1, 2] {
        site.start_node(id, &url_at(servers.standby.port)).await;
    }
    assert_eq!(site.deposit(1, "third", "1").await, "151");
    site.run("wait --for healthy").await;
}

/// metasrv would take two instances on one server for copies, unless one of them fails its checks.
#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_follows_a_restart_too_late_fails_its_checks() {
    let mut database = Database::start();
    let late = Postgres::connect(&database.url(), "").await.unwrap();
    block_in_place(|| {
        database.server.crash();
        database.server.restart().unwrap();
    });
    let new = Postgres::connect(&database.url(), "").await.unwrap();
    assert!(new.id() == late.id() && new.instance() != late.instance());
    new.check_storage().await.unwrap();
    eventually(RECOVERY, "the check names the cure", async || match late.check_storage().await {
        Err(error) if error.message.contains("restart this process") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// An open transaction stands for a node of the release.
#[tokio::test(flavor = "multi_thread")]
async fn the_released_schema_keeps_its_id_its_serials_and_its_writers() {
    let (database, region) = (Database::start(), RegionId(1));
    database.execute(include_str!("../../compat/postgres-2-additions-1.sql")).await;
    let old_node = database.client().await;
    let begin = "BEGIN; SELECT metasrv.check_storage('postgres-released', 7, true), metasrv.begin_write(1, 3, 1, true)";
    old_node.batch_execute(begin).await.unwrap();
    let store = within(RECOVERY, "the migration ends", Postgres::connect(&database.url(), "")).await.unwrap();
    let commit = "SELECT metasrv.end_write(true, 1, 6, NULL, NULL, NULL); COMMIT";
    old_node.batch_execute(&format!("{commit}; {begin}; COMMIT")).await.unwrap();
    assert_eq!((store.id().as_str(), &store.origin().unwrap().copy_of), ("postgres-released", &None));
    assert_eq!(store.stored_state(region).await, Ok(DurableState::new(Epoch(3), 6)));
    assert_eq!(store.stored_region(region).await.unwrap().unwrap().ranges[0].1.keyspace_id, 9);

    // After a rollback of etcd, another process can get the same epoch.
    assert_eq!(
        store.raise(Claim::new(7, region, Epoch(3), 2)).await,
        Err(Error::Fenced { newest: Epoch(3) })
    );

    // The database can fail over between the comparison of an open and its new serial.
    let (claim, served) = (Claim::new(7, region, Epoch(4), 2), [(region, DurableState::new(Epoch(3), 7))]);
    store.raise(claim).await.unwrap();
    let renewed = store.renew_serial_above(&served, claim, "accounts", &KeyRange::default(), 1).await;
    assert!(matches!(renewed, Err(Error::Retry(_))), "{renewed:?}");
    assert_eq!(store.stored_state(region).await, Ok(DurableState::new(Epoch(3), 6)));
}
