//! Restarts an application before it gets keys back whose outdated state it may [remember](crate::memory).
//!
//! The sidecar keeps its ports, its id and its regions. It closes the regions, replaces the application's processes, and
//! opens the regions again under the same epochs. Requests wait meanwhile.

use std::sync::Arc;

use datanode::RegionId;
use datanode::internal::describe_sidecar;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::memory::Memory;
use crate::region::Region;
use crate::regions::Host;

impl Host {
    /// Changes the record of the application's memory, and reports the result to metasrv.
    pub fn change_memory(&self, change: impl FnOnce(&mut Memory)) {
        let memory = &mut *self.memory.lock();
        change(memory);
        if let Some(keeper) = self.keeper() {
            describe_sidecar(&keeper, self.config.key_rules(), memory.region_ids());
        }
    }

    /// Restarts the application, because `returning` is about to open. The caller has [`Host::turn`] for itself. If the
    /// restart fails, this ends the sidecar and never returns.
    pub async fn restart(self: &Arc<Self>, returning: RegionId) {
        tracing::warn!(
            region = %returning,
            "restarting the application, because another process has owned keys that it may still remember. Handle the \
             hook close, or pass --stateless if it keeps no state for a key"
        );
        let mut kept: Vec<Arc<Region>> =
            self.region_ids().into_iter().filter_map(|id| self.region(id)).collect();
        kept.retain(|region| !*region.is_closed.borrow());
        self.has_responded.send_replace(false);
        // A request has one lease to finish, as in a move. It may be waiting for a nested one.
        let _ = timeout(self.lease(), self.close_all()).await;
        if let Err(why) = self.replace_app().await {
            self.child.kill(why);
            return std::future::pending().await;
        }
        let reopen = async |region: &Arc<Region>| {
            let Region { id, epoch, range, .. } = &**region;
            if let Err(error) = self.begin(Region::new(*id, *epoch, range.clone()), true).await {
                self.keeper().into_iter().for_each(|keeper| keeper.give_up(*id, *epoch, error.to_string()));
            }
        };
        join_all(kept.iter().map(reopen)).await;
    }

    async fn replace_app(self: &Arc<Self>) -> Result<(), String> {
        if !self.child.make_way(self.config.shutdown_timeout).await {
            return Err("it could not be restarted while one of its processes was left".to_owned());
        }
        self.close_all().await;
        self.change_memory(|memory| *memory = Memory::default());
        self.start_app(&[])?;
        self.first_response().await.map_err(|why| format!("after its restart, it {why}"))
    }
}
