//! The way back: the store holds what a snapshot holds, and nobody notices that it is older.
//!
//! | step | what | if it is broken off here |
//! | --- | --- | --- |
//! | look | no replica stands in the queue; the store is empty, or may be replaced; whatever would be deleted is of this installation | nothing was changed |
//! | mark | `term/restore` is put, and from then on nobody begins a term | run it again |
//! | look again | still no replica in the queue; else the mark is taken away | run it again |
//! | read | what is replaced, for what it has seen; the floors go into the mark | run it again |
//! | write | in batches, each guarded by the mark's revision | run it again: what is written already is left |
//! | verify | everything is listed again and compared, and checked as `fsck` does | run it again |
//! | wait | until nothing that was granted before can still be valid | run it again |
//! | done | the mark is deleted, and replicas may lead | it is done |
//!
//! **Nobody leads meanwhile.** Whoever begins, reserves or hands over a term reads the terms first, and with them the mark
//! (`crate::schema::terms`); it is refused there. One that had read them before the mark stood was in the queue before that: its key is
//! read by the second look, which comes after the mark, or is gone by then, and so is its right to write. Replicas that are
//! started during a restore stand in the queue and do not come to lead, however often they win. `replicas.rs` finds those
//! that were running before and cannot lead the store.
//!
//! **No two writers.** The snapshot may give a region to another node than the one that holds it. The floors see to it that the
//! storage takes the new one for newer; so that at no instant both have the right, nothing is granted before what was granted
//! last has run out. The last leader was gone at the second look, but may have believed in itself for a TTL, and what it granted
//! then lasts one region lease more: the longest that any recorded term led by, or the defaults, is waited for before the
//! mark goes. If the store that held the present configuration is lost, the operator says what that was (`least_wait`).
//!
//! **Nothing twice.** `floors.rs` says what is raised, and by how much.

use std::time::Duration;

use metasrv_core::time::Clock;
use metasrv_core::timing::{Timing, grant_wait, takeover_wait};
use metasrv_proto::admin::{Finding, RestoreFloors, RestoreRecord, TermRecord};

use super::file::Digest;
use super::floors::{Seen, TooHigh};
use super::target::{Target, batches, differences, holds_nothing, not_ours, target};
use super::{ELECTION, Snapshot, decode, saved};
use crate::clock::wall_clock_ms;
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::snapshot::check;
use crate::store::{Change, Compare, Outcome, Page, Record, Store, StoreError, Txn};

/// A transaction that has no answer is sent again so often: etcd's members elect a leader within seconds.
const ATTEMPTS: u32 = 10;
/// Between two of them.
const PAUSE: Duration = Duration::from_secs(1);
/// Keys that an error names.
const NAMED: usize = 5;

/// What keeps a second process away from the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Guard {
    /// The queue of candidates: whoever is alive stands in it, or cannot come to lead.
    Queue,
    /// A lock on the store, which this process has. A key in the queue is one that a dead process left.
    Lock,
}

/// How far a restore is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// What is there is read.
    Reading,
    /// Batches of changes are written.
    Writing {
        /// So many are.
        done: usize,
        /// Of so many.
        of: usize,
    },
    /// What was written is read again.
    Verifying,
    /// What was granted before runs out.
    Waiting {
        /// That takes so long.
        left: Duration,
    },
}

/// What is to be restored, and what may be given up for it.
pub struct Restore<'a> {
    /// The store.
    pub store: &'a dyn Store,
    /// Its names.
    pub keys: &'a Keys,
    /// What keeps others away.
    pub guard: Guard,
    /// The snapshot.
    pub snapshot: &'a Snapshot,
    /// The checksum of its file, by which a restore that goes on is known.
    pub digest: Digest,
    /// What is there may be replaced.
    pub replace: bool,
    /// And it may be this other installation.
    pub given_up: Option<u64>,
    /// Election TTL and region lease together that may have been led by, where no record tells: at least that is waited for.
    pub least_wait: Duration,
    /// Why, for the history.
    pub reason: &'a str,
    /// The clock for waiting.
    pub clock: &'a dyn Clock,
    /// Told how far it is.
    pub progress: &'a (dyn Fn(Progress) + Sync),
}

