//! Begins a term, and ends it early if a datanode has seen a higher one.
//!
//! | state of the store | how the term begins |
//! | --- | --- |
//! | the winner's election key already has a term | the transaction that ended the previous term began it (`metasrv_core::handover`), so nothing is written |
//! | has space | the winner takes the term after the last one that may have had a leader, and puts the term record, the term counter and its election key |
//! | out of space | the winner takes a term that it reserved earlier, and deletes that reservation and all lower ones, without any put |
//!
//! In the last case, the skipped puts follow as soon as there is space. The last two cases compare the
//! revisions of the keys that they change. A reservation by another candidate can cause a conflict, after
//! which the winner reads again and retries.
//!
//! # Higher terms
//!
//! If a datanode reports a higher term, the store was restored from a backup older than that term. Nodes
//! reject a leader whose term is below the highest they have seen. The leader therefore raises the term
//! counter to the reported term in a fenced write and ends its own term, so that the next leader starts above
//! it. The skipped terms have no records, so the next leader waits for the longest leases that they may have
//! granted (`metasrv_core::older_leases`). Reservations among those terms are deleted with their records,
//! because they do not show which replica led before the restore.
//!
//! Only reports from admitted datanodes count. A term that itself follows such a raise accepts another report
//! only after all leases of earlier terms have expired. Terms form the upper half of ids, and a node that
//! kept reporting higher terms would exhaust them.
//!
//! The restore also rolled back the region id counter by an unknown amount: only the datanodes know the
//! regions created since the backup. The same transaction therefore raises that counter by the restore margin
//! (`metasrv_store::snapshot::floors`).

use std::sync::atomic::Ordering;
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::election::KeySeen;
use metasrv_core::handover;
use metasrv_core::id::{Fence, Term};
use metasrv_proto::admin::{CandidateRecord, CounterRecord, TermRecord};
use metasrv_store::installation::{self, StoredInstallation};
use metasrv_store::schema::record;
use metasrv_store::schema::terms::{StoredTerms, TakeoverWait, TermsError};
use metasrv_store::snapshot::floors::region_id_floor;
use metasrv_store::store::fenced::{CommitError, FencedStore, Write};
use metasrv_store::store::{Change, Record, StoreError};

use super::initial_fencing;
use super::leader::Leader;
use super::registrar_request::RegistrarRequest;
use super::takeover::{Candidate, PrefetchedState, TakeoverError};
use super::term_writer::{OwnTermRecord, TermWriter};

/// Maximum number of attempts to begin a term. Each conflict comes from another candidate reserving a term,
/// which each candidate does only once at a time.
const MAX_BEGIN_ATTEMPTS: usize = 8;

/// Maximum time that a resigning leader waits for an in-flight write of its term record.
const RECORD_WRITE_TIMEOUT: Duration = Duration::from_millis(250);

/// The result of beginning a term.
pub struct TermStart {
    /// The record of the new term.
    pub own: OwnTermRecord,
    /// Revision of the term's first transaction.
    pub revision: i64,
    /// Id of the installation that the term belongs to.
    pub installation: u64,
    /// Whether the installation balances automatically while no operator has set a mode.
    pub balances_by_default: bool,
    /// How long leases granted in earlier terms may stay valid after this term begins.
    pub wait: TakeoverWait,
    /// Whether the previous term has no record in this store, because the term counter was raised to it.
    pub follows_raise: bool,
    /// The record of the previous term, if the store has it.
    pub predecessor: Option<TermRecord>,
    /// The cluster state, if it was already taken from the mirror.
    pub prefetched: Option<PrefetchedState>,
}

/// The stored data needed to begin a term, read after the election is won.
///
/// No earlier leader can write by then. Writes of other candidates either conflict with the term's first
/// transaction or do not affect it.
pub struct TakeoverSnapshot {
    own_key: Record,
    stored: StoredTerms,
    installed: Option<StoredInstallation>,
    prefetched: Option<PrefetchedState>,
}

