//! Restores a snapshot into the store, in steps that can be interrupted and repeated.
//!
//! | step | action | after an interruption |
//! | --- | --- | --- |
//! | check | verifies that no replica is in the election queue, that the store is empty or may be replaced, and that only keys of this installation would be deleted | nothing was changed |
//! | mark | writes `term/restore`, which keeps replicas from starting a term | run it again |
//! | check again | removes the mark and fails if a replica has joined the queue | run it again |
//! | read | computes the floors from the snapshot and the old records, and saves them in the mark | run it again |
//! | write | writes batches, each guarded by the mark's revision | run it again; finished writes are skipped |
//! | verify | lists and compares all records, and runs the `fsck` checks | run it again |
//! | done | deletes the mark, so that replicas can lead | the restore is complete |
//!
//! **No replica leads during a restore.** A replica reads the terms, and with them the mark, before it
//! starts, reserves or hands over a term (`crate::schema::terms`). The read fails if the mark exists. A
//! replica that read the terms before the mark was written was already in the election queue. The second
//! check either finds its key, or the key is gone and the replica can no longer write. Replicas that start
//! during a restore join the queue, but cannot lead even if they win. `replicas.rs` finds the replicas that
//! were already running but cannot lead the store.
//!
//! **No region has two writers.** The snapshot may route a region to a different node than its current owner.
//! The raised epochs make the storage treat the new owner as newer. To keep their leases from overlapping,
//! the next leader [holds back leases](metasrv_core::roll_call) until the last old one has expired. The restore stores the
//! longest settings of any recorded term for it, in a record of the raised term. The operator can also supply a period
//! (`least_wait`).
//!
//! **No term, epoch or region id is reused.** `floors.rs` describes which counters are raised, and by how
//! much.

use std::time::Duration;

use metasrv_base::clock::{millis, wall_clock_ms};
use metasrv_base::format::format_count;
use metasrv_core::id::Term;
use metasrv_core::timing::grant_wait;
use metasrv_proto::admin::{Finding, RestoreFloors, RestoreRecord, TermRecord};

use super::file::Digest;
use super::floors::{CounterOverflow, HighWaterMarks};
use super::target::{Target, batches, differences, is_unused, sample_foreign_keys, target};
use super::{ELECTION, Snapshot, decode, to_saved_record};
use crate::schema::keys::Keys;
use crate::schema::record;
use crate::schema::terms::longest_wait;
use crate::snapshot::check;
use crate::store::{Change, Compare, Outcome, Page, Record, Store, StoreError, Txn};

/// Maximum number of attempts for a transaction that gets no response. etcd elects a new leader within
/// seconds.
const MAX_ATTEMPTS: u32 = 10;
/// Delay between two attempts of a transaction.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of keys listed in an error message.
const MAX_KEYS_IN_ERROR: usize = 5;

/// The mechanism that keeps replicas from using the store during a restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Guard {
    /// The election queue must be empty. A running replica is either in the queue or unable to lead.
    Queue,
    /// This process holds the lock of the embedded store. Any election key was left by a dead process.
    Lock,
}

/// The current step of a restore, for progress output.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// Reading the records that are in the store.
    Reading,
    /// Writing the changes in batches.
    Writing {
        /// Number of batches written so far.
        done: usize,
        /// Total number of batches.
        of: usize,
    },
    /// Reading the records back to verify them.
    Verifying,
}

/// The inputs and options of a snapshot restore.
pub struct Restore<'a> {
    /// The store to restore into.
    pub store: &'a dyn Store,
    /// Key scheme with the prefix to restore under.
    pub keys: &'a Keys,
    /// The mechanism that keeps replicas out during the restore.
    pub guard: Guard,
    /// The snapshot to restore.
    pub snapshot: &'a Snapshot,
    /// Checksum of the snapshot file. Used to recognize an interrupted restore of the same snapshot.
    pub digest: Digest,
    /// Whether existing records in the store may be replaced.
    pub replace: bool,
    /// Id of a different installation that the operator allows the restore to overwrite.
    pub given_up: Option<u64>,
    /// Election TTL plus the longest region lease that the last leader may have used, in case no term record shows them.
    /// The next leader waits at least this long.
    pub least_wait: Duration,
    /// The operator's reason for the restore, recorded in the event log.
    pub reason: &'a str,
    /// Callback that receives progress updates.
    pub progress: &'a (dyn Fn(Progress) + Sync),
}

