//! Connections find the primary, and recover from switchovers, silence and rotated credentials.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::time::Duration;

use datanode::shard::{Claim, Error, Node, Store as _};
use datanode::testing::TestMetasrv;
use datanode::{Epoch, RegionId};
use datanode_postgres::Postgres;
use futures_util::future::join_all;
use metasrv_tests::binaries::binary;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::proxy::Proxy;
use metasrv_tests::shard::database::{Database, url_at};
use metasrv_tests::shard::ledger::{Ledger, SCHEMA, deposit};
use metasrv_tests::shard::replication::{Replicated, Standby};
use metasrv_tests::shard::service::RECOVERY;
use metasrv_tests::wait::{eventually, now, within};

const POOL_SIZE: u64 = 14;

/// Returns a claim that any installation accepts.
fn claim(region: u64) -> Claim {
    Claim::new(0, RegionId(region), Epoch(1), 1)
}

/// Opens every connection of the store's pool.
async fn fill_pool(store: &Postgres) {
    let begin = async |region| {
        store.raise(claim(1_000 + region)).await.unwrap();
        store.begin(claim(1_000 + region)).await.unwrap()
    };
    for tx in join_all((0..POOL_SIZE).map(begin)).await {
        store.commit(tx).await.unwrap();
    }
    assert_eq!(store.pool_status().unwrap().idle_connections as u64, POOL_SIZE);
}

async fn start_node(metasrv: &TestMetasrv, url: &str) -> Node<Ledger> {
    let store = Postgres::connect(url, SCHEMA).await.unwrap();
    let node = metasrv.node(1, store.clone()).await.unwrap();
    metasrv.create_keyspace("accounts", &[]).await.unwrap();
    fill_pool(&store).await;
    node
}

