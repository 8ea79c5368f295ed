//! `make bench ARGS="--only shard"`: the shard layer against plain SQL, on one server and with as many connections.

use std::sync::Arc;
use std::time::Duration;

use datanode::shard::Node;
use datanode_postgres::tokio_postgres::{Client, Statement};
use datanode_postgres::{Options, Postgres};
use tokio::task::JoinSet;

use crate::rate::median;
use crate::{Goal, count, judge};
use metasrv_tests::cluster::Cluster;
use metasrv_tests::figures::Figures;
use metasrv_tests::metactl;
use metasrv_tests::shard::database::Database;
use metasrv_tests::shard::ledger::{self, Ledger, RECORD, SCHEMA};
use metasrv_tests::wait::now;

/// Concurrent writers or readers.
const CLIENTS: usize = 64;

/// The default of a hash keyspace on three nodes.
const REGIONS: usize = 48;

const ACCOUNTS: u32 = 10_000;

/// The deposit without a cached balance. The control has a schema of its own, with the same tables.
const ADD: &str = "INSERT INTO accounts VALUES ($1, $2, 1) ON CONFLICT (name) DO UPDATE SET balance = accounts.balance + 1 RETURNING balance";
const SELECT: &str = "SELECT balance FROM plain.accounts WHERE name = $1";

#[derive(Clone, Copy)]
enum Operation {
    Write,
    StrictRead,
    BoundedRead,
}

/// A connection of the control, with its prepared statements.
struct Session {
    client: Client,
    record: Statement,
    add: Statement,
    select: Statement,
}

struct Sides {
    node: Node<Ledger>,
    /// The control's pool. A write takes a connection for itself.
    idle: (flume::Sender<Arc<Session>>, flume::Receiver<Arc<Session>>),
    /// The same connections. Reads share them and are pipelined, which is the fastest way to run plain queries.
    sessions: Vec<Arc<Session>>,
}

impl Sides {
    async fn on_layer(&self, operation: Operation, name: &str) {
        let look = |state: &Ledger| state.balance(name);
        let balance = match operation {
            Operation::Write => ledger::deposit(&self.node, name, &deposit_id()).await,
            Operation::StrictRead => self.node.read(name, look).await,
            Operation::BoundedRead => self.node.read_within(name, Duration::from_secs(1), look).await,
        };
        assert!(balance.as_ref().is_ok_and(|balance| *balance > 0), "{name}: {balance:?}");
    }

    async fn in_plain_sql(&self, operation: Operation, name: &str, client: usize) {
        let row = if let Operation::Write = operation {
            let session = self.idle.1.recv_async().await.expect("the pool is open");
            let place = metasrv_proto::key::place(name.as_bytes(), true);
            session.client.batch_execute("BEGIN").await.expect("BEGIN");
            session.client.execute(&session.record, &[&name, &deposit_id()]).await.expect("INSERT");
            let row = session.client.query_one(&session.add, &[&name, &&*place]).await;
            session.client.batch_execute("COMMIT").await.expect("COMMIT");
            assert!(self.idle.0.try_send(session).is_ok());
            row
        } else {
            let session = &self.sessions[client % self.sessions.len()];
            session.client.query_one(&session.select, &[&name]).await
        };
        assert!(row.expect("the statement succeeds").get::<_, i64>(0) > 0);
    }

    /// Returns the operations per second of all clients, on random accounts.
    async fn rate(self: &Arc<Self>, operation: Operation, is_layer: bool, length: Duration) -> f64 {
        let (began, mut clients) = (now(), JoinSet::new());
        for client in 0..CLIENTS {
            let sides = Arc::clone(self);
            clients.spawn(async move {
                let mut done = 0;
                while now().since(began) < length {
                    let name = format!("account-{}", rand::random_range(0..ACCOUNTS));
                    match is_layer {
                        true => sides.on_layer(operation, &name).await,
                        false => sides.in_plain_sql(operation, &name, client).await,
                    }
                    done += 1;
                }
                done
            });
        }
        count(clients.join_all().await.into_iter().sum()) / now().since(began).as_secs_f64()
    }
}

