//! The fenced transactions of procedures: what they contain, how several share one commit, and when they are
//! retried.

use std::time::Duration;

use futures_util::future::join_all;
use metasrv_core::backoff::Backoff;
use metasrv_core::grant::Reported;
use metasrv_core::procedure::ProcedureId;
use metasrv_core::time::BootTime;
use metasrv_proto::admin::{ProcedureRecord, StoredEvent};
use metasrv_store::schema::event::RouteChange;
use metasrv_store::schema::record::{self, Versioned};
use metasrv_store::store::Change;
use metasrv_store::store::fenced::{CommitError, Write};

use metasrv_leader::mailbox::HeartbeatMailbox;
use metasrv_leader::{ControlError, Leader, RelocateError};

/// Delays from the second failure in a row on. They spare a failing store and the log. The limit is short, so
/// that work continues soon after an operator has made room in the store.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Longest wait of a deferred transaction for another one. It exceeds the time between two route changes of a
/// drain.
const MAX_DEFERRAL: Duration = Duration::from_millis(100);

/// Number of deferred transactions in one commit. Each has two changes, and a commit may have 126.
const MAX_DEFERRED_PER_COMMIT: usize = 48;

/// The changes of one step of a procedure. They are committed together or not at all.
#[derive(Default)]
pub struct Transaction {
    /// The procedure's new record. `None` deletes the record, which ends the procedure.
    pub record: Option<ProcedureRecord>,
    pub route: Option<RouteChange>,
    /// Writes to other records.
    pub writes: Vec<Write>,
    /// Events for the history.
    pub events: Vec<StoredEvent>,
    /// No client waits for this transaction, so it may share a commit with a later one. Ignored if it changes
    /// more than the procedure's record.
    pub can_defer: bool,
}

/// A transaction whose record is encoded as the first write.
#[derive(Clone)]
struct Encoded {
    id: ProcedureId,
    route: Option<RouteChange>,
    writes: Vec<Write>,
    events: Vec<StoredEvent>,
}

impl Encoded {
    async fn commit(self, leader: &Leader, mailbox: &HeartbeatMailbox) -> Result<i64, CommitFailure> {
        let Encoded { route, writes, events, .. } = self;
        let is_new = writes.first().is_some_and(|record| record.expected_mod_revision == 0);
        let result = leader.routes().change_routes(route.as_slice(), writes, events).await;
        // A region that stays on its datanode cannot be written until the datanode has the new epoch, so send
        // the epoch at once. A new datanode gets it with the instruction to upgrade.
        if let Some(route) = route.filter(|route| result.is_ok() && route.from == route.to) {
            leader.opener().send_open_instruction(
                mailbox,
                &route.to,
                &[Reported { region: route.region, epoch: route.epoch }],
            );
        }
        match result.map_err(|error| CommitFailure::classify(error, usize::from(route.is_some()))) {
            // Only this leader creates a record with this id. It was stored in a shared commit whose reply
            // was lost.
            Err(CommitFailure::RecordChanged(own)) if is_new => Ok(own.revision),
            result => result,
        }
    }
}

/// A transaction, and the deferred ones that share its commit.
pub struct Batch {
    first: Encoded,
    deferred: Vec<Encoded>,
}

impl Batch {
    /// Commits the batch, and returns the result for each procedure.
    pub async fn commit(
        self,
        leader: &Leader,
        mailbox: &HeartbeatMailbox,
    ) -> Vec<(ProcedureId, Result<i64, CommitFailure>)> {
        let shared = match self.deferred.is_empty() {
            true => None,
            false => Some(self.combine(leader).commit(leader, mailbox).await),
        };
        let all = std::iter::once(self.first).chain(self.deferred);
        match shared {
            Some(Ok(revision)) => all.map(|one| (one.id, Ok(revision))).collect(),
            Some(Err(CommitFailure::TermEnded(error))) => {
                all.map(|one| (one.id, Err(CommitFailure::TermEnded(error.clone())))).collect()
            }
            // Commit each separately, so that the conflict of one does not fail the others.
            Some(Err(_)) | None => {
                join_all(all.map(|one| async move { (one.id, one.commit(leader, mailbox).await) })).await
            }
        }
    }

    /// Returns one transaction with all changes. Each procedure keeps its own entry in the history.
    fn combine(&self, leader: &Leader) -> Encoded {
        let mut all = self.first.clone();
        for Encoded { writes, events, .. } in &self.deferred {
            all.writes.extend_from_slice(writes);
            all.writes.extend(leader.writer().timeline_entry(events.clone()));
        }
        all
    }
}

/// Transactions that wait for the next commit, at most one for each procedure.
///
/// A commit costs etcd about the same whatever it holds, and that is most of the cost of a migration. So a
/// drain stores the end of one migration and the start of another with the route change of a third.
#[derive(Default)]
pub struct DeferredQueue {
    waiting: Vec<Encoded>,
    since: BootTime,
}

