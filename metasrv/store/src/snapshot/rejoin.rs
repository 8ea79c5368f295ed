//! Returns a store without regions to the installation that the datanodes' storage belongs to.
//!
//! One transaction writes the installation, raises the counters as a restore does, and stores the plan that the next
//! leader carries out. It needs no fence, because it commits only if no region was created since the store was read.
//! The terms below the raised one have no records, so the next leader waits for the leases of the lost installation.

use std::time::Duration;

use metasrv_base::clock::{millis, wall_clock_ms};
use metasrv_base::event_kind::EventKind;
use metasrv_core::id::Term;
use metasrv_proto::admin::{
    CounterRecord, EventsRecord, InstallationRecord, LastChangeRecord, Rebuild, RecoveryRecord, TermRecord,
};

use super::floors::{CounterOverflow, HighWaterMarks};
use super::to_saved_record;
use crate::schema::keys::Keys;
use crate::schema::{event, record};
use crate::store::{Change, Compare, Outcome, Page, Store, StoreError, Txn};

/// The reason why a store was not returned to an installation.
#[derive(Clone, PartialEq, Debug, thiserror::Error)]
pub enum RejoinError {
    /// The store could not be read or written.
    #[error("{0}")]
    Store(#[from] StoreError),
    /// The store has routes or keyspaces.
    #[error(
        "the store has regions of another installation. Drop its keyspaces and regions, or empty the store"
    )]
    NotEmpty,
    /// A snapshot restore is unfinished.
    #[error("a snapshot restore has not finished. Run that restore again")]
    Restoring,
    /// Another process has changed the store. Nothing was written.
    #[error("the store changed during the command. Run it again")]
    Changed,
    /// A counter is too high to be raised.
    #[error("{0}")]
    TooHigh(#[from] CounterOverflow),
}

/// Returns the store to `installation`. `seen` has the highest numbers that the datanodes and their storages know.
/// Returns the term above which the next leader begins. That leader waits for at least `least_wait`.
///
/// # Errors
/// After a store error, the transaction may have been committed.
pub async fn rejoin(
    store: &dyn Store,
    keys: &Keys,
    installation: u64,
    seen: HighWaterMarks,
    rebuild: Rebuild,
    least_wait: Duration,
) -> Result<Term, RejoinError> {
    let there = store.list(&keys.all()).await?;
    check_empty(keys, &there)?;
    let saved: Vec<_> = there.records.iter().filter_map(|record| to_saved_record(keys, record)).collect();
    let stored = HighWaterMarks::from_records(saved.iter().map(|it| (it.key.as_str(), it.value.as_slice())));
    let floors = seen.merge(stored).floors()?;
    let unchanged = |key: String| {
        let revision = there.records.iter().find(|it| it.key == key).map_or(0, |it| it.mod_revision);
        Compare::ModRevision { key, revision }
    };
    let guarded = [keys.installation(), keys.region_sequence(), keys.term_current(), keys.restore_mark()];
    let at_ms = wall_clock_ms();
    let why = format!(
        "the empty store returned to installation {installation:016x}{}",
        event::reason_suffix(&rebuild.reason)
    );
    let events = vec![event::new_event(EventKind::RecoveryStarted, &why)];
    let interim = there.records.iter().find(|it| it.key == keys.installation());
    let replaces =
        interim.and_then(|it| record::decode::<InstallationRecord>(it).ok()).map_or(0, |it| it.installation);
    let record = InstallationRecord {
        installation,
        replaces,
        created_at_ms: at_ms,
        asked_for: true,
        balances_by_default: true,
        restore_nonce: rand::random::<u64>().max(1),
    };
    let recovery = RecoveryRecord {
        floor_region_id: floors.region_id,
        rebuild: Some(rebuild),
        ..RecoveryRecord::default()
    };
    let puts = [
        (keys.installation(), record::encode(&record)),
        (keys.term_current(), record::encode(&CounterRecord { value: floors.term })),
        (keys.region_sequence(), record::encode(&CounterRecord { value: floors.region_id })),
        (keys.recovery(), record::encode(&recovery)),
        // The stamps of the lost terms must not start a second recovery.
        (
            keys.last_change(),
            record::encode(&LastChangeRecord { complete_from: floors.term, ..LastChangeRecord::default() }),
        ),
        // The id is unique: the next leader's term is above the floor.
        (
            keys.timeline_entry((floors.term << u32::BITS) | 1),
            record::encode(&EventsRecord { term: floors.term, at_ms, events }),
        ),
    ];
    let wait = TermRecord { term: floors.term, unrecorded_wait_ms: millis(least_wait), ..Default::default() };
    let wait = (!least_wait.is_zero()).then(|| (keys.term_record(Term(floors.term)), record::encode(&wait)));
    let txn = Txn {
        compares: guarded.map(unchanged).into(),
        changes: puts.into_iter().chain(wait).map(|(key, value)| Change::Put { key, value }).collect(),
    };
    match store.commit(txn).await? {
        Outcome::Done { .. } => Ok(Term(floors.term)),
        Outcome::Refused { .. } => Err(RejoinError::Changed),
    }
}

fn check_empty(keys: &Keys, there: &Page) -> Result<(), RejoinError> {
    for key in there.records.iter().map(|record| &record.key) {
        if *key == keys.restore_mark() {
            return Err(RejoinError::Restoring);
        }
        if keys.parse_region(key).is_some() || keys.parse_keyspace(key).is_some() {
            return Err(RejoinError::NotEmpty);
        }
    }
    Ok(())
}
