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

/// The same deposit as one statement, which commits by itself.
const ONE_STATEMENT: &str = "WITH recorded AS (INSERT INTO deposits VALUES ($1, $3, 1) ON CONFLICT DO NOTHING RETURNING amount) \
    INSERT INTO accounts SELECT $1, $2, amount FROM recorded \
    ON CONFLICT (name) DO UPDATE SET balance = accounts.balance + 1 RETURNING balance";

/// Makes each write take 40 ms, so that a region's capacity does not depend on the processor.
const SLOW_WRITES: &str = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.04); RETURN NEW; END';
    CREATE TRIGGER slow AFTER UPDATE ON accounts FOR EACH ROW EXECUTE FUNCTION slow()";

/// The account that gets all writes while its region is overloaded.
const HOT_ACCOUNT: &str = "account-0";

const SELECT: &str = "SELECT balance FROM plain.accounts WHERE name = $1";

#[derive(Clone, Copy)]
enum Operation {
    Write,
    /// The layer's write, whose control is one statement instead of a transaction.
    WriteInOneStatement,
    StrictRead,
    BoundedRead,
}

/// A connection of the control, with its prepared statements.
struct Session {
    client: Client,
    record: Statement,
    add: Statement,
    one_statement: Statement,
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
            Operation::Write | Operation::WriteInOneStatement => {
                ledger::deposit(&self.node, name, &deposit_id()).await
            }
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
        } else if let Operation::WriteInOneStatement = operation {
            let session = self.idle.1.recv_async().await.expect("the pool is open");
            let place = metasrv_proto::key::place(name.as_bytes(), true);
            let row =
                session.client.query_one(&session.one_statement, &[&name, &&*place, &deposit_id()]).await;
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

/// Returns the commits per second of one client that writes to one account without a pause.
async fn capacity(node: &Node<Ledger>, length: Duration) -> f64 {
    let (began, mut commits) = (now(), 0);
    while now().since(began) < length {
        ledger::deposit(node, HOT_ACCOUNT, &deposit_id()).await.expect("the deposit succeeds");
        commits += 1;
    }
    count(commits) / now().since(began).as_secs_f64()
}

/// Offers `rate` writes a second to one account, through the node's forwarding. Returns the commits per second during `length`, which
/// begins after the queue has had the same time to fill.
async fn goodput(node: &Node<Ledger>, rate: f64, length: Duration) -> f64 {
    let (began, mut writes) = (now(), JoinSet::new());
    let mut ticks = tokio::time::interval(Duration::from_secs_f64(1.0 / rate));
    while now().since(began) < 2 * length {
        ticks.tick().await;
        let (node, id) = (node.clone(), deposit_id());
        writes.spawn(async move {
            let send = |_| async { Ok(ledger::deposit(&node, HOT_ACCOUNT, &id).await?) };
            node.forward_idempotent(HOT_ACCOUNT, send).await.is_ok()
                && (length..2 * length).contains(&now().since(began))
        });
    }
    count(writes.join_all().await.into_iter().map(u64::from).sum()) / length.as_secs_f64()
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
    let one_statement = prepare(ONE_STATEMENT).await;
    Arc::new(Session { client, record, add, one_statement, select })
}

/// Measures the figures. Each is the median ratio of rounds that alternate between the two sides.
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
        ("shard_writes", Operation::Write, 0.8),
        ("shard_strict_reads", Operation::StrictRead, 4.0),
        ("shard_bounded_reads", Operation::BoundedRead, 30.0),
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
    let mut ratios = Vec::new();
    for round in 1..=rounds {
        let plain = sides.rate(Operation::WriteInOneStatement, false, length).await;
        let layer = sides.rate(Operation::WriteInOneStatement, true, length).await;
        println!("round {round}: {layer:.0} writes a second on the layer, {plain:.0} as one statement");
        ratios.push((plain, layer / plain));
    }
    figures.add("shard_writes_one_statement_per_s", median(ratios.iter().map(|it| it.0)).round(), "1/s");
    figures.add("shard_writes_vs_one_statement", median(ratios.iter().map(|it| it.1)), "ratio");

    database.execute(SLOW_WRITES).await;
    let mut ratios = Vec::new();
    for round in 1..=rounds {
        let capacity = capacity(&sides.node, length).await;
        // A full round outlasts the time limit of a write, which is when a queue without admission control collapses.
        let goodput = goodput(&sides.node, 5.0 * capacity, 2 * length).await;
        println!("round {round}: {goodput:.1} commits a second under overload, {capacity:.1} for one client");
        ratios.push(goodput / capacity);
    }
    judge(figures, "shard_goodput_at_5x_overload", median(ratios), "ratio", Goal::AtLeast(0.9));
    let surplus =
        "SELECT ((SELECT sum(balance - 1) FROM accounts) - (SELECT count(*) FROM deposits))::bigint";
    assert_eq!(database.number(surplus).await, 0, "a deposit was lost or doubled");
}
