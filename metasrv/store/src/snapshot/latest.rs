//! Records when the latest snapshot, and the latest backup of each storage, finished.
//!
//! Only `metactl doctor` reads these records, so their writes need no fence. Their keys are outside `PREFIX/v1/`,
//! so that a restore brings back no outdated one.

use std::cmp::Reverse;

use metasrv_base::clock::wall_clock_ms;
use metasrv_proto::admin::BackupRecord;

use crate::schema::keys::{BACKUP_NOTES, Keys};
use crate::schema::record;
use crate::store::{Change, Store, StoreError, Txn};

/// Number of storages whose latest backup is kept on record.
const MAX_STORAGES: usize = 64;

fn prefix(keys: &Keys) -> String {
    format!("{}{BACKUP_NOTES}", keys.prefix())
}

fn key(keys: &Keys, storage: &str) -> String {
    match storage {
        "" => format!("{}metadata", prefix(keys)),
        storage => format!("{}storage/{storage}", prefix(keys)),
    }
}

/// Returns all readable records, the newest first.
///
/// # Errors
/// The store cannot be read.
pub async fn read(store: &dyn Store, keys: &Keys) -> Result<Vec<BackupRecord>, StoreError> {
    let page = store.list(&prefix(keys)).await?;
    let mut found: Vec<BackupRecord> = page.records.iter().filter_map(|it| record::decode(it).ok()).collect();
    found.sort_by_key(|it| Reverse(it.finished_at_ms));
    Ok(found)
}

/// Records that a backup of `storage` has just been written to `place`. An empty `storage` means a snapshot.
///
/// # Errors
/// The store cannot be read or written.
pub async fn write(store: &dyn Store, keys: &Keys, storage: &str, place: &str) -> Result<(), StoreError> {
    let latest = BackupRecord {
        storage: storage.to_owned(),
        place: place.to_owned(),
        finished_at_ms: wall_clock_ms(),
    };
    let mut changes = vec![Change::Put { key: key(keys, storage), value: record::encode(&latest) }];
    let others =
        read(store, keys).await?.into_iter().filter(|it| !it.storage.is_empty() && it.storage != storage);
    changes.extend(others.skip(MAX_STORAGES - 1).map(|old| Change::Delete { key: key(keys, &old.storage) }));
    store.commit(Txn { compares: Vec::new(), changes }).await.map(drop)
}
