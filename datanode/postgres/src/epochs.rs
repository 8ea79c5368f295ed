//! Reads the epochs and serials of many regions with one query, so that strict reads share it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use datanode::shard::{Error, Result, Serial};
use datanode::{Epoch, RegionId};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_postgres::SimpleQueryRow;

use crate::error::statement_error;
use crate::pool::Pool;
use crate::sql::{column, serial};
use crate::statements::Statements;

/// Largest number of requests in the queue, and in one query.
const MAX_REQUESTS: usize = 1_024;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

type Request = (RegionId, oneshot::Sender<Result<Option<Owner>>>);

/// The claim that owns a region.
#[derive(Clone, Copy)]
pub(crate) struct Owner {
    pub epoch: Epoch,
    pub process: u64,
    pub serial: Serial,
}

/// The handle of a task that runs one query at a time. The task ends when this is dropped.
pub(crate) struct EpochReader(mpsc::Sender<Request>);

impl EpochReader {
    pub fn spawn(pool: Pool, statements: Arc<Statements>) -> EpochReader {
        let (sender, mut receiver) = mpsc::channel::<Request>(MAX_REQUESTS);
        tokio::spawn(async move {
            let mut batch = Vec::new();
            // A batch is complete before its query is sent, so no request gets an answer that is older than itself.
            while receiver.recv_many(&mut batch, MAX_REQUESTS).await > 0 {
                let late =
                    |_| Err(Error::Retry(format!("PostgreSQL did not respond within {QUERY_TIMEOUT:?}")));
                let rows =
                    timeout(QUERY_TIMEOUT, query(&pool, &statements, &batch)).await.unwrap_or_else(late);
                // The next query runs while another task replies.
                let answered = std::mem::take(&mut batch);
                tokio::spawn(async move { reply(answered, rows) });
            }
        });
        EpochReader(sender)
    }

    /// Returns the region's owner, or `None` for an unknown region.
    pub async fn get(&self, region: RegionId) -> Result<Option<Owner>> {
        let stopped = || Error::Retry("the runtime that connected to PostgreSQL has stopped".to_owned());
        let (reply, owner) = oneshot::channel();
        self.0.send((region, reply)).await.map_err(|_| stopped())?;
        owner.await.map_err(|_| stopped())?
    }
}

async fn query(pool: &Pool, statements: &Statements, batch: &[Request]) -> Result<Vec<SimpleQueryRow>> {
    let mut regions: Vec<i64> = batch.iter().map(|(region, _)| region.0.cast_signed()).collect();
    regions.sort_unstable();
    regions.dedup();
    let ids = regions.iter().fold(String::new(), |mut ids, region| {
        let _ = write!(ids, ",{region}");
        ids
    });
    let select = async || {
        let lease = pool.get().await?;
        let sql = statements.select_epochs(&lease, ids.trim_start_matches(','));
        lease.run_raw(&sql).await
    };
    let mut result = select().await?;
    if statements.stop_caching_if_stale(&result) {
        result = select().await?;
    }
    result.map_err(|error| statement_error(&error))
}

fn reply(batch: Vec<Request>, rows: Result<Vec<SimpleQueryRow>>) {
    let owner = |row: &SimpleQueryRow| {
        let process = column::<i64>(row, 2)?.cast_unsigned();
        let owner = Owner { epoch: Epoch(column(row, 1)?), process, serial: serial(row, 3)? };
        Ok((RegionId(column::<i64>(row, 0)?.cast_unsigned()), owner))
    };
    let owners: Result<BTreeMap<RegionId, Owner>> = rows.and_then(|rows| rows.iter().map(owner).collect());
    for (region, reply) in batch {
        let _ = reply.send(owners.as_ref().map(|owners| owners.get(&region).copied()).map_err(Error::clone));
    }
}
