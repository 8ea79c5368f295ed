//! The deposits of `examples/accounts` as a library, for nodes that run inside a test or benchmark.

use std::collections::HashMap;

use datanode::MetaClient;
use datanode::shard::{Codec, KeyRange, Node, Result, Shard, Turn};
use datanode_postgres::{Postgres, Tx, in_range};

use crate::cluster::Cluster;

/// The tables. Tests make `load` panic through `application_name`, and slow by locking `accounts`.
pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS accounts (name text PRIMARY KEY, place bytea NOT NULL, balance bigint NOT NULL);
    CREATE INDEX IF NOT EXISTS accounts_place ON accounts (place);
    CREATE TABLE IF NOT EXISTS deposits (name text, id text, amount bigint NOT NULL, PRIMARY KEY (name, id));";

/// Records a deposit, unless its id is known.
pub const RECORD: &str = "INSERT INTO deposits VALUES ($1, $2, 1) ON CONFLICT DO NOTHING";

/// `load` panics on a connection with this `application_name`.
pub const PANICS_IN_LOAD: &str = "panics-in-load";

/// `apply` panics for this account.
pub const PANICS_IN_APPLY: &str = "panics-in-apply";

/// Balances by account.
#[derive(PartialEq, Debug)]
pub struct Ledger(HashMap<String, i64>);

impl Ledger {
    /// Returns the balance of an account.
    pub fn balance(&self, name: &str) -> i64 {
        self.0.get(name).copied().unwrap_or(0)
    }
}

impl Shard for Ledger {
    const KEYSPACE: &'static str = "accounts";
    type Store = Postgres;
    type Change = (String, i64);
    const CODEC: Codec<Self::Change> = Codec::SERDE;

    async fn load(tx: &Tx, keys: &KeyRange) -> Result<Ledger> {
        let application: String = tx.query_one("SHOW application_name", &[]).await?.get(0);
        assert!(application != PANICS_IN_LOAD, "planted panic in load");
        let mut balances = HashMap::new();
        let sql = format!("SELECT name, balance FROM accounts WHERE {}", in_range("place", keys));
        tx.for_each(&sql, &[], |row| _ = balances.insert(row.get(0), row.get(1))).await?;
        Ok(Ledger(balances))
    }

    fn apply(&mut self, (name, balance): (String, i64)) {
        assert!(name != PANICS_IN_APPLY, "planted panic in apply");
        self.0.insert(name, balance);
    }
}

/// The work of a deposit of 1. It stores the balance that it computed in memory, so a stale state loses deposits.
///
/// # Errors
/// A statement failed.
pub async fn add_one(turn: &Turn<'_, Ledger>, name: &str, id: &str) -> Result<(Option<(String, i64)>, i64)> {
    let balance = turn.state.balance(name) + 1;
    if turn.tx.execute(RECORD, &[&name, &id]).await? == 0 {
        return Ok((None, balance - 1));
    }
    let save = "INSERT INTO accounts VALUES ($1, $2, $3) ON CONFLICT (name) DO UPDATE SET balance = $3";
    turn.tx.execute(save, &[&name, &turn.place, &balance]).await?;
    Ok((Some((name.to_owned(), balance)), balance))
}

/// Deposits 1, and returns the balance.
///
/// # Errors
/// As for [`Node::write`].
pub async fn deposit(node: &Node<Ledger>, name: &str, id: &str) -> Result<i64> {
    node.write(name, async |turn| add_one(&turn, name, id).await).await
}

/// Starts a node in a real cluster. Its port accepts connections and serves nothing.
pub async fn join(cluster: &Cluster, id: u64, store: Postgres) -> Node<Ledger> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let addr = listener.local_addr().expect("a bound address").to_string();
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    let client = MetaClient::datanode(cluster.addrs(), id).expect("valid addresses");
    Node::start(client, addr, store).await.expect("the node starts")
}