impl DeferredQueue {
    /// Queues a transaction that can be deferred. Otherwise returns it in a batch with the waiting ones.
    /// `revision` is that of the procedure's record, or 0 for a new one.
    pub fn add(
        &mut self,
        leader: &Leader,
        id: ProcedureId,
        revision: i64,
        transaction: Transaction,
    ) -> Option<Batch> {
        let Transaction { record, route, mut writes, events, can_defer } = transaction;
        let key = leader.writer().keys().procedure(id);
        let change = match record {
            Some(record) => Change::Put { key, value: record::encode(&record) },
            None => Change::Delete { key },
        };
        let can_defer = can_defer && route.is_none() && writes.is_empty();
        writes.insert(0, Write { change, expected_mod_revision: revision });
        let encoded = Encoded { id, route, writes, events };
        if !can_defer {
            return Some(self.batch_with(encoded));
        }
        if self.waiting.is_empty() {
            self.since = leader.clock().now();
        }
        self.waiting.push(encoded);
        None
    }

    /// Returns when the waiting transactions are sent on their own: at once if none of the running
    /// `migrations` is left to share a commit with.
    pub fn due(&self, migrations: usize) -> BootTime {
        match self.waiting.len() {
            0 => BootTime::MAX,
            waiting if waiting < migrations => self.since + MAX_DEFERRAL,
            _ => self.since,
        }
    }

    /// Returns a batch of the waiting transactions if they are due.
    pub fn take_due(&mut self, migrations: usize, now: BootTime) -> Option<Batch> {
        let first = (self.due(migrations) <= now).then(|| self.waiting.pop())??;
        Some(self.batch_with(first))
    }

    fn batch_with(&mut self, first: Encoded) -> Batch {
        let count = self.waiting.len().min(MAX_DEFERRED_PER_COMMIT);
        Batch { first, deferred: self.waiting.drain(..count).collect() }
    }
}

/// The reason why a transaction is not known to be committed.
#[derive(Debug)]
pub enum CommitFailure {
    /// The term has ended, and the outcome may be unknown.
    TermEnded(CommitError),
    /// The procedure's record has another revision than expected.
    RecordChanged(Box<Versioned<ProcedureRecord>>),
    /// The procedure's record does not exist.
    RecordMissing,
    /// The route has changed, or the store refused the transaction.
    NotWritten(RelocateError),
}

impl CommitFailure {
    /// `record_index` is the position of the procedure's record among the keys of the transaction.
    fn classify(error: RelocateError, record_index: usize) -> CommitFailure {
        match error {
            RelocateError::Commit(ended @ (CommitError::TermOver | CommitError::LeadershipEnded)) => {
                CommitFailure::TermEnded(ended)
            }
            RelocateError::Commit(CommitError::Conflict { ref found }) => match found.get(record_index) {
                Some(None) => CommitFailure::RecordMissing,
                Some(Some(found)) => match record::decode(found) {
                    Ok(value) => CommitFailure::RecordChanged(Box::new(Versioned {
                        value,
                        revision: found.mod_revision,
                    })),
                    Err(unreadable) => {
                        tracing::error!(%unreadable, "another writer made the record of a procedure unreadable");
                        CommitFailure::NotWritten(error)
                    }
                },
                None => CommitFailure::NotWritten(error),
            },
            error => CommitFailure::NotWritten(error),
        }
    }
}

impl From<CommitFailure> for ControlError {
    fn from(failure: CommitFailure) -> ControlError {
        match failure {
            CommitFailure::TermEnded(error) => error.into(),
            CommitFailure::NotWritten(error) => error.into(),
            CommitFailure::RecordChanged(_) | CommitFailure::RecordMissing => {
                ControlError::Refused("another writer changed the record of the procedure".to_owned())
            }
        }
    }
}

/// The time of the next attempt after failed commits. The first failure is retried at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RetryTimer {
    failures: u32,
    until: BootTime,
}

impl RetryTimer {
    /// Returns the earliest time of the next attempt.
    pub fn until(&self) -> BootTime {
        self.until
    }

    /// Counts a failed attempt, and delays the next one.
    pub fn record_failure(&mut self, now: BootTime) {
        if let Some(retries) = self.failures.checked_sub(1) {
            self.until = now + RETRY_BACKOFF.delay(retries);
        }
        self.failures = self.failures.saturating_add(1);
    }

    /// Prevents all further attempts in this term.
    pub fn stop_retrying(&mut self) {
        self.until = BootTime::MAX;
    }

    /// Forgets the failures after a successful attempt.
    pub fn reset(&mut self) {
        *self = RetryTimer::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_tried_again_at_once_and_then_later_each_time() {
        let now = BootTime::from_millis(1_000);
        let mut timer = RetryTimer::default();
        let waits: Vec<Duration> = (0..9)
            .map(|_| {
                timer.record_failure(now);
                timer.until().since(now)
            })
            .collect();
        assert_eq!(waits[..4], [0, 100, 200, 400].map(Duration::from_millis));
        assert_eq!(waits[8], Duration::from_secs(5));
        timer.reset();
        assert_eq!(timer.until(), BootTime::ZERO);
    }
}
