//! Serves `InspectStore` and `RecordBackup`, from which `metactl doctor` knows etcd's members and the backups.

use metasrv_proto::admin::{InspectStoreResponse, RecordBackupRequest, RecordBackupResponse};
use metasrv_store::etcd::connection::Members;
use metasrv_store::etcd::membership;
use metasrv_store::schema::keys::Keys;
use metasrv_store::snapshot::latest;
use metasrv_store::store::{Store, StoreError};
use tonic::Status;

const MAX_STORAGE_ID_BYTES: usize = 128;
const MAX_PLACE_BYTES: usize = 1_024;

/// Probes etcd's members, and reads the records of the latest backups.
pub async fn inspect(
    store: &dyn Store,
    etcd: Option<&Members>,
    keys: &Keys,
) -> Result<InspectStoreResponse, Status> {
    let unavailable = |error: StoreError| Status::unavailable(format!("cannot read the store: {error}"));
    let records = latest::read(store, keys).await.map_err(unavailable)?;
    let (mut snapshots, backups): (Vec<_>, _) = records.into_iter().partition(|it| it.storage.is_empty());
    let etcd_members = match etcd {
        None => Vec::new(),
        Some(etcd) => match Box::pin(membership::list(etcd, keys)).await {
            // With authentication, some releases show the members only to root.
            Err(StoreError::Refused { .. }) => Vec::new(),
            listed => listed.map_err(unavailable)?,
        },
    };
    Ok(InspectStoreResponse { etcd_members, snapshot: snapshots.pop(), backups })
}

/// Validates and stores the report of a backup.
pub async fn record_backup(
    store: &dyn Store,
    keys: &Keys,
    RecordBackupRequest { storage, place }: RecordBackupRequest,
) -> Result<RecordBackupResponse, Status> {
    if !(1..=MAX_STORAGE_ID_BYTES).contains(&storage.len())
        || !storage.bytes().all(|it| it.is_ascii_alphanumeric())
    {
        return Err(Status::invalid_argument(format!(
            "storage: must be 1 to {MAX_STORAGE_ID_BYTES} letters and digits"
        )));
    }
    if place.len() > MAX_PLACE_BYTES {
        return Err(Status::resource_exhausted(format!(
            "place: must be at most {MAX_PLACE_BYTES} bytes long"
        )));
    }
    let written = latest::write(store, keys, &storage, &place).await;
    written.map_err(|error| Status::unavailable(format!("cannot write to the store: {error}")))?;
    Ok(RecordBackupResponse {})
}
