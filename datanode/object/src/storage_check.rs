//! The SDK's storage check: a `PUT` and a `GET` of a small object that belongs to this datanode.

use std::time::Duration;

use async_trait::async_trait;
use datanode::{RegionError, StorageCheck};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;
use tokio::task::JoinSet;

use crate::error::Error;
use crate::node::Node;
use crate::server::ObjectRegions;

/// The folder of the objects that storage checks write, below the storage's prefix.
pub const CHECK_FOLDER: &str = "scratch/checks";

/// The time between two checks of an idle datanode: 259,200 checks in 30 days.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The content of the object. A full bucket may still accept an empty one, and a path with a wrong MTU one that fits a
/// jumbo frame.
const CONTENT: &[u8] = &[b'\n'; 16 << 10];

/// The number of object names for datanodes without an id. It bounds the objects that restarts leave behind.
const ANONYMOUS_NAMES: u64 = 256;

/// Returns the object that this datanode writes. Datanodes avoid sharing one, because some services limit the writes to an object.
///
/// The storage's random id in the name shows that the object is no one else's.
fn path(node: &Node) -> Path {
    let storage = &node.stored_id;
    match node.options.node_id {
        Some(id) => format!("{CHECK_FOLDER}/{id}-{storage}").into(),
        None => format!("{CHECK_FOLDER}/any-{}-{storage}", node.process % ANONYMOUS_NAMES).into(),
    }
}

#[async_trait]
impl StorageCheck for ObjectRegions {
    async fn check_storage(&self) -> Result<(), RegionError> {
        let (bucket, path) = (self.node.bucket().clone(), path(&self.node));
        // Dropping the set aborts the request, so an abandoned check keeps no connection.
        let mut request = JoinSet::new();
        let check = async move {
            bucket.put(&path, CONTENT.into()).await?;
            bucket.get(&path).await?.bytes().await
        };
        request.spawn_on(check, &self.node.runtime);
        match request.join_next().await {
            Some(Ok(result)) => Ok(result.map(drop).map_err(Error::from)?),
            Some(Err(_)) | None => Err(RegionError::new("the task of the storage check failed")),
        }
    }

    fn idle_interval(&self) -> Duration {
        // Another request has failed, perhaps a read or a compaction, of which the SDK knows nothing.
        if self.node.bucket().health().failure().is_some() { Duration::ZERO } else { IDLE_INTERVAL }
    }

    fn last_write_age(&self) -> Option<Duration> {
        // A commit does not show that reads work.
        let health = self.node.bucket().health();
        health.last_commit_age().filter(|_| health.failure().is_none())
    }
}
