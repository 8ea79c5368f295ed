//! Begins a term.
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

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::election::KeySeen;
use metasrv_core::handover;
use metasrv_core::id::{Fence, Term};
use metasrv_proto::admin::{CandidateRecord, TermRecord};
use metasrv_store::installation::{self, StoredInstallation};
use metasrv_store::schema::record;
use metasrv_store::schema::terms::{StoredTerms, TakeoverWait};
use metasrv_store::store::fenced::{CommitError, FencedStore, Write};
use metasrv_store::store::{Change, Record, StoreError};

use super::candidate::{Candidate, TakeoverError};
use super::doubt::StoreDoubt;
use super::load::PrefetchedState;
use crate::term::{MAX_BEGIN_ATTEMPTS, OwnTermRecord};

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
    /// The evidence that the store was rolled back.
    pub doubt: StoreDoubt,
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
    last_change: Option<Record>,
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
        let last_change = keys.last_change();
        let batch = [fence.key.as_str(), installation.as_str(), sequence.as_str(), last_change.as_str()];
        let read = async { Ok::<_, TakeoverError>(store.get_together(&batch, &terms).await?) };
        let early = async {
            // Yield so that the read is sent first. The task that sends it may need this thread, and the
            // prefetch blocks the thread for milliseconds.
            tokio::task::yield_now().await;
            Ok(PrefetchedState::from_mirror(candidate, fence))
        };
        let ((found, terms), early) = tokio::try_join!(read, early)?;
        let [own_key, installed, sequence, last_change] = <[_; 4]>::try_from(found).unwrap_or_default();
        Ok(TakeoverSnapshot {
            own_key: own_key.ok_or(TakeoverError::KeyGone)?,
            stored: StoredTerms::from_first_page(store.as_ref(), keys, terms).await?,
            installed: StoredInstallation::from_records(installed.as_ref(), sequence.as_ref())?,
            last_change,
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
    let TakeoverSnapshot { own_key, stored, installed, last_change, prefetched: early } = snapshot;
    let is_settled = installed.as_ref().is_some_and(|it| it.is_settled);
    let (installation, new) = match installations.resolve_for_term(installed.as_ref())? {
        installation::InstallationState::Existing(installation) => (installation, None),
        installation::InstallationState::ToWrite(record) => (record.installation, Some(record)),
    };
    let balances_by_default =
        new.as_ref().or(installed.as_ref().map(|it| &it.record)).is_some_and(|it| it.balances_by_default);

    let doubt = |term| StoreDoubt::new(&stored, last_change.as_ref(), term, candidate);
    let start = |own: OwnTermRecord, revision, prefetched, doubt| {
        let term = Term(own.record.term);
        let previous = Term(term.0.saturating_sub(1));
        TermStart {
            own,
            revision,
            installation,
            balances_by_default,
            wait: stored.wait(term, timing),
            doubt,
            follows_raise: term > Term(1) && !stored.has_record(previous),
            predecessor: stored.led_record(previous),
            prefetched,
        }
    };
    if let Some(record) = handed_over_term(&own_key, &stored, candidate).filter(|_| new.is_none()) {
        installations.adopt(installation, is_settled);
        let term = Term(record.record.term);
        tracing::info!(%term, "the previous leader started this term in its handover");
        return Ok(start(record, own_key.mod_revision, early, doubt(term)));
    }

    let term = stored.last().next();
    let own_doubt = doubt(term);
    let (began_at_ms, unrecorded_wait_ms) = (wall_clock_ms(), own_doubt.recorded_wait_ms());
    let record = TermRecord { began_at_ms, unrecorded_wait_ms, ..term_numbers(candidate, term) };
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
    match fenced.commit(writes).await {
        Ok(revision) => {
            candidate.metrics.store_out_of_space.set(0);
            installations.adopt(installation, is_settled || new.is_some_and(|it| it.asked_for));
            Ok(start(OwnTermRecord { record, revision }, revision, None, own_doubt))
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
            Ok(start(OwnTermRecord { record, revision: record_revision }, revision, None, doubt(term)))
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
        ..TermRecord::default()
    }
}
