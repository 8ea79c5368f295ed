//! Keeps a copy of a cluster, such as a drill, from taking over the bucket of the live cluster.
//!
//! A restore or a recovery keeps the installation's id and raises all epochs, so nothing else would stop the copy. Its lineage
//! differs. While a datanode has a lease, it keeps its lineage's *beacon* fresh: `scratch/clusters/STORAGE/LINEAGE`. A lineage
//! without a beacon may change the bucket only after all other beacons have gone silent.

use std::sync::Weak;
use std::time::Duration;

use chrono::{DateTime, Utc};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::names::{SCRATCH, is_hex};
use crate::node::Node;

/// The time between two checks of the beacon. A datanode rewrites it only if no other has done so since its last check.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The least silence after which a cluster counts as stopped. Two intervals can pass if the beacon's last writer has died.
const MIN_SILENCE: Duration = Duration::from_secs(12);

/// The time for which one call waits for the silence. It is within the time limit of an open.
const MAX_WAIT: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The standing of this process's lineage in the bucket.
#[derive(Default)]
pub(crate) struct Presence {
    /// The lineage that may change the bucket. The lock also lets only one call wait at the bucket.
    admitted: tokio::sync::Mutex<Option<u64>>,
    /// The time of the other lineages' newest beacon, when this process first found one.
    first_seen: Mutex<Option<DateTime<Utc>>>,
}

/// Returns whether the cluster with this beacon has stopped. The longer it was seen live, the longer its silence must last, so
/// that a waiting copy does not take over during a short outage.
fn has_stopped(first_seen: DateTime<Utc>, written: DateTime<Utc>, now: DateTime<Utc>) -> bool {
    let live_for = (written - first_seen).to_std().unwrap_or_default();
    (now - written).to_std().is_ok_and(|silence| silence >= MIN_SILENCE.max(live_for))
}

/// A copy of the bucket has another storage id, so the copied beacons do not count there.
fn folder(node: &Node) -> Path {
    format!("{SCRATCH}/clusters/{}", node.storage_id).into()
}

fn beacon(node: &Node, lineage: u64) -> Path {
    format!("{}/{lineage:016x}", folder(node)).into()
}

/// Writes the beacon, and returns its ETag.
async fn write_beacon(node: &Node, lineage: u64) -> Result<Option<String>, Error> {
    let content = format!("{:016x}\n", rand::random::<u64>());
    Ok(node.bucket().put(&beacon(node, lineage), content.into()).await?.e_tag)
}

/// Returns once this process's cluster may change the bucket. A leader that names no lineage always may.
pub(crate) async fn admit(node: &Node) -> Result<(), Error> {
    let keeper = node.keeper.get().and_then(Weak::upgrade);
    match keeper.map_or(0, |keeper| keeper.identity().lineage) {
        0 => Ok(()),
        lineage => admit_lineage(node, lineage).await,
    }
}

pub(crate) async fn admit_lineage(node: &Node, lineage: u64) -> Result<(), Error> {
    let deadline = Instant::now() + MAX_WAIT;
    let mut admitted = node.presence.admitted.lock().await;
    while *admitted != Some(lineage) {
        let mut beacons = node.bucket().list_any(&folder(node), |_| false).await?;
        beacons.retain(|it| it.location.filename().is_some_and(|name| is_hex(name, 16)));
        let is_of = |lineage, it: &ObjectMeta| it.location == beacon(node, lineage);
        if beacons.iter().any(|it| is_of(lineage, it)) {
            break;
        }
        // A process leaves its lineage only after that cluster has stopped.
        let others = beacons.iter().filter(|it| admitted.is_none_or(|left| !is_of(left, it)));
        let is_live = |it: &&ObjectMeta| {
            let first_seen = *node.presence.first_seen.lock().get_or_insert(it.last_modified);
            !has_stopped(first_seen, it.last_modified, node.engines.clock.now())
        };
        let Some(live) = others.max_by_key(|it| it.last_modified).filter(is_live) else {
            write_beacon(node, lineage).await?;
            break;
        };
        if Instant::now() >= deadline {
            return Err(Error::Invalid(format!(
                "another copy of this cluster, with the lineage {}, is serving this bucket prefix. For a drill, restore \
                 a backup to another prefix with `datanode storage restore`. To replace that cluster, stop its \
                 replicas, and restart this datanode",
                live.location.filename().unwrap_or_default()
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    (*admitted, *node.presence.first_seen.lock()) = (Some(lineage), None);
    Ok(())
}

/// Keeps the beacon fresh while this process has a lease. Ends with the node.
pub(crate) async fn keep_fresh(node: Weak<Node>) {
    let mut known = None;
    loop {
        sleep(REFRESH_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let Some(keeper) = node.keeper.get().and_then(Weak::upgrade) else { continue };
        let lineage = keeper.identity().lineage;
        // A writer that is cut off has no lease, and must not block the restore that fences it.
        if lineage != 0 && keeper.writable() > keeper.past_their_leases().len() {
            let refresh = refresh(&node, lineage, known.take());
            known = node.within(REFRESH_INTERVAL, "refreshing the beacon", refresh).await.unwrap_or_default();
        }
    }
}

/// Rewrites the beacon unless its ETag differs from `known`. Returns the current ETag.
async fn refresh(node: &Node, lineage: u64, known: Option<String>) -> Result<Option<String>, Error> {
    admit_lineage(node, lineage).await?;
    match node.bucket().head(&beacon(node, lineage)).await {
        Ok(found) if found.e_tag != known => Ok(found.e_tag),
        _ => write_beacon(node, lineage).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_silence_must_outlast_the_time_for_which_the_cluster_was_seen_live() {
        let at = |seconds| DateTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let has_stopped = |first_seen, written, now| has_stopped(at(first_seen), at(written), at(now));
        assert!(!has_stopped(100, 100, 90) && !has_stopped(100, 100, 111) && has_stopped(100, 100, 112));
        assert!(!has_stopped(100, 700, 1_299) && has_stopped(100, 700, 1_300));
    }
}