impl TakeoverSnapshot {
    /// Reads the snapshot in a single batch, because each round trip to the store prolongs the time without a
    /// leader.
    ///
    /// # Errors
    /// [`TakeoverError`] if a record cannot be read or decoded.
    pub async fn read(candidate: &Candidate, fence: &Fence) -> Result<TakeoverSnapshot, TakeoverError> {
        let Candidate { store, keys, .. } = candidate;
        let (installation, sequence, terms) = (keys.installation(), keys.region_sequence(), keys.terms());
        let batch = [fence.key.as_str(), installation.as_str(), sequence.as_str()];
        let read = async { Ok::<_, TakeoverError>(store.get_together(&batch, &terms).await?) };
        let early = async {
            // Yield so that the read is sent first. The task that sends it may need this thread, and the
            // prefetch blocks the thread for milliseconds.
            tokio::task::yield_now().await;
            Ok(PrefetchedState::from_mirror(candidate, fence))
        };
        let ((found, terms), early) = tokio::try_join!(read, early)?;
        let [own_key, installed, sequence] = <[_; 3]>::try_from(found).unwrap_or_default();
        Ok(TakeoverSnapshot {
            own_key: own_key.ok_or(TakeoverError::KeyGone)?,
            stored: StoredTerms::from_first_page(store.as_ref(), keys, terms).await?,
            installed: StoredInstallation::from_records(installed.as_ref(), sequence.as_ref())?,
            prefetched: early,
        })
    }

    /// Returns the state of the fence's election key at the time of the snapshot.
    pub fn election_key_state(&self, fence: &Fence) -> KeySeen {
        KeySeen::from_revision(fence, Some(self.own_key.create_revision))
    }
}

/// Begins a term with a fenced write. `snapshot` may hold data that was already read after the election was
/// won.
///
/// # Errors
/// After any [`TakeoverError`], either no term has begun, or one has begun that no replica may lead.
pub async fn begin(
    candidate: &Candidate,
    fence: &Fence,
    fenced: &FencedStore,
    mut snapshot: Option<TakeoverSnapshot>,
) -> Result<TermStart, TakeoverError> {
    let mut attempt = 1;
    loop {
        let on = match snapshot.take() {
            Some(snapshot) => snapshot,
            None => TakeoverSnapshot::read(candidate, fence).await?,
        };
        match try_begin(on, candidate, fence, fenced).await {
            Err(TakeoverError::Raise(CommitError::Conflict { .. })) if attempt < MAX_BEGIN_ATTEMPTS => {
                attempt += 1
            }
            result => return result,
        }
    }
}

async fn try_begin(
    snapshot: TakeoverSnapshot,
    candidate: &Candidate,
    fence: &Fence,
    fenced: &FencedStore,
) -> Result<TermStart, TakeoverError> {
    let Candidate { keys, timing, installations, .. } = candidate;
    let TakeoverSnapshot { own_key, stored, installed, prefetched: early } = snapshot;
    let is_settled = installed.as_ref().is_some_and(|it| it.is_settled);
    let (installation, new) = match installations.resolve_for_term(installed.as_ref())? {
        installation::InstallationState::Existing(installation) => (installation, None),
        installation::InstallationState::ToWrite(record) => (record.installation, Some(record)),
    };
    let balances_by_default =
        new.as_ref().or(installed.as_ref().map(|it| &it.record)).is_some_and(|it| it.balances_by_default);

    let start = |own: OwnTermRecord, revision, prefetched| {
        let term = Term(own.record.term);
        let previous = Term(term.0.saturating_sub(1));
        TermStart {
            own,
            revision,
            installation,
            balances_by_default,
            wait: stored.wait(term, timing),
            follows_raise: term > Term(1) && !stored.has_record(previous),
            predecessor: stored.led_record(previous),
            prefetched,
        }
    };
    if let Some(record) = handed_over_term(&own_key, &stored, candidate).filter(|_| new.is_none()) {
        installations.adopt(installation, is_settled);
        let term = Term(record.record.term);
        tracing::info!(%term, "the previous leader started this term in its handover");
        return Ok(start(record, own_key.mod_revision, early));
    }

    let term = stored.last().next();
    let record = TermRecord { began_at_ms: wall_clock_ms(), ..term_numbers(candidate, term) };
    let published = CandidateRecord { term: term.0, reserved_term: 0, ..candidate.record.clone() };
    let mut writes = vec![
        stored.put_record(term, &record),
        Write {
            change: Change::Update { key: fence.key.clone(), value: record::encode(&published) },
            expected_mod_revision: own_key.mod_revision,
        },
    ];
    writes.extend(stored.raise_counter(term));
    writes.extend(stored.delete_obsolete_spares(term));
    if let Some(new) = &new {
        let change = Change::Put { key: keys.installation(), value: record::encode(new) };
        writes.push(Write { change, expected_mod_revision: installed.as_ref().map_or(0, |it| it.revision) });
    }
    if installed.is_none() {
        writes.extend(initial_fencing::prepare_writes(candidate, fence, term).await?);
    }
    match fenced.commit(writes).await {
        Ok(revision) => {
            candidate.metrics.store_out_of_space.set(0);
            installations.adopt(installation, is_settled || new.is_some_and(|it| it.asked_for));
            Ok(start(OwnTermRecord { record, revision }, revision, None))
        }
        Err(CommitError::Refused(StoreError::OutOfSpace)) => {
            candidate.metrics.store_out_of_space.set(1);
            // An out-of-space error is definite: nothing was written, and no write is still in flight.
            if new.is_some() {
                return Err(TakeoverError::NothingReserved);
            }
            let term = stored.spare_of(&fence.key).ok_or(TakeoverError::NothingReserved)?;
            let (record, record_revision) = stored.record(term)?.ok_or(TakeoverError::NothingReserved)?;
            // A successor computes its wait from the reserved record, so the record must match this
            // candidate's lease durations.
            if term_numbers(candidate, term)
                != (TermRecord { reserved: false, began_at_ms: 0, ..record.clone() })
            {
                return Err(TakeoverError::NothingReserved);
            }
            let revision = fenced.commit(stored.delete_obsolete_spares(term)).await?;
            installations.adopt(installation, is_settled);
            tracing::warn!(%term, "the store is out of space; leading in a reserved term");
            Ok(start(OwnTermRecord { record, revision: record_revision }, revision, None))
        }
        Err(error) => Err(error.into()),
    }
}

