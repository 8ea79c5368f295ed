//! [`Successors`]: lets a commit begin the next transaction in the same message, while transactions wait for a connection.
//!
//! That saves the next transaction a round trip, and the server a wake-up. Sending the fence together with the user's first statement
//! would save as much, but that statement would commit outside the fence if a cancel or a pooler refused `BEGIN`.

use std::collections::VecDeque;
use std::time::Duration;

use datanode::shard::Result;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_postgres::SimpleQueryRow;

use crate::pool::{Lease, Pool};

/// Longest wait for a commit that has sent the successor's SQL. It may hang on a lock of another region.
const MAX_COMMIT_WAIT: Duration = Duration::from_millis(100);

/// A connection, and the rows of the SQL that has begun its transaction.
type Begun = (Lease, Vec<SimpleQueryRow>);

struct Waiter {
    sql: String,
    offer: oneshot::Sender<oneshot::Receiver<Begun>>,
}

/// A transaction that has left the pool's queue to wait for one commit. Dropping this returns it to that queue.
pub(crate) struct Successor {
    /// The SQL that begins the transaction.
    pub sql: String,
    reply: oneshot::Sender<Begun>,
}

impl Successor {
    /// Passes the connection on. If the transaction has stopped waiting, the lease rolls back.
    pub fn hand_over(self, lease: Lease, rows: Vec<SimpleQueryRow>) {
        let _ = self.reply.send((lease, rows));
    }
}

/// The transactions that wait for a connection of one pool, oldest first.
#[derive(Default)]
pub(crate) struct Successors(Mutex<VecDeque<Waiter>>);

impl Successors {
    fn waiters(&self) -> MutexGuard<'_, VecDeque<Waiter>> {
        self.0.lock()
    }

    /// Returns a connection. If a commit has already sent `sql` on it, also returns the rows. `sql` must not wait for a row lock,
    /// because the commit gets its response only afterwards.
    pub async fn wait(&self, pool: &Pool, sql: &str) -> Result<(Lease, Option<Vec<SimpleQueryRow>>)> {
        if !pool.has_free_connection() {
            let (offer, offered) = oneshot::channel();
            self.push(Waiter { sql: sql.to_owned(), offer });
            let begun = tokio::select! {
                biased;
                Ok(begun) = offered => begun,
                lease = pool.get_as_successor() => return Ok((lease?, None)),
            };
            if let Ok(Ok((lease, rows))) = timeout(MAX_COMMIT_WAIT, begun).await {
                return Ok((lease, Some(rows)));
            }
        }
        Ok((pool.get().await?, None))
    }

    fn push(&self, waiter: Waiter) {
        let mut waiters = self.waiters();
        while waiters.pop_front_if(|first| first.offer.is_closed()).is_some() {}
        waiters.push_back(waiter);
    }

    /// Takes the oldest transaction that still waits, unless the connection is due back in the pool.
    pub fn take(&self, pool: &Pool) -> Option<Successor> {
        if !pool.may_keep_connection() {
            return None;
        }
        loop {
            let Waiter { sql, offer } = self.waiters().pop_front()?;
            let (reply, begun) = oneshot::channel();
            if offer.send(begun).is_ok() {
                return Some(Successor { sql, reply });
            }
        }
    }
}
