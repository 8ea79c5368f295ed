//! [`KeyspaceKind`], and the advice to create a keyspace of the right kind.

use super::{Error, KeyRange, Result};

/// How a keyspace divides its keys among regions. Stored rows fit only one kind, because the kind decides each
/// row's [`place`](super::Turn::place).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum KeyspaceKind {
    /// By the hash of the key: `metactl keyspace create --hash`.
    Hash,
    /// By the key itself: `metactl keyspace create --range`.
    Range,
}

impl KeyspaceKind {
    fn flag(self) -> &'static str {
        match self {
            KeyspaceKind::Hash => "--hash",
            KeyspaceKind::Range => "--range",
        }
    }
}

/// Returns the error message for a keyspace that does not exist. It recommends a kind only if `kind` is known.
pub(super) fn missing_keyspace(name: &str, kind: Option<KeyspaceKind>) -> String {
    let advice = match kind {
        Some(kind) => format!("run `metactl keyspace create {name} {} --wait`", kind.flag()),
        None => format!(
            "run `metactl keyspace create {name} --wait` with either --hash or --range. If the database has \
             rows of this keyspace already, choose the kind that they were written with"
        ),
    };
    format!("keyspace {name} does not exist; {advice}")
}

/// Fails if a region's range is not of the kind that the service declares.
pub(super) fn check_range(name: &str, declared: Option<KeyspaceKind>, range: &KeyRange) -> Result<()> {
    let actual = if range.hashed { KeyspaceKind::Hash } else { KeyspaceKind::Range };
    let Some(declared) = declared.filter(|declared| *declared != actual) else { return Ok(()) };
    Err(Error::Failed(format!(
        "keyspace {name} was created with {}, but this service needs {flag}. Use another keyspace, or give up \
         this one (docs/runbook.md#give-up-data) and run `metactl keyspace create {name} {flag} --wait`",
        actual.flag(),
        flag = declared.flag()
    )))
}

/// Fails if the store's rows are not of the kind that the service declares.
pub(super) fn check_stored(name: &str, declared: KeyspaceKind, stored: Option<KeyspaceKind>) -> Result<()> {
    let Some(stored) = stored.filter(|stored| *stored != declared) else { return Ok(()) };
    Err(Error::Failed(format!(
        "the store has the rows of keyspace {name} as {stored:?}, but Shard::KIND is {declared:?}. Correct \
         Shard::KIND, or connect to another store"
    )))
}
