//! Frees space in etcd: compacts its history, defragments each member, and clears the `NOSPACE` alarm.

use std::time::Duration;

use etcd_client::{
    AlarmAction, AlarmOptions, AlarmType, Client, CompactionOptions, GetOptions, StatusResponse,
};

use super::connection::{CALL_TIMEOUT, EtcdConnection, Members, kv};
use crate::schema::keys::{BACKUP_NOTES, Keys, LAST_CHANGE};
use crate::store::StoreError;

/// Deadline of the compaction, and of each defragmentation. Both take under a minute at etcd's largest recommended
/// size of 8 GiB.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// Lifetime of the lease that tests whether etcd accepts writes.
const TEST_LEASE_SECONDS: i64 = 2;

/// The result of [`reclaim_space`].
#[non_exhaustive]
pub struct Reclaimed {
    /// The revision below which the history was discarded.
    pub revision: i64,
    /// The members that were defragmented.
    pub members: Vec<ReclaimedMember>,
    /// Number of further members of the etcd cluster, which did not respond or are not among the endpoints.
    pub skipped_members: usize,
    /// Number of `NOSPACE` alarms that were cleared.
    pub cleared_alarms: usize,
}

/// The size of one member's database before and after its defragmentation.
#[non_exhaustive]
pub struct ReclaimedMember {
    /// The member's URL.
    pub endpoint: String,
    /// Size in bytes before the compaction.
    pub bytes_before: u64,
    /// Size in bytes after the defragmentation.
    pub bytes_after: u64,
}

/// Returns the first key in etcd that belongs to no installation of metasrv, whatever its prefix.
///
/// # Errors
/// etcd cannot be read.
pub async fn find_foreign_key(members: &Members) -> Result<Option<String>, StoreError> {
    let connection = EtcdConnection::new(members)?;
    let mut cursor = "\0".to_owned();
    loop {
        let from = cursor.as_str();
        let options = || Some(GetOptions::new().with_from_key().with_keys_only().with_limit(1));
        let read = |client: Client| async move { kv(&client).get(from, options()).await };
        let response = connection.call_with_retry("get", CALL_TIMEOUT, read).await?;
        let Some(first) = response.kvs().first() else { return Ok(None) };
        match first.key_str().ok().and_then(own_directory) {
            // `0` is the character after `/`, so the next read skips the whole directory.
            Some(directory) => cursor = format!("{directory}0"),
            None => return Ok(Some(String::from_utf8_lossy(first.key()).into_owned())),
        }
    }
}

/// Returns the directory of an installation's records, its notes of backups or its last change, if `key` is one of those.
fn own_directory(key: &str) -> Option<String> {
    let records = Keys::containing(key).filter(|keys| keys.contains(key)).map(|keys| keys.all());
    let up_to = |name: &str| key.get(..key.find(name)? + name.len()).map(str::to_owned);
    let notes = || [BACKUP_NOTES, LAST_CHANGE].into_iter().find_map(up_to);
    Some(records.or_else(notes)?.strip_suffix('/')?.to_owned())
}

/// Compacts etcd up to its current revision, defragments the members, and clears the `NOSPACE` alarms. Safe to
/// repeat. A member serves no requests while it is defragmented, so the members take turns. Ends with a test write on
/// each member.
///
/// # Errors
/// Fails at the first step that fails, and with [`StoreError::OutOfSpace`] if the live data exceeds the quota.
pub async fn reclaim_space(members: &Members) -> Result<Reclaimed, StoreError> {
    let connection = EtcdConnection::new(members)?;
    let list = |mut client: Client| async move { client.member_list().await };
    let cluster = connection.call_with_retry("member list", CALL_TIMEOUT, list).await?;
    let revision = connection.call_with_retry("status", CALL_TIMEOUT, status).await?;
    let revision = revision.header().map_or(0, etcd_client::ResponseHeader::revision);
    let before = connection.statuses().await;
    // etcd waits for a compaction only on the member that got the call, and accepts each revision once. Each member
    // therefore gets its own call, and the last one has the current revision.
    let revisions = (0..).map(|back| revision - back).take(before.len()).collect::<Vec<i64>>();
    for ((endpoint, _), revision) in
        before.iter().zip(revisions.into_iter().rev()).filter(|(_, revision)| *revision > 0)
    {
        let compact = |mut client: Client| async move {
            client.compact(revision, Some(CompactionOptions::new().with_physical())).await
        };
        match connection.call_member("compact", endpoint, STEP_TIMEOUT, compact).await {
            Ok(_) | Err(StoreError::Compacted { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let mut defragmented = Vec::new();
    for (endpoint, before) in before {
        let defragment = |mut client: Client| async move {
            client.defragment().await?;
            status(client).await
        };
        let after = connection.call_member("defragment", &endpoint, STEP_TIMEOUT, defragment).await?;
        defragmented.push(ReclaimedMember {
            endpoint,
            bytes_before: size(&before),
            bytes_after: size(&after),
        });
    }
    let cleared_alarms = clear_alarms(&connection).await?;
    for member in &defragmented {
        // Each member checks a new lease against its own quota, and a lease leaves no key behind.
        let write = |mut client: Client| async move { client.lease_grant(TEST_LEASE_SECONDS, None).await };
        connection.call_member("test write", &member.endpoint, CALL_TIMEOUT, write).await?;
    }
    Ok(Reclaimed {
        revision,
        skipped_members: cluster.members().len().saturating_sub(defragmented.len()),
        members: defragmented,
        cleared_alarms,
    })
}

/// Clears the `NOSPACE` alarms, and returns their number. An alarm about corruption stays raised.
async fn clear_alarms(connection: &EtcdConnection) -> Result<usize, StoreError> {
    let list =
        |mut client: Client| async move { client.alarm(AlarmAction::Get, AlarmType::None, None).await };
    let raised = connection.call_with_retry("alarm list", CALL_TIMEOUT, list).await?;
    let full = raised.alarms().iter().filter(|alarm| alarm.alarm() == AlarmType::Nospace);
    let full: Vec<u64> = full.map(etcd_client::AlarmMember::member_id).collect();
    for member in full.iter().copied() {
        let clear = |mut client: Client| async move {
            let mut options = AlarmOptions::new();
            options.with_member(member);
            client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, Some(options)).await
        };
        connection.call_with_retry("alarm disarm", CALL_TIMEOUT, clear).await?;
    }
    Ok(full.len())
}

async fn status(mut client: Client) -> Result<StatusResponse, etcd_client::Error> {
    client.status().await
}

fn size(status: &StatusResponse) -> u64 {
    u64::try_from(status.db_size()).unwrap_or_default()
}
