//! Starts a new installation with fencing mode on, for the setting `initial-fencing`.
//!
//! The fencing record is part of the fenced transaction that creates the installation and begins its first
//! term. Either both exist or neither does, so no later leader has anything to finish or repeat.
//!
//! The result is the state that `metactl fencing on` reaches before the first datanode connects:
//!
//! | rule of the switch | how it holds here |
//! | --- | --- |
//! | every admitted datanode has a storage that fences | the store holds no datanode, and no leader has admitted one |
//! | later datanodes must have one too, or be exempted | the first leader loads the record before it accepts a stream |

use metasrv_base::clock::wall_clock_ms;
use metasrv_core::id::{Fence, Term};
use metasrv_proto::admin::{EventsRecord, FencingRecord};
use metasrv_store::schema::{event, record};
use metasrv_store::store::fenced::Write;
use metasrv_store::store::{Change, StoreError};

use super::candidate::Candidate;

/// The reason in the fencing record and in its event.
const REASON: &str = "initial-fencing is on, and the installation is new";

/// The first term of an installation.
const FIRST_TERM: Term = Term(1);

/// Returns the writes to add to the transaction that begins `term` in a store without an installation.
///
/// # Errors
/// Fails if the store cannot be read.
pub(super) async fn prepare_writes(
    candidate: &Candidate,
    fence: &Fence,
    term: Term,
) -> Result<Vec<Write>, StoreError> {
    let Candidate { store, keys, .. } = candidate;
    if !candidate.initial_fencing || term != FIRST_TERM {
        return Ok(Vec::new());
    }
    // A store that has lost only some of its keys can still hold routes of datanodes that do not fence.
    let mut stored = store.list(&keys.all()).await?.records;
    stored.retain(|it| keys.contains(&it.key) && !it.key.starts_with(&keys.terms()) && it.key != fence.key);
    if stored.iter().any(|it| !keys.is_candidate(&it.key)) {
        tracing::warn!("initial-fencing is ignored, because the store already holds metadata");
        return Ok(Vec::new());
    }
    let at_ms = wall_clock_ms();
    let create = |key, value| Write { change: Change::Put { key, value }, expected_mod_revision: 0 };
    // The leader numbers its own history entries from 1.
    let entry = keys.timeline_entry(term.0 << u32::BITS);
    let history = EventsRecord { term: term.0, at_ms, events: vec![event::fencing_on(REASON)] };
    tracing::info!(%term, "creating the installation with fencing mode on");
    let fencing =
        FencingRecord { reason: REASON.to_owned(), at_ms, term: term.0, ..FencingRecord::default() };
    Ok(vec![
        create(keys.fencing(), record::encode_fencing(&fencing)),
        create(entry, record::encode(&history)),
    ])
}