fn deposit_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Creates the tables of both sides, with the same accounts.
async fn fill(database: &Database) {
    database.execute(&format!("{SCHEMA} CREATE SCHEMA plain; SET search_path = plain; {SCHEMA}")).await;
    let names: Vec<String> = (0..ACCOUNTS).map(|number| format!("account-{number}")).collect();
    let places: Vec<Vec<u8>> =
        names.iter().map(|name| metasrv_proto::key::place(name.as_bytes(), true).into()).collect();
    let insert = "INSERT INTO accounts SELECT *, 1 FROM unnest($1::text[], $2::bytea[])";
    database.client().await.execute(insert, &[&names, &places]).await.expect("the accounts are inserted");
    database.execute("INSERT INTO plain.accounts SELECT * FROM accounts; ANALYZE").await;
}

async fn open_session(database: &Database) -> Arc<Session> {
    let client = database.client().await;
    client.batch_execute("SET search_path = plain").await.expect("SET");
    let prepare = async |sql| client.prepare(sql).await.expect("valid SQL");
    let (record, add, select) = (prepare(RECORD).await, prepare(ADD).await, prepare(SELECT).await);
    Arc::new(Session { client, record, add, select })
}

/// Measures the three figures. Each is the median ratio of rounds that alternate between the two sides.
pub async fn run(figures: &mut Figures) {
    let (rounds, length) =
        if figures.of_a_quick_run { (1, Duration::from_millis(500)) } else { (5, Duration::from_secs(4)) };
    let (database, connections) = (Database::start(), Options::default().max_connections);
    let cluster = Cluster::builder().replicas(1).start().await;
    fill(&database).await;
    let store = Postgres::connect(&database.url(), "").await.expect("the store connects");
    let node = ledger::join(&cluster, 1, store).await;
    let created =
        metactl::on(&cluster, &format!("keyspace create accounts --hash --regions {REGIONS} --wait")).await;
    assert_eq!(created.code, 0, "{created:?}");
    let (idle, mut sessions) = (flume::bounded(connections), Vec::new());
    for _ in 0..connections {
        sessions.push(open_session(&database).await);
    }
    sessions.iter().for_each(|session| assert!(idle.0.try_send(Arc::clone(session)).is_ok()));
    let sides = Arc::new(Sides { node, idle, sessions });

    println!(
        "{CLIENTS} clients, {connections} connections, {ACCOUNTS} accounts in {REGIONS} regions on one node:"
    );
    for (name, operation, goal) in [
        ("shard_writes", Operation::Write, 0.7),
        ("shard_strict_reads", Operation::StrictRead, 3.0),
        ("shard_bounded_reads", Operation::BoundedRead, 20.0),
    ] {
        let mut rates = Vec::new();
        for round in 1..=rounds {
            let plain = sides.rate(operation, false, length).await;
            let layer = sides.rate(operation, true, length).await;
            println!("round {round}: {layer:.0} a second on the layer, {plain:.0} in plain SQL");
            rates.push((layer, plain));
        }
        figures.add(&format!("{name}_per_s"), median(rates.iter().map(|rate| rate.0)).round(), "1/s");
        figures.add(
            &format!("{name}_plain_sql_per_s"),
            median(rates.iter().map(|rate| rate.1)).round(),
            "1/s",
        );
        let ratio = median(rates.iter().map(|(layer, plain)| layer / plain));
        judge(figures, &format!("{name}_vs_plain_sql"), ratio, "ratio", Goal::AtLeast(goal));
    }
    let surplus =
        "SELECT ((SELECT sum(balance - 1) FROM accounts) - (SELECT count(*) FROM deposits))::bigint";
    assert_eq!(database.number(surplus).await, 0, "a deposit was lost or doubled");
}