/// What was done.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Restored {
    /// Records that stand there now.
    pub records: u64,
    /// What everything was raised to.
    pub floors: RestoreFloors,
    /// Procedures that were at work, and were left out.
    pub procedures: u64,
    /// A restore of the same snapshot had been begun before.
    pub resumed: bool,
}

/// Why it was not done. What has not said otherwise changed nothing.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum RestoreError {
    /// The store could not be read or written.
    #[error("{0}")]
    Store(#[from] StoreError),
    /// Somebody would lead.
    #[error("replicas stand in the queue for leadership: {}", .0.join(", "))]
    Alive(Vec<String>),
    /// They would be deleted.
    #[error("there are keys below this prefix that are not of this installation: {}", .0.join(", "))]
    NotOurs(Vec<String>),
    /// Something would be lost.
    #[error(
        "the store is not empty: it holds {records} records under this prefix, of installation {installation:016x}"
    )]
    NotEmpty {
        /// So many.
        records: usize,
        /// Whose.
        installation: u64,
    },
    /// It would be lost to nodes that would not follow.
    #[error(
        "the store holds another installation, {there:016x}; the snapshot is of {snapshot:016x}. Nodes keep to theirs"
    )]
    OtherInstallation {
        /// The one in the store.
        there: u64,
        /// The one of the snapshot.
        snapshot: u64,
    },
    /// The store is half of another snapshot.
    #[error("a restore of another snapshot was begun here and is not finished")]
    OtherRestore,
    /// Somebody else changed the mark.
    #[error("another restore has taken this one over, or its mark was removed by hand")]
    Overtaken,
    /// A counter is damaged.
    #[error("{0}")]
    TooHigh(#[from] TooHigh),
    /// What stands there is not what was written.
    #[error("what was written is not what is there: {0}")]
    Differs(String),
    /// It does not fit together.
    #[error("what was restored does not fit together: {}", named(.0))]
    Findings(Vec<Finding>),
}

fn named(findings: &[Finding]) -> String {
    let some: Vec<String> =
        findings.iter().take(NAMED).map(|finding| format!("{}: {}", finding.key, finding.what)).collect();
    some.join("; ")
}

/// The mark, as it stands.
struct Mark {
    record: RestoreRecord,
    revision: i64,
}

