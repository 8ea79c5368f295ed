//! Gives up a region whose storage has another writer, although metasrv keeps routing it here.
//!
//! In a migration or a failover, metasrv closes the region at once. After a rollback of its store, metasrv may not know of the
//! other writer. The report makes it reopen the region, which reveals the newer epoch.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use datanode::{Epoch, RegionAliveKeeper, RegionId};
use parking_lot::Mutex;

use super::backend::Backend;

/// Time that metasrv has to close a region after a refused request.
const CLOSE_WAIT: Duration = Duration::from_secs(1);

/// The regions that have refused a request, and whose storage is yet to be asked for its epoch.
#[derive(Clone, Default)]
pub struct ReplacedWriters(Arc<Mutex<BTreeSet<RegionId>>>);

impl ReplacedWriters {
    /// Gives the region up in the background, if it stays open under `epoch` and the storage has a newer one.
    pub fn check(
        &self,
        storage: &Arc<dyn Backend>,
        keeper: &Arc<RegionAliveKeeper>,
        region: RegionId,
        epoch: Epoch,
    ) {
        if !self.0.lock().insert(region) {
            return;
        }
        let (pending, storage, keeper) = (self.clone(), Arc::clone(storage), Arc::clone(keeper));
        tokio::spawn(async move {
            tokio::time::sleep(CLOSE_WAIT).await;
            if keeper.region(region).is_some_and(|open| open.epoch() == epoch)
                && let Ok(newest) = storage.newest_epoch(region).await
                && newest > epoch
            {
                keeper.give_up(
                    region,
                    epoch,
                    format!("another process has opened the region under epoch {newest}"),
                );
            }
            pending.0.lock().remove(&region);
        });
    }
}
