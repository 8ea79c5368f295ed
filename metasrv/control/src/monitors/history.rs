//! Writes queued events to the history, and trims the history.
//!
//! | limit | reason |
//! | --- | --- |
//! | the last 10,000 entries, one per transaction | covers days of a busy cluster |
//! | 32 MiB | a filtered query reads the whole history in pages, and creating a hundred regions makes one entry of 10 KiB |
//!
//! One background task runs at a time. Events are written as they arrive, and trimming runs about once a
//! minute. An unresponsive store delays only the history.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_store::store::fenced::{CommitError, Write};

use crate::context::Context;
use crate::context::tasks::Tasks;
use metasrv_leader::{HistoryEntrySize, Leader};

/// Maximum number of history entries that are kept.
pub const MAX_ENTRIES: usize = 10_000;

/// Maximum total size of the history's keys and values, in bytes.
pub const MAX_BYTES: usize = 32 << 20;

/// Interval between trims of the history.
const TRIM_INTERVAL: Duration = Duration::from_secs(60);

/// Delay before the first trim of a term. A trim reads the whole history, and a new leader must first accept
/// the streams of all nodes.
const FIRST_TRIM_DELAY: Duration = Duration::from_secs(10);

/// The schedule and the background task that write and trim the history.
pub(crate) struct HistoryWriter {
    trim_at: BootTime,
    busy: bool,
    tasks: Tasks<()>,
}

impl HistoryWriter {
    /// Creates the writer of a term that starts at `now`.
    pub fn new(now: BootTime) -> HistoryWriter {
        HistoryWriter { trim_at: now + FIRST_TRIM_DELAY, busy: false, tasks: Tasks::default() }
    }
}

impl HistoryWriter {
    /// Starts to write the queued events, or to trim the history if that is due.
    pub fn tick(&mut self, cx: &Context, now: BootTime) {
        self.busy &= self.tasks.take_results().is_empty();
        if self.busy {
            return;
        }
        let leader = Arc::clone(&cx.leader);
        if let Some(entry) = leader.writer().take_pending_entry() {
            self.busy = true;
            self.tasks.spawn(&cx.leader, write(leader, entry));
        } else if now >= self.trim_at {
            self.busy = true;
            self.trim_at = now + TRIM_INTERVAL;
            self.tasks.spawn(&cx.leader, trim_and_log(leader));
        }
    }
}

async fn write(leader: Arc<Leader>, entry: Write) {
    if let Err(error) = leader.writer().write_entry(entry).await {
        tracing::warn!(term = %leader.leadership().term(), %error, "failed to store events; they are missing from the history");
    }
}

async fn trim_and_log(leader: Arc<Leader>) {
    match trim(&leader).await {
        Ok(0) => {}
        Ok(deleted) => {
            tracing::info!(term = %leader.leadership().term(), deleted, "deleted the oldest events from the history")
        }
        Err(error) => {
            tracing::warn!(term = %leader.leadership().term(), %error, "failed to trim the history")
        }
    }
}

/// Deletes the oldest history entries beyond the limits. Returns the number of deleted entries.
///
/// # Errors
/// [`CommitError`] if the history could not be read or an entry could not be deleted. The next trim continues
/// the work.
pub async fn trim(leader: &Leader) -> Result<usize, CommitError> {
    let entries = leader.writer().measure_timeline().await.map_err(CommitError::Refused)?;
    let kept = count_kept(&entries, MAX_ENTRIES, MAX_BYTES);
    let surplus = entries.get(..entries.len().saturating_sub(kept)).unwrap_or_default();
    leader.writer().delete_entries(surplus).await?;
    Ok(surplus.len())
}

/// Returns how many of the newest entries fit within both limits. The newest entry always counts.
fn count_kept(entries: &[HistoryEntrySize], max_entries: usize, bytes: usize) -> usize {
    let mut left = bytes;
    let fits = |entry: &&HistoryEntrySize| {
        let fits = entry.bytes <= left;
        left = left.saturating_sub(entry.bytes);
        fits
    };
    entries.iter().rev().take(max_entries).take_while(fits).count().max(entries.len().min(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(sizes: &[usize]) -> Vec<HistoryEntrySize> {
        let one = |size: &usize| HistoryEntrySize { key: "k".to_owned(), revision: 1, bytes: *size };
        sizes.iter().map(one).collect()
    }

    #[test]
    fn no_more_entries_are_kept_than_the_limit() {
        assert_eq!(count_kept(&records(&[10; 7]), 5, 1_000), 5);
        assert_eq!(count_kept(&records(&[10; 4]), 5, 1_000), 4);
        assert_eq!(count_kept(&[], 5, 1_000), 0);
    }

    #[test]
    fn large_entries_are_fewer_and_the_last_one_always_stays() {
        assert_eq!(
            count_kept(&records(&[1, 40, 30, 30]), 5, 100),
            3,
            "the small one before them is older than the limit"
        );
        assert_eq!(
            count_kept(&records(&[1, 41, 30, 30]), 5, 100),
            2,
            "nothing is kept that is older than what goes"
        );
        assert_eq!(count_kept(&records(&[1, 200]), 5, 100), 1);
    }
}
