//! [`Home`]: tells the database from its copies. `schema/additions-2.sql` has the table and its functions.
//!
//! | a starting node finds | it reports |
//! | --- | --- |
//! | the recorded server, or one to which a running node follows within [`FOLLOW_WAIT`] | the recorded storage id and instance |
//! | the recorded database on another server: after a restart or a failover, or in a base backup | the recorded storage id, and a new instance |
//! | another database or cluster: a copy from a template or a dump, or after `pg_upgrade` | a new storage id, as a copy of the recorded one |
//!
//! A promoted standby cannot tell whether its primary still runs. metasrv decides that from the instances of its live datanodes.

use std::time::Duration;

use datanode::StorageOrigin;
use datanode::shard::{Error, Result};
use tokio::time::{Instant, sleep};

use crate::pool::Pool;
use crate::sql::{column, text};

/// Time that running nodes have to follow a restart or a failover. It covers a probe that times out on the old server, the pause
/// of a second, and the next probe.
const FOLLOW_WAIT: Duration = Duration::from_secs(5);

const FOLLOW_POLL: Duration = Duration::from_millis(100);

/// The identity under which this process uses the database.
pub(crate) struct Home {
    pub id: String,
    pub instance: String,
    pub origin: StorageOrigin,
}

impl Home {
    /// Reads the identity, and records it first if the server is new. `servers` are the hosts of the connection string.
    pub async fn find(pool: &Pool, servers: &str) -> Result<Home> {
        const SELECT: &str =
            "SELECT server = metasrv.this_server(), id, instance, copy_of, current_database()
                              FROM metasrv.storage, metasrv.home";
        let deadline = Instant::now() + FOLLOW_WAIT;
        loop {
            let row = pool.run(SELECT).await?.pop();
            let row = row.ok_or_else(|| Error::failed("metasrv.home is empty; restore the database"))?;
            match row.get(0) {
                Some("t") => {
                    let mut origin =
                        StorageOrigin::new(format!("postgres://{servers}/{}", column::<String>(&row, 4)?));
                    origin.copy_of = row.get(3).map(str::to_owned);
                    if let Some(original) = &origin.copy_of {
                        tracing::warn!(
                            original,
                            "the database is a copy, and gets no region of its original before `metactl recover`"
                        );
                    }
                    return Ok(Home { id: column(&row, 1)?, instance: column(&row, 2)?, origin });
                }
                Some(_) if Instant::now() < deadline => sleep(FOLLOW_POLL).await,
                _ => drop(pool.run("SELECT metasrv.found_home()").await?),
            }
        }
    }

    /// Returns the statement that passes the identity on to the server that runs it, if that has the same storage id.
    pub fn follow_statement(&self) -> String {
        format!(
            "SELECT metasrv.follow_home({}) FROM metasrv.storage WHERE id = {}",
            text(&self.instance),
            text(&self.id)
        )
    }
}
