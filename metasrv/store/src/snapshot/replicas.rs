//! Finds the replicas that run on a store which none of them can lead.
//!
//! Such a replica wins the election, fails to take over, and leaves the queue within milliseconds. A list of the queue nearly always
//! misses it. A watch does not, because replicas of every version campaign again within two seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use metasrv_proto::admin::CandidateRecord;

use super::check::check;
use super::target::is_unused;
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::store::reflector::{Event, ReflectorSource, WatchEnd};
use crate::store::{Page, Record, StoreError};

/// How long the queue is watched: a candidate's longest back-off of 2 s, 2 s for a call to etcd that times out, and a margin.
pub const QUEUE_WATCH_DURATION: Duration = Duration::from_secs(5);

/// Returns whether replicas may be unable to lead a store with these records. If not, every running replica
/// stays in the election queue.
pub fn may_be_out_of_queue(keys: &Keys, stored: &Page) -> bool {
    let has = |key: String| stored.records.iter().any(|record| record.key == key);
    !has(keys.installation())
        || has(keys.restore_mark())
        || is_unused(keys, stored)
        || !check(keys, stored).findings.is_empty()
}

/// Watches the election queue for [`QUEUE_WATCH_DURATION`], and returns the names of all replicas that were
/// in it.
///
/// # Errors
/// Fails if the queue could not be watched for the whole time.
pub async fn find_campaigning_replicas(queue: &dyn ReflectorSource) -> Result<Vec<String>, StoreError> {
    let mut records = Vec::new();
    let revision = queue.list(&mut |page| records.extend(page)).await?;
    let mut names: BTreeSet<String> = records.iter().map(name).collect();
    let mut watch = queue.watch(revision).await?;
    let deadline = tokio::time::Instant::now() + QUEUE_WATCH_DURATION;
    while let Ok(next) = tokio::time::timeout_at(deadline, watch.next()).await {
        let heard = next.map_err(|end| match end {
            WatchEnd::Broken(error) => error,
            WatchEnd::Compacted => StoreError::Unavailable { operation: "watch", why: end.to_string() },
        })?;
        for event in &heard.events {
            if let Event::Put(candidate) = event {
                names.insert(name(candidate));
            }
        }
    }
    Ok(names.into_iter().collect())
}

/// Returns the name and address of the replica that owns an election key.
pub(super) fn name(candidate: &Record) -> String {
    match record::decode::<CandidateRecord>(candidate) {
        Ok(candidate) => format!("{} ({})", candidate.name, candidate.addr),
        Err(_) => candidate.key.clone(),
    }
}