/// Returns the record of the term that a handover already began for this election winner, if any. An
/// undecodable record counts as absent, and the winner then begins a higher term.
fn handed_over_term(own_key: &Record, stored: &StoredTerms, candidate: &Candidate) -> Option<OwnTermRecord> {
    let published = Term(record::decode::<CandidateRecord>(own_key).ok()?.term);
    let (record, revision) = stored.record(published).ok().flatten()?;
    // A successor computes its wait from the term record, so the record must match this candidate's lease
    // durations.
    let is_own = term_numbers(candidate, published) == TermRecord { began_at_ms: 0, ..record.clone() };
    handover::begun(published, stored.last(), is_own)?;
    Some(OwnTermRecord { record, revision })
}

/// Builds the record of `term` from the candidate's name, address and lease durations.
pub fn term_numbers(candidate: &Candidate, term: Term) -> TermRecord {
    TermRecord {
        term: term.0,
        election_ttl_ms: candidate.record.election_ttl_ms,
        region_lease_ms: candidate.record.region_lease_ms,
        name: candidate.record.name.clone(),
        addr: candidate.record.addr.clone(),
        resigned: false,
        settled_below: 0,
        began_at_ms: 0,
        reserved: false,
    }
}

impl Leader {
    /// Publishes a term that began while the store was out of space: writes its record and the election key
    /// once there is space again.
    pub(super) async fn publish_term(&self, candidate: CandidateRecord) {
        if !self.writer.term_revision.lock().await.record.reserved {
            return;
        }
        let mut conflicts = 0;
        while let Err(error) = self.try_to_publish(&candidate).await {
            // A late term reservation by this same candidate may still change the election key.
            conflicts += usize::from(matches!(error, CommitError::Conflict { .. }));
            let repeat = matches!(error, CommitError::Conflict { .. }) && conflicts < MAX_BEGIN_ATTEMPTS;
            if !repeat && !self.leadership.wait_before_retry(&error).await {
                tracing::warn!(term = %self.leadership.term, %error, "failed to publish the term in the election key");
                return;
            }
        }
        tracing::info!(term = %self.leadership.term, "published the term, because the store has space again");
    }

    async fn try_to_publish(&self, candidate: &CandidateRecord) -> Result<(), CommitError> {
        let read = self
            .writer
            .fenced
            .reader()
            .get(&self.leadership.fence.key)
            .await
            .map_err(CommitError::Refused)?;
        let key_revision = read.map_or(0, |key| key.mod_revision);
        let published =
            CandidateRecord { term: self.leadership.term.0, reserved_term: 0, ..candidate.clone() };
        let mut own = self.writer.term_revision.lock().await;
        let record = TermRecord { reserved: false, began_at_ms: wall_clock_ms(), ..own.record.clone() };
        let writes = vec![
            self.writer.term_record_write(&record, own.revision),
            Write {
                change: Change::Update {
                    key: self.leadership.fence.key.clone(),
                    value: record::encode(&published),
                },
                expected_mod_revision: key_revision,
            },
        ];
        let revision = self.writer.commit(writes).await?;
        *own = OwnTermRecord { record, revision };
        Ok(())
    }

