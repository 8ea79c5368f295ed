//! `datanode-postgres` by itself: the fencing contract, refusals, errors, the pool, TLS, PgBouncer and the stored schema.

use std::time::Duration;

use datanode::fencing::{self, Case, TestOptions};
use datanode::shard::{Claim, Error, KeyRange, Result, Serials as _, Store as _};
use datanode::{Epoch, Recovery as _, RegionId, StorageCheck as _};
use datanode_postgres::testing::CONTRACT_SCHEMA;
use datanode_postgres::{Options, Postgres};
use futures_util::future::join_all;
use metasrv_tests::metactl;
use metasrv_tests::ports::free_port;
use metasrv_tests::process::Process;
use metasrv_tests::shard::database::{Database, url_at};
use metasrv_tests::wait::{eventually, within};

const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS numbers (n bigint PRIMARY KEY); -- a comment";
const LIMIT: Duration = Duration::from_secs(30);

fn claim(region: u64, epoch: u64, process: u64) -> Claim {
    Claim::new(7, RegionId(region), Epoch(epoch), process)
}

fn range(keyspace_id: u64, start: &[u8], end: &[u8]) -> KeyRange {
    KeyRange { keyspace_id, start: start.to_vec(), end: end.to_vec(), hashed: false }
}

/// Returns a store that owns region 1.
async fn start() -> (Database, Postgres) {
    let database = Database::start();
    let store = Postgres::connect(&database.url(), SCHEMA).await.unwrap();
    store.raise(claim(1, 1, 1)).await.unwrap();
    (database, store)
}

/// Commits one statement in region 1.
async fn commit(store: &Postgres, sql: &str) -> Result<u64> {
    let tx = store.begin(claim(1, 1, 1)).await?;
    let rows = tx.execute(sql, &[]).await?;
    store.commit(tx).await.map(|()| rows)
}

#[track_caller]
fn assert_says<T: std::fmt::Debug>(result: Result<T>, cause: &str) {
    assert!(result.as_ref().is_err_and(|error| error.to_string().contains(cause)), "{cause}: {result:?}");
}

async fn pass_the_contract(url: &str, options: &Options, opens: usize) {
    let limits = TestOptions { opens, patience: Duration::from_secs(2), ..TestOptions::default() };
    let connect = async || Postgres::connect_with(url, CONTRACT_SCHEMA, options.clone()).await.unwrap();
    let report =
        fencing::test_store_with(limits, connect).await.unwrap_or_else(|violation| panic!("{violation}"));
    let untried: Vec<Case> = report.untried.iter().map(|untried| untried.case).collect();
    assert_eq!(untried, [Case::Restart, Case::HeldCompaction]);
}