/// Summary of a completed restore.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoreSummary {
    /// Number of records in the store after the restore.
    pub records: u64,
    /// The values to which the term, the epochs and the region id counter were raised.
    pub floors: RestoreFloors,
    /// Number of running procedures in the snapshot, which were not restored.
    pub procedures: u64,
    /// Whether this run resumed an interrupted restore of the same snapshot.
    pub resumed: bool,
}

/// Error from a restore. [`Restore::run`] lists the errors that can leave the store partly restored.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum RestoreError {
    /// The store could not be read or written.
    #[error("{0}")]
    Store(#[from] StoreError),
    /// The listed replicas are in the election queue, and could become the leader.
    #[error("replicas are still running: {}", .0.join(", "))]
    Alive(Vec<String>),
    /// The listed keys are not part of this installation, and the restore would delete them.
    #[error("the prefix contains keys that do not belong to this installation: {}", .0.join(", "))]
    NotOurs(Vec<String>),
    /// The store holds records, and replacing them was not allowed.
    #[error("the store is not empty: this prefix holds {} of installation {installation:016x}", format_count(.records, "record"))]
    NotEmpty {
        /// Number of records under the prefix.
        records: usize,
        /// Id of the installation in the store.
        installation: u64,
    },
    /// The store holds a different installation, whose nodes would reject the restored one.
    #[error(
        "the store holds another installation, {there:016x}, whose datanodes would reject the snapshot's \
         installation {snapshot:016x}"
    )]
    OtherInstallation {
        /// Id of the installation in the store.
        there: u64,
        /// Id of the installation in the snapshot.
        snapshot: u64,
    },
    /// The store holds an unfinished restore of a different snapshot.
    #[error("the store holds an unfinished restore of another snapshot")]
    OtherRestore,
    /// Another process changed or deleted the restore mark.
    #[error("another restore has replaced this one, or its marker key was deleted")]
    Overtaken,
    /// A counter is too high to be raised, which indicates a corrupt record.
    #[error("{0}")]
    TooHigh(#[from] CounterOverflow),
    /// The records read back differ from those that were written.
    #[error("the store differs from the records that were written: {0}")]
    Differs(String),
    /// The restored records fail the consistency check.
    #[error("the restored records are inconsistent: {}", format_findings(.0))]
    Findings(Vec<Finding>),
}

fn format_findings(findings: &[Finding]) -> String {
    let some: Vec<String> = findings
        .iter()
        .take(MAX_KEYS_IN_ERROR)
        .map(|finding| format!("{}: {}", finding.key, finding.what))
        .collect();
    some.join("; ")
}

/// The record that marks a restore as in progress, and its mod revision.
struct Mark {
    record: RestoreRecord,
    revision: i64,
}

