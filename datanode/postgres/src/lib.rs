//! PostgreSQL as the [`Store`](datanode::shard::Store) of a sharded service.
//!
//! Use this crate if your service keeps its state in memory and persists it in PostgreSQL. Start with [`Postgres::connect`].
//! The tutorial is `docs/start/first-service.md`, and the reference is `docs/build/postgres.md`.
//!
//! ```no_run
//! use datanode::shard::{KeyRange, Result, Shard};
//! use datanode_postgres::{Postgres, Tx, in_range};
//!
//! struct Names(Vec<String>);
//!
//! impl Shard for Names {
//!     const KEYSPACE: &'static str = "names";
//!     type Store = Postgres;
//!     type Change = String;
//!
//!     async fn load(tx: &Tx, keys: &KeyRange) -> Result<Names> {
//!         let rows = tx.query(&format!("SELECT name FROM names WHERE {}", in_range("place", keys)), &[]).await?;
//!         Ok(Names(rows.iter().map(|row| row.get(0)).collect()))
//!     }
//!
//!     fn apply(&mut self, name: String) {
//!         self.0.push(name);
//!     }
//! }
//!
//! # async fn example() -> Result<()> {
//! let schema = "CREATE TABLE IF NOT EXISTS names (name text PRIMARY KEY, place bytea NOT NULL)";
//! let store = Postgres::connect("postgres://app@127.0.0.1/app", schema).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Each transaction begins by locking its region's row in `metasrv.regions` and checking the owner. A new owner updates that row, and
//! terminates any connection that holds the lock for too long. Each commit also advances the region's row in `metasrv.serials`, by which
//! a node notices that the database has lost commits. `metasrv.home` tells the database from its copies.

mod config;
mod connect;
mod epochs;
mod error;
mod home;
mod pool;
mod schema;
mod sql;
mod statements;
mod store;
mod successors;
#[cfg(feature = "testing")]
pub mod testing;
mod tls;
mod tx;

pub use config::Options;
pub use sql::in_range;
pub use store::Postgres;
pub use tokio_postgres::{self, Row, types::ToSql};
pub use tx::Tx;