#[tokio::test(flavor = "multi_thread")]
async fn postgresql_passes_the_fencing_contract_as_a_plain_role_under_any_default_isolation() {
    let database = Database::start();
    database.execute("ALTER DATABASE postgres SET default_transaction_isolation = serializable").await;
    database.execute("CREATE ROLE app LOGIN; ALTER DATABASE postgres OWNER TO app").await;
    pass_the_contract(&database.url().replace("postgres@", "app@"), &Options::default(), 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_that_acts_as_the_owner_takes_a_region_from_a_frozen_node() {
    let database = Database::start();
    database.execute("CREATE ROLE app; ALTER DATABASE postgres OWNER TO app").await;
    for (region, login, inheritance) in [(1, "heir", "INHERIT"), (2, "member", "NOINHERIT")] {
        database
            .execute(&format!(
                "CREATE ROLE {login} LOGIN {inheritance} IN ROLE app; ALTER ROLE {login} SET role = app"
            ))
            .await;
        let url = database.url().replace("postgres@", &format!("{login}@"));
        let (old, new) =
            (Postgres::connect(&url, SCHEMA).await.unwrap(), Postgres::connect(&url, SCHEMA).await.unwrap());
        old.raise(claim(region, 1, 1)).await.unwrap();
        let frozen = old.begin(claim(region, 1, 1)).await.unwrap();
        // No timeout of the server ends a statement that is still running.
        let (slept, raised) =
            tokio::join!(frozen.execute("SELECT pg_sleep(20)", &[]), new.raise(claim(region, 2, 2)));
        assert!(slept.is_err() && raised.is_ok(), "{login}: {slept:?} {raised:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_from_the_administrator_is_enough() {
    let database = Database::start();
    database.execute("CREATE ROLE svc LOGIN").await;
    let (url, cure) =
        (database.url().replace("postgres@", "svc@"), "CREATE SCHEMA metasrv AUTHORIZATION svc");
    assert_says(Postgres::connect(&url, "").await.map(drop), cure);
    database.execute(cure).await;
    Postgres::connect(&url, "").await.unwrap().raise(claim(1, 1, 1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fence_is_prepared_once_and_a_session_that_loses_it_recovers() {
    let (database, mut options) = (Database::start(), Options::default());
    // One connection for transactions.
    options.max_connections = 3;
    let store = Postgres::connect_with(&database.url(), SCHEMA, options).await.unwrap();
    store.raise(claim(1, 1, 1)).await.unwrap();
    // The transaction that prepares the statements is rolled back.
    assert_eq!(store.begin(claim(1, 1, 2)).await.err(), Some(Error::Fenced { newest: Epoch(1) }));
    for _ in 0..2 {
        assert_eq!(commit(&store, "SELECT FROM pg_prepared_statements WHERE from_sql").await, Ok(4));
    }

    let tx = store.begin(claim(1, 1, 1)).await.unwrap();
    tx.execute("INSERT INTO numbers VALUES (1)", &[]).await.unwrap();
    tx.execute("DEALLOCATE ALL", &[]).await.unwrap();
    assert!(matches!(store.commit(tx).await, Err(Error::Retry(_))));
    assert_eq!(commit(&store, "INSERT INTO numbers VALUES (1)").await, Ok(1));
}

/// Commits one statement in region 1, and sets the serial as the shard layer does.
async fn commit_with_serial(store: &Postgres, sql: &str, number: u64) -> Result<()> {
    let mut tx = store.begin(claim(1, 1, 1)).await?;
    tx.execute(sql, &[]).await?;
    store.set_serial(&mut tx, number);
    store.commit(tx).await
}

/// The trigger runs last in the transaction, so it sees the scans and the settings of the store's own statements.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_finds_its_serial_by_the_index_and_leaves_the_planner_alone() {
    let (database, store) = start().await;
    store.renew_serial(claim(1, 1, 1), "numbers", &range(1, b"", b""), 1).await.unwrap();
    database
        .execute(
            "CREATE TABLE seen (in_statement text, in_trigger text, scans bigint);
             CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                 UPDATE seen SET in_trigger = current_setting('enable_seqscan'),
                     scans = pg_stat_get_xact_numscans('metasrv.serials'::regclass) WHERE in_trigger IS NULL;
                 RETURN NULL;
             END $$;
             CREATE CONSTRAINT TRIGGER look AFTER INSERT ON seen INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION look();
             ANALYZE metasrv.serials",
        )
        .await;
    // New sessions have not counted the scans of `renew_serial`. PostgreSQL keeps a plan from the sixth execution on.
    let store = Postgres::connect(&database.url(), SCHEMA).await.unwrap();
    for number in 2..10 {
        commit_with_serial(&store, "INSERT INTO seen VALUES (current_setting('enable_seqscan'))", number)
            .await
            .unwrap();
    }
    let expected = "SELECT count(*) FROM seen WHERE (in_statement, in_trigger, scans) = ('on', 'on', 0)";
    assert_eq!(database.number(expected).await, 8);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_sets_a_serial_checks_the_settings_and_the_request_to_reload() {
    let (database, store) = start().await;
    store.renew_serial(claim(1, 1, 1), "numbers", &range(1, b"", b""), 1).await.unwrap();
    let serial = async || database.number("SELECT number FROM metasrv.serials").await;
    for (number, value) in [(2, "on"), (3, "remote_apply"), (4, "local")] {
        commit_with_serial(&store, &format!("SET LOCAL synchronous_commit = {value}"), number).await.unwrap();
        assert_eq!(serial().await, i64::try_from(number).unwrap(), "{value}");
    }
    assert_says(
        commit_with_serial(&store, "SET LOCAL synchronous_commit = off", 5).await,
        "synchronous_commit = off",
    );
    for setting in ["fsync", "full_page_writes"] {
        for value in ["off", "on"] {
            database.execute(&format!("ALTER SYSTEM SET {setting} = {value}")).await;
            database.execute("SELECT pg_reload_conf()").await;
            eventually(LIMIT, setting, async || match commit_with_serial(&store, "SELECT", 4).await {
                Ok(()) if value == "on" => Ok(()),
                Err(error) if value == "off" && error.to_string().contains(setting) => Ok(()),
                result => Err(format!("{result:?}")),
            })
            .await;
        }
    }

    // The commit waits for the operator's transaction, and must then see its request.
    let mut tx = store.begin(claim(1, 1, 1)).await.unwrap();
    store.set_serial(&mut tx, 6);
    let operator = database.client().await;
    operator.batch_execute("BEGIN; SELECT metasrv.reload(1)").await.unwrap();
    let (committed, ()) = tokio::join!(store.commit(tx), async {
        database.wait_for_session("wait_event_type = 'Lock'").await;
        operator.batch_execute("COMMIT").await.unwrap();
    });
    assert_says(committed, "must be reloaded first");
    assert_says(commit_with_serial(&store, "SELECT", 7).await, "must be reloaded first");
    assert_eq!(serial().await, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raise_and_a_commit_survive_a_crash() {
    let (mut database, store) = start().await;
    commit(&store, "INSERT INTO numbers VALUES (1)").await.unwrap();
    store.raise(claim(1, 2, 2)).await.unwrap();
    database.server.crash();
    assert!(matches!(store.newest_epoch(RegionId(1)).await, Err(Error::Retry(_))));
    database.server.restart().unwrap();
    assert_eq!(commit(&store, "SELECT").await, Err(Error::Fenced { newest: Epoch(2) }));
    assert_eq!(database.number("SELECT count(*) FROM numbers").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_lose_commits_are_refused_at_the_start_and_later() {
    let (database, store) = start().await;
    for setting in ["synchronous_commit", "fsync", "full_page_writes"] {
        let cause =
            format!("{setting} = off can lose an acknowledged commit. Run `ALTER SYSTEM SET {setting} = on`");
        for value in ["off", "on"] {
            database.execute(&format!("ALTER SYSTEM SET {setting} = {value}")).await;
            database.execute("SELECT pg_reload_conf()").await;
            eventually(LIMIT, "the setting takes effect", async || match commit(&store, "SELECT").await {
                result if result.is_ok() == (value == "on") => Ok(()),
                result => Err(format!("{result:?}")),
            })
            .await;
            if value == "off" {
                assert_says(Postgres::connect(&database.url(), "").await, &cause);
                assert_says(commit(&store, "INSERT INTO numbers VALUES (1)").await, &cause);
                assert_says(store.probe(7).await, &cause);
                let mut options = Options::default();
                options.trust_storage = true;
                let trusting = Postgres::connect_with(&database.url(), "", options).await;
                assert_eq!(trusting.is_ok(), setting != "synchronous_commit");
            }
        }
    }
    assert_says(commit(&store, "SET LOCAL synchronous_commit = off").await, "synchronous_commit = off");
    assert_eq!(database.number("SELECT count(*) FROM numbers").await, 0);
    assert_says(
        Postgres::connect(&database.url(), "CREATE UNLOGGED TABLE fast ()").await,
        "ALTER TABLE fast SET LOGGED",
    );
    let read_only = format!("{}?options=-cdefault_transaction_read_only%3Don", database.url());
    assert_says(Postgres::connect(&read_only, "").await, "read-only");
}

/// The fence is broken in a database without regions, and in one with a region.
#[tokio::test(flavor = "multi_thread")]
async fn a_database_whose_fence_was_changed_is_refused_at_the_start() {
    for has_region in [false, true] {
        let database = Database::start();
        let store = Postgres::connect(&database.url(), SCHEMA).await.unwrap();
        if has_region {
            store.raise(claim(1, 1, 1)).await.unwrap();
        }
        let accepts_all = "CREATE OR REPLACE FUNCTION metasrv.fence(region_id bigint, claim_epoch bigint, process bigint) \
                           RETURNS integer LANGUAGE sql AS 'SELECT pg_backend_pid()'";
        database.execute(accepts_all).await;
        assert_says(Postgres::connect(&database.url(), SCHEMA).await, "accepts a write of an older epoch");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_their_cause_and_their_kind() {
    let (database, store) = start().await;
    let absent = free_port();
    assert_says(Postgres::connect(&url_at(absent), "").await, &format!("127.0.0.1:{absent}"));
    assert_says(Postgres::connect(&format!("{}x", database.url()), "").await, "\"postgresx\" does not exist");
    assert_says(Postgres::connect(&database.url(), "CREATE TABEL").await, "schema script failed");
    assert_says(store.raise(Claim::new(8, RegionId(1), Epoch(9), 1)).await, "SELECT metasrv.reset()");
    assert_says(store.probe(8).await, "installation 0000000000000007");

    let duplicate = commit(&store, "INSERT INTO numbers VALUES (1), (1)").await;
    assert!(matches!(&duplicate, Err(Error::Rejected(why)) if !why.contains("numbers")), "{duplicate:?}");
    // The text of any error may reach metasrv's events, so none quotes a value.
    database.execute("CREATE VIEW negative AS SELECT n FROM numbers WHERE n < 0 WITH CHECK OPTION").await;
    for quoting in [
        "SELECT ('x' || 4711)::int",
        "INSERT INTO numbers VALUES (4711), (4711)",
        "INSERT INTO negative VALUES (4711)",
        "DO $$ BEGIN RAISE 'pin 4711'; END $$",
        "DO $$ BEGIN RAISE insufficient_privilege USING MESSAGE = 'pin 4711'; END $$",
        "DO $$ BEGIN ASSERT false, 'pin 4711'; END $$",
    ] {
        let error = commit(&store, quoting).await.unwrap_err();
        assert!(!error.to_string().contains("4711"), "{quoting}: {error}");
    }
    assert_says(commit(&store, "SELECT FROM absent").await, "relation \"absent\" does not exist");
    for wrong in ["SELEKT", "SELECT $1::int", "COMMIT", "SELECT; COMMIT"] {
        assert!(matches!(commit(&store, wrong).await, Err(Error::Failed(_))), "{wrong}");
    }
    let tx = store.begin(claim(1, 1, 1)).await.unwrap();
    tx.execute("INSERT INTO numbers VALUES (1)", &[]).await.unwrap();
    assert!(tx.execute("SELECT 1 / 0", &[]).await.is_err());
    assert_says(store.commit(tx).await, "current transaction is aborted");
    assert_eq!(commit(&store, "SELECT * FROM numbers").await, Ok(0));

    database.execute("ALTER TABLE numbers ADD COLUMN note text").await;
    eventually(LIMIT, "cached statements are replaced", async || {
        match commit(&store, "SELECT * FROM numbers").await {
            Err(error) if !matches!(error, Error::Retry(_)) => panic!("{error:?}"),
            result => result,
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pool_is_bounded_reuses_connections_and_keeps_a_reserve() {
    let (database, mut options) = (Database::start(), Options::default());
    options.max_connections = 3;
    let url = format!("{}?application_name=pool", database.url());
    let store = Postgres::connect_with(&url, SCHEMA, options).await.unwrap();
    store.raise(claim(1, 1, 1)).await.unwrap();
    let mut backends = Vec::new();
    for number in 0..300 {
        let tx = store.begin(claim(1, 1, 1)).await.unwrap();
        let sql = format!(
            "SELECT pg_backend_pid(), count(*), {number} FROM pg_prepared_statements WHERE NOT from_sql"
        );
        let row = tx.query_one(&sql, &[]).await.unwrap();
        assert!((1..=256).contains(&row.get::<_, i64>(1)));
        backends.push(row.get::<_, i32>(0));
    }
    backends.dedup();
    assert_eq!(backends.len(), 1, "a dropped transaction is rolled back, and its connection is kept");

    let _held = store.begin(claim(1, 1, 1)).await.unwrap();
    let raises = join_all((1..=20).map(|region| store.raise(claim(region, 2, 1))));
    assert!(within(LIMIT, "raises pass a full pool", raises).await.iter().all(Result::is_ok));
    assert_eq!(store.newest_epoch(RegionId(20)).await, Ok(Epoch(2)));
    assert!(
        database.number("SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pool'").await <= 3
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_is_created_again_fences_its_predecessor() {
    let (_database, store) = start().await;
    store.record_range(claim(1, 1, 1), "names", &range(1, b"", b"")).await.unwrap();
    let paused = store.begin(claim(1, 1, 1)).await.unwrap();
    store.raise(claim(2, 1, 2)).await.unwrap();
    let hashed = KeyRange { hashed: true, ..range(2, b"", b"") };
    assert_says(store.record_range(claim(2, 1, 2), "names", &hashed).await, "create it with --range");
    store.record_range(claim(2, 1, 2), "names", &range(2, b"", b"")).await.unwrap();
    assert!(store.commit(paused).await.is_err());
    assert!(matches!(commit(&store, "SELECT").await, Err(Error::Fenced { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_start_together_create_one_schema() {
    let database = Database::start();
    let url = database.url();
    let stores = join_all([(); 8].map(|()| Postgres::connect(&url, SCHEMA))).await;
    let mut ids: Vec<String> = stores.into_iter().map(|store| store.unwrap().id()).collect();
    ids.dedup();
    assert_eq!(ids.len(), 1);
    database.execute("UPDATE metasrv.storage SET version = 3").await;
    assert_says(Postgres::connect(&url, "").await, "version 3, and this program supports 2");
}

/// The fixture is frozen. When a version is added, this test checks its migration.
#[tokio::test(flavor = "multi_thread")]
async fn a_database_of_version_1_opens_whole() {
    let database = Database::start();
    database.execute(include_str!("../../compat/postgres-1.sql")).await;
    let store = Postgres::connect(&database.url(), "").await.unwrap();
    assert_eq!(store.id(), "postgres-fixture");
    assert_eq!(store.raise(claim(1, 3, 9)).await, Err(Error::Fenced { newest: Epoch(3) }));
    let list = async |after, limit| -> Vec<_> {
        let regions = store.stored_regions(RegionId(after), limit).await.unwrap().into_iter();
        regions.map(|stored| (stored.region.0, stored.epoch.0, stored.ranges)).collect()
    };
    let left = vec![(Epoch(1), range(5, b"", b"")), (Epoch(3), range(5, b"", b"m\xff"))];
    assert_eq!(list(0, 2).await, [(1, 3, left), (2, 2, vec![(Epoch(2), range(5, b"m\xff", b""))])]);
    assert_eq!(list(2, 2).await, [(3, 4, Vec::new())]);

    store.raise(claim(1, 4, 9)).await.unwrap();
    assert!(matches!(
        store.record_range(claim(1, 3, 1), "names", &range(5, b"", b"")).await,
        Err(Error::Fenced { .. })
    ));
    store.record_range(claim(1, 4, 9), "names", &range(5, b"", b"")).await.unwrap();
    assert_eq!(list(0, 1).await, [(1, 4, vec![(Epoch(4), range(5, b"", b""))])]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_follows_sslmode() {
    let mut database = Database::start();
    let [good, other] =
        ["good", "other"].map(|name| database.server.directory().join(name).display().to_string());
    let connect = async |url: String| Postgres::connect(&url, "").await;
    assert_says(connect(format!("{}?sslmode=require", database.url())).await, "TLS");
    assert_says(connect(format!("{}?sslmode=require", database.url())).await, "set sslmode=disable");
    for directory in [&good, &other] {
        assert_eq!(
            metactl::bare(&format!("cert dev --directory {directory} --hosts localhost")).await.code,
            0
        );
    }
    let data = database.server.directory().join("data");
    let owner = std::os::unix::fs::MetadataExt::uid(&data.metadata().unwrap());
    for (from, to) in [("replica.pem", "server.crt"), ("replica.key", "server.key"), ("ca.pem", "root.crt")] {
        std::fs::copy(format!("{good}/{from}"), data.join(to)).unwrap();
        std::os::unix::fs::chown(data.join(to), Some(owner), None).unwrap();
    }
    database.execute("CREATE ROLE certified SUPERUSER LOGIN").await;
    let rules = "hostssl all certified all trust clientcert=verify-ca\nhostssl all postgres all trust\n";
    std::fs::write(data.join("pg_hba.conf"), rules).unwrap();
    std::fs::write(data.join("postgresql.auto.conf"), "ssl = on\nssl_ca_file = 'root.crt'\n").unwrap();
    database.server.restart().unwrap();

    let at = |host: &str, rest: String| {
        format!("host={host} hostaddr=127.0.0.1 port={} dbname=postgres {rest}", database.port)
    };
    // A connection to 0.0.0.0 reaches this host, but the address is not one of loopback.
    let remote = |host: &str, rest: &str| {
        format!("host={host} hostaddr=0.0.0.0 port={} user=postgres {rest}", database.port)
    };
    let trusting =
        |mode: &str, directory: &str| format!("user=postgres sslmode={mode} sslrootcert={directory}/ca.pem");
    // As a Windows editor saves it.
    let authority = std::fs::read_to_string(format!("{good}/ca.pem")).unwrap().replace('\n', "\r\n");
    std::fs::write(format!("{good}/ca.pem"), format!("\u{feff}{authority}")).unwrap();
    let certified = format!("user=certified sslcert={good}/datanode-1.pem sslkey={good}/datanode-1.key");
    for accepted in [
        at("localhost", trusting("verify-full", &good)),
        at("wrong", trusting("verify-ca", &good)),
        at("localhost", certified),
        database.url(),
        remote("localhost", &format!("sslrootcert={good}/ca.pem")),
        remote("wrong", "sslmode=require"),
    ] {
        connect(accepted).await.unwrap();
    }
    for (refused, cause) in [
        (at("wrong", trusting("verify-full", &good)), "not valid for name"),
        (remote("localhost", ""), "set sslrootcert=FILE"),
        (remote("localhost", &format!("sslrootcert={other}/ca.pem")), "set sslrootcert=FILE"),
        (remote("wrong", &format!("sslrootcert={good}/ca.pem")), "set host to a name"),
        (at("localhost", trusting("require", &other)), "invalid peer certificate"),
        (at("localhost", trusting("verify-full", "/absent")), "cannot use sslrootcert=/absent/ca.pem"),
        (at("localhost", "user=postgres sslmode=disable".to_owned()), "no encryption"),
        (at("localhost", "user=certified".to_owned()), "requires a valid client certificate"),
    ] {
        assert_says(connect(refused).await, cause);
    }
}

/// Starts PgBouncer, and returns it with its URL.
async fn pgbouncer(database: &Database, mode: &str) -> (Process, String) {
    let (port, directory) = (free_port(), database.server.directory());
    let config = format!(
        "[databases]\npostgres = host=127.0.0.1 port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
         unix_socket_dir =\nauth_type = any\npool_mode = {mode}\ndefault_pool_size = 70\nserver_round_robin = 1\n",
        database.port
    );
    std::fs::write(directory.join("pgbouncer.ini"), config).unwrap();
    // PgBouncer refuses to run as root.
    let user: &[&str] =
        if rustix::process::geteuid().is_root() { &["--reuid=65534", "--pdeathsig=KILL"] } else { &[] };
    let program = ["/usr/sbin/pgbouncer"]
        .into_iter()
        .find(|path| std::fs::exists(path).unwrap())
        .unwrap_or("pgbouncer");
    let process = Process::start(
        "pgbouncer",
        "setpriv".as_ref(),
        [user, &[program, "pgbouncer.ini"]].concat(),
        directory,
    );
    eventually(LIMIT, "PgBouncer listens", async || {
        tokio::net::TcpStream::connect(("127.0.0.1", port)).await
    })
    .await;
    (process, url_at(port))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_contract_holds_behind_pgbouncer() {
    for mode in ["session", "transaction"] {
        let (database, mut options) = (Database::start(), Options::default());
        let (_process, url) = pgbouncer(&database, mode).await;
        options.cache_statements = mode == "session";
        pass_the_contract(&url, &options, 25).await;
        let store = Postgres::connect_with(&url, "", options).await.unwrap();
        for _ in 0..5 {
            assert_eq!(store.check_storage().await, Ok(()), "{mode}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn statement_caching_ends_when_a_pooler_switches_sessions() {
    let database = Database::start();
    let (_process, url) = pgbouncer(&database, "transaction").await;
    let store = Postgres::connect(&url, SCHEMA).await.unwrap();
    // Concurrent raises make the pooler open several sessions, which it then uses in turn.
    join_all((1..=8).map(|region| store.raise(claim(region, 1, 1)))).await;
    for _ in 0..20 {
        assert_eq!(commit(&store, "INSERT INTO numbers SELECT count(*) FROM numbers").await, Ok(1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn epochs_are_read_when_a_pooler_switches_sessions() {
    let database = Database::start();
    let (_process, url) = pgbouncer(&database, "transaction").await;
    let store = Postgres::connect(&url, SCHEMA).await.unwrap();
    join_all((1..=8).map(|region| store.raise(claim(region, 3, 1)))).await;
    for _ in 0..20 {
        assert_eq!(store.newest_epoch(RegionId(1)).await, Ok(Epoch(3)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pgbouncer_in_statement_mode_fails_without_writing() {
    let database = Database::start();
    let (_process, url) = pgbouncer(&database, "statement").await;
    let store = Postgres::connect(&url, SCHEMA).await.unwrap();
    store.raise(claim(1, 1, 1)).await.unwrap();
    assert!(commit(&store, "INSERT INTO numbers VALUES (1)").await.is_err());
    assert_eq!(database.number("SELECT count(*) FROM numbers").await, 0);
}

/// Waits until the storage check passes, or fails with `cause`.
async fn wait_for_check(store: &Postgres, cause: Option<&str>) {
    eventually(LIMIT, cause.unwrap_or("the check passes"), async || {
        match (tokio::time::timeout(Duration::from_secs(1), store.check_storage()).await, cause) {
            (Ok(Ok(())), None) => Ok(()),
            (Ok(Err(error)), Some(cause)) if error.message.contains(cause) => Ok(()),
            (other, _) => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn configure(database: &Database, setting: &str) {
    database.execute(&format!("ALTER SYSTEM SET {setting}")).await;
    database.execute("SELECT pg_reload_conf()").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_storage_check_passes_a_busy_pool_and_fails_on_a_read_only_or_crashed_server() {
    let (mut database, mut options) = (Database::start(), Options::default());
    options.max_connections = 3;
    let store = Postgres::connect_with(&database.url(), SCHEMA, options).await.unwrap();
    store.raise(claim(1, 1, 1)).await.unwrap();
    let only_transaction = store.begin(claim(1, 1, 1)).await.unwrap();
    assert_eq!(tokio::time::timeout(LIMIT, store.check_storage()).await, Ok(Ok(())));
    drop(only_transaction);

    configure(&database, "default_transaction_read_only = on").await;
    wait_for_check(&store, Some("the server is read-only")).await;
    configure(&database, "default_transaction_read_only = off").await;
    wait_for_check(&store, None).await;
    database.server.crash();
    wait_for_check(&store, Some("cannot connect")).await;
    database.server.restart().unwrap();
    wait_for_check(&store, None).await;
}

/// Only a commit that flushes the WAL waits for a synchronous standby. Reads keep working, so a probe would pass.
#[tokio::test(flavor = "multi_thread")]
async fn the_storage_check_notices_hung_commits_and_leaves_one_session_waiting() {
    let (database, store) = start().await;
    configure(&database, "synchronous_standby_names = absent").await;
    wait_for_check(&store, Some("commit of an earlier check")).await;
    for _ in 0..5 {
        assert!(tokio::time::timeout(LIMIT, store.check_storage()).await.unwrap().is_err());
    }
    assert_eq!(store.probe(7).await, Ok(()));
    assert_eq!(
        database.number("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'").await,
        1
    );
    configure(&database, "synchronous_standby_names = ''").await;
    wait_for_check(&store, None).await;
}
