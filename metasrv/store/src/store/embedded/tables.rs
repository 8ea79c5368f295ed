//! The redb tables of the embedded store, which hold the records and the revision of the last transaction.

use redb::{Database, ReadableDatabase, ReadableTable, Table, TableDefinition};

use super::CommittedTxn;
use super::file::to_store_error;
use crate::store::{Evaluation, Outcome, Record, StoreError, Txn, evaluate};

/// Table that maps each key to its create revision, mod revision and value.
pub const RECORDS: TableDefinition<&str, (i64, i64, &[u8])> = TableDefinition::new("records-v1");
/// Table that holds the revision of the last transaction.
pub const REVISION: TableDefinition<&str, i64> = TableDefinition::new("revision-v1");
const CURRENT: &str = "current";

/// Scratch table that exists only during the test for free disk space.
const SPACE_PROBE: TableDefinition<&str, &[u8]> = TableDefinition::new("trial-v1");

/// Size of the test write that must succeed before the store accepts writes again. With its key, it fills a
/// 128 KiB page. A transaction that creates 127 regions needs about half of that.
const SPACE_PROBE_BYTES: usize = 120 << 10;

/// Creates any missing tables, so that read transactions can open them.
pub fn create_tables(database: &Database) -> Result<(), StoreError> {
    let read = database.begin_read().map_err(|error| to_store_error("open", error))?;
    if read.open_table(RECORDS).is_ok() && read.open_table(REVISION).is_ok() {
        return Ok(());
    }
    let write = database.begin_write().map_err(|error| to_store_error("open", error))?;
    write.open_table(RECORDS).map_err(|error| to_store_error("open", error))?;
    write.open_table(REVISION).map_err(|error| to_store_error("open", error))?;
    write.commit().map_err(|error| to_store_error("open", error))
}

/// Tests for free disk space by writing and deleting as much data as a large transaction needs.
pub fn probe_free_space(database: &Database) -> Result<(), StoreError> {
    let fill = database.begin_write().map_err(|error| to_store_error("write", error))?;
    {
        let mut table = fill.open_table(SPACE_PROBE).map_err(|error| to_store_error("write", error))?;
        table
            .insert(CURRENT, vec![0x5a; SPACE_PROBE_BYTES].as_slice())
            .map_err(|error| to_store_error("write", error))?;
    }
    fill.commit().map_err(|error| to_store_error("write", error))?;
    let clear = database.begin_write().map_err(|error| to_store_error("write", error))?;
    clear.delete_table(SPACE_PROBE).map_err(|error| to_store_error("write", error))?;
    clear.commit().map_err(|error| to_store_error("write", error))
}

/// Returns the revision of the last transaction in the database.
pub fn revision(database: &Database) -> Result<i64, StoreError> {
    let read = database.begin_read().map_err(|error| to_store_error("read the revision", error))?;
    read_revision(&read.open_table(REVISION).map_err(|error| to_store_error("read the revision", error))?)
}

/// Applies a transaction. Stores its changes in `unsettled` just before the commit, so that the caller has
/// them even if the commit fails.
pub fn write(
    database: &Database,
    txn: Txn,
    unsettled: &mut Option<CommittedTxn>,
) -> Result<Outcome, StoreError> {
    let write = database.begin_write().map_err(|error| to_store_error("commit", error))?;
    let (outcome, committed) = {
        let mut records = write.open_table(RECORDS).map_err(|error| to_store_error("commit", error))?;
        let mut revisions = write.open_table(REVISION).map_err(|error| to_store_error("commit", error))?;
        let before = read_revision(&revisions)?;
        let revision = before.saturating_add(1);
        match evaluate(txn, revision, |key| find(&records, key))? {
            Evaluation::Refused(found) => (Outcome::Refused { revision: before, found }, None),
            Evaluation::Apply { puts, deletes } if puts.is_empty() && deletes.is_empty() => {
                (Outcome::Done { revision: before }, None)
            }
            Evaluation::Apply { puts, deletes } => {
                apply(&mut records, &puts, &deletes)?;
                revisions.insert(CURRENT, revision).map_err(|error| to_store_error("commit", error))?;
                (Outcome::Done { revision }, Some(CommittedTxn { revision, puts, deletes }))
            }
        }
    };
    match committed {
        None => write.abort().map_err(|error| to_store_error("commit", error))?,
        Some(committed) => {
            *unsettled = Some(committed);
            // The commit returns only after the data is on disk.
            write.commit().map_err(|error| to_store_error("commit", error))?;
        }
    }
    Ok(outcome)
}

/// Returns the record under `key`.
pub fn find(
    table: &impl ReadableTable<&'static str, (i64, i64, &'static [u8])>,
    key: &str,
) -> Result<Option<Record>, StoreError> {
    let found = table.get(key).map_err(|error| to_store_error("read", error))?;
    Ok(found.map(|found| {
        let (create_revision, mod_revision, value) = found.value();
        Record { key: key.to_owned(), value: value.to_vec(), create_revision, mod_revision }
    }))
}

/// Reads the store's revision from the revision table. Returns 0 for a new store.
pub fn read_revision(table: &impl ReadableTable<&'static str, i64>) -> Result<i64, StoreError> {
    Ok(table
        .get(CURRENT)
        .map_err(|error| to_store_error("read", error))?
        .map_or(0, |revision| revision.value()))
}

fn apply(
    table: &mut Table<&'static str, (i64, i64, &'static [u8])>,
    puts: &[Record],
    deletes: &[String],
) -> Result<(), StoreError> {
    for key in deletes {
        table.remove(key.as_str()).map_err(|error| to_store_error("commit", error))?;
    }
    for record in puts {
        let stored = (record.create_revision, record.mod_revision, record.value.as_slice());
        table.insert(record.key.as_str(), stored).map_err(|error| to_store_error("commit", error))?;
    }
    Ok(())
}