impl Restore<'_> {
    /// Does it, or goes on with it.
    ///
    /// # Errors
    /// [`RestoreError`]. [`RestoreError::Differs`], [`RestoreError::Findings`] and errors of the store may leave it half done: then
    /// nobody comes to lead before it is done again, to its end.
    pub async fn run(&self) -> Result<Restored, RestoreError> {
        (self.progress)(Progress::Reading);
        let there = self.list().await?;
        self.is_free(&there)?;
        let found = self.mark_in(&there);
        self.may_replace(&there, found.as_ref())?;
        // What cannot be raised is found before anything is changed.
        self.seen(&there).floors()?;
        let resumed = found.as_ref().is_some_and(|mark| self.is_own(mark));
        let mut mark = self.put_mark(found.as_ref(), &there).await?;

        let there = self.list().await?;
        if let Err(taken) = self.is_free(&there) {
            // What was half done before stays so.
            if found.is_none() {
                self.settle(mark.revision, Change::Delete { key: self.keys.restore_mark() }).await?;
            }
            return Err(taken);
        }
        let gone_at = self.clock.now();
        let floors = match mark.record.floors {
            Some(floors) => floors,
            None => {
                let floors = self.seen(&there).floors()?;
                let record = RestoreRecord { floors: Some(floors), ..mark.record.clone() };
                mark = self.write_mark(record, mark.revision).await?;
                floors
            }
        };
        let (target, procedures) =
            target(self.keys, self.snapshot, &floors, (mark.record.began_at_ms, self.reason));
        // Both are durations of somebody else's clock.
        let wait = self.longest_grant(&there).max(grant_wait(self.least_wait));
        let batches = batches(self.keys, &there, &target);
        let of = batches.len();
        for (done, batch) in batches.into_iter().enumerate() {
            (self.progress)(Progress::Writing { done, of });
            self.commit(mark.revision, batch).await.0?;
        }
        (self.progress)(Progress::Verifying);
        self.verify(&target).await?;
        loop {
            let left = (gone_at + wait).since(self.clock.now());
            if left.is_zero() {
                break;
            }
            (self.progress)(Progress::Waiting { left });
            tokio::time::sleep(left.min(Duration::from_secs(1))).await;
        }
        self.settle(mark.revision, Change::Delete { key: self.keys.restore_mark() }).await?;
        let records = u64::try_from(target.len()).unwrap_or(u64::MAX);
        Ok(Restored { records, floors, procedures, resumed })
    }

    async fn list(&self) -> Result<Page, RestoreError> {
        Ok(self.store.list(&self.keys.all()).await?)
    }

    /// Nobody may come to lead, and nothing of anybody else may be deleted.
    fn is_free(&self, there: &Page) -> Result<(), RestoreError> {
        self.nobody_stands(there)?;
        let foreign = not_ours(self.keys, there, self.snapshot);
        if foreign.is_empty() { Ok(()) } else { Err(RestoreError::NotOurs(foreign)) }
    }

    fn nobody_stands(&self, there: &Page) -> Result<(), RestoreError> {
        if self.guard == Guard::Lock {
            return Ok(());
        }
        let election = format!("{}{ELECTION}", self.keys.all());
        let queue = there.records.iter().filter(|record| record.key.starts_with(&election));
        let alive: Vec<String> = queue.map(super::replicas::name).collect();
        if alive.is_empty() { Ok(()) } else { Err(RestoreError::Alive(alive)) }
    }

    fn mark_in(&self, there: &Page) -> Option<Mark> {
        let stored = there.records.iter().find(|record| record.key == self.keys.restore_mark())?;
        // One that cannot be read is some other restore's.
        let record = record::decode(stored).unwrap_or_default();
        Some(Mark { record, revision: stored.mod_revision })
    }

    fn may_replace(&self, there: &Page, mark: Option<&Mark>) -> Result<(), RestoreError> {
        if mark.is_some_and(|mark| self.is_own(mark)) {
            return Ok(());
        }
        if mark.is_some() && !self.replace {
            return Err(RestoreError::OtherRestore);
        }
        // Replicas that were started on an emptied store have begun terms there, and an installation of their own.
        if mark.is_none() && holds_nothing(self.keys, there) {
            return Ok(());
        }
        let state: Vec<_> = there.records.iter().filter_map(|record| saved(self.keys, record)).collect();
        let (installation, own) = (super::installation(&state), self.snapshot.header.installation);
        if installation != 0 && installation != own && self.given_up != Some(installation) {
            return Err(RestoreError::OtherInstallation { there: installation, snapshot: own });
        }
        if !state.is_empty() && !self.replace {
            return Err(RestoreError::NotEmpty { records: state.len(), installation });
        }
        Ok(())
    }

    /// What the snapshot and the store that is replaced have seen.
    fn seen(&self, there: &Page) -> Seen {
        let state: Vec<_> = there.records.iter().filter_map(|record| saved(self.keys, record)).collect();
        let there = Seen::of(state.iter().map(|saved| (saved.key.as_str(), saved.value.as_slice())));
        self.snapshot.header.seen.and(there)
    }

    /// How long what was granted before may last.
    fn longest_grant(&self, there: &Page) -> Duration {
        let stored = there.records.iter().filter(|record| self.keys.parse_term_record(&record.key).is_some());
        let stored = stored.filter_map(|record| record::decode::<TermRecord>(record).ok());
        let saved = self.snapshot.records.iter().filter(|saved| saved.key.starts_with("term/record/"));
        let saved = saved.filter_map(|saved| decode::<TermRecord>(&saved.key, &saved.value));
        let waits = stored.chain(saved).map(|term| {
            takeover_wait(
                Duration::from_millis(term.election_ttl_ms),
                Duration::from_millis(term.region_lease_ms),
            )
        });
        waits.fold(Timing::default().takeover_wait(), Duration::max)
    }

    /// Puts the mark, or takes the one over that is there: whoever put that writes nothing any more.
    async fn put_mark(&self, found: Option<&Mark>, there: &Page) -> Result<Mark, RestoreError> {
        let floors = found.and_then(|mark| mark.record.floors);
        let floors = match floors {
            // What was raised for another snapshot stands there in part, and must not be lost with its mark.
            Some(floors) if !found.is_some_and(|mark| self.is_own(mark)) => {
                let raised = Seen { term: floors.term, epoch: floors.epoch, region: floors.region_id };
                Some(self.seen(there).and(raised).floors()?)
            }
            floors => floors,
        };
        let record = RestoreRecord { digest: self.digest.to_vec(), began_at_ms: wall_clock_ms(), floors };
        self.write_mark(record, found.map_or(0, |mark| mark.revision)).await
    }

    fn is_own(&self, mark: &Mark) -> bool {
        mark.record.digest == self.digest
    }

    async fn write_mark(&self, record: RestoreRecord, expected: i64) -> Result<Mark, RestoreError> {
        let change = Change::Put { key: self.keys.restore_mark(), value: record::encode(&record) };
        Ok(Mark { record, revision: self.settle(expected, change).await? })
    }

    /// Changes the mark of this revision. Where an answer was lost, what is there tells what has become of it.
    async fn settle(&self, expected: i64, change: Change) -> Result<i64, RestoreError> {
        let wanted = if let Change::Put { value, .. } = &change { Some(value.clone()) } else { None };
        let (result, was_lost) = self.commit(expected, vec![change]).await;
        if was_lost && result == Err(RestoreError::Overtaken) {
            let found = self.store.get(&self.keys.restore_mark()).await?;
            if found.as_ref().map(|found| &found.value) == wanted.as_ref() {
                return Ok(found.map_or(0, |found| found.mod_revision));
            }
        }
        result
    }

    /// One transaction under the mark of this revision, and whether an answer was lost. It is sent again then: twice is the same
    /// as once.
    async fn commit(&self, mark: i64, changes: Vec<Change>) -> (Result<i64, RestoreError>, bool) {
        let compares = vec![Compare::ModRevision { key: self.keys.restore_mark(), revision: mark }];
        let txn = Txn { compares, changes };
        let (mut attempt, mut was_lost) = (1, false);
        loop {
            match self.store.commit(txn.clone()).await {
                Ok(Outcome::Done { revision }) => return (Ok(revision), was_lost),
                Ok(Outcome::Refused { .. }) => return (Err(RestoreError::Overtaken), was_lost),
                Err(error @ (StoreError::Unknown { .. } | StoreError::Unavailable { .. })) => {
                    was_lost |= matches!(error, StoreError::Unknown { .. });
                    if attempt == ATTEMPTS {
                        return (Err(error.into()), was_lost);
                    }
                    attempt += 1;
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return (Err(error.into()), was_lost),
            }
        }
    }

    async fn verify(&self, target: &Target) -> Result<(), RestoreError> {
        let mut there = self.list().await?;
        let differences = differences(self.keys, &there, target);
        if !differences.is_empty() {
            let some: Vec<&str> = differences.iter().take(NAMED).map(String::as_str).collect();
            let what = format!("{} keys, such as {}", differences.len(), some.join(", "));
            return Err(RestoreError::Differs(what));
        }
        // What was wrong before it was saved is not for this to judge: whoever restores it was told.
        let known = self.snapshot.check().findings.len();
        there.records.retain(|record: &Record| record.key != self.keys.restore_mark());
        let findings = check::check(self.keys, &there).findings;
        if findings.len() > known { Err(RestoreError::Findings(findings)) } else { Ok(()) }
    }
}

#[cfg(test)]
#[path = "restore_tests.rs"]
mod tests;