    /// Returns the fence and the term record that a resignation needs.
    ///
    /// The record is `None` if a write of it takes longer than a handover can wait, because the store is
    /// unresponsive or out of space. The successor then waits as if the leader had not resigned.
    pub async fn resignation_record(&self) -> (Fence, Option<(TermRecord, i64)>) {
        let own = tokio::time::timeout(RECORD_WRITE_TIMEOUT, self.writer.term_revision.lock()).await;
        (self.leadership.fence.clone(), own.ok().map(|own| (own.record.clone(), own.revision)))
    }
}

/// Maximum number of attempts to raise the term counter. A candidate that reserves a term also raises it,
/// which causes a conflict.
const MAX_RAISE_ATTEMPTS: usize = 4;

/// Highest term accepted from a datanode. Normal operation never reaches it, and ids have no room for much
/// higher terms (`metasrv_store::snapshot::floors`).
const MAX_REPORTED_TERM: Term = Term(1 << 31);

impl Leader {
    /// Handles the highest term that a datanode of this installation has seen. A term above the leader's
    /// raises the term counter and ends this term. Called for each heartbeat, so all other cases are cheap.
    pub fn observe_term(&self, seen: Term) {
        if seen <= self.leadership.term || seen > MAX_REPORTED_TERM {
            return;
        }
        // Ignore the report until the leases of earlier terms have expired. The datanode repeats it with each
        // heartbeat.
        if self.writer.higher_terms.follows_raise
            && !self.leadership.old_leases_remaining(self.clock.now()).is_zero()
        {
            return;
        }
        if self.writer.higher_terms.reported.fetch_max(seen.0, Ordering::AcqRel) >= seen.0 {
            return;
        }
        tracing::warn!(
            term = %self.leadership.term, %seen,
            "a datanode has seen a higher term, so the store was rolled back; stepping down to start a \
             higher term"
        );
        if self.writer.registrar.try_send(RegistrarRequest::RaiseTerm(seen)).is_err() {
            // The registrar's queue is full. Retry when the next heartbeat repeats the report.
            self.writer.higher_terms.reported.store(0, Ordering::Release);
        }
    }
}

impl TermWriter {
    /// Resolves once the term counter has been raised above this term. The leader must then end its term so
    /// that a higher one can begin.
    pub async fn superseded(&self) {
        self.higher_terms.raised.notified().await;
    }

    pub(super) async fn raise_counter(&self, seen: Term) -> Result<(), CommitError> {
        let mut attempt = 1;
        let raised = loop {
            match self.try_to_raise_counter(seen).await {
                Err(CommitError::Conflict { .. }) if attempt < MAX_RAISE_ATTEMPTS => attempt += 1,
                result => break result,
            }
        };
        raised.inspect_err(|_| {
            // Reset, so that the datanode's next report triggers a retry.
            self.higher_terms.reported.store(0, Ordering::Release);
        })?;
        self.higher_terms.raised.notify_one();
        Ok(())
    }

    pub(super) async fn try_to_raise_counter(&self, seen: Term) -> Result<(), CommitError> {
        let stored = StoredTerms::read(self.fenced.reader(), &self.keys).await.map_err(|error| {
            CommitError::Refused(match error {
                TermsError::Read(error) => error,
                error @ (TermsError::Record(_) | TermsError::Restoring) => {
                    StoreError::Corrupt { why: error.to_string() }
                }
            })
        })?;
        let mut writes: Vec<_> = stored.raise_counter(seen).into_iter().collect();
        writes.extend(stored.delete_obsolete_spares(seen));
        writes.extend(stored.delete_obsolete_records(seen));
        writes.push(self.region_counter_raise().await.map_err(CommitError::Refused)?);
        self.commit(writes).await.map(drop)
    }

    /// Returns the write that raises the region id counter above any id that may have been allocated before
    /// the store was rolled back.
    pub(super) async fn region_counter_raise(&self) -> Result<Write, StoreError> {
        let key = self.keys.region_sequence();
        let found = self.fenced.reader().get(&key).await?;
        let decoded = found.as_ref().map(record::decode::<CounterRecord>).transpose();
        let counted = decoded.map_err(|error| StoreError::Corrupt { why: error.to_string() })?;
        let value = region_id_floor(counted.map_or(0, |counter| counter.value));
        let change = Change::Put { key, value: record::encode(&CounterRecord { value }) };
        Ok(Write { change, expected_mod_revision: found.map_or(0, |found| found.mod_revision) })
    }
}
