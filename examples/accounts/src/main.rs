//! An example service that keeps account balances in memory and persists them in PostgreSQL. The tutorial is
//! `docs/start/first-service.md`. You can send any request to any process of the service:
//!
//! ```text
//! curl -X PUT -d 100 127.0.0.1:7001/accounts/ada/deposits/first    a negative amount withdraws
//! curl 127.0.0.1:7002/accounts/ada
//! curl 127.0.0.1:7003/accounts/ada?max_age_ms=5000                 a follower may answer
//! curl 127.0.0.1:7003/ready                                        200 once this process's followers are warm
//! curl 127.0.0.1:7003/metrics
//! ```

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::routing::{get, put};
use datanode::shard::{Codec, Error, KeyRange, Node, Process, Result, Shard, Turn, http};
use datanode_postgres::{Postgres, Tx, in_range};

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS accounts (name text PRIMARY KEY, place bytea NOT NULL, balance bigint NOT NULL);
    CREATE INDEX IF NOT EXISTS accounts_place ON accounts (place);
    CREATE TABLE IF NOT EXISTS deposits (name text, id text, amount bigint NOT NULL, PRIMARY KEY (name, id));";

/// The balances of the accounts in one shard.
#[derive(PartialEq, Debug)]
struct Accounts(HashMap<String, i64>);

impl Shard for Accounts {
    const KEYSPACE: &'static str = "accounts";
    type Store = Postgres;
    type Change = (String, i64);
    const CODEC: Codec<Self::Change> = Codec::SERDE;

    async fn load(tx: &Tx, keys: &KeyRange) -> Result<Self> {
        let sql = format!("SELECT name, balance FROM accounts WHERE {}", in_range("place", keys));
        let rows = tx.query(&sql, &[]).await?;
        Ok(Accounts(rows.iter().map(|row| (row.get(0), row.get(1))).collect()))
    }

    fn apply(&mut self, (name, balance): Self::Change) {
        self.0.insert(name, balance);
    }
}

/// Adds `amount` once for each `id`, and returns the balance.
async fn deposit(node: &Node<Accounts>, name: &str, id: &str, amount: i64) -> Result<i64> {
    node.write(name, async |Turn { state, tx, place, .. }| {
        let old = state.0.get(name).copied().unwrap_or(0);
        let record = "INSERT INTO deposits VALUES ($1, $2, $3) ON CONFLICT DO NOTHING";
        if tx.execute(record, &[&name, &id, &amount]).await? == 0 {
            let same = "SELECT FROM deposits WHERE name = $1 AND id = $2 AND amount = $3";
            return match tx.query_opt(same, &[&name, &id, &amount]).await? {
                Some(_) => Ok((None, old)),
                None => Err(Error::rejected("this deposit id was used with another amount")),
            };
        }
        let new = old.checked_add(amount).ok_or(Error::rejected("the balance would overflow"))?;
        if new < 0 {
            return Err(Error::rejected("insufficient funds"));
        }
        let save = "INSERT INTO accounts VALUES ($1, $2, $3) ON CONFLICT (name) DO UPDATE SET balance = $3";
        tx.execute(save, &[&name, &place, &new]).await?;
        Ok((Some((name.to_owned(), new)), new))
    })
    .await
}

async fn balance(node: &Node<Accounts>, name: &str) -> Result<i64> {
    node.read(name, |state| state.0.get(name).copied().unwrap_or(0)).await
}

/// Returns a balance that may lack the deposits of the last `age`.
async fn recent_balance(node: &Node<Accounts>, name: &str, age: Duration) -> Result<i64> {
    node.read_within(name, age, |state| state.0.get(name).copied().unwrap_or(0)).await
}

async fn put_deposit(
    State(node): State<Node<Accounts>>,
    Path((name, id)): Path<(String, String)>,
    body: String,
) -> Result<String> {
    let amount = body.trim().parse().map_err(|_| Error::rejected("the body must be a whole number"))?;
    Ok(format!("{}\n", deposit(&node, &name, &id, amount).await?))
}

async fn get_balance(
    State(node): State<Node<Accounts>>,
    Path(name): Path<String>,
    max: http::MaxAge,
) -> Result<String> {
    let balance = match max.age {
        Some(age) => recent_balance(&node, &name, age).await?,
        None => balance(&node, &name).await?,
    };
    Ok(format!("{balance}\n"))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    datanode::log_to_stderr();
    let mut arguments: Vec<String> = std::env::args().collect();
    // The short form is `accounts NODE_ID HOST:PORT METASRV POSTGRES_URL`. For the flags, run `accounts --help`.
    if arguments.len() >= 5 && !arguments[1].starts_with('-') {
        for (argument, flag) in arguments[1..].iter_mut().zip(["node-id", "addr", "metasrv", "database"]) {
            *argument = format!("--{flag}={argument}");
        }
    }
    let process = Process::from_args(arguments).await?;
    let store = Postgres::connect(&process.database, SCHEMA).await?;
    let (node, listener) = process.join::<Accounts>(store).await?;

    let routes = axum::Router::new()
        .route("/ready", get(http::ready))
        .route("/metrics", get(http::metrics))
        .route("/accounts/{name}", get(get_balance))
        .route("/accounts/{name}/deposits/{id}", put(put_deposit));
    // Each request runs on the process that owns its account. A deposit may be repeated, because it has an id.
    let app = http::forward_idempotent(routes, &node, "name").with_state(node.clone());
    Ok(node.run(http::serve(listener, app)).await?)
}