impl Restore<'_> {
    /// Runs the restore, or resumes an interrupted one.
    ///
    /// # Errors
    /// [`RestoreError`]. [`RestoreError::Differs`], [`RestoreError::Findings`] and store errors may leave the
    /// store partly restored. No replica can then lead until a restore runs to completion.
    pub async fn run(&self) -> Result<RestoreSummary, RestoreError> {
        (self.progress)(Progress::Reading);
        let there = self.list().await?;
        self.check_exclusive(&there)?;
        let found = self.find_mark(&there);
        self.check_replaceable(&there, found.as_ref())?;
        // Detect a counter that cannot be raised before anything is changed.
        self.high_water_marks(&there).floors()?;
        let resumed = found.as_ref().is_some_and(|mark| self.is_own(mark));
        let mut mark = self.put_mark(found.as_ref(), &there).await?;

        let there = self.list().await?;
        if let Err(taken) = self.check_exclusive(&there) {
            // Keep the mark of an earlier, unfinished restore, because the store is still partly restored.
            if found.is_none() {
                self.change_mark(mark.revision, Change::Delete { key: self.keys.restore_mark() }).await?;
            }
            return Err(taken);
        }
        let floors = match mark.record.floors {
            Some(floors) => floors,
            None => {
                let floors = self.high_water_marks(&there).floors()?;
                let record = RestoreRecord { floors: Some(floors), ..mark.record.clone() };
                mark = self.write_mark(record, mark.revision).await?;
                floors
            }
        };
        let (mut target, procedures) =
            target(self.keys, self.snapshot, &floors, (mark.record.began_at_ms, self.reason));
        let skipped = self.record_of_raised_term(&there, floors.term);
        target.insert(self.keys.term_record(Term(floors.term)), record::encode(&skipped));
        let batches = batches(self.keys, &there, &target);
        let of = batches.len();
        for (done, batch) in batches.into_iter().enumerate() {
            (self.progress)(Progress::Writing { done, of });
            self.commit_in_parts(mark.revision, &batch).await?;
        }
        (self.progress)(Progress::Verifying);
        self.verify(&target).await?;
        self.change_mark(mark.revision, Change::Delete { key: self.keys.restore_mark() }).await?;
        let records = u64::try_from(target.len()).unwrap_or(u64::MAX);
        Ok(RestoreSummary { records, floors, procedures, resumed })
    }

    async fn list(&self) -> Result<Page, RestoreError> {
        Ok(self.store.list(&self.keys.all()).await?)
    }

    /// Checks that no replica can become the leader, and that the restore would delete no foreign keys.
    fn check_exclusive(&self, there: &Page) -> Result<(), RestoreError> {
        self.check_no_candidates(there)?;
        let foreign = sample_foreign_keys(self.keys, there, self.snapshot);
        if foreign.is_empty() { Ok(()) } else { Err(RestoreError::NotOurs(foreign)) }
    }

    fn check_no_candidates(&self, there: &Page) -> Result<(), RestoreError> {
        if self.guard == Guard::Lock {
            return Ok(());
        }
        let election = format!("{}{ELECTION}", self.keys.all());
        let queue = there.records.iter().filter(|record| record.key.starts_with(&election));
        let alive: Vec<String> = queue.map(super::replicas::name).collect();
        if alive.is_empty() { Ok(()) } else { Err(RestoreError::Alive(alive)) }
    }

    fn find_mark(&self, there: &Page) -> Option<Mark> {
        let stored = there.records.iter().find(|record| record.key == self.keys.restore_mark())?;
        // An undecodable mark is treated as the mark of a different restore.
        let record = record::decode(stored).unwrap_or_default();
        Some(Mark { record, revision: stored.mod_revision })
    }

    fn check_replaceable(&self, there: &Page, mark: Option<&Mark>) -> Result<(), RestoreError> {
        if mark.is_some_and(|mark| self.is_own(mark)) {
            return Ok(());
        }
        if mark.is_some() && !self.replace {
            return Err(RestoreError::OtherRestore);
        }
        // Replicas started on a wiped store create terms and a new installation. Such a store still counts as
        // empty.
        if mark.is_none() && is_unused(self.keys, there) {
            return Ok(());
        }
        let state: Vec<_> =
            there.records.iter().filter_map(|record| to_saved_record(self.keys, record)).collect();
        let (installation, own) = (super::installation(&state), self.snapshot.header.installation);
        if installation != 0 && installation != own && self.given_up != Some(installation) {
            return Err(RestoreError::OtherInstallation { there: installation, snapshot: own });
        }
        if !state.is_empty() && !self.replace {
            return Err(RestoreError::NotEmpty { records: state.len(), installation });
        }
        Ok(())
    }

    /// Returns the highest term, epoch and region id in the snapshot and in the store being replaced.
    fn high_water_marks(&self, there: &Page) -> HighWaterMarks {
        let state: Vec<_> =
            there.records.iter().filter_map(|record| to_saved_record(self.keys, record)).collect();
        let there = HighWaterMarks::from_records(
            state.iter().map(|saved| (saved.key.as_str(), saved.value.as_slice())),
        );
        self.snapshot.header.high_water_marks.merge(there)
    }

    /// Returns the record that stands for all terms before the restore. It has their longest settings, and the time for
    /// which their leases may remain valid.
    fn record_of_raised_term(&self, there: &Page, term: u64) -> TermRecord {
        let stored = there.records.iter().filter(|record| self.keys.parse_term_record(&record.key).is_some());
        let stored = stored.filter_map(|record| record::decode::<TermRecord>(record).ok());
        let saved = self.snapshot.records.iter().filter(|saved| saved.key.starts_with("term/record/"));
        let saved = saved.filter_map(|saved| decode::<TermRecord>(&saved.key, &saved.value));
        let records: Vec<TermRecord> = stored.chain(saved).collect();
        // The operator's period covers leases that other machines time, so it gets the margin for clock drift too.
        let wait = records.iter().map(longest_wait).fold(grant_wait(self.least_wait), Duration::max);
        let setting = |it: &TermRecord| {
            if it.configured_lease_ms > 0 { it.configured_lease_ms } else { it.region_lease_ms }
        };
        TermRecord {
            term,
            election_ttl_ms: records.iter().map(|it| it.election_ttl_ms).max().unwrap_or(0),
            region_lease_ms: records.iter().map(setting).max().unwrap_or(0),
            settled_below: term,
            restore_waited_ms: 1,
            unrecorded_wait_ms: millis(wait + Duration::from_nanos(999_999)),
            ..TermRecord::default()
        }
    }

    /// Writes the restore mark, or takes over an existing one. The process that wrote the old mark can then
    /// no longer write.
    async fn put_mark(&self, found: Option<&Mark>, there: &Page) -> Result<Mark, RestoreError> {
        let floors = found.and_then(|mark| mark.record.floors);
        let floors = match floors {
            // Another snapshot's restore may have written some records with its floors, so the new floors
            // must be above those.
            Some(floors) if !found.is_some_and(|mark| self.is_own(mark)) => {
                let raised =
                    HighWaterMarks { term: floors.term, epoch: floors.epoch, region: floors.region_id };
                Some(self.high_water_marks(there).merge(raised).floors()?)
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
        Ok(Mark { record, revision: self.change_mark(expected, change).await? })
    }

    /// Changes the restore mark if it is still at revision `expected`. After a lost response, reads the mark
    /// to determine the outcome.
    async fn change_mark(&self, expected: i64, change: Change) -> Result<i64, RestoreError> {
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

    /// Commits `changes` if the restore mark is still at revision `mark`. Retries if there is no response,
    /// which is safe because the changes are idempotent. Also returns whether a response was lost.
    async fn commit(&self, mark: i64, changes: Vec<Change>) -> (Result<i64, RestoreError>, bool) {
        let compares = vec![Compare::ModRevision { key: self.keys.restore_mark(), revision: mark }];
        let txn = Txn { compares, changes };
        let (mut attempt, mut was_lost) = (1, false);
        loop {
            match self.store.commit(txn.clone()).await {
                Ok(Outcome::Done { revision }) => return (Ok(revision), was_lost),
                Ok(Outcome::Refused { .. }) => return (Err(RestoreError::Overtaken), was_lost),
                Err(error) if error.is_unanswered() => {
                    was_lost |= matches!(error, StoreError::Unknown { .. });
                    if attempt == MAX_ATTEMPTS {
                        return (Err(error.into()), was_lost);
                    }
                    attempt += 1;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return (Err(error.into()), was_lost),
            }
        }
    }

    /// Commits independent changes, in smaller transactions if etcd has lower limits than its defaults.
    async fn commit_in_parts(&self, mark: i64, mut changes: &[Change]) -> Result<(), RestoreError> {
        let mut limit = changes.len();
        while !changes.is_empty() {
            let (part, rest) = changes.split_at(limit.min(changes.len()));
            match self.commit(mark, part.to_vec()).await.0 {
                Ok(_) => changes = rest,
                Err(RestoreError::Store(StoreError::TooLarge { .. })) if part.len() > 1 => {
                    limit = part.len() / 2
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn verify(&self, target: &Target) -> Result<(), RestoreError> {
        let mut there = self.list().await?;
        let differences = differences(self.keys, &there, target);
        if !differences.is_empty() {
            let some: Vec<&str> = differences.iter().take(MAX_KEYS_IN_ERROR).map(String::as_str).collect();
            let what = format!("{} keys, such as {}", differences.len(), some.join(", "));
            return Err(RestoreError::Differs(what));
        }
        // Tolerate the inconsistencies that the snapshot already had. The operator was warned about those.
        let known = self.snapshot.check().findings.len();
        there.records.retain(|record: &Record| record.key != self.keys.restore_mark());
        let findings = check::check(self.keys, &there).findings;
        if findings.len() > known { Err(RestoreError::Findings(findings)) } else { Ok(()) }
    }
}
