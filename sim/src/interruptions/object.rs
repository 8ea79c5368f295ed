//! Plugs regions on a bucket into the interruption test. The bucket is in memory, and each request passes the gate.

use std::io::{Error, Result};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use datanode::MetaClient;
use datanode_object::object_store::memory::InMemory;
use datanode_object::testing::{FaultyStore, Verdict};
use datanode_object::{Location, ObjectRegions, Options};
use datanode_reference::interception::object_key_value;

use super::{Datanode, Gate, Storage};

/// The storage of `datanode run --storage`.
#[derive(Default, Debug)]
pub struct Object {
    bucket: Arc<InMemory>,
    /// The duration of each request to the bucket.
    latency: Duration,
}

#[cfg(test)]
impl Object {
    pub(super) fn with_latency(latency: Duration) -> Object {
        Object { latency, ..Object::default() }
    }
}

#[async_trait(?Send)]
impl Storage for Object {
    async fn start(&self, node: u64, _: MetaClient, gate: Gate) -> Result<Datanode> {
        let mut options = Options::default();
        options.node_id = Some(node);
        options.runtime = Some(tokio::runtime::Handle::current());
        options.start_time =
            Some(SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000) + crate::host::true_time());
        // Commit each write at once, because a client of this test waits only 10 ms.
        options.commit_interval = Duration::ZERO;
        // The shortest delay, so that compactions and collections run during a case.
        options.gc_delay = *Options::GC_DELAYS.start();
        let store = FaultyStore::new(self.bucket.clone());
        store.set_delay(self.latency);
        let regions = ObjectRegions::connect(&Location::from_store(Arc::new(store.clone())), options).await;
        let regions = Arc::new(regions.map_err(Error::other)?);
        store.set_hook(move |request| {
            let gate = gate.clone();
            async move {
                // A storage check is not part of a change. Counting it would shift the numbers of the other
                // operations.
                if request.path.starts_with(datanode_object::CHECK_FOLDER) {
                    return Verdict::Pass;
                }
                let passed = gate.before(format!("{} {}", request.method, request.path)).await;
                if passed.is_ok() { Verdict::Pass } else { Verdict::Fail }
            }
        });
        Ok(Datanode::new(regions.clone(), Box::new(move |keeper| object_key_value(node, regions, keeper))))
    }
}