/// Repeats a deposit until it succeeds. Returns the balance, and prints how long that took.
async fn resume(node: &Node<Ledger>, id: &str) -> i64 {
    let began = now();
    let balance = eventually(RECOVERY, "writes resume", async || deposit(node, "ada", id).await).await;
    println!("writes resumed after {:?}", now().since(began));
    balance
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_follow_the_primary_behind_a_name_that_lags() {
    let (mut servers, metasrv) = (Replicated::start(Standby::Sync, "").await, TestMetasrv::start());
    let name = Proxy::start(servers.primary.addr()).await;
    let node = start_node(&metasrv, &url_at(name.port())).await;
    servers.switch_over().await;
    let refused = deposit(&node, "ada", "1").await;
    assert!(matches!(refused, Err(Error::Retry(_))), "{refused:?}");
    name.retarget(servers.primary.addr());
    assert_eq!(resume(&node, "1").await, 1);

    // A server can also be demoted while its connections stay open.
    servers.primary.execute("ALTER SYSTEM SET default_transaction_read_only = on").await;
    servers.primary.execute("SELECT pg_reload_conf()").await;
    servers.standby.execute("SELECT pg_promote()").await;
    servers.standby.execute("ALTER SYSTEM SET synchronous_standby_names = ''").await;
    servers.standby.execute("SELECT pg_reload_conf()").await;
    name.retarget(servers.standby.addr());
    assert_eq!(resume(&node, "2").await, 2);
    assert_eq!(servers.standby.number("SELECT balance FROM accounts").await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_host_a_closed_port_and_a_standby_do_not_hide_the_primary() {
    let (mut servers, metasrv) = (Replicated::start(Standby::Sync, "").await, TestMetasrv::start());
    let frozen = Proxy::start(servers.primary.addr()).await;
    frozen.hold();
    let hosts =
        [frozen.addr(), format!("127.0.0.1:{}", free_port()), servers.standby.addr(), servers.primary.addr()];
    // Without the stagger, the frozen host would outlast the test.
    let node = start_node(
        &metasrv,
        &format!("postgres://postgres@{}/postgres?connect_timeout=600", hosts.join(",")),
    )
    .await;
    assert_eq!(deposit(&node, "ada", "1").await, Ok(1));
    servers.switch_over().await;
    assert_eq!(resume(&node, "2").await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_are_replaced_together() {
    let (database, metasrv) = (Database::start(), TestMetasrv::start());
    let proxy = Proxy::start(database.addr()).await;
    let node = start_node(&metasrv, &url_at(proxy.port())).await;
    let silenced = node.write("ada", async |turn| {
        let done = metasrv_tests::shard::ledger::add_one(&turn, "ada", "1").await;
        proxy.forget();
        done
    });
    assert!(matches!(silenced.await, Err(Error::Unknown(_))));
    let mut failures = 0;
    while deposit(&node, "ada", "1").await != Ok(1) {
        failures += 1;
        assert!(failures < POOL_SIZE / 2, "each silent connection costs a request");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_statement_fails_and_a_slow_one_does_not() {
    let database = Database::start();
    let proxy = Proxy::start(database.addr()).await;
    let store = Postgres::connect(&url_at(proxy.port()), "").await.unwrap();
    store.raise(claim(1)).await.unwrap();
    let tx = store.begin(claim(1)).await.unwrap();
    assert_eq!(tx.execute("SELECT pg_sleep(5)", &[]).await, Ok(1));
    proxy.forget();
    let silent = within(RECOVERY, "the silence is noticed", tx.execute("SELECT 1", &[])).await;
    assert!(matches!(&silent, Err(Error::Retry(why)) if why.contains("silent")), "{silent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_are_closed_and_abandoned_statements_are_cancelled() {
    let database = Database::start();
    let store = Postgres::connect(&format!("{}?application_name=pool", database.url()), "").await.unwrap();
    fill_pool(&store).await;
    let tx = store.begin(claim(1_000)).await.unwrap();
    assert!(
        tokio::time::timeout(Duration::from_secs(1), tx.execute("SELECT pg_sleep(600)", &[])).await.is_err()
    );
    drop(tx);
    eventually(RECOVERY, "no session is left", async || {
        match database.number("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pool'").await {
            0 => Ok(()),
            left => Err(left),
        }
    })
    .await;
}

fn configure(database: &mut Database, rules: &str, settings: &str) {
    let data = database.server.directory().join("data");
    std::fs::write(data.join("pg_hba.conf"), rules).unwrap();
    std::fs::write(data.join("postgresql.auto.conf"), settings).unwrap();
    database.server.restart().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotated_password_is_read_from_its_file() {
    let mut database = Database::start();
    database.execute("CREATE ROLE app SUPERUSER LOGIN PASSWORD 'first'").await;
    configure(&mut database, "host all app all scram-sha-256\nhost all postgres all trust\n", "");
    let file = database.server.directory().join("pgpass");
    std::fs::write(&file, "*:*:*:app:first\n").unwrap();
    let url = format!("postgres://app@{}/postgres?passfile={}", database.addr(), file.display());
    let store = Postgres::connect(&url, "").await.unwrap();
    database.execute("ALTER ROLE app PASSWORD 'se:cond'").await;
    assert!(
        store
            .raise(claim(1))
            .await
            .is_err_and(|error| error.to_string().contains("password authentication failed"))
    );
    std::fs::write(&file, "*:*:*:app:se\\:cond\r\n").unwrap();
    assert_eq!(store.raise(claim(1)).await, Ok(()));
}

/// A connection to 0.0.0.0 reaches this host, but the address is not one of loopback.
#[tokio::test(flavor = "multi_thread")]
async fn the_example_reads_variables_and_refuses_plaintext_beyond_loopback() {
    let database = Database::start();
    let start = |name: &str, host: &str, sslmode: &str| {
        let variables = [
            ("PGHOST", host),
            ("PGPORT", &database.port.to_string()),
            ("PGUSER", "postgres"),
            ("PGSSLMODE", sslmode),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let line =
            format!("--node-id 1 --addr 127.0.0.1:{} --metasrv 127.0.0.1:{}", free_port(), free_port());
        Process::start_with(
            None,
            &variables,
            name,
            &binary("accounts"),
            line.split(' '),
            database.server.directory(),
        )
    };
    for (host, sslmode) in [("127.0.0.1", "require"), ("0.0.0.0", "")] {
        let mut refused = start(&format!("refused-{host}"), host, sslmode);
        assert_eq!(refused.ended(RECOVERY).await.code(), Some(1));
        assert!(refused.log().contains("set sslmode=disable"), "{}", refused.log());
    }
    for (host, sslmode) in [("localhost", ""), ("0.0.0.0", "prefer")] {
        start(host, host, sslmode).wait_for_log("starting heartbeats").await;
    }
}

/// Runs the recipes of "Creating Certificates" in PostgreSQL's manual. With OpenSSL 3.0, `x509 -req` yields version 1.
const CERTIFICATES: &str = "
    request() { openssl req -new -nodes -newkey rsa:2048 -keyout $1.key -subj /CN=$2 -out $1.crt $3 $4 $5 $6 $7; chmod 600 $1.key; }
    sign() { openssl x509 -req -in $1.crt -days ${3:-2} -CA $2.crt -CAkey $2.key -CAcreateserial -out $1.signed $4 $5; mv $1.signed $1.crt; }
    printf 'basicConstraints = critical, CA:true' >authority.cnf
    request self localhost -x509; request root root -x509; request other root -x509
    request leaf localhost; sign leaf root
    request expired localhost; sign expired root -1
    request middle middle; sign middle root 2 -extfile authority.cnf
    request chained localhost; sign chained middle; cat middle.crt >>chained.crt
    request forged localhost; sign forged leaf; cat leaf.crt >>forged.crt
    request client postgres; sign client root";

#[tokio::test(flavor = "multi_thread")]
async fn the_certificates_of_the_postgresql_manual_are_accepted() {
    let mut database = Database::start();
    let directory = database.server.directory().to_owned();
    let made = std::process::Command::new("sh")
        .args(["-ec", CERTIFICATES])
        .current_dir(&directory)
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    for entry in std::fs::read_dir(&directory).unwrap() {
        chown(entry.unwrap().path(), Some(directory.metadata().unwrap().uid()), None).unwrap();
    }
    let (at, port) = (directory.display(), database.port);
    let connect = async |host: &str, rest: &str| {
        let rest = rest.replace("FILES", &at.to_string());
        let url =
            format!("{host} port={port} user=postgres sslcert={at}/client.crt sslkey={at}/client.key {rest}");
        Postgres::connect(&url, "").await.map(drop).map_err(|error| error.to_string())
    };
    let verified = async |host: &str, root: &str| {
        connect(
            &format!("host={host} hostaddr=127.0.0.1"),
            &format!("sslmode=verify-full sslrootcert=FILES/{root}.crt"),
        )
        .await
    };
    let mut serve = |name: &str| {
        let settings = format!(
            "ssl = on\nssl_cert_file = '../{name}.crt'\nssl_key_file = '../{name}.key'\nssl_ca_file = '../root.crt'\n"
        );
        configure(&mut database, "local all all trust\nhostssl all all all cert\n", &settings);
    };
    for (name, root) in [("self", "self"), ("leaf", "root"), ("chained", "root")] {
        serve(name);
        assert_eq!(verified("localhost", root).await, Ok(()), "{name}");
        assert!(
            verified("wrong", root).await.is_err_and(|why| why.contains("invalid peer certificate")),
            "{name}"
        );
        assert!(
            verified("localhost", "other").await.is_err_and(|why| why.contains("invalid peer certificate")),
            "{name}"
        );
        assert_eq!(connect("hostaddr=127.0.0.1", "").await, Ok(()), "{name}");
        assert_eq!(connect("host=127.0.0.1", "ssl_max_protocol_version=TLSv1.2").await, Ok(()), "{name}");
    }
    assert_eq!(connect(&format!("host={at}"), "sslmode=require").await, Ok(()), "a socket needs no TLS");
    for name in ["expired", "forged"] {
        serve(name);
        assert!(
            verified("localhost", "root").await.is_err_and(|why| why.contains("invalid peer certificate")),
            "{name}"
        );
    }
}
