//! Computes the effect of a transaction. The memory and embedded stores share this code, so their semantics
//! match.

use super::{Change, Record, StoreError, Txn};

/// The effect that a transaction would have on the store.
pub(crate) enum Evaluation {
    /// A compare failed. Holds the record found under each compare's key.
    Refused(Vec<Option<Record>>),
    /// All compares hold, so the changes must be applied.
    Apply {
        /// Records to store, with their new revisions.
        puts: Vec<Record>,
        /// Existing keys to delete.
        deletes: Vec<String>,
    },
}

/// Evaluates a transaction that would commit at `revision`. `find` reads the record under a key.
pub(crate) fn evaluate(
    txn: Txn,
    revision: i64,
    find: impl Fn(&str) -> Result<Option<Record>, StoreError>,
) -> Result<Evaluation, StoreError> {
    txn.check()?;
    let mut found = Vec::with_capacity(txn.compares.len());
    for compare in &txn.compares {
        found.push(find(compare.key())?);
    }
    if !txn.compares.iter().zip(&found).all(|(compare, found)| compare.holds(found.as_ref())) {
        return Ok(Evaluation::Refused(found));
    }
    let (mut puts, mut deletes) = (Vec::new(), Vec::new());
    for change in txn.changes {
        match change {
            Change::Put { key, value } => {
                let create_revision = find(&key)?.map_or(revision, |before| before.create_revision);
                puts.push(Record { key, value, create_revision, mod_revision: revision });
            }
            Change::Update { key, value } => {
                let before = find(&key)?;
                let before =
                    before.ok_or_else(|| StoreError::Invalid { why: format!("{key:?} does not exist") })?;
                puts.push(Record {
                    key,
                    value,
                    create_revision: before.create_revision,
                    mod_revision: revision,
                });
            }
            Change::Delete { key } => {
                if find(&key)?.is_some() {
                    deletes.push(key);
                }
            }
        }
    }
    Ok(Evaluation::Apply { puts, deletes })
}
